//! Sends real packets from a sample of running containers, and reports what fails although it works from the host.
//!
//! The probes go only to other containers, and to the host's own addresses, gateways and resolvers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use netdb::{MemberState, NodeId};
use netnode_api::doctor::{Cause, Finding, Tested};
use netnode_kernel::{Namespace, default_gateways, next_hop};
use netnode_plan::{
    access::{Connection, Workload},
    host::{
        firewall::testing::Tool,
        lb::Idle,
        links::HOST,
        planner::{Local, State},
    },
    records::{INGRESS, Protocol},
};
use tokio::{task::spawn_blocking, time::timeout};

use super::{Inputs, fault};
use crate::{
    cluster::members::{host_name_in, short_list},
    diagnose::{
        Context,
        probe::{self, ProbeResult, Since},
        way_out::{self, End, FailedProbe},
    },
    endpoints::policy_labels::Member,
};

/// The size of the sample: for each network and engine, and in total. A single container can't show whether a fault is
/// its own.
const PER_GROUP: usize = 2;
const MAX_CONTAINERS: usize = 32;
/// The number of other hosts whose containers each container pings.
const MAX_HOSTS: usize = 3;
const ATTEMPTS: usize = 2;
/// The port at which a container that ignores pings refuses a connection (discard, RFC 863).
const CLOSED_PORT: u16 = 9;

/// The results of all probes.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) tested: Tested,
    /// The faults whose cause is known.
    pub(super) explained: Vec<Finding>,
    /// The faults that a firewall or a tunnel may explain, which have their own checks.
    pub(super) symptoms: Vec<Finding>,
}

/// A container in the sample.
struct Sample {
    namespace: Arc<Namespace>,
    /// All endpoints of the container, starting with the one that is sampled.
    local: Local,
    locals: Vec<Local>,
    workload: Workload,
}

/// A gateway or resolver of the host that answers the host itself.
#[derive(Clone, Copy)]
enum Target {
    Gateway(IpAddr),
    Resolver(SocketAddr),
}

pub(super) async fn test(inputs: &Inputs<'_>) -> Outcomes {
    let (context, sample) = (inputs.context, sample(inputs.context));
    if sample.is_empty() {
        return Outcomes::default();
    }
    let (names, exits, peers) = tokio::join!(
        join_all(sample.iter().map(|it| it.resolves_own_name(context))),
        test_exits(context, &sample),
        test_peers(inputs, &sample)
    );
    let ((mut explained, mut symptoms, exits), (unreached, peers)) = (exits, peers);
    let unresolved =
        sample.iter().zip(&names).filter(|(_, it)| **it == Some(false)).map(|(it, _)| it.name());
    let unresolved: BTreeSet<_> = unresolved.collect();
    explained.extend((!unresolved.is_empty()).then(|| {
        let names = short_list(unresolved.into_iter());
        let what = format!(
            "{names} can't resolve the names of containers, because netnode's resolver gets no queries there. Look for \
             firewall rules inside the container, or restart it"
        );
        fault(Cause::Container, what)
    }));
    symptoms.extend(unreached);
    let containers = sample.iter().map(|it| &it.local.netns).collect::<BTreeSet<_>>().len();
    let tested =
        Tested { containers, names: names.iter().flatten().count(), exits, peers, ports: 0 };
    Outcomes { tested, explained, symptoms }
}

/// Selects running containers of each network and engine, preferring those without rules.
fn sample(context: &Context) -> Vec<Sample> {
    let (catalog, all, sandboxes) =
        (context.networks.catalog(), context.endpoints.list(), context.endpoints.sandboxes());
    let mut groups = BTreeMap::<_, Vec<Sample>>::new();
    let mut running: Vec<_> =
        all.iter().filter(|it| it.state == State::Ready && it.local.netns != HOST).collect();
    running.sort_by_key(|it| it.local.policy.has_rules());
    for local in running.into_iter().map(|it| &it.local).filter(|it| !it.is_device_gateway()) {
        let engine = local.key.as_deref().and_then(|key| key.split(':').next());
        let group = groups.entry((local.network, engine)).or_default();
        let is_users =
            catalog.get(local.network).is_some_and(|it| it.record.name.as_str() != INGRESS);
        if group.len() < PER_GROUP
            && is_users
            && let Ok(namespace) = sandboxes.find(&local.netns)
        {
            let locals: Vec<_> = all
                .iter()
                .map(|it| &it.local)
                .filter(|it| it.netns == local.netns)
                .cloned()
                .collect();
            let mut workload = local.workload(&catalog);
            for other in &locals {
                workload.add_rules_of(&other.workload(&catalog));
            }
            group.extend((!workload.is_pending).then(|| Sample {
                namespace,
                local: local.clone(),
                locals,
                workload,
            }));
        }
    }
    let mut all: Vec<_> =
        groups.into_values().flat_map(|group| group.into_iter().enumerate()).collect();
    all.sort_by_key(|(rank, _)| *rank);
    all.into_iter().take(MAX_CONTAINERS).map(|(_, it)| it).collect()
}

