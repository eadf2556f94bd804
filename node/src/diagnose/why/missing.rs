//! Explains why a container was not found: its host is down, it is stopped, it is not on a netnode network, or its name
//! is misspelt. The advice must never be to start another container, because the missing container may hold data.

use std::net::IpAddr;

use futures_util::future::join_all;
use netdb::NodeId;
use netnode_api::why::Step;
use netnode_docker::{FoundContainer, listed_as};
use netnode_kernel::Freshness;
use netnode_plan::{
    host::firewall::Opening,
    records::{Protocol, ServiceRecord},
    tables::away::Presence,
};

use super::{
    cluster::{Cluster, Container},
    copies, firewall, placed,
    remote::RemoteCheck,
    source::Source,
    state,
};
use crate::{
    cluster::rpc,
    diagnose::{
        Reason,
        advice::RECREATE_SERVICE,
        doctor::firewall::closed,
        list,
        probe::{self, ProbeResult},
        survivors::hosts::{Absence, RESTART_COMMAND},
        uplink,
    },
};

/// Maximum number of other hosts whose Docker Engine is searched.
const MAX_QUERIED_HOSTS: usize = 48;

/// Builds the diagnostic step for a container on an unresponsive host. Reports the local firewall instead if
/// it blocks that host.
pub(super) async fn explain_host_down(cluster: &Cluster, check: &str, of: &Container) -> Step {
    explain_absence(cluster, check, of.node, &of.endpoint.name).await
}

/// Explains why a service has no backends, with one step for each host that has a container of the service.
pub(super) async fn explain_empty_service(cluster: &Cluster, service: &ServiceRecord) -> Vec<Step> {
    let name = listed_as(service.name.as_str(), &service.labels);
    let fail = |detail| Reason::NoReadyBackend.fail("backends", detail);
    let mut hosts = cluster.usages.nodes(name, &service.network.to_string());
    let projects = &cluster.projects;
    if hosts.is_empty() {
        hosts.extend(placed::named(cluster, None, name).map(|it| it.host_id.clone()));
    }
    // Where another host holds the service, a container is a copy or has been refused. A lost host has no containers.
    for holder in projects.instances.iter().filter(|it| it.record.serves(name)) {
        if projects.is_only_holder(holder)
            && holder.record.networks.contains(&service.network.to_string())
        {
            hosts.retain(|it| *it == holder.host_id);
        }
        hosts.retain(|it| !holder.is_lost || *it != holder.host_id);
    }
    let holder = copies::explain_holder(projects, "backends", name);
    let hosts: Vec<NodeId> =
        hosts.iter().filter_map(|it| it.parse().ok()).take(MAX_QUERIED_HOSTS).collect();
    if hosts.is_empty() && holder.is_none() {
        let advice = cluster.absent_host_advice();
        let advice = advice.as_deref().unwrap_or("Check its containers where they last ran.");
        return vec![fail(format!("service {name} has no backends")).with_advice(advice)];
    }
    let subject = format!("a container of service {name}");
    let explain = async |node: NodeId| {
        if node != cluster.own && !cluster.others().any(|it| it == node) {
            return explain_absence(cluster, "backends", node, &subject).await;
        }
        if let Some(found) = docker_container(cluster, node, &format!("service:{name}")).await {
            return explain_docker_container(cluster, "backends", &(node, found));
        }
        if let Some(step) = placed::explain_on_host(cluster, node, name) {
            return step;
        }
        fail(format!("{subject} is on {}, but its state is unknown", cluster.host(node)))
            .with_advice("Run `systemctl status docker` and `docker ps --all` on that host.")
    };
    join_all(hosts.into_iter().map(explain)).await.into_iter().chain(holder).collect()
}

