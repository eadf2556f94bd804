//! Checks the containers behind a destination: their readiness, the paths to their hosts, and their
//! listeners.

use std::{collections::BTreeSet, net::SocketAddr};

use netdb::{MemberState, NodeId, Stopped};
use netnode_api::{
    doctor::{Cause, Finding, Place},
    values::HealthDetail,
    why::Step,
};
use netnode_kernel::Freshness;
use netnode_plan::{
    host::{
        lb::Idle,
        paths::{Advice, Path},
    },
    records::{Protocol, ServiceRecord},
    wireguard::PeerPath,
};

use super::{
    cluster::{Cluster, Container},
    missing,
    remote::RemoteCheck,
};
use crate::{
    cluster::members::host_name_in,
    diagnose::{
        Context, Fault, Reason,
        doctor::{
            firewall::{BlockedPort, closed},
            reach::{path_finding, unresponsive_members},
            underlay::explain_nat,
        },
        list, ports,
        probe::format_millis,
        uplink,
    },
};

/// Maximum number of backends checked.
pub(super) const MAX_BACKENDS: usize = 64;

/// The listening sockets in a container.
pub(super) struct Listeners<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) server: &'a Container,
    protocol: Protocol,
    /// `None` if the container's host did not report them.
    pub(super) sockets: Option<BTreeSet<SocketAddr>>,
}

/// Returns the reason why a backend receives no new connections, or `None` if it is ready.
pub(super) fn why_unready(cluster: &Cluster, container: &Container) -> Option<String> {
    if cluster.is_down(container.node) {
        return Some("is down with its host".to_owned());
    }
    let backend = container.backend()?;
    Some(match Idle::of(&backend, false)? {
        Idle::Paused => "is paused".to_owned(),
        Idle::Unhealthy if backend.health_detail() == Some(HealthDetail::OnlyContainer) => {
            "is unhealthy".to_owned()
        }
        Idle::Unhealthy => "is unhealthy or stopping".to_owned(),
        Idle::NoWeight => "has weight 0".to_owned(),
        _ => format!("is {}", backend.state),
    })
}

/// Summarises why the backends are not ready.
pub(super) fn unready_reasons(cluster: &Cluster, all: &[&Container]) -> String {
    let describe = |it| Some(format!("{} {}", cluster.describe(it), why_unready(cluster, it)?));
    list(all.iter().copied().filter_map(describe))
}

/// Returns a warning if the only container behind a name is unhealthy, but accepts connections from containers.
pub(super) fn last_resort_warning(cluster: &Cluster, all: &[&Container]) -> Option<Step> {
    let [only] = all else { return None };
    only.backend().filter(|it| it.is_last_resort() && !cluster.is_down(only.node))?;
    let detail = format!(
        "{} is unhealthy, but receives connections because it is its service's only container",
        cluster.describe(only)
    );
    let advice = "Run `docker inspect` on that host to see the output of its health check.";
    Some(Step::warn("backends", detail).with_advice(advice))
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
    let reasons = unready_reasons(cluster, all);
    match all.first() {
        None => steps.extend(missing::explain_empty_service(cluster, service).await),
        Some(first) if all.iter().all(|it| cluster.is_down(it.node)) => {
            steps.push(missing::explain_host_down(cluster, "backends", first).await);
        }
        _ if ready.is_empty() => {
            let paused = missing::explain_paused(cluster, all).await;
            let is_explained = paused.len() == all.len();
            steps.extend(paused);
            let advice = "Run `netdbctl service ps NAME` to list the backends, and `docker inspect` to see \
                 their health checks.";
            let step = Reason::NoReadyBackend.fail("backends", format!("{count}: {reasons}"));
            steps.extend((!is_explained).then(|| step.with_advice(advice)));
        }
        _ => {
            let names = list(ready.iter().map(|it| cluster.describe(it)));
            steps.push(Step::ok("backends", format!("{count}: {names}")));
            steps.extend((ready.len() < all.len()).then(|| Step::warn("backends", reasons)));
        }
    }
    if ready.len() > MAX_BACKENDS {
        let detail = format!("only the first {MAX_BACKENDS} backends were checked");
        steps.push(Step::warn("backends", detail));
        ready.truncate(MAX_BACKENDS);
    }
    ready
}

/// Returns a failed diagnostic step for each container whose endpoint is not working.
pub(super) fn fault_steps(cluster: &Cluster, all: &[&Container]) -> Vec<Step> {
    let step = |it: &&Container| {
        // Containers keep working while netnode is stopped on their host, whatever state is listed for them.
        cluster.member(it.node).filter(|it| it.state == MemberState::Alive)?;
        let detail = format!("{}: {}", cluster.describe(it), it.fault()?);
        Some(Reason::Endpoint.fail("backends", detail))
    };
    all.iter().filter_map(step).collect()
}

