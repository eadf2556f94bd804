//! Probes the containers of hosts whose daemon doesn't respond. See [`netnode_plan::tables::survivors`].
//!
//! This host answers ARP for remote containers itself, and policies drop packets from unknown senders. Each probe
//! therefore comes from a local endpoint that may connect to the container. It is half of a TCP handshake, which the
//! application never sees, and a ping.

pub(crate) mod hosts;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream};
use netdb::{MemberInfo, MemberState, NodeId, Stopped};
use netnode_kernel::Namespace;
use netnode_plan::{
    access::{Connection, Workload},
    host::planner::State,
    records::{NetworkId, Protocol},
    tables::{
        Holder,
        survivors::{self, Answering},
    },
};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Context, probe};
use crate::endpoints::policy_labels::Member;

const PERIOD: Duration = Duration::from_secs(1);
/// The maximum interval between probes of a host whose containers don't answer either, and which is probably switched
/// off.
const SILENT_PERIOD: Duration = Duration::from_secs(30);
/// The probe interval for a silent host is the duration of its silence so far, divided by this number.
const SILENCE_DIVISOR: u32 = 4;
/// The number of consecutive probes without an answer after which a container counts as gone.
const MAX_MISSES: u8 = 3;
const MAX_CONCURRENT_PROBES: usize = 64;
/// The number of local endpoints that probe one container, in case a VPN inside one of them blocks its packets.
const MAX_CLIENTS: usize = 2;
const MAX_TARGETS: usize = 2048;

/// A local endpoint that can send probes.
struct Client {
    namespace: Arc<Namespace>,
    addresses: Vec<IpAddr>,
    workload: Workload,
}

/// A probe from a local endpoint to a remote container whose network policy allows it.
struct Probe {
    from: Arc<Namespace>,
    client: IpAddr,
    server: SocketAddr,
    may_ping: bool,
}

/// Runs until the node stops.
pub(crate) async fn follow(context: Context) -> Result<(), Stopped> {
    tokio::try_join!(follow_containers(&context), hosts::follow(&context)).map(drop)
}

async fn follow_containers(context: &Context) -> Result<(), Stopped> {
    let tables = context.networks.tables();
    let mut changes = tables.replicated.clone();
    // For each answering endpoint, the number of further probes that it may miss before it counts as gone.
    let mut credit = BTreeMap::new();
    let mut silent = SilentHosts::new();
    loop {
        changes.mark_unchanged();
        let mut targets = plan(context).await?;
        let (nodes, now): (BTreeSet<_>, _) =
            (targets.keys().map(|(_, (node, _))| *node).collect(), Instant::now());
        silent.retain(|node, _| nodes.contains(node));
        forget_returned(&mut silent, &context.db.members().await?);
        credit.retain(|key, _| targets.contains_key(key));
        targets.retain(|(_, (node, _)), _| {
            silent.get(node).is_none_or(|(_, it)| it.next_probe <= now)
        });
        let ask = async |(key, probes): (_, Vec<Probe>)| {
            (key, join_all(probes.iter().map(Probe::send)).await.contains(&true))
        };
        let mut results =
            stream::iter(targets).map(ask).buffer_unordered(MAX_CONCURRENT_PROBES).boxed();
        while let Some((key, has_answered)) = results.next().await {
            let left =
                if has_answered { MAX_MISSES } else { credit.get(&key).map_or(0, |it| it - 1) };
            if left == 0 {
                credit.remove(&key)
            } else {
                credit.insert(key, left)
            };
            publish(context, credit.keys().copied().collect());
        }
        publish(context, credit.keys().copied().collect());
        let members = context.db.members().await?;
        forget_returned(&mut silent, &members);
        let failed = members.iter().filter(|it| it.state == MemberState::Failed);
        let failed = failed.map(|it| it.member).filter(|it| nodes.contains(&it.id));
        let unanswered = failed.filter(|it| credit.keys().all(|(_, (node, _))| *node != it.id));
        let schedule = |node| Silence::after_round(silent.get(&node).map(|(_, it)| it), now);
        silent = unanswered.map(|it| (it.id, (it, schedule(it.id)))).collect();
        if nodes.len() == silent.len() {
            // Probe again after the timeout even if no row has changed, because a new local endpoint may be able to
            // send probes.
            let next =
                silent.values().map(|(_, it)| it.next_probe).min().unwrap_or(now + SILENT_PERIOD);
            timeout_at(next, changes.changed()).await.unwrap_or(Ok(())).map_err(|_| Stopped)?;
        } else {
            sleep_until(now + PERIOD).await;
        }
    }
}

/// The failed hosts on which no container answers, each with the identity under which it has failed.
type SilentHosts = BTreeMap<NodeId, (netdb::diagnostics::Member, Silence)>;

/// Ends the silence of the hosts that have returned, even if they have failed again. A host returns with a new identity.
fn forget_returned(silent: &mut SilentHosts, members: &[MemberInfo]) {
    for now in members {
        let has_returned =
            |(before, _): &(_, _)| now.state != MemberState::Failed || now.member != *before;
        if silent.get(&now.member.id).is_some_and(has_returned) {
            silent.remove(&now.member.id);
        }
    }
}

/// Schedules the probes, with increasing intervals, of a failed host on which no container answers.
#[derive(Clone, Copy)]
struct Silence {
    since: Instant,
    next_probe: Instant,
}

