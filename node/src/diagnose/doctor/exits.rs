//! Tests outbound connectivity from a sample of containers.
//!
//! Real packets go to the host's gateways and resolver. Packets for the internet are only traced through the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{
    Freshness, Neighbour, default_routes, neighbour, next_hop, peer_at, test_firewalls,
};
use netnode_plan::{
    host::firewall::probes::{Outcome, PacketKind, Peer},
    records::Protocol,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::time::sleep;

use super::{fault, outcomes::Outcomes, sample::Sample};
use crate::diagnose::{
    Context, Fault, Reason,
    connection::{self, Target},
    inside::Connection,
    list,
    probe::{self, ProbeResult},
    uplink::{self, Route},
    way_out::{self, End},
};

/// The TCP ports that nearly every container needs to reach on the internet.
const WEB_PORTS: [u16; 2] = [443, 80];
/// The number of containers that probe a target at once, and of failures after which no more containers do. Tracing a
/// failure takes about 0.1 s.
const BATCH_SIZE: usize = 8;
/// The time after which a gateway whose MAC address is resolved is assumed to ignore all probes.
const GATEWAY_TIMEOUT: Duration = Duration::from_millis(500);
const LOST_ROUTE: &str = "this host has lost its default route, so containers can't reach the internet. Check \
    `ip link`, `ip route` and `ip rule`";

/// The result of one container's connection to a target that answers the host.
struct Exit<'a> {
    container: &'a Sample,
    target: Target,
    /// Where the packets end, if there is no answer.
    end: Option<End>,
}

/// Probes the host's gateways and DNS resolver from each container.
pub(super) async fn test(context: &Context, containers: &[&Sample]) -> Outcomes {
    let routes = note_default_route(context).await;
    let resolver = context.dns.upstreams().into_iter().find(|it| !it.ip().is_loopback());
    let gateways = routes.iter().filter_map(|(_, gateway)| gateway.map(Target::Gateway));
    let targets = gateways.chain(resolver.map(Target::Resolver));
    let checks: Vec<_> = targets.map(|it| check_target(containers, it)).collect();
    let internet = routes.first().map(|(peer, _)| peer);
    let (checked, of_internet) =
        tokio::join!(join_all(checks), trace_internet(containers, internet));
    let checked: Vec<_> = checked.into_iter().flatten().collect();
    let mut outcomes = merge(context, &checked, of_internet.as_ref().is_some_and(|it| it.is_fault));
    let is_checked = |at| checked.iter().any(|it| it.target == Target::Gateway(at));
    let of_route = match routes.first() {
        None if context.has_had_default_route.load(Ordering::Relaxed) => Some(LOST_ROUTE.into()),
        Some((internet, gateway)) if !gateway.is_some_and(is_checked) => {
            let effect = "As a result, containers can't reach the internet";
            let found = uplink::check(internet.address, Route::Default).await;
            found.map(|it| format!("{}. {effect}. {}", it.what, it.advice))
        }
        _ => None,
    };
    outcomes.explained.extend(of_route.map(|what| fault(Cause::Routes, what)));
    outcomes.symptoms.extend(of_internet.filter(|_| outcomes.explained.is_empty()));
    outcomes
}

/// Returns the host's default routes, and records whether it has ever had one. A missing default route is a fault only
/// if the host had one before. Otherwise, the host is assumed to be offline on purpose.
pub(super) async fn note_default_route(context: &Context) -> Vec<(Peer, Option<IpAddr>)> {
    let routes = spawn_blocking(default_routes).await.unwrap_or_default();
    context.has_had_default_route.fetch_or(!routes.is_empty(), Ordering::Relaxed);
    routes
}

/// Checks the containers' connections to a target. The result is empty if the target doesn't answer the host.
async fn check_target<'a>(containers: &[&'a Sample], target: Target) -> Vec<Exit<'a>> {
    let mut all: Vec<Exit<'a>> = Vec::new();
    if !answers_host(target).await {
        return all;
    }
    let check = |container: &'a Sample| async move {
        container.open_route(target.address()).await?;
        let checked = connection::check(&container.namespace, target).await;
        let has_failed = checked.result.is_failure();
        let end = if has_failed { Some(checked.follow(&container.overlays).await) } else { None };
        Some(Exit { container, target, end })
    };
    for batch in containers.chunks(BATCH_SIZE) {
        let checks: Vec<_> = batch.iter().copied().map(check).collect();
        all.extend(join_all(checks).await.into_iter().flatten());
        if all.iter().filter(|it| it.end.is_some()).count() >= BATCH_SIZE {
            break;
        }
    }
    all
}

async fn answers_host(target: Target) -> bool {
    let gateway_entry = async {
        let Target::Gateway(at) = target else { return None };
        sleep(GATEWAY_TIMEOUT).await;
        spawn_blocking(move || neighbour(None, next_hop(None, at)?.link.index, at)).await.ok()?
    };
    tokio::select! {
        result = connection::from_host(target) => !result.is_failure(),
        Some(Neighbour::Resolved) = gateway_entry => false,
    }
}