impl Sample {
    fn name(&self) -> String {
        self.local.name.to_string()
    }

    /// Returns `None` if the name should not resolve, or if the container is gone or blocks the query itself.
    async fn resolves_own_name(&self, context: &Context) -> Option<bool> {
        let Local { name, backend, addresses, netns, .. } = &self.local;
        let server = context.dns.listen().filter(|_| !addresses.is_empty())?;
        let kind = if addresses.iter().any(|it| it.addr().is_ipv4()) { "A" } else { "AAAA" };
        let name = format!("{name}.{}", context.dns.domain());
        let answer = probe::look_up_with(&self.namespace, server, (&name, kind), ATTEMPTS).await;
        let is_there = context
            .endpoints
            .list()
            .iter()
            .any(|it| it.local.netns == *netns && it.local.name == self.local.name);
        match answer {
            Ok(answer) if !answer.addresses().is_empty() => Some(true),
            Ok(_) if backend.as_ref().is_some_and(|it| Idle::of(it, false).is_some()) => None,
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => None,
            _ => is_there.then_some(false),
        }
    }

    /// Probes a target, and follows the packets if that fails. Returns `None` if the container has no such way out.
    async fn reaches(&self, context: &Context, target: Target) -> Option<Result<(), End>> {
        let (namespace, failed) = (Arc::clone(&self.namespace), target.probe());
        let hop = spawn_blocking(move || next_hop(Some(&namespace), failed.to)).await.ok()??;
        let catalog = context.networks.catalog();
        if self.workload.egress.is_some() || hop.link.is_tunnel {
            return None;
        }
        if target.answers(&self.namespace).await {
            return Some(Ok(()));
        }
        let overlays = probe::overlay_addresses(&catalog, &self.locals);
        match way_out::follow(&self.namespace, overlays, failed).await {
            End::Container(_) | End::Unknown => None,
            // The administrator has restricted containers on purpose.
            End::Firewall(dropper, _)
                if matches!(dropper.tool, Tool::User { .. } | Tool::Netnode { .. }) =>
            {
                None
            }
            end => Some(Err(end)),
        }
    }
}

impl Target {
    async fn answers(self, from: &Arc<Namespace>) -> bool {
        match self {
            Self::Gateway(at) => !probe::ping_with(from, at, 0, ATTEMPTS).await.is_failure(),
            Self::Resolver(at) => {
                probe::look_up_with(from, at, (".", "NS"), ATTEMPTS).await.is_ok()
            }
        }
    }

    /// Describes the next probe, in case it fails.
    fn probe(self) -> FailedProbe {
        let (to, port, protocol) = match self {
            Self::Gateway(at) => (at, None, Protocol::Tcp),
            Self::Resolver(at) => (at.ip(), Some(at.port()), Protocol::Udp),
        };
        FailedProbe { to, port, protocol, is_refused: false, since: Since::now() }
    }

    fn describe(self) -> String {
        match self {
            Self::Gateway(at) => format!("the host's gateway {at}"),
            Self::Resolver(at) => format!("the host's resolver {}", at.ip()),
        }
    }
}

/// Probes the host's gateways and its resolver. Returns the explained faults, the other faults, and the number of probes.
async fn test_exits(context: &Context, sample: &[Sample]) -> (Vec<Finding>, Vec<Finding>, usize) {
    let gateways = spawn_blocking(default_gateways).await.unwrap_or_default();
    let resolver = context.dns.upstreams().into_iter().find(|it| !it.ip().is_loopback());
    let Some(host) = Namespace::open(HOST).ok().filter(|_| !gateways.is_empty()).map(Arc::new)
    else {
        return Default::default();
    };
    let test = async |target: Target| {
        let all = join_all(
            sample.iter().map(|it| async move { Some((it, it.reaches(context, target).await?)) }),
        );
        let (works, all) = tokio::join!(target.answers(&host), all);
        works.then(|| (target, all.into_iter().flatten().collect::<Vec<_>>()))
    };
    let targets =
        gateways.iter().copied().map(Target::Gateway).chain(resolver.map(Target::Resolver));
    let working: Vec<_> =
        join_all(targets.map(test).collect::<Vec<_>>()).await.into_iter().flatten().collect();
    // Some gateways ignore pings, so only a silent resolver confirms that the host is offline.
    if let (Some((gateway, resolver)), []) = (gateways.first().zip(resolver), working.as_slice()) {
        let what = format!(
            "neither the host's gateway {gateway} nor its resolver {} answers, so containers probably can't reach the \
             internet. Check the router, and `ip route` and `ip neighbour` on this host",
            resolver.ip()
        );
        return (Vec::new(), vec![fault(Cause::Routes, what)], 0);
    }
    let (mut reasons, mut count) = (BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new(), 0);
    for (target, results) in working {
        count += results.iter().filter(|(_, it)| it.is_ok()).count();
        let affects_all = results.len() > 1 && results.iter().all(|(_, it)| it.is_err());
        for (container, result) in results {
            let Some(reason) = result.err().and_then(|end| describe_end(end, affects_all)) else {
                continue;
            };
            let (names, targets) = reasons.entry(reason).or_default();
            names.insert(container.name());
            targets.insert(target.describe());
        }
    }
    let (mut explained, mut symptoms) = (Vec::new(), Vec::new());
    for ((is_explained, why), (names, targets)) in reasons {
        let [names, targets] = [names, targets].map(|it| short_list(it.into_iter()));
        let found =
            fault(Cause::Routes, format!("the host reaches {targets}, but {names} can't{why}"));
        if is_explained { &mut explained } else { &mut symptoms }.push(found);
    }
    (explained, symptoms, count)
}