/// Explains an address that no container has, if it is pinned to a service whose host is away or has just returned.
pub(super) async fn explain_pin(
    cluster: &Cluster,
    source: &Source,
    address: IpAddr,
) -> Option<Vec<Step>> {
    let away = cluster.context.networks.tables().away.borrow().clone();
    let (pin, presence) = away.iter().find(|(pin, _)| {
        pin.addresses.contains(&address) && source.locals.iter().any(|it| it.network == pin.network)
    })?;
    let subject = format!("service {} of project {}", pin.service, pin.project);
    if *presence == Presence::Away {
        return Some(vec![explain_absence(cluster, "name", pin.node, &subject).await]);
    }
    let name = format!("{}_{}", pin.project, pin.service);
    let step = match docker_container(cluster, pin.node, &format!("service:{name}")).await {
        Some(found) => explain_docker_container(cluster, "backends", &(pin.node, found)),
        None if let Some(step) = placed::explain_on_host(cluster, pin.node, &name) => step,
        None => Reason::NoReadyBackend
            .fail("backends", format!("{subject} has not started on {}", cluster.host(pin.node)))
            .with_advice("Run `docker compose ps --all` on that host."),
    };
    Some(vec![step])
}

async fn explain_absence(cluster: &Cluster, check: &str, node: NodeId, name: &str) -> Step {
    let (host, port) = (cluster.host(node), cluster.context.db.local_addr().port());
    let tested =
        closed(&cluster.context.db, Some(node), vec![Opening::Udp(port)], Freshness::Now).await;
    if let Some(closed) = tested.into_iter().flatten().flatten().next() {
        let way = if closed.is_outbound() { "to" } else { "from" };
        let (own, subject) = (cluster.here(), format!("UDP port {port} {way} {host}"));
        return firewall::failure(check, &closed.dropper.name(), &own, &subject)
            .with_advice(format!("{}.", closed.advice(&own)));
    }
    let step =
        |what: &str| Reason::HostDown.fail(check, format!("{name} is on {host}, which {what}"));
    match cluster.absences.get(&node) {
        Some((_, Absence::ShutDown(it))) => {
            return step(&it.describe()).with_advice("Start that host.");
        }
        Some((_, absence)) => {
            let is = if matches!(absence, Absence::NoDaemon) { "is" } else { "may be" };
            return step(&format!("{is} switched on, but netnode is not running there"))
                .with_advice(format!("Run `{RESTART_COMMAND}` on that host."));
        }
        None => {}
    }
    let Some(member) = cluster.member(node).map(|it| &it.member) else {
        return step("is down").with_advice("Start that host.");
    };
    let probed = probe::from_host(member.addr, Protocol::Tcp).await;
    if probed == ProbeResult::Refused {
        return step("is down, or shares its address with another machine: netnode's port is closed there")
            .with_advice("Run `systemctl status netnode` on that host. If netnode is running, look for another machine with that address.");
    }
    let what = if !probed.is_failure() {
        "is switched on, but doesn't answer over UDP"
    } else if let Some(fault) = uplink::check_member(&cluster.context, member).await {
        let place = format!("{name} is on {host}, which is unreachable: on {}", cluster.here());
        return fault.step(check, &place);
    } else {
        "is down or unreachable"
    };
    step(what).with_advice("Start that host. If it is running, run `netdbctl doctor` there.")
}

/// Finds a Docker container by name on any host, preferring a running container.
pub(super) async fn find_in_docker(
    cluster: &Cluster,
    name: &str,
) -> Option<(NodeId, FoundContainer)> {
    let hosts = [cluster.own].into_iter().chain(cluster.others().take(MAX_QUERIED_HOSTS));
    let all =
        rpc::ask_all(hosts, rpc::UNLIMITED, |node| docker_container(cluster, node, name)).await;
    all.into_iter()
        .filter_map(|(node, found)| Some((node, found?)))
        .min_by_key(|(_, it)| (!it.is_running, it.details.is_one_off))
}

/// Finds a Docker container by name on one host, if that host is up.
pub(super) async fn find_on_host(
    cluster: &Cluster,
    node: NodeId,
    name: &str,
) -> Option<(NodeId, FoundContainer)> {
    cluster.others().chain([cluster.own]).find(|it| *it == node)?;
    Some((node, docker_container(cluster, node, name).await?))
}

async fn docker_container(cluster: &Cluster, node: NodeId, name: &str) -> Option<FoundContainer> {
    cluster.probe_on(node, RemoteCheck::Container(name.to_owned())).await
}

