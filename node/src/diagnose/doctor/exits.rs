//! Tests outbound connectivity from a sample of containers.
//!
//! Real packets go to the host's gateways and resolver. Packets for the internet are only traced through the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Freshness, Namespace, default_routes, next_hop, peer_at, test_firewalls};
use netnode_plan::{
    host::{
        firewall::testing::{Outcome, PacketKind, Peer},
        links::HOST,
    },
    records::{LinkName, Protocol},
};
use tokio::task::spawn_blocking;

use super::{
    fault,
    sample::{ATTEMPTS, Sample},
};
use crate::{
    cluster::members::short_list,
    diagnose::{
        Context,
        inside::Connection,
        probe::{self, CLOSED_PORT, ProbeResult, Since},
        uplink,
        way_out::{self, End, FailedProbe},
    },
};

/// The TCP ports that nearly every container needs to reach on the internet.
const WEB_PORTS: [u16; 2] = [443, 80];
/// The maximum number of failures whose packets are traced, which takes about 0.1 s each.
const MAX_FOLLOWED: usize = 8;

/// A probe of a gateway or resolver of the host.
#[derive(Clone, Copy)]
enum Target {
    Ping(IpAddr),
    Knock(IpAddr),
    Resolver(SocketAddr),
}

/// Probes the host's gateways and DNS resolver from each container. Returns the faults with a known cause, the faults
/// whose cause another check may find, and the number of successful probes.
pub(super) async fn test(
    context: &Context,
    containers: &[&Sample],
) -> (Vec<Finding>, Vec<Finding>, usize) {
    let routes = note_default_route(context).await;
    let Ok(host) = Namespace::open(HOST).map(Arc::new) else { return Default::default() };
    let gateways = routes.iter().filter_map(|(_, gateway)| *gateway);
    let resolver = context.dns.upstreams().into_iter().find(|it| !it.ip().is_loopback());
    let targets = gateways
        .flat_map(|at| [Target::Ping(at), Target::Knock(at)])
        .chain(resolver.map(Target::Resolver));
    let targets: Vec<_> = targets.collect();
    let open: Vec<_> =
        containers.iter().copied().filter(|it| it.workload.egress.is_none()).collect();
    let test = async |target: Target| {
        let all = join_all(open.iter().map(|it| target.reaches(it)).collect::<Vec<_>>());
        let (works, all) = tokio::join!(target.answers(&host), all);
        works.then_some((target, all))
    };
    let (working, of_internet) = tokio::join!(
        join_all(targets.iter().copied().map(test).collect::<Vec<_>>()),
        trace_internet(context, &open, routes.first().map(|(peer, _)| peer.clone()))
    );
    let working: Vec<_> = working.into_iter().flatten().collect();
    let (mut explained, mut symptoms) = explain(context, &open, &working).await;
    explained.extend(match routes.first() {
        None if context.has_had_default_route.load(Ordering::Relaxed) => Some(fault(
            Cause::Routes,
            "this host has lost its default route, so containers can't reach the internet. Check `ip link`, `ip route` \
             and `ip rule`",
        )),
        // No gateway has answered a probe. Some gateways ignore all probes, so check the neighbour table before
        // reporting that the gateway is gone.
        Some((internet, _)) if working.iter().all(|(it, _)| matches!(it, Target::Resolver(_))) => {
            uplink::check(internet.address, uplink::Route::Default).await.map(|it| {
                fault(Cause::Routes, format!("containers can't reach the internet, because {}. {}", it.what, it.advice))
            })
        }
        _ => None,
    });
    symptoms.extend(of_internet.filter(|_| explained.is_empty()));
    let passed =
        working.iter().filter(|(it, _)| !matches!(it, Target::Knock(_))).flat_map(|(_, all)| all);
    (explained, symptoms, passed.filter(|it| matches!(it, Some(Ok(())))).count())
}

/// Returns the host's default routes, and records whether it has ever had one. A missing default route is a fault only
/// if the host had one before. Otherwise, the host is assumed to be offline on purpose.
pub(super) async fn note_default_route(context: &Context) -> Vec<(Peer, Option<IpAddr>)> {
    let routes = spawn_blocking(default_routes).await.unwrap_or_default();
    context.has_had_default_route.fetch_or(!routes.is_empty(), Ordering::Relaxed);
    routes
}

