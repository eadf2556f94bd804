//! Refuses a new service whose policy labels would not protect it as written, and describes Docker's ports to netnode.
//!
//! A service that has run on this host must keep starting, so `doctor` reports its gaps instead.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use netnode_api::{
    endpoints::DockerPorts,
    policies::EndpointPolicy,
    values::published::{Bind, Published},
};
use netnode_lifecycle::docker::EngineNetwork;

use crate::{
    containers::joining::Joining,
    engine::ListedPort,
    env::Env,
    error::Result,
    inventory::{BoundRange, bound_ports},
    labels::{
        names::{ALLOW_LABEL, EGRESS_LABEL, PUBLISH_LABEL},
        policy::{MAX_RULES_LEN, is_project_bridge},
        ports,
    },
};

const WILDCARDS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// Converts a container's requested or bound ports. A port on only `0.0.0.0` or only `::` keeps that address, because
/// another container may have the same port in the other IP version.
pub(crate) fn docker_ports(all: &[ListedPort]) -> DockerPorts {
    let wildcard = |it: &ListedPort| it.address.parse().ok().filter(IpAddr::is_unspecified);
    let bound: BTreeSet<_> = all.iter().map(|it| (it.mapping(), wildcard(it))).collect();
    let has_both =
        |it: &ListedPort| WILDCARDS.iter().all(|at| bound.contains(&(it.mapping(), Some(*at))));
    let mut published = Vec::new();
    for only in [None].into_iter().chain(WILDCARDS.map(Some)) {
        let selected = all.iter().filter(|it| wildcard(it).filter(|_| !has_both(it)) == only);
        for BoundRange(mut range) in bound_ports(selected) {
            range.front.bind = only.map_or(range.front.bind, Bind::Address);
            published.push(range.to_string());
        }
    }
    DockerPorts { published, is_complete: !all.iter().any(is_unchosen), addresses: Vec::new() }
}

/// Fails if the container belongs to a new service, and its labels have a gap. `requested` are the ports from `ports:`.
pub(crate) async fn check_new_service(
    env: &Env,
    joining: &Joining,
    policy: &EndpointPolicy,
    requested: &[ListedPort],
) -> Result<()> {
    let Some(container) = &joining.container else { return Ok(()) };
    let (name, labels) = (container.name(), &container.labels);
    if !policy.has_rules() || !env.state.is_new_service(container) {
        return Ok(());
    }
    let joined = &container.network_settings.networks;
    let all = if joined.len() < 2 { &[] } else { joining.networks(env).await? };
    let mut others = all
        .iter()
        .filter(|it| it.driver != env.driver && container.network_settings.has_network(it));
    let (in_mesh, _) = ports::parse(labels.get(PUBLISH_LABEL).map_or("", String::as_str));
    let in_mesh = in_mesh.into_iter().filter_map(|it| {
        let last = |first: u16| first.saturating_add(it.count.unwrap_or(1).saturating_sub(1));
        let [outer, inner] =
            [it.published, it.target].map(|first| format!("{first}-{}", last(first)));
        format!("{outer}:{inner}/{}", it.protocol).parse::<Published>().ok()
    });
    let published: Vec<_> =
        bound_ports(requested).into_iter().map(|it| it.0).chain(in_mesh).collect();
    let oversized = [ALLOW_LABEL, EGRESS_LABEL].into_iter().find_map(|label| {
        labels.get(label).filter(|it| it.len() > MAX_RULES_LEN)?;
        Some(format!(
            "its label {label} exceeds the limit of {MAX_RULES_LEN} bytes. Shorten the label"
        ))
    });
    let gap = oversized
        .or_else(|| (env.check_intent)(policy, &published))
        .or_else(|| others.find_map(|it| network_gap(policy, it, requested)));
    gap.map_or(Ok(()), |why| Err(format!("container {name} can't start, because {why}").into()))
}

