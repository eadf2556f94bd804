//! Why a container isn't found: its host is down, it isn't on one of our networks, or its name is misspelt.

use futures_util::future::join_all;
use netdb::NodeId;
use netnode_api::why::Step;
use netnode_docker::FoundContainer;
use netnode_plan::host::firewall::Opening;

use super::{
    cluster::{Cluster, Container},
    remote::{self, Question},
};
use crate::{control::Control, doctor::firewall::closed, kernel::Freshness, members::in_short};

/// The most other hosts whose engines are asked.
const MAX_ASKED: usize = 48;

/// The step for a container on a host that doesn't answer.
pub(super) async fn host_down(
    control: &Control,
    cluster: &Cluster,
    check: &str,
    container: &Container,
) -> Step {
    let (host, port) = (cluster.host(container.node), control.db.local_addr().port());
    let tested =
        closed(&control.db, Some(container.node), vec![Opening::Udp(port)], Freshness::Now).await;
    if let Some(closed) = tested.into_iter().flatten().flatten().next() {
        let (firewall, own) = (closed.dropper.name(), cluster.host(cluster.own));
        return Step::fail(
            check,
            "firewall",
            format!("{firewall} on {own} blocks UDP port {port} from {host}"),
        )
        .with_advice(format!("Run `netdbctl doctor --fix` on {own}."));
    }
    Step::fail(
        check,
        "host-down",
        format!("{} is on {host}, which is down", container.endpoint.name),
    )
    .with_advice("Start that host. If it is running, run `netdbctl doctor` there.")
}

/// The step for a container that Docker has under this name, on any host.
pub(super) async fn in_docker(
    control: &Control,
    cluster: &Cluster,
    check: &str,
    name: &str,
) -> Option<Step> {
    let ask = async |node: NodeId| {
        let answer = remote::ask(&control.db, node, Question::Container(name.to_owned())).await;
        (node, answer.unwrap_or_default())
    };
    let others = join_all(cluster.others().take(MAX_ASKED).map(ask).collect::<Vec<_>>());
    let (own, others) = tokio::join!(own_container(control, name), others);
    let all =
        [(cluster.own, own)].into_iter().chain(others).filter_map(|(node, it)| Some((node, it?)));
    let (node, FoundContainer { name, is_running, networks }) =
        all.min_by_key(|(_, it)| !it.is_running)?;
    let subject = format!("the Docker container {name} on {}", cluster.host(node));
    if !is_running {
        let advice = "Start it. `docker ps --all` there shows why it ended.";
        return Some(
            Step::fail(check, "not-running", format!("{subject} is not running"))
                .with_advice(advice),
        );
    }
    let (cause, place) = match networks.first().map(String::as_str) {
        Some("bridge") if networks.len() == 1 => {
            ("default-bridge", "is on Docker's default bridge only".to_owned())
        }
        Some(mode) if mode == "host" || mode == "none" || mode.starts_with("container:") => {
            ("no-common-network", format!("has the network mode {mode}"))
        }
        _ => {
            let networks = in_short(networks.into_iter());
            ("no-common-network", format!("is on Docker's own network {networks} only"))
        }
    };
    let advice = "Put both containers on a network with the driver netnode: `--network NAME`, or `networks:` in Compose.";
    Some(Step::fail(check, cause, format!("{subject} {place}")).with_advice(advice))
}

pub(super) async fn own_container(control: &Control, name: &str) -> Option<FoundContainer> {
    netnode_docker::find_container(control.docker.as_ref()?, name).await
}

/// The name that a user probably meant.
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
    fn only_close_names_are_suggested() {
        let similar = |name| most_similar(name, ["db", "postgres", "web-1"].into_iter());
        assert_eq!(
            ["dv", "postgers", "Web_1", "cache"].map(similar),
            [Some("db"), Some("postgres"), Some("web-1"), None]
        );
    }
}
