//! Checks the containers behind a destination: their readiness, the paths to their hosts, and their
//! listeners.

use std::{collections::BTreeSet, net::SocketAddr};

use netdb::{MemberState, NodeId, Stopped};
use netnode_api::why::Step;
use netnode_kernel::Freshness;
use netnode_plan::{
    host::{
        lb::Idle,
        paths::{Advice, Cause, Path, Side},
    },
    records::{Health, Protocol, ServiceRecord},
    wireguard::PeerPath,
};
use tokio::task::spawn_blocking;

use super::{
    cluster::{Cluster, Container},
    missing,
    remote::RemoteCheck,
};
use crate::{
    cluster::members::{host_name_in, short_list},
    diagnose::{
        Context,
        doctor::{
            firewall::{BlockedPort, closed},
            reach::unresponsive_members,
        },
        obstacle::{Obstacle, Reason},
        ports,
        probe::{ProbeResult, format_millis, from_host},
        uplink,
    },
};

/// Maximum number of backends checked, and of listeners that a host reports.
pub(super) const MAX_BACKENDS: usize = 64;
const MAX_LISTENERS: usize = 512;

/// The listening sockets in a container, or `None` if its host did not report them.
pub(super) type Listeners = Option<BTreeSet<SocketAddr>>;

/// Returns the reason why a backend receives no new connections, or `None` if it is ready.
pub(super) fn why_unready(cluster: &Cluster, container: &Container) -> Option<String> {
    if cluster.is_down(container.node) {
        return Some("is down with its host".to_owned());
    }
    let backend = container.backend()?;
    Some(match Idle::of(&backend, false)? {
        _ if backend.health == Health::Unhealthy => "is unhealthy, paused or starting".to_owned(),
        Idle::NoWeight => "has weight 0".to_owned(),
        _ => format!("is {}", backend.state),
    })
}

/// Summarises why the backends are not ready.
pub(super) fn unready_reasons(cluster: &Cluster, all: &[&Container]) -> String {
    let reasons = all
        .iter()
        .filter_map(|it| Some(format!("{} {}", cluster.describe(it), why_unready(cluster, it)?)));
    short_list(reasons.collect::<Vec<_>>().into_iter())
}

/// Appends the steps that describe a service's backends, and returns the ready backends.
pub(super) async fn check_readiness<'a>(
    cluster: &'a Cluster,
    service: &ServiceRecord,
    steps: &mut Vec<Step>,
) -> Vec<&'a Container> {
    let all = &cluster.backends(service);
    let mut ready = all.clone();
    ready.retain(|it| why_unready(cluster, it).is_none());
    let count = format!("{} of {} ready", ready.len(), all.len());
    match all.first() {
        None => steps.extend(missing::explain_empty_service(cluster, service).await),
        Some(first) if all.iter().all(|it| cluster.is_down(it.node)) => {
            steps.push(missing::explain_host_down(cluster, "backends", first).await);
        }
        _ if ready.is_empty() => {
            steps.extend(missing::explain_paused(cluster, all).await);
            let advice = "Run `netdbctl service ps NAME` to list the backends, and `docker inspect` to see \
                 their health checks.";
            steps.push(
                Reason::NoReadyBackend
                    .fail("backends", format!("{count}: {}", unready_reasons(cluster, all)))
                    .with_advice(advice),
            );
        }
        _ => {
            steps.push(Step::ok(
                "backends",
                format!("{count}: {}", short_list(ready.iter().map(|it| cluster.describe(it)))),
            ));
            steps.extend(
                (ready.len() < all.len())
                    .then(|| Step::warn("backends", unready_reasons(cluster, all))),
            );
        }
    }
    if ready.len() > MAX_BACKENDS {
        steps.push(Step::warn(
            "backends",
            format!("only the first {MAX_BACKENDS} backends were checked"),
        ));
        ready.truncate(MAX_BACKENDS);
    }
    ready
}

/// Returns a failed diagnostic step for each container whose endpoint is not working.
pub(super) fn fault_steps(cluster: &Cluster, all: &[&Container]) -> Vec<Step> {
    let step = |it: &&Container| {
        Some(
            Reason::Endpoint.fail("backends", format!("{}: {}", cluster.describe(it), it.fault()?)),
        )
    };
    // Report only containers on hosts where netnode is running. Containers on other hosts keep working while netnode is
    // stopped there, whatever state is listed for them.
    let answers =
        |it: &&&Container| cluster.member(it.node).is_some_and(|it| it.state == MemberState::Alive);
    all.iter().filter(answers).filter_map(step).collect()
}