/// Describes how a network of another driver defeats the container's labels.
fn network_gap(
    policy: &EndpointPolicy,
    network: &EngineNetwork,
    requested: &[ListedPort],
) -> Option<String> {
    let (name, leads_out) = (&network.spec.name, !network.spec.internal);
    let unenforceable = |label: &str, effect: &str| {
        format!(
            "its label {label} can't be enforced: the container is also on network {name}, {effect}. Remove the container \
             from that network"
        )
    };
    if leads_out && policy.egress.as_deref().is_some_and(|list| !has_rule(list, "any")) {
        let gap = unenforceable(EGRESS_LABEL, "through which it could reach any destination");
        return Some(format!("{gap}, or remove the label"));
    }
    let list = policy.allow.as_deref().filter(|list| !has_rule(list, "any"))?;
    let gap = unenforceable(ALLOW_LABEL, "where every container could connect to it");
    if !is_project_bridge(&network.driver, &network.spec.labels, policy.project.as_deref()) {
        return Some(format!("{gap}, or remove the label"));
    }
    if !has_rule(list, "project") {
        return Some(format!("{gap}, or admit its containers with the rule `project`"));
    }
    // On a bridge, only the host port identifies a client's connection, and the port would be open until it is known.
    requested.iter().filter(|it| leads_out && is_unchosen(it)).find_map(|it| {
        let (port, protocol) = (it.private_port, &it.protocol);
        let is_public = has_rule(list, &format!("any:{port}/{protocol}"))
            || (protocol == "tcp" && has_rule(list, &format!("any:{port}")));
        (!is_public).then(|| {
            format!(
                "Docker would open port {port}/{protocol} through network {name} before its label {ALLOW_LABEL} applies. \
                 Choose the host's port in `ports:`, or make the port public with the rule `any:{port}/{protocol}`"
            )
        })
    })
}

fn has_rule(list: &str, rule: &str) -> bool {
    list.split(|it: char| it == ',' || it.is_whitespace()).any(|it| it.eq_ignore_ascii_case(rule))
}

/// Whether Docker has yet to choose the number of a port that other machines can reach.
fn is_unchosen(port: &ListedPort) -> bool {
    port.public_port == 0 && !port.address.parse().is_ok_and(|at: IpAddr| at.is_loopback())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn port(public_port: u16) -> ListedPort {
        ListedPort { public_port, private_port: 80, protocol: "tcp".into(), address: String::new() }
    }

    #[test]
    fn every_port_of_a_container_is_reported_however_many_there_are() {
        let ports = docker_ports(&(1..=2000).map(port).collect::<Vec<_>>());
        assert_eq!((ports.published.len(), ports.is_complete), (2000, true));
        assert!(!docker_ports(&[port(8080), port(0)]).is_complete);
    }

    #[test]
    fn a_port_that_is_bound_in_only_one_ip_version_keeps_its_address() {
        let all = [("0.0.0.0", 1), ("::", 1), ("0.0.0.0", 3), ("::", 5), ("", 7)];
        let all = all.map(|(at, number)| ListedPort { address: at.into(), ..port(number) });
        let expected = ["1:80/tcp", "7:80/tcp", "0.0.0.0:3:80/tcp", "[::]:5:80/tcp"];
        assert_eq!(docker_ports(&all).published, expected);
    }

    #[test]
    fn another_network_is_accepted_only_if_the_label_admits_its_containers() {
        for (allow, driver, owner, host_port, remedy) in [
            ("Project,proxy:80", "bridge", "shop", 8080, None),
            ("any", "macvlan", "", 0, None),
            ("project any:80", "bridge", "shop", 0, None),
            ("project", "bridge", "shop", 0, Some("Choose the host's port")),
            ("proxy:80, project:80", "bridge", "shop", 8080, Some("the rule `project`")),
            ("project", "bridge", "blog", 8080, Some("remove the label")),
            ("project", "macvlan", "shop", 8080, Some("remove the label")),
        ] {
            let labels = json!({ "com.docker.compose.project": owner });
            let network = from_value(json!({ "Driver": driver, "Labels": labels })).unwrap();
            let (allow, project) = (Some(allow.to_owned()), Some("shop".to_owned()));
            let policy = EndpointPolicy { allow, project, ..EndpointPolicy::default() };
            let gap = network_gap(&policy, &network, &[port(host_port)]);
            assert_eq!(gap.is_some(), remedy.is_some(), "{policy:?}");
            assert!(gap.zip(remedy).is_none_or(|(gap, remedy)| gap.contains(remedy)), "{policy:?}");
        }
    }
}
