//! Keeps the connections and DNS queries that this host's rules have recently denied, in memory.
//!
//! Addresses are translated to container names as soon as a denial is recorded, because the container may be gone a
//! moment later.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    io::{self, ErrorKind::NotFound},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use futures_util::future::select_all;
use netdb::NetDb;
use netnode_api::{doctor::Cause, policies::Denial};
use netnode_kernel::{DenialLog, DeniedPacket, FlowCounters};
use netnode_plan::{
    access::Zone,
    host::{
        firewall::{DeniedPath, Firewall},
        links::Netns,
        planner::Locals,
    },
    records::{Direction, EndpointId, Protocol},
};
use netnode_runtime::{lock, state_dir::StateEntry};
use tokio::time::Instant;

use super::members::LocalMembers;
use crate::{
    cluster::clock,
    dataplane::planning::EndpointsSnapshot,
    dns::Dns,
    endpoints::policy_labels::Member,
    runtime::{fallbacks::Fallback, tasks},
};

const SUBSCRIBE: Fallback = Fallback::note(
    Cause::Kernel,
    "subscribe to denied packets",
    "the rules still work, but `netdbctl policy denied` shows only DNS queries",
);

/// How long a denial is kept after it last occurred.
const RETENTION: Duration = Duration::from_hours(24);
/// The maximum number of denial lists, and (below) of entries in one list. Beyond a limit, the least recent item is
/// dropped. Each service or endpoint has its own list for ingress and for egress, so a port scan can't displace the
/// denials of other containers.
const MAX_LISTS: usize = 256;
const MAX_PER_LIST: usize = 128;

/// The network, the restricted service or endpoint, and the direction of its rules.
type ListKey = (String, String, Direction);
/// The other end of a connection, and the server's port. A DNS query has no port.
type Attempt = (String, Option<String>);

/// The recent denials of this host.
#[derive(Default)]
pub(crate) struct Denials(Mutex<Records>);

#[derive(Default)]
struct Records {
    lists: BTreeMap<ListKey, BTreeMap<Attempt, (Instant, u64)>>,
    /// The time at which an entry was last dropped to make room.
    dropped_at: Option<Instant>,
    /// The number of denied DNS queries of each running endpoint.
    queries: BTreeMap<EndpointId, u64>,
    /// The error that currently prevents denied packets from being recorded, if any.
    obstacle: Option<String>,
}

/// The task that fills [`Denials`].
#[derive(Clone)]
struct Recorder {
    denials: Arc<Denials>,
    members: LocalMembers,
    dns: Dns,
    namespaces: PathBuf,
    /// The handle to the kernel's flow counters. It is opened only once, because finding the mounts takes milliseconds.
    kernel: Arc<OnceLock<io::Result<FlowCounters>>>,
}

impl Denials {
    pub(super) fn start(members: &LocalMembers, dns: &Dns, state_dir: &Path) -> Arc<Self> {
        let recorder = Recorder {
            denials: Arc::default(),
            members: members.clone(),
            dns: dns.clone(),
            namespaces: state_dir.join(StateEntry::Namespaces),
            kernel: Arc::default(),
        };
        tasks::stateless("the recorder of denied connections", &recorder, Recorder::run);
        recorder.denials
    }

    /// Returns the denials in a stable order, and the reasons why they may be incomplete.
    pub(crate) async fn list(&self, db: &NetDb) -> (Vec<Denial>, Vec<String>) {
        let now_us = clock::now_us(db).await;
        lock(&self.0).list(now_us)
    }

    pub(super) fn queries_of(&self, endpoint: EndpointId) -> u64 {
        lock(&self.0).queries.get(&endpoint).copied().unwrap_or(0)
    }
}

impl Records {
    fn add(&mut self, key: ListKey, attempt: Attempt) {
        let now = Instant::now();
        let list = self.lists.entry(key).or_default();
        let entry = list.entry(attempt).or_insert((now, 0));
        *entry = (now, entry.1 + 1);
        let is_list_full = evict(list, MAX_PER_LIST, |(at, _)| Some(*at));
        if is_list_full | evict(&mut self.lists, MAX_LISTS, |it| it.values().map(|it| it.0).max()) {
            self.dropped_at = Some(now);
        }
    }