/// The result of one container's probe, or `None` if the container has no route to the target, or routes it through its
/// own tunnel.
type Reached = Option<Result<(), FailedProbe>>;

impl Target {
    fn address(self) -> IpAddr {
        match self {
            Self::Ping(at) | Self::Knock(at) => at,
            Self::Resolver(at) => at.ip(),
        }
    }

    async fn answers(self, from: &Arc<Namespace>) -> bool {
        match self {
            Self::Ping(at) => !probe::ping_with(from, at, 0, ATTEMPTS).await.is_failure(),
            Self::Knock(at) => !probe::knock(from, at).await.is_failure(),
            Self::Resolver(at) => {
                probe::look_up_with(from, at, (".", "NS"), ATTEMPTS).await.is_ok()
            }
        }
    }

    async fn reaches(self, container: &Sample) -> Reached {
        let (namespace, to, since) =
            (Arc::clone(&container.namespace), self.address(), Since::now());
        spawn_blocking(move || next_hop(Some(&namespace), to))
            .await
            .ok()?
            .filter(|it| !it.link.is_tunnel)?;
        let (port, protocol) = match self {
            Self::Ping(_) => (None, Protocol::Tcp),
            Self::Knock(_) => (Some(CLOSED_PORT), Protocol::Tcp),
            Self::Resolver(at) => (Some(at.port()), Protocol::Udp),
        };
        let failed = FailedProbe { to, port, protocol, is_refused: false, since };
        Some(self.answers(&container.namespace).await.then_some(()).ok_or(failed))
    }

    fn describe(self) -> String {
        let role = if matches!(self, Self::Resolver(_)) { "resolver" } else { "gateway" };
        format!("its {role} {}", self.address())
    }
}

/// Traces the failed probes to each address that the host can reach but a container can't. Returns the faults with a
/// known cause, and then the other faults.
async fn explain(
    context: &Context,
    containers: &[&Sample],
    working: &[(Target, Vec<Reached>)],
) -> (Vec<Finding>, Vec<Finding>) {
    let (catalog, mut failures) = (context.networks.catalog(), BTreeMap::new());
    for (target, results) in working {
        for (index, result) in
            results.iter().enumerate().filter_map(|(index, it)| Some((index, (*it)?)))
        {
            // If several probes of one address fail, trace the last probe. The ping comes first, and its packets are
            // harder to trace.
            let failure = failures.entry((index, target.address())).or_insert(Some(None));
            *failure = failure.and(result.err().map(|failed| Some((*target, failed))));
        }
    }
    let mut reasons = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
    failures.retain(|_, failure| failure.is_some());
    for ((index, _), failure) in failures.into_iter().take(MAX_FOLLOWED) {
        let Some((container, (target, failed))) = containers.get(index).zip(failure.flatten())
        else {
            continue;
        };
        let overlays = probe::overlay_addresses(&catalog, &container.locals);
        let end = way_out::follow(&container.namespace, overlays, failed).await;
        if let Some(reason) = describe_end(end).filter(|_| container.is_running(context)) {
            let (names, targets) = reasons.entry(reason).or_default();
            names.insert(container.name());
            targets.insert(target.describe());
        }
    }
    let (mut explained, mut symptoms) = (Vec::new(), Vec::new());
    for ((verdict, why), (names, targets)) in reasons {
        let [names, targets] = [names, targets].map(|it| short_list(it.into_iter()));
        let found =
            fault(Cause::Routes, format!("the host reaches {targets}, but {names} can't{why}"));
        let found = Finding { is_fault: verdict != Verdict::Intended, ..found };
        if verdict == Verdict::Explained { &mut explained } else { &mut symptoms }.push(found);
    }
    (explained, symptoms)
}

/// The diagnosis of a failed probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Explained,
    Unexplained,
    /// The failure may be deliberate, as when a firewall blocks traffic from containers to the LAN.
    Intended,
}

/// Classifies the point at which a probe's packets were lost, and returns the end of a sentence that describes the
/// cause. Returns `None` if the cause is not on the host.
fn describe_end(end: End) -> Option<(Verdict, String)> {
    let place = match end {
        End::Obstacle(it) => {
            return Some((Verdict::Explained, format!(", because {}. {}", it.what, it.advice)));
        }
        End::Firewall(dropper, _) | End::ReplyDropped(dropper) => {
            return Some((
                Verdict::Intended,
                format!(", because {} blocks that traffic", dropper.name()),
            ));
        }
        End::Left(hop) => format!("leaving {}", hop.link.name),
        End::Bridge(link) => format!("on their way to bridge {link}"),
        End::Returned => "returning to the host".to_owned(),
        _ => return None,
    };
    Some((
        Verdict::Unexplained,
        format!(". The cause is unknown; the packets were last seen {place}"),
    ))
}