/// Tests the tunnels to the containers' hosts. `encrypted` selects the IPsec tunnels.
pub(super) async fn check_paths(
    cluster: &Cluster,
    all: &[&Container],
    encrypted: bool,
) -> Result<Vec<Step>, Stopped> {
    let hosts: BTreeSet<NodeId> =
        all.iter().map(|it| it.node).filter(|it| *it != cluster.own).collect();
    if hosts.is_empty() {
        return Ok(Vec::new());
    }
    let responding = &hosts & &alive_hosts(&cluster.context).await?;
    let focus = responding.into_iter().map(|node| Path { node, encrypted }).collect();
    let (tested, silent) = tokio::join!(
        cluster.context.endpoints.test_paths(focus),
        unresponsive_members(&cluster.context.db, hosts.iter().copied())
    );
    let tested = tested?;
    // Read the list of live hosts again after the test. A host that has just gone down shows no path faults, and gossip
    // may have noticed its failure only during the test.
    let alive = &alive_hosts(&cluster.context).await? - &silent;
    let (shown, mut steps) = (cluster.context.endpoints.watch().borrow().clone(), Vec::new());
    let own = cluster.context.db.info().await?.node.member.addr;
    for node in hosts {
        if let Some(mismatch) = uplink::check_ip_versions(own, cluster.member(node)) {
            steps.push(mismatch.step("path", &format!("on {}", cluster.host(cluster.own))));
            continue;
        }
        let route = format!("{} to {}", cluster.host(cluster.own), cluster.host(node));
        if let Some(faults) = shown.paths.by_path.get(&Path { node, encrypted }) {
            let is_unexplained = faults.iter().any(|it| it.cause == Cause::Between);
            if let Some(step) = check_ways(cluster, node, (encrypted, is_unexplained)).await {
                steps.push(step);
                continue;
            }
            let is_lossy = shown.paths.lossy.contains(&Path { node, encrypted });
            steps.extend(
                faults.iter().map(|it| path_fault_step(cluster, node, &route, is_lossy, it)),
            );
            continue;
        }
        if !alive.contains(&node) || !tested.contains(&Path { node, encrypted }) {
            let why = if alive.contains(&node) {
                "the tunnel is not ready for tests"
            } else {
                "netnode on the destination host is not responding"
            };
            steps.push(Step::warn(
                "path",
                format!("the path from {route} was not tested, because {why}"),
            ));
            continue;
        }
        let kind = match cluster.context.wireguard.status().paths.get(&node) {
            Some(PeerPath::By(relay, _)) => {
                format!("relayed by {}", host_name_in(&cluster.members, *relay))
            }
            _ => "direct".to_owned(),
        };
        let rtt = cluster
            .member(node)
            .and_then(|it| it.rtt)
            .map(|rtt| format!(", {}", format_millis(rtt)))
            .unwrap_or_default();
        let mtu = all.iter().find_map(|it| shown.mtus.get(&it.endpoint.network.parse().ok()?));
        let mtu = mtu.map(|mtu| format!(", MTU {mtu}")).unwrap_or_default();
        steps.push(Step::ok("path", format!("{route}, {kind}{rtt}{mtu}, no loss")));
    }
    steps.dedup();
    Ok(steps)
}

/// Checks the route and firewall rules for this host's outgoing tunnel packets and, with `asks_peer`, for the other
/// host's too. The path tests would misreport such faults as packet loss between the hosts.
async fn check_ways(
    cluster: &Cluster,
    node: NodeId,
    (encrypted, asks_peer): (bool, bool),
) -> Option<Step> {
    let (at, found) = match check_way(&cluster.context, node, encrypted).await {
        None if asks_peer => {
            (node, cluster.probe_on(node, RemoteCheck::WayBack { encrypted }).await?)
        }
        found => (cluster.own, found?),
    };
    Some(found.step("path", &format!("on {}", cluster.host(at))))
}