    fn list(&mut self, now_us: u64) -> (Vec<Denial>, Vec<String>) {
        self.lists.retain(|_, list| {
            list.retain(|_, (at, _)| at.elapsed() < RETENTION);
            !list.is_empty()
        });
        let mut all = Vec::new();
        for ((network, subject, direction), list) in &self.lists {
            for ((peer, port), (at, count)) in list {
                let (client, server) = if *direction == Direction::Ingress {
                    (peer, subject)
                } else {
                    (subject, peer)
                };
                let age_us = u64::try_from(at.elapsed().as_micros()).unwrap_or(u64::MAX);
                all.push(Denial {
                    network: network.clone(),
                    direction: direction.to_string(),
                    client: client.clone(),
                    server: server.clone(),
                    port: port.clone().unwrap_or_else(|| Denial::DNS.to_owned()),
                    count: *count,
                    last_seen_us: now_us.saturating_sub(age_us),
                });
            }
        }
        let dropped = self.dropped_at.filter(|at| at.elapsed() < RETENTION).map(|_| {
            format!("older records were dropped, because each service keeps only {MAX_PER_LIST}")
        });
        (all, self.obstacle.iter().cloned().chain(dropped).collect())
    }
}

/// Removes the least recent entry if the map is too large, and returns whether it has done so.
fn evict<K: Clone + Ord, V>(
    map: &mut BTreeMap<K, V>,
    limit: usize,
    last_seen: impl Fn(&V) -> Option<Instant>,
) -> bool {
    let candidates = map.iter().take(if map.len() > limit { usize::MAX } else { 0 });
    let oldest = candidates.min_by_key(|(_, it)| last_seen(it)).map(|(key, _)| key.clone());
    oldest.is_some_and(|key| map.remove(&key).is_some())
}

impl Recorder {
    async fn run(self) {
        let (mut snapshots, mut logs) = (self.members.endpoints.watch(), BTreeMap::new());
        // Keep the endpoints of the last processed snapshot, so that packets of a container that has just ended can
        // still be attributed to it.
        let mut locals = Arc::<Locals>::default();
        snapshots.mark_changed();
        loop {
            tokio::select! {
                packets = receive(&logs) => match packets {
                    Ok(packets) => packets.iter().for_each(|it| self.record_packet(it, &locals)),
                    Err(error) => {
                        // After a read error, close all sockets that receive denied packets. They are reopened when the
                        // next snapshot of the endpoints arrives.
                        logs.clear();
                        self.set_obstacle(Some(error.to_string()));
                    }
                },
                queries = self.dns.lookups().denied() => {
                    for (sandbox, name) in queries {
                        self.record_query(&sandbox, name);
                    }
                }
                changed = snapshots.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let snapshot = Arc::clone(&snapshots.borrow_and_update());
                    locals = Arc::clone(&snapshot.locals);
                    lock(&self.denials.0).queries.retain(|id, _| locals.contains_key(id));
                    logs = self.subscribe(&snapshot, logs).await;
                }
            }
        }
    }

    /// Subscribes to the log of denied packets in each namespace that has policy rules. Closes the log sockets of all
    /// other namespaces, because an open socket keeps its namespace alive.
    async fn subscribe(
        &self,
        snapshot: &EndpointsSnapshot,
        mut before: BTreeMap<Netns, DenialLog>,
    ) -> BTreeMap<Netns, DenialLog> {
        let firewalls = &snapshot.desired.firewalls;
        if firewalls.host().is_none_or(|it| it.host_access.is_none()) {
            self.set_obstacle(None);
            return BTreeMap::new();
        }
        if snapshot.setup.lacks_log {
            self.set_obstacle(Some(
                "the kernel lacks CONFIG_NFT_LOG, CONFIG_NFT_LIMIT or CONFIG_NETFILTER_NETLINK_LOG"
                    .into(),
            ));
            return BTreeMap::new();
        }
        let networks = snapshot.mtus.keys().map(|id| Netns::Network(*id));
        let is_restricted = |at: &Netns| matches!(firewalls.get(at), Some(Firewall::Overlay(Some(it))) if it.tracking.is_some());
        let wanted: BTreeSet<_> = networks.filter(is_restricted).chain([Netns::Host]).collect();
        // Only the reconciler replaces a namespace, so look for that when it has finished.
        if !snapshot.settled && before.keys().eq(&wanted) {
            return before;
        }
        let (folder, sandboxes) = (self.namespaces.clone(), self.members.endpoints.sandboxes());
        let kernel = Arc::clone(&self.kernel);
        let (logs, error) = tasks::blocking(move || {
            let (mut logs, mut error) = (BTreeMap::new(), None);
            let kernel = match kernel.get_or_init(|| FlowCounters::new(&folder, sandboxes)) {
                Ok(kernel) => kernel,
                Err(error) => return (logs, Some(error.to_string())),
            };
            for at in wanted {
                match kernel.denial_log(&at, before.remove(&at)) {
                    Ok(log) => drop(logs.insert(at, log)),
                    // A network's namespace is missing until its first endpoint has been set up.
                    Err(missing) if missing.kind() == NotFound => {}
                    Err(other) => error = Some(other.to_string()),
                }
            }
            (logs, error)
        })
        .await;
        self.set_obstacle(error);
        logs
    }

    fn set_obstacle(&self, why: Option<String>) {
        SUBSCRIBE.check(why.as_ref().map_or(Ok(()), Err));
        lock(&self.denials.0).obstacle =
            why.map(|it| format!("denied packets are not recorded: {it}"));
    }

    fn record_packet(&self, packet: &DeniedPacket, before: &Locals) {
        let DeniedPacket { endpoint, path, from, to, port } = *packet;
        let now = self.members.endpoints.planning.locals();
        let Some(local) = now.get(&endpoint).or_else(|| before.get(&endpoint)) else { return };
        let (direction, peer) = match path {
            DeniedPath::Overlay => {
                let tables = self.members.networks.tables().rows.borrow().clone();
                let client = tables.of(local.network).and_then(|rows| Member::at(rows, from));
                (Direction::Ingress, client.map_or_else(|| from.to_string(), |it| it.subject()))
            }
            DeniedPath::Published => (Direction::Ingress, from.to_string()),
            DeniedPath::Outbound => (Direction::Egress, to.to_string()),
            DeniedPath::Translated => (Direction::Egress, format!("host (published for {to})")),
        };
        let describe = |(protocol, port): (Protocol, u16)| format!("{port}/{protocol}");
        // The clients of Docker's ports are denied at the host's port, whereas a rule needs the container's port.
        let is_at_host = path == DeniedPath::Published
            && self.members.endpoints.planning.snapshot().zone_of(to) == Zone::Host;
        let port = port.map(|(protocol, port)| {
            let mut all = local.docker_ports.published.iter().filter(|_| is_at_host);
            let found =
                all.find_map(|it| it.single(port).filter(|it| it.front.protocol == protocol));
            (protocol, found.map_or(port, |it| it.to))
        });
        let port = port.map_or_else(|| Denial::NO_PORT.to_owned(), describe);
        let key = self.key(&Member::of_local(endpoint, local), direction);
        lock(&self.denials.0).add(key, (peer, Some(port)));
    }

    fn record_query(&self, sandbox: &str, name: String) {
        let (locals, catalog) =
            (self.members.endpoints.planning.locals(), self.members.networks.catalog());
        let mut own = locals.iter().filter(|(_, it)| it.netns == sandbox);
        let Some((id, local)) = own.find(|(_, it)| it.workload(&catalog).egress.is_some()) else {
            return;
        };
        let (key, mut records) =
            (self.key(&Member::of_local(*id, local), Direction::Egress), lock(&self.denials.0));
        *records.queries.entry(*id).or_default() += 1;
        records.add(key, (name, None));
    }

    fn key(&self, member: &Member, direction: Direction) -> ListKey {
        let catalog = self.members.networks.catalog();
        let network = catalog.get(member.network).map(|it| it.record.name.to_string());
        (network.unwrap_or_else(|| member.network.short()), member.subject(), direction)
    }
}