/// Builds one finding for each cause of the failed connections. An unknown cause is omitted if the container also has
/// a known cause, which `all_blocked` says of every container.
fn merge(context: &Context, all: &[Exit<'_>], all_blocked: bool) -> Outcomes {
    let path = |it: &Exit<'_>| (it.container.name(), it.target.address());
    let passed: Vec<_> = all.iter().filter(|it| it.end.is_none()).map(path).collect();
    // A router is often the resolver too, and either answer proves that the path works.
    let failed = all.iter().filter(|it| !passed.contains(&path(it)));
    let failed = failed.filter_map(|it| Some((it, loss_at(it.end.as_ref()?)?)));
    let (mut unknown, known): (Vec<_>, Vec<_>) =
        failed.partition(|(_, loss)| loss.cause == Reason::Connection);
    let explained: BTreeSet<_> = known.iter().map(|(it, _)| it.container.name()).collect();
    unknown.retain(|(it, _)| !all_blocked && !explained.contains(&it.container.name()));
    let mut losses = BTreeMap::<Fault, (BTreeSet<_>, BTreeSet<_>)>::new();
    for (Exit { container, target, .. }, loss) in known.into_iter().chain(unknown) {
        if container.is_running(context) {
            let role = if matches!(target, Target::Resolver(_)) { "resolver" } else { "gateway" };
            let (names, targets) = losses.entry(loss).or_default();
            names.insert(container.name());
            targets.insert(format!("the {role} {}", target.address()));
        }
    }
    let mut outcomes = Outcomes::default();
    outcomes.tested.exits = passed.len();
    for (Fault { cause, what, advice }, (names, targets)) in losses {
        let (names, targets) = (list(names), list(targets));
        let effect = format!("{names} can't reach {targets}, although the host can");
        let Outcomes { explained, symptoms, .. } = &mut outcomes;
        let (findings, what) = match cause {
            Reason::Firewall => (symptoms, format!("{what} between {names} and {targets}")),
            Reason::Connection => (symptoms, format!("{effect}. The cause is unknown; {what}")),
            _ => (explained, format!("{what}. As a result, {effect}. {advice}")),
        };
        // A firewall may block traffic to the LAN on purpose.
        findings
            .push(Finding { is_fault: cause != Reason::Firewall, ..fault(Cause::Routes, what) });
    }
    outcomes
}

/// The cause of a failed connection, if it is outside the container.
fn loss_at(end: &End) -> Option<Fault> {
    let lost =
        |place: &str| Reason::Connection.fault(format!("the packets were last seen {place}"), "");
    Some(match end {
        End::Host(it) => it.clone(),
        End::Firewall(it, _) | End::ReplyDropped(it) => {
            Reason::Firewall.fault(format!("{} blocks the traffic", it.name()), "")
        }
        End::Left(hop) => lost(&format!("leaving {}", hop.link.name)),
        End::Bridge(link) => lost(&format!("on their way to bridge {link}")),
        End::Returned => lost("returning to the host"),
        _ => return None,
    })
}

/// A web request that is traced through the host.
struct WebRequest<'a> {
    container: &'a Sample,
    /// The container as the host sees it.
    client: Peer,
    connection: Connection,
}

/// Traces web requests to the internet, and their replies, through the host. Returns a fault if the host blocks them
/// for every container.
async fn trace_internet(containers: &[&Sample], internet: Option<&Peer>) -> Option<Finding> {
    let Peer { address, link: uplink, own } = internet?;
    let (mut requests, mut packets) = (Vec::new(), Vec::new());
    for container in containers {
        let overlays = container.overlays.clone();
        let hop = container.open_route(*address).await;
        let find = move || peer_at(hop?.source.filter(|it| !overlays.contains(it))?);
        let Ok(Some(client)) = spawn_blocking(find).await else { continue };
        for port in WEB_PORTS {
            let server = (*address, port).into();
            let connection = Connection { client: client.address, server, is_udp: false };
            packets.push(connection.packet(&client.link, PacketKind::First));
            packets.push(connection.packet(uplink, PacketKind::MasqueradedReply(*own)));
            requests.push(WebRequest { container, client: client.clone(), connection });
        }
    }
    let trace = move || test_firewalls(&packets, Freshness::Now).ok();
    let outcomes = spawn_blocking(trace).await.ok()??;
    let names: BTreeSet<_> = requests.iter().map(|it| it.container.name()).collect();
    let names = list(names);
    for port in WEB_PORTS {
        let all = requests.iter().zip(outcomes.chunks(2));
        let all = all.filter(|(it, _)| it.connection.server.port() == port);
        let all: Vec<_> = all.map(|(it, outcomes)| it.explain(outcomes, &names)).collect();
        let findings = join_all(all).await;
        if findings.iter().all(Option::is_some) {
            return findings.into_iter().next()?;
        }
    }
    None
}

impl WebRequest<'_> {
    /// Explains the outcomes of the request and its reply, unless both pass. `names` lists the affected containers.
    async fn explain(&self, outcomes: &[Outcome], names: &str) -> Option<Finding> {
        let (to, port) = (self.connection.server, self.connection.server.port());
        let subject = format!("connections from {names} to port {port} on the internet");
        let cause = match outcomes {
            [Outcome::Unrouted, _] => {
                let cause = way_out::unrouted("packets from bridge", &self.client.link).what;
                format!("{cause}, so {subject} fail")
            }
            // The connection stays on the host, where a transparent proxy may accept it.
            [Outcome::Delivered, _] => {
                let probed = probe::port(&self.container.namespace, to, Protocol::Tcp);
                (probed.await == ProbeResult::Refused).then(|| {
                    format!("a NAT rule redirects {subject} to a closed port of the host")
                })?
            }
            [Outcome::Translated(to), _] => format!("a NAT rule redirects {subject} to {to}"),
            [first @ Outcome::Dropped(_), _] => {
                format!("{} blocks {subject}", first.foreign_dropper()?.name())
            }
            [_, reply] => {
                format!("{} blocks the replies to {subject}", reply.foreign_dropper()?.name())
            }
            _ => return None,
        };
        let what = format!(
            "{cause}. Unless that is intended, change the rule, and test it with `netdbctl why {} ADDRESS:{port}`",
            self.container.name()
        );
        let is_fault = !matches!(outcomes, [Outcome::Translated(_), _]);
        Some(Finding { is_fault, ..fault(Cause::Firewall, what) })
    }
}