/// Traces web requests to the internet, and their replies, through the host. Returns a fault if the host blocks them
/// for every container.
async fn trace_internet(
    context: &Context,
    containers: &[&Sample],
    internet: Option<Peer>,
) -> Option<Finding> {
    let (catalog, Peer { address, link: uplink, own }) = (context.networks.catalog(), internet?);
    let all = containers
        .iter()
        .map(|it| (Arc::clone(&it.namespace), probe::overlay_addresses(&catalog, &it.locals)));
    let all: Vec<_> = all.collect();
    let trace = move || {
        let (mut packets, mut senders) = (Vec::new(), Vec::new());
        for (index, (namespace, overlays)) in all.iter().enumerate() {
            let hop = next_hop(Some(namespace), address).filter(|it| !it.link.is_tunnel);
            let client = hop.and_then(|it| it.source).filter(|it| !overlays.contains(it));
            let Some(Peer { address: client, link, .. }) = client.and_then(peer_at) else {
                continue;
            };
            for port in WEB_PORTS {
                let connection =
                    Connection { client, server: (address, port).into(), is_udp: false };
                packets.extend([
                    connection.packet(&link, PacketKind::First),
                    connection.packet(&uplink, PacketKind::MasqueradedReply(own)),
                ]);
                senders.push((index, port, link.clone()));
            }
        }
        Some((senders, test_firewalls(&packets, Freshness::Now).ok()?))
    };
    let (senders, outcomes) = spawn_blocking(trace).await.ok()??;
    let describe = async |((index, port, link), outcomes): (&(usize, u16, _), &[Outcome])| {
        let container = containers.get(*index)?;
        let (why, is_fault) =
            describe_trace(container, (link, (address, *port).into()), outcomes).await?;
        Some((container.name(), why, is_fault))
    };
    let reasons =
        join_all(senders.iter().zip(outcomes.chunks(2)).map(describe).collect::<Vec<_>>()).await;
    let of_port = |port| {
        let all = senders.iter().zip(&reasons).filter(|((_, it, _), _)| *it == port);
        let all: Vec<_> = all.map(|(_, reason)| reason.as_ref()).collect::<Option<_>>()?;
        let (names, (first, why, is_fault)) =
            (short_list(all.iter().map(|it| it.0.clone())), all.first()?);
        let what = format!(
            "connections from {names} to port {port} on the internet {}, because {why}. Unless that is intended, change \
             the rule, and test it with `netdbctl why {first} ADDRESS:{port}`",
            if *is_fault { "fail" } else { "may fail" }
        );
        Some(Finding { is_fault: *is_fault, ..fault(Cause::Firewall, what) })
    };
    WEB_PORTS.into_iter().find_map(of_port)
}

/// Describes the outcomes of a request from a bridge and of its reply, unless both pass. Also returns whether the
/// connection is certain to fail.
async fn describe_trace(
    container: &Sample,
    (bridge, to): (&LinkName, SocketAddr),
    outcomes: &[Outcome],
) -> Option<(String, bool)> {
    let why = match outcomes {
        [Outcome::Unrouted, _] => way_out::unrouted(bridge).what,
        // The connection stays on the host, where a transparent proxy may accept it.
        [Outcome::Delivered, _] => {
            let probed =
                probe::probe(&container.namespace, to.ip(), Some(to.port()), Protocol::Tcp).await;
            (probed == ProbeResult::Refused)
                .then_some("a NAT rule redirects them to a closed port of the host")?
                .to_owned()
        }
        [Outcome::Translated(to), _] => {
            return Some((format!("a NAT rule redirects them to {to}"), false));
        }
        [first @ Outcome::Dropped(_), _] => {
            format!("{} blocks them", first.foreign_dropper()?.name())
        }
        [_, reply] => format!("{} blocks the replies", reply.foreign_dropper()?.name()),
        _ => return None,
    };
    Some((why, true))
}