/// Waits for the packets of any namespace. Cancel-safe.
async fn receive(logs: &BTreeMap<Netns, DenialLog>) -> io::Result<Vec<DeniedPacket>> {
    if logs.is_empty() {
        return pending().await;
    }
    select_all(logs.values().map(|log| Box::pin(log.receive()))).await.0
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_port_scan_evicts_only_the_scanned_servers_oldest_denials_and_all_denials_expire() {
        let mut records = Records::default();
        let mut add = async |server: &str, port: usize| {
            let key = ("shop".into(), server.into(), Direction::Ingress);
            records.add(key, ("proxy".into(), Some(port.to_string())));
            advance(Duration::from_secs(1)).await;
        };
        add("db", 5432).await;
        add("db", 5432).await;
        for port in 0..=MAX_PER_LIST {
            add("web", port).await;
        }
        let (all, notes) = records.list(0);
        assert_eq!((all.len(), notes.len()), (MAX_PER_LIST + 1, 1));
        assert_eq!((&*all[0].server, all[0].count), ("db", 2));
        assert!(all.iter().all(|it| it.port != "0"));
        advance(RETENTION).await;
        assert_eq!(records.list(0), (Vec::new(), Vec::new()));

        for server in 0..=MAX_LISTS {
            records.add((String::new(), server.to_string(), Direction::Egress), Attempt::default());
        }
        assert_eq!(records.lists.len(), MAX_LISTS);
    }
}