/// Checks this host's outgoing firewall rules and its route to another host.
pub(super) async fn check_way(
    context: &Context,
    node: NodeId,
    encrypted: bool,
) -> Option<Obstacle> {
    let [plain, sealed] = context.endpoints.tunnel_openings();
    let tested =
        closed(&context.db, Some(node), if encrypted { sealed } else { plain }, Freshness::Now)
            .await;
    if let Some(closed) = tested.ok()?.into_iter().flatten().find(BlockedPort::is_outbound) {
        let advice = "Run `netdbctl doctor --fix` on that host";
        return Some(Obstacle::new(Reason::Firewall, closed.describe(), advice));
    }
    let member = context.db.members().await.ok()?.into_iter().find(|it| it.member.id == node)?;
    uplink::check_to_host(member.member.addr.ip()).await
}

async fn alive_hosts(context: &Context) -> Result<BTreeSet<NodeId>, Stopped> {
    let members = context.db.members().await?;
    Ok(members.iter().filter(|it| it.state == MemberState::Alive).map(|it| it.member.id).collect())
}

fn path_fault_step(
    cluster: &Cluster,
    node: NodeId,
    route: &str,
    is_lossy: bool,
    Advice { cause, what, remedy }: &Advice,
) -> Step {
    let name = if is_lossy { &Reason::PacketLoss.code() } else { cause.name() };
    let step = Step::fail("path", name, format!("{route}: {what}"));
    let Some(remedy) = remedy else { return step };
    let place = match remedy.at {
        Side::Here => cluster.host(cluster.own),
        Side::There => cluster.host(node),
        Side::Both => "both hosts".to_owned(),
    };
    let command = if *cause == Cause::Firewall { "netdbctl doctor --fix" } else { &remedy.command };
    step.with_advice(format!("Run `{command}` on {place}."))
}

/// Returns the listening sockets of a local or remote container.
pub(super) async fn listeners(
    cluster: &Cluster,
    container: &Container,
    protocol: Protocol,
) -> Listeners {
    let endpoint = container.endpoint.id.clone();
    cluster
        .probe_on(container.node, RemoteCheck::Listeners { endpoint, protocol, probed: None })
        .await
}

pub(super) async fn own_listeners(
    context: &Context,
    endpoint: &str,
    protocol: Protocol,
) -> Listeners {
    let netns = context.endpoints.get(endpoint.parse().ok()?)?.local.netns;
    let sandboxes = context.endpoints.sandboxes();
    let all =
        spawn_blocking(move || ports::listeners(&sandboxes, &netns, protocol)).await.ok()?.ok()?;
    // Return no list at all if there are too many listeners, because a truncated list would make an open port look
    // closed.
    (all.len() <= MAX_LISTENERS).then_some(all)
}

/// Connects to a local container, at the address that published ports forward to. Returns `None` if there is no
/// such address.
pub(super) async fn probe_local_endpoint(
    context: &Context,
    endpoint: &str,
    port: u16,
) -> Option<ProbeResult> {
    let local = context.endpoints.get(endpoint.parse().ok()?)?.local;
    let address = local.egress_link?.addresses.iter().map(ipnet::IpNet::addr).min()?;
    Some(from_host((address, port).into(), Protocol::Tcp).await)
}

/// Returns a failed step if a container doesn't listen on `to`, or a warning if its host did not report its
/// listening sockets.
pub(super) fn check_listener(
    cluster: &Cluster,
    container: &Container,
    listeners: Option<&BTreeSet<SocketAddr>>,
    to: SocketAddr,
    protocol: Protocol,
) -> Option<Step> {
    let Some(listeners) = listeners else {
        let (host, name) = (cluster.host(container.node), &container.endpoint.name);
        let detail = format!("{host} did not report which ports {name} listens on");
        return Some(Step::warn("listener", detail));
    };
    let Obstacle { cause, what, advice } = ports::check_listener(listeners, to, protocol).err()?;
    let detail = format!("{} {what}", cluster.label(container));
    Some(cause.fail("listener", detail).with_advice(format!("{advice}.")))
}

/// Builds the diagnostic step that lists the containers listening on the destination port, if any.
pub(super) fn listening_step(names: Vec<String>, port: u16, protocol: Protocol) -> Option<Step> {
    let verb = if names.len() == 1 { "listens" } else { "listen" };
    (!names.is_empty()).then(|| {
        Step::ok(
            "listener",
            format!("{} {verb} on port {port}/{protocol}", short_list(names.into_iter())),
        )
    })
}