/// Builds the diagnostic step that explains why a Docker container has no netnode endpoint.
pub(super) fn explain_docker_container(
    cluster: &Cluster,
    check: &str,
    in_docker @ (node, found): &(NodeId, FoundContainer),
) -> Step {
    if let Some(step) = placed::explain_ended(cluster, check, in_docker) {
        return step;
    }
    let subject = format!("the Docker container {} on {}", found.name, cluster.host(*node));
    let fail = |cause: Reason, what: &str| cause.fail(check, format!("{subject} {what}"));
    if let Some(fault) = state::check_running(found) {
        return fault.step_after(check, &format!("{subject} "));
    }
    let restart = "Run `netdbctl doctor` on that host to see which containers to restart.";
    let exists =
        |key: &String| cluster.containers.iter().any(|it| it.endpoint.key.as_ref() == Some(key));
    if let Some((network, _)) = found.endpoints.iter().find(|(_, key)| !exists(key)) {
        let what = format!("is running, but has no endpoint on network {network}");
        return fail(Reason::Endpoint, &what).with_advice(restart);
    }
    if !found.endpoints.is_empty() {
        let fault = state::explain_unregistered(found, check == "backends");
        return fault.step_after(check, &format!("{subject} "));
    }
    if let Some(owner) = &found.shares_network_of {
        if found.is_stranded {
            let what = format!("lost its network when container {owner} was stopped or restarted");
            return fail(Reason::Endpoint, &what)
                .with_advice(format!("Recreate the container, as with `{RECREATE_SERVICE}`."));
        }
        return fail(Reason::NoCommonNetwork, &format!("uses the network of container {owner}"))
            .with_advice(format!("Use the name {owner} instead."));
    }
    let (apart, all) = (|what: &str| fail(Reason::NoCommonNetwork, what), list(&found.networks));
    let step = match found.networks.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] => apart("is not attached to any network"),
        ["bridge"] => fail(Reason::DefaultBridge, "is only on Docker's default bridge"),
        [mode @ ("host" | "none")] => apart(&format!("uses network mode {mode}")),
        _ => apart(&format!("is only on networks that netnode does not manage: {all}")),
    };
    let attach = "Attach both containers to a network that uses the netnode driver, with `--network NAME` or \
         with `networks:` in Compose.";
    if check == "source" && found.networks == ["host"] {
        return step.with_advice(format!(
            "{attach} To keep host mode, set `host_access` on that host, and connect to NAME.NETWORK.{}.",
            cluster.context.dns.domain()
        ));
    }
    step.with_advice(attach)
}

/// Returns a failed diagnostic step for each paused container. A probe cannot detect this, because the
/// kernel still accepts connections.
pub(super) async fn explain_paused(cluster: &Cluster, all: &[&Container]) -> Vec<Step> {
    let checks = all.iter().take(super::backends::MAX_BACKENDS).map(|it| check_paused(cluster, it));
    join_all(checks.collect::<Vec<_>>()).await.into_iter().flatten().collect()
}

async fn check_paused(cluster: &Cluster, container: &Container) -> Option<Step> {
    let key = container.endpoint.key.as_ref().filter(|_| container.endpoint.handed_over)?;
    let found = docker_container(cluster, container.node, key).await;
    let name = found.filter(|it| it.is_paused && container.belongs_to(it))?.name;
    let detail = format!("{name} on {} is paused", cluster.host(container.node));
    let step = Reason::NotRunning.fail("backends", detail);
    Some(step.with_advice("Run `docker unpause` on that host."))
}

/// Returns the known name with the smallest edit distance, if `name` is likely a misspelling of it.
pub(super) fn most_similar<'a>(
    name: &str,
    known: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let (name, limit) = (name.to_ascii_lowercase(), (name.len() / 3).max(1));
    let distances = known.map(|it| (strsim::osa_distance(&name, &it.to_ascii_lowercase()), it));
    distances.filter(|(distance, _)| (1..=limit).contains(distance)).min().map(|(_, it)| it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_container_name_gets_a_suggestion_only_if_a_known_name_is_similar() {
        let similar = |name| most_similar(name, ["db", "postgres", "web-1"].into_iter());
        assert_eq!(
            ["dv", "postgers", "Web_1", "cache"].map(similar),
            [Some("db"), Some("postgres"), Some("web-1"), None]
        );
    }
}