impl Silence {
    fn after_round(before: Option<&Self>, now: Instant) -> Self {
        let Self { since, next_probe } =
            before.copied().unwrap_or(Self { since: now, next_probe: now });
        let period = ((now - since) / SILENCE_DIVISOR).clamp(PERIOD, SILENT_PERIOD);
        Self { since, next_probe: if next_probe <= now { now + period } else { next_probe } }
    }
}

fn publish(context: &Context, answering: Answering) {
    context
        .networks
        .tables()
        .answering
        .send_if_modified(|last| std::mem::replace(last, answering) != *last);
}

/// Plans probes for the containers on every host that gossip doesn't list as alive. Probing starts while a host is only
/// suspected, so that the DNS names of its running containers don't disappear when it is declared failed.
async fn plan(context: &Context) -> Result<BTreeMap<(NetworkId, Holder), Vec<Probe>>, Stopped> {
    let (tables, catalog) =
        (context.networks.tables().replicated.borrow().clone(), context.networks.catalog());
    let mut all = BTreeMap::new();
    let candidates =
        tables.iter().map(|(network, rows)| (network, rows, survivors::candidates(rows)));
    let candidates: Vec<_> = candidates.filter(|(.., all)| !all.is_empty()).collect();
    if candidates.is_empty() {
        return Ok(all);
    }
    let (members, roster) = (context.db.members().await?, context.db.roster().await?);
    let is_member = |node: NodeId| {
        members.iter().any(|it| it.member.id == node && it.state != MemberState::Left)
            && roster.nodes.get(&node).is_some_and(|it| !it.is_given_up && !it.has_left)
    };
    for (network, rows, candidates) in candidates {
        let clients = clients_on(context, network);
        for (holder, record, _) in candidates.into_iter().filter(|((node, _), ..)| is_member(*node))
        {
            let workload = Member::of_row(rows, holder).map(|it| it.workload(&catalog));
            let Some((server, at)) = workload.zip(record.addresses.first()) else { continue };
            let probes =
                clients.iter().filter_map(|it| it.probe_for(&server, at.addr())).take(MAX_CLIENTS);
            let probes: Vec<_> = probes.collect();
            all.extend(
                (!probes.is_empty() && all.len() < MAX_TARGETS)
                    .then_some(((network, holder), probes)),
            );
        }
    }
    Ok(all)
}

fn clients_on(context: &Context, network: NetworkId) -> Vec<Client> {
    let (catalog, sandboxes) = (context.networks.catalog(), context.endpoints.sandboxes());
    let all = context.endpoints.select(|_, local| local.network == network && !local.is_waiting());
    let all = all.into_iter().filter(|it| it.state == State::Ready).filter_map(|it| {
        let addresses = it.local.addresses.iter().map(ipnet::IpNet::addr).collect();
        Some(Client {
            namespace: sandboxes.find(&it.local.netns).ok()?,
            addresses,
            workload: it.local.workload(&catalog),
        })
    });
    all.collect()
}

impl Client {
    fn probe_for(&self, server: &Workload, at: IpAddr) -> Option<Probe> {
        let client = self.addresses.iter().copied().find(|it| it.is_ipv4() == at.is_ipv4())?;
        let allows = |port| server.allows(Connection::Peer(&self.workload.identity, client), port);
        let listed =
            server.ingress.iter().flat_map(|it| &it.valid).filter_map(|it| Some(it.ports?.first));
        let port =
            listed.chain([probe::CLOSED_PORT]).find(|it| allows(Some((Protocol::Tcp, *it))))?;
        Some(Probe {
            from: Arc::clone(&self.namespace),
            client,
            server: (at, port).into(),
            may_ping: allows(None),
        })
    }
}

impl Probe {
    /// Returns as soon as the container answers.
    async fn send(&self) -> bool {
        let ping = async {
            self.may_ping && !probe::ping(&self.from, self.server.ip(), 0, 1).await.is_failure()
        };
        let syn = async {
            probe::answers_syn(&self.from, self.client, self.server).await.unwrap_or(false)
        };
        tokio::select! {
            true = ping => true,
            true = syn => true,
            else => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_host_is_probed_less_often_the_longer_it_is_silent() {
        let start = Instant::now();
        let first = Silence::after_round(None, start);
        let period_after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            (Silence::after_round(Some(&first), now).next_probe - now).as_secs()
        };
        assert_eq!([0, 2, 20, 3600].map(period_after), [1, 1, 5, 30]);
    }

    #[test]
    fn a_host_that_has_returned_is_probed_at_once_when_it_fails_again() {
        let (id, generation) = (NodeId([1; 16]), netdb::Generation(1));
        let failed = netdb::diagnostics::Member {
            id,
            generation,
            revision: 0,
            addr: ([192, 0, 2, 1], 1).into(),
        };
        let stays_silent = |(state, revision)| {
            let mut silent = [(id, (failed, Silence::after_round(None, Instant::now())))].into();
            let member = netdb::diagnostics::Member { revision, ..failed };
            let now = MemberInfo { member, name: None, state, rtt: None, conflict: false };
            forget_returned(&mut silent, &[now]);
            silent.contains_key(&id)
        };
        let cases = [(MemberState::Failed, 0), (MemberState::Suspect, 0), (MemberState::Failed, 1)];
        assert_eq!(cases.map(stays_silent), [true, false, false]);
    }
}