/// Returns whether no other check knows the cause, and the end of a sentence about it. Returns `None` if the host may not
/// be at fault.
fn describe_end(end: End, affects_all: bool) -> Option<(bool, String)> {
    let unknown = |place: &str| {
        (false, format!(". The cause is unknown; the packets were last seen {place}"))
    };
    Some(match end {
        End::Obstacle(it) => (true, format!(", because {}. {}", it.what, it.advice)),
        End::Firewall(dropper, link) => {
            (false, format!(", because {} drops packets from {link}", dropper.name()))
        }
        End::Left(link) => unknown(&format!("leaving {link}")),
        // One container may drop the replies itself.
        End::Returned if affects_all => unknown("returning to the host"),
        _ => return None,
    })
}

/// Pings a container, and tries a closed port in case it ignores pings.
async fn knock(from: &Arc<Namespace>, to: IpAddr) -> ProbeResult {
    let connect = timeout(
        Duration::from_secs(ATTEMPTS as u64),
        probe::probe(from, to, Some(CLOSED_PORT), Protocol::Tcp),
    );
    match tokio::join!(probe::ping_with(from, to, 0, ATTEMPTS), connect) {
        (ProbeResult::TimedOut, Ok(ProbeResult::Refused)) => ProbeResult::Sent,
        (pinged, _) => pinged,
    }
}

/// Pings containers on other hosts that accept it. Returns the faults, and the number of pings.
async fn test_peers(inputs: &Inputs<'_>, sample: &[Sample]) -> (Vec<Finding>, usize) {
    let Inputs { context, members, .. } = inputs;
    let (catalog, tables) =
        (context.networks.catalog(), context.networks.tables().rows.borrow().clone());
    let is_up = |node: NodeId| {
        members.iter().any(|it| it.member.id == node && it.state == MemberState::Alive)
    };
    let mut pings = Vec::new();
    for client in sample {
        let Some((rows, from)) =
            tables.of(client.local.network).zip(client.local.addresses.first())
        else {
            continue;
        };
        let mut hosts = BTreeMap::<NodeId, usize>::new();
        for (holder, record, _) in
            rows.with_states().filter(|(it, ..)| it.0 != context.db.id() && is_up(it.0))
        {
            let connection = Connection::Peer(&client.workload.identity, from.addr());
            let is_open = || {
                Member::of_row(rows, holder)
                    .is_some_and(|it| it.workload(&catalog).allows(connection, None))
            };
            let has_room =
                hosts.get(&holder.0).map_or(hosts.len() < MAX_HOSTS, |it| *it < PER_GROUP);
            if let Some(to) = record.addresses.first().filter(|_| has_room && is_open()) {
                *hosts.entry(holder.0).or_default() += 1;
                pings.push((client, holder.0, record.name.to_string(), to.addr()));
            }
        }
    }
    let results =
        join_all(pings.iter().map(|(client, .., to)| knock(&client.namespace, *to))).await;
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    // A container's own firewall makes sending fail.
    for ((client, node, server, _), result) in
        pings.iter().zip(results).filter(|(_, it)| !matches!(it, ProbeResult::Failed(_)))
    {
        paths.entry((client.local.network, *node)).or_default().push((
            client.name(),
            server,
            result.is_failure(),
        ));
    }
    let failed =
        paths.into_iter().filter(|(_, all)| all.iter().all(|(.., has_failed)| *has_failed));
    let finding = |((network, node), all): (_, Vec<(String, &String, bool)>)| {
        let (clients, servers): (BTreeSet<_>, BTreeSet<_>) =
            all.into_iter().map(|(from, to, _)| (from, to.clone())).unzip();
        // A single container may drop all packets itself.
        let is_fault = servers.len() > 1;
        let (client, server) = (clients.first()?.clone(), servers.first()?.clone());
        let what = format!(
            "pings from {} to {} on host {} get no answer on network {}. Run `netdbctl why {client} {server}`",
            short_list(clients.into_iter()),
            short_list(servers.into_iter()),
            host_name_in(members, node),
            catalog.get(network)?.record.name
        );
        Some(Finding { is_fault, ..fault(Cause::Network, what) })
    };
    (failed.filter_map(finding).collect(), pings.len())
}