/// Tests the tunnels to the containers' hosts. `encrypted` selects the IPsec tunnels.
pub(super) async fn check_paths(
    cluster: &Cluster,
    all: &[&Container],
    encrypted: bool,
) -> Result<Vec<Step>, Stopped> {
    let hosts = other_hosts(cluster, all);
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
            steps.push(mismatch.step("path", &format!("on {}", cluster.here())));
            continue;
        }
        let path = Path { node, encrypted };
        let route = format!("{} to {}", cluster.here(), cluster.host(node));
        if let Some(faults) = shown.paths.by_path.get(&path) {
            let faults = path_findings(cluster, node, faults).await;
            let is_lossy = shown.paths.lossy.contains(&path);
            let asks_peer = faults.iter().any(|it| it.cause == Cause::Blocked);
            let step = |it: &Finding| {
                let cause = if is_lossy { &Reason::PacketLoss.code() } else { it.cause.name() };
                let mut step = Step::fail("path", cause, format!("{route}: {}", it.what));
                step.advice = path_advice(cluster, node, it);
                step
            };
            match check_ways(cluster, path, asks_peer).await {
                Some(step) => steps.push(step),
                None => steps.extend(faults.iter().map(step)),
            }
            continue;
        }
        if !alive.contains(&node) || !tested.contains(&path) {
            let why = if alive.contains(&node) {
                "the tunnel is not ready for tests"
            } else {
                "netnode on the destination host is not responding"
            };
            let detail = format!("the path from {route} was not tested, because {why}");
            steps.push(Step::warn("path", detail));
            continue;
        }
        let kind = match cluster.context.wireguard.status().paths.get(&node) {
            Some(PeerPath::By(relay, _)) => {
                format!("relayed by {}", host_name_in(&cluster.members, *relay))
            }
            _ => "direct".to_owned(),
        };
        let rtt = cluster.member(node).and_then(|it| it.rtt);
        let rtt = rtt.map_or_default(|rtt| format!(", {}", format_millis(rtt)));
        let mtu = all.iter().find_map(|it| shown.mtus.get(&it.endpoint.network.parse().ok()?));
        let mtu = mtu.map_or_default(|mtu| format!(", MTU {mtu}"));
        steps.push(Step::ok("path", format!("{route}, {kind}{rtt}{mtu}, no loss")));
    }
    steps.dedup();
    Ok(steps)
}

async fn path_findings(cluster: &Cluster, node: NodeId, faults: &[Advice]) -> Vec<Finding> {
    let mut findings: Vec<_> = faults.iter().map(path_finding).collect();
    let host = cluster.member(node).map_or_default(std::slice::from_ref);
    explain_nat(&cluster.context.db, host, &mut findings).await;
    findings
}

/// Checks the route and firewall rules for this host's outgoing tunnel packets and, with `asks_peer`, for the other
/// host's too. The path tests would misreport such faults as packet loss between the hosts.
async fn check_ways(cluster: &Cluster, path: Path, asks_peer: bool) -> Option<Step> {
    let Path { node, encrypted } = path;
    let (at, found) = match check_way(&cluster.context, node, encrypted).await {
        None if asks_peer => {
            (node, cluster.probe_on(node, RemoteCheck::WayBack { encrypted }).await?)
        }
        found => (cluster.own, found?),
    };
    Some(found.step("path", &format!("on {}", cluster.host(at))))
}

/// Checks this host's outgoing firewall rules and its route to another host.
pub(super) async fn check_way(context: &Context, node: NodeId, encrypted: bool) -> Option<Fault> {
    let [plain, sealed] = context.endpoints.tunnel_openings();
    let tested =
        closed(&context.db, Some(node), if encrypted { sealed } else { plain }, Freshness::Now)
            .await;
    if let Some(closed) = tested.ok()?.into_iter().flatten().find(BlockedPort::is_outbound) {
        return Some(Reason::Firewall.fault(closed.describe(), closed.advice("that host")));
    }
    let member = context.db.members().await.ok()?.into_iter().find(|it| it.member.id == node)?;
    uplink::check_member(context, &member.member).await
}

async fn alive_hosts(context: &Context) -> Result<BTreeSet<NodeId>, Stopped> {
    let members = context.db.members().await?;
    Ok(members.iter().filter(|it| it.state == MemberState::Alive).map(|it| it.member.id).collect())
}

fn path_advice(cluster: &Cluster, node: NodeId, fault: &Finding) -> Option<String> {
    let place = match fault.place? {
        Place::Here => cluster.here(),
        Place::There => cluster.host(node),
        Place::Both => "both hosts".to_owned(),
    };
    Some(format!("Run `{}` on {place}.", fault.command.as_ref()?))
}

/// Returns the listening sockets of a local or remote container.
pub(super) async fn listeners<'a>(
    cluster: &'a Cluster,
    server: &'a Container,
    protocol: Protocol,
) -> Listeners<'a> {
    let endpoint = server.endpoint.id.clone();
    let query = RemoteCheck::Listeners { endpoint, protocol, probed: None };
    Listeners { cluster, server, protocol, sockets: cluster.probe_on(server.node, query).await }
}

impl Listeners<'_> {
    /// Returns a failed step if the container doesn't listen on `to`, or a warning if its sockets are unknown.
    pub(super) fn check(&self, to: SocketAddr) -> Option<Step> {
        let Some(sockets) = &self.sockets else {
            let (host, name) = (self.cluster.host(self.server.node), &self.server.endpoint.name);
            let detail = format!("{host} did not report which ports {name} listens on");
            return Some(Step::warn("listener", detail));
        };
        let fault = ports::check_listener(sockets, to, self.protocol).err()?;
        Some(fault.step_after("listener", &format!("{} ", self.cluster.label(self.server))))
    }
}

/// Builds the diagnostic step that lists the containers listening on the destination port, if any.
pub(super) fn listening_step(names: &[String], port: u16, protocol: Protocol) -> Option<Step> {
    let verb = if names.len() == 1 { "listens" } else { "listen" };
    let detail = format!("{} {verb} on port {port}/{protocol}", list(names));
    (!names.is_empty()).then(|| Step::ok("listener", detail))
}

/// The containers' hosts, except for this host.
pub(super) fn other_hosts(cluster: &Cluster, all: &[&Container]) -> BTreeSet<NodeId> {
    all.iter().map(|it| it.node).filter(|it| *it != cluster.own).collect()
}
