//! IPAM for one subnet on simulated hosts. The daemon's real [`Allocator`] makes all decisions; this module
//! connects it to a table, requests and a disk, and reports its actions to the checks.

mod containers;

use std::collections::{BTreeMap, BTreeSet};

use netdb_core::{
    entry::{Entry, Lifetime},
    node::{CLUSTER_NETWORK, Node, Operation, WatchId, Write},
    view::{Event, Filter},
};
use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};
use netnode_plan::{
    numbers::{
        allocator::{
            Allocator, BORROWED, INHERITED, Output, RANGES, ROSTER_PERIOD, Role, Source, Ticket,
            question_in,
        },
        ring::{Ask, Config, Heir, Refusal, Requested, Ring, Space},
        spaces::SpaceId,
        used::{Changes, UsedNumbers},
    },
    records::{LOST, NetworkId},
};

use self::containers::PINS_TABLE;
use super::{Sabotage, World, check::numbers::Numbers, rare};
use crate::broken::Outcome;

/// The subnet that addresses are allocated from.
const SPACE: SpaceId = SpaceId::Subnet(NetworkId([1; 16]), 0);
/// The table of addresses in use, which stands in for the daemon's endpoint table.
const USED_TABLE: &str = "used";
/// The time allowed for a new address pool to become durable on the disk of the host that creates it.
const CREATE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The time for all nodes to learn that an address has moved.
const MOVE_DELAY: std::time::Duration = std::time::Duration::from_secs(3);

/// The allocator of a running host.
#[derive(Debug)]
pub(crate) struct Ipam {
    me: NodeId,
    /// The daemon's real allocator. Its type parameters are the tags that it returns with results: the sender and
    /// request ID of a peer's request, and the start time and kind of a local allocation.
    allocator: Allocator<(NodeId, u64), (Time, Requested)>,
    watch: WatchId,
    /// Pending requests to other nodes, by request ID.
    pending_requests: BTreeMap<u64, Ticket>,
    /// The allocator's writes to the table of address ranges that are not durable yet, by commit ID.
    writes: BTreeMap<u64, Vec<(Ticket, Vec<u8>)>>,
    /// The addresses (as numbers) that this host has allocated but not yet published in `USED_TABLE`.
    unpublished: BTreeSet<u128>,
    /// Nodes that are permanently down.
    lost: BTreeSet<NodeId>,
    /// When the allocator last received the cluster state.
    cluster_updated: Time,
    /// Which nodes use each address, according to the rows in `USED_TABLE`.
    used: UsedNumbers<(u128, NodeId)>,
    /// Which nodes have pinned each address, according to the rows in `PINS_TABLE`.
    pins: UsedNumbers<(u128, NodeId)>,
    /// The result of the latest allocation that has ended.
    last_result: Option<Result<u128, Refusal>>,
}

fn name(text: &str) -> Option<Name> {
    Name::new(text).ok()
}

fn filter(table: Option<&str>) -> Filter {
    Filter {
        network: name(CLUSTER_NETWORK),
        table: table.and_then(name),
        include_failed: true,
        ..Filter::default()
    }
}

fn write(table: &str, lifetime: Lifetime, key: &[u8], value: Option<&[u8]>) -> Option<Write> {
    let operation = if value.is_some() { Operation::Upsert } else { Operation::Delete };
    let (network, table, key) = (name(CLUSTER_NETWORK)?, name(table)?, key.to_vec());
    Some(Write {
        network,
        table,
        lifetime,
        key,
        operation,
        value: value.unwrap_or_default().into(),
    })
}

/// Decodes the number from a row of the `USED_TABLE` table.
fn used_number(entry: &Entry) -> Option<u128> {
    (&*entry.row.table == USED_TABLE)
        .then(|| (*entry.row.key).try_into().ok().map(u128::from_be_bytes))?
}

impl World {
    /// Creates the address pool `space`, and starts the allocators of all running hosts. The host `founder` initially
    /// owns the whole pool.
    pub fn found_space(&mut self, founder: usize, space: Space) -> Outcome {
        self.numbers = Some(Numbers::new(space));
        for host in self.running() {
            self.start_ipam(host, if host == founder { Role::Founder } else { Role::Member })?;
        }
        // Wait until the pool is on the founder's disk, because the real daemon announces a subnet only after that.
        self.await_until("start", CREATE_TIMEOUT, |world| {
            (world.free_numbers(founder) == 0).then(|| format!("n{founder} makes the space"))
        })
        .map(drop)
    }

    /// Starts the allocator of a host whose node has just started.
    pub(crate) fn start_ipam(&mut self, host: usize, role: Role) -> Outcome {
        let now = self.fabric.clocks(host);
        let Some(numbers) = &self.numbers else { return Ok(()) };
        let space = numbers.space().clone();
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let Some(node) = entry.node.as_mut() else { return Ok(()) };
        let rows = node.rows(&filter(Some(RANGES))).into_iter().map(|(_, row)| row.entry);
        let mut allocator = Allocator::new(entry.id, Config::default(), now.mono);
        allocator.handle_ranges(now.mono, rows);
        let forgets = entry.sabotage == Some(Sabotage::ForgetsGiven);
        let known = if forgets { BTreeSet::new() } else { entry.given.clone() };
        allocator.keep(now.mono, SPACE, known.iter().copied().collect());
        allocator.open(now.mono, SPACE, "the subnet".into(), space, role);
        entry.ipam = Some(Box::new(Ipam {
            me: entry.id,
            allocator,
            watch: node.watch(now, filter(None)),
            pending_requests: BTreeMap::new(),
            writes: BTreeMap::new(),
            unpublished: known,
            lost: BTreeSet::new(),
            cluster_updated: now.mono,
            used: UsedNumbers::default(),
            pins: UsedNumbers::default(),
            last_result: None,
        }));
        self.with_ipam(host, Ipam::update_cluster);
        self.drain(host)
    }

    /// Calls the allocator of a host, if it runs.
    pub(crate) fn with_ipam<T>(
        &mut self,
        host: usize,
        call: impl FnOnce(&mut Ipam, &mut Node, Now) -> T,
    ) -> Option<T> {
        let now = self.fabric.clocks(host);
        let entry = self.hosts.get_mut(host)?;
        Some(call(entry.ipam.as_mut()?, entry.node.as_mut()?, now))
    }

    /// Asks the allocator of `host` for an address (represented as a number), if the host is running.
    pub fn take_number(&mut self, host: usize, wanted: Requested) -> Outcome {
        let since = self.now();
        self.with_ipam(host, |ipam, _, now| {
            ipam.allocator.take(now.mono, SPACE, wanted, (since, wanted))
        });
        self.drain(host)
    }

    /// Releases a random address that is in use on `host`. Returns false if the host uses none.
    pub fn release_number(&mut self, host: usize) -> Outcome<bool> {
        let given: Vec<u128> =
            self.hosts.get(host).map_or_default(|h| h.given.iter().copied().collect());
        let Some(n) = self.draws.pick(&given).copied() else { return Ok(false) };
        if !self.is_running(host) {
            return Ok(false);
        }
        self.release_exact(host, n).map(|()| true)
    }

    /// Releases the address `n`, which is in use on `host`.
    pub(crate) fn release_exact(&mut self, host: usize, n: u128) -> Outcome {
        let at = self.now();
        if let Some(numbers) = &mut self.numbers {
            numbers.record_release(host, n, at);
        }
        self.stop_using(host, n)
    }

    /// Simulates moving an endpoint with the address `n` from host `from` to the running host `to`. The source host may
    /// be down.
    pub fn move_number(&mut self, n: u128, from: usize, to: usize) -> Outcome {
        self.note(format_args!("number    {n} moves from n{from} to n{to}"));
        if let Some((numbers, entry)) = self.numbers.as_mut().zip(self.hosts.get_mut(to)) {
            numbers.record_move(n, to);
            entry.given.insert(n);
        }
        self.with_ipam(to, |ipam, _, now| {
            ipam.allocator.keep(now.mono, SPACE, vec![n]);
            ipam.unpublished.insert(n);
        });
        self.drain(to)?;
        // The old host releases the number once it learns of the move.
        self.run_for(MOVE_DELAY)?;
        self.stop_using(from, n)
    }

    /// Removes the containers of a host that is down.
    pub fn end_containers(&mut self, host: usize) {
        let now = self.now();
        if let Some((numbers, entry)) = self.numbers.as_mut().zip(self.hosts.get_mut(host)) {
            numbers.release_all(host, now);
            entry.given.clear();
        }
    }

    fn stop_using(&mut self, host: usize, n: u128) -> Outcome {
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.given.remove(&n);
        }
        self.with_ipam(host, |ipam, node, now| {
            // Cancel any pending publication, which would mark the released number as in use for ever.
            ipam.unpublished.remove(&n);
            publish_used(node, now, n, false);
            ipam.allocator.release(now.mono, SPACE, n);
        });
        self.drain(host)
    }

    /// Declares the `down` hosts permanently lost, as an administrator on `host` would; returns false if
    /// refused.
    pub fn reclaim(&mut self, host: usize, down: &[usize]) -> Outcome<bool> {
        self.mark_outdated(down);
        let down: Vec<NodeId> =
            down.iter().filter_map(|down| self.hosts.get(*down)).map(|host| host.id).collect();
        let done = self.with_ipam(host, |ipam, node, now| {
            ipam.allocator.reclaim(now.mono, &down, Heir::Anyone).ok()?;
            for lost in down {
                let row = write(LOST, Lifetime::Cluster, &lost.0, Some(&[]))?;
                node.write(now, &row).ok()?;
            }
            Some(())
        });
        self.drain(host)?;
        Ok(done.flatten().is_some())
    }

    /// Tells the checks that the address ranges stored on these hosts' disks may be stale, because other hosts took the
    /// ranges over or the disks were restored from older copies.
    pub fn mark_outdated(&mut self, hosts: &[usize]) {
        if let Some(numbers) = &mut self.numbers {
            numbers.outdated_hosts.extend(hosts);
        }
    }

    /// Resolves each address that was allocated twice by detaching one of its users, as the daemon does once its host
    /// is in sync. Afterwards, the checks no longer tolerate duplicates of addresses allocated before this call.
    pub fn end_duplicates(&mut self) -> Outcome {
        let now = self.now();
        for (n, host) in self.numbers.as_mut().map_or_default(Numbers::stop_tolerating_duplicates) {
            self.figures.count(rare::DUPLICATE_REPAIR);
            if let Some(numbers) = &mut self.numbers {
                numbers.record_release(host, n, now);
            }
            self.stop_using(host, n)?;
        }
        Ok(())
    }

    /// The number of addresses that `host` could allocate now.
    pub fn free_numbers(&self, host: usize) -> u128 {
        self.host(host).and_then(|host| host.ring()).map_or(0, Ring::free)
    }

    /// Fails the run if an allocation was refused on one host while another running host had free addresses.
    pub fn refused_in_vain(&mut self) -> Outcome {
        let what = self.numbers.as_mut().and_then(|numbers| numbers.needless_refusal.take());
        what.map_or(Ok(()), |what| Err(self.broken("share", what)))
    }

    /// Executes the pending outputs of a host's allocator. Returns false if there were none.
    pub(crate) fn drain_ipam(&mut self, host: usize) -> Outcome<bool> {
        let now = self.fabric.clocks(host);
        let (mut any, mut ends) = (false, Vec::new());
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(false) };
        let (Some(node), Some(ipam)) = (entry.node.as_mut(), entry.ipam.as_mut()) else {
            return Ok(false);
        };
        while let Some(output) = ipam.allocator.poll_output() {
            any = true;
            match output {
                Output::Write { write, key, value } => {
                    self.figures.count("rows of ranges written");
                    ipam.write(node, now, write, key, value.as_deref());
                }
                Output::Annotate { table, key, value } => {
                    if table == INHERITED && value.is_some() {
                        self.figures.count(rare::TAKEOVER);
                    }
                    let row = write(table, Lifetime::Cluster, &key, value.as_deref());
                    // Ignore errors, because the allocator repeats the write request after a failure.
                    let _ = row.map(|row| node.write(now, &row));
                }
                Output::Ask { ask, to, question } => {
                    let asked = question_in(&question).and_then(|(_, ask)| Ask::decode(ask).ok());
                    self.figures.count(match asked {
                        Some(Ask::Share { .. }) => "asked for a share",
                        Some(Ask::Exact(_)) => "asked for one number",
                        _ => "asked to take a range",
                    });
                    ipam.send_request(node, now, ask, to, question);
                }
                Output::Reply { to: (to, id), answer } => node.respond(now, to, id, Some(answer)),
                Output::Given { taker: since, number, .. } => {
                    entry.given.insert(number);
                    if !publish_used(node, now, number, true) {
                        ipam.unpublished.insert(number);
                    }
                    ends.push((since, Ok(number)));
                }
                Output::Refused { taker: since, why } => ends.push((since, Err(why))),
                Output::Founded(_) | Output::Warn { .. } => {}
                Output::ReadRanges => {
                    // Process the queued watch events first, because they are older than the rows that are read next.
                    ipam.poll_watch(node, now);
                    let rows = node.rows(&filter(Some(RANGES))).into_iter();
                    ipam.allocator.handle_ranges(now.mono, rows.map(|(_, row)| row.entry));
                }
            }
        }
        if let Some((_, end)) = ends.last() {
            ipam.last_result = Some(end.clone());
        }
        for (since, end) in ends {
            self.check_allocation(host, since, &end)?;
        }
        Ok(any)
    }

    fn check_allocation(
        &mut self,
        host: usize,
        (since, wanted): (Time, Requested),
        end: &Result<u128, Refusal>,
    ) -> Outcome {
        let now = self.now();
        self.note(format_args!("number    n{host} {end:?}"));
        let what = match end {
            Ok(_) => "given",
            Err(Refusal::Full(_)) => "refused: full",
            Err(Refusal::Silent { .. } | Refusal::HolderSilent(_)) => "refused: holders silent",
            Err(Refusal::Unsettled(_) | Refusal::HolderUnknown) => "refused: on its way, or rests",
            Err(Refusal::Minority(_)) => "refused: minority",
            Err(Refusal::Taken(_)) => "refused: taken",
            Err(Refusal::NotSynced) => "refused: not in sync yet",
            Err(_) => "refused: else",
        };
        self.figures.time(what, now.since(since));
        let others = if end.is_err() { self.running() } else { Vec::new() };
        let rich = others.into_iter().find(|host| self.free_numbers(*host) > 0);
        let ipam = self.hosts.get(host).and_then(|host| host.ipam.as_deref());
        let ring = ipam.and_then(|ipam| Some((ipam.me, ipam.ring()?)));
        let Some((numbers, (me, ring))) = self.numbers.as_mut().zip(ring) else { return Ok(()) };
        if let Some(rich) = rich {
            numbers.needless_refusal =
                Some(format!("n{host} got {end:?}, and n{rich} has free ones"));
        }
        let verdict = match end {
            Ok(n) => numbers.record_allocation(host, *n, ring.is_synced()),
            Err(Refusal::Full(_)) => numbers.check_exhausted(since),
            Err(Refusal::Leaving | Refusal::Busy) => Ok(()),
            Err(_) if wanted == Requested::Any => numbers.check_refusal(me, ring),
            Err(_) => Ok(()),
        };
        verdict.map_err(|what| self.broken(super::check::numbers::NAME, format!("n{host}: {what}")))
    }
}

/// Publishes whether a number is in use; returns false if the write is refused.
fn publish_used(node: &mut Node, now: Now, number: u128, used: bool) -> bool {
    let row = write(USED_TABLE, Lifetime::Owner, &number.to_be_bytes(), used.then_some(&[]));
    row.is_some_and(|row| node.write(now, &row).is_ok())
}

impl Ipam {
    pub(crate) fn ring(&self) -> Option<&Ring> {
        self.allocator.ring(SPACE)
    }

    pub(crate) fn poll_timeout(&self) -> Time {
        self.allocator.poll_timeout()
    }

    pub(crate) fn handle_timeout(&mut self, node: &mut Node, now: Now) {
        if self.poll_timeout() <= now.mono {
            self.unpublished.retain(|number| !publish_used(node, now, *number, true));
            if now.mono >= self.cluster_updated + ROSTER_PERIOD {
                self.update_cluster(node, now);
            }
            self.allocator.handle_timeout(now.mono);
        }
    }

    /// Passes the current cluster state to the allocator.
    pub(crate) fn update_cluster(&mut self, node: &mut Node, now: Now) {
        let cluster = name(CLUSTER_NETWORK).and_then(|name| node.network(&name));
        self.allocator.handle_cluster(
            now.mono,
            cluster.as_ref(),
            node.states(),
            node.roster(now).into(),
        );
        self.cluster_updated = now.mono;
    }

    /// Tells the allocator that its writes in `commits` and in all earlier commits are durable.
    pub(crate) fn handle_committed(&mut self, node: &Node, now: Now, commits: &[u64]) {
        let Some(last) = commits.iter().max() else { return };
        let later = self.writes.split_off(&(last + 1));
        for (write, key) in std::mem::replace(&mut self.writes, later).into_values().flatten() {
            self.allocator.handle_write(now.mono, write, true, range_row(node, key).as_deref());
        }
    }

    pub(crate) fn handle_question(&mut self, now: Now, from: NodeId, id: u64, question: &[u8]) {
        self.allocator.handle_question(now.mono, from, question, (from, id));
    }

    pub(crate) fn handle_answer(&mut self, now: Now, id: u64, answer: Option<&[u8]>) {
        if let Some(ask) = self.pending_requests.remove(&id) {
            self.allocator.handle_answer(now.mono, ask, answer);
        }
    }

    /// Passes table changes to the allocator.
    pub(crate) fn poll_watch(&mut self, node: &mut Node, now: Now) {
        let mut has_inherited = false;
        while let Some(event) = node.poll_watch(self.watch) {
            let Some(entry) = event.kind.entry() else { continue };
            if &*entry.row.table == LOST {
                self.handle_lost_row(node, now, &event);
            } else if let Some(n) = used_number(entry) {
                let (owner, mut changes) = (entry.row.owner, Changes::new());
                let row = event.kind.standing().map(|_| (owner, [(SPACE, n)].into()));
                self.used.handle_row((n, owner), row, &mut changes);
                let users = changes.into_values().flatten();
                self.allocator.change_users(now.mono, SPACE, Source::Endpoints, users);
            } else if &*entry.row.table == PINS_TABLE {
                self.handle_pin_row(now, &event);
            } else if &*entry.row.table == BORROWED {
                let rows = node.rows(&filter(Some(BORROWED))).into_iter();
                self.allocator.handle_borrowed(now.mono, rows.map(|(_, row)| row.entry));
            } else if &*entry.row.table == RANGES {
                self.allocator.handle_event(now.mono, &event);
            }
            has_inherited |= &*entry.row.table == INHERITED;
        }
        if has_inherited {
            let rows = node.rows(&filter(Some(INHERITED))).into_iter();
            self.allocator.handle_inherited(rows.map(|(_, row)| row.entry));
        }
    }

    fn handle_lost_row(&mut self, node: &mut Node, now: Now, event: &Event) {
        let key = event.kind.entry().and_then(|entry| (*entry.row.key).try_into().ok());
        let Some(lost) = key.map(NodeId) else { return };
        if event.kind.standing().is_none() {
            self.lost.remove(&lost);
        } else if lost != self.me {
            self.lost.insert(lost);
        } else if let Some(row) = write(LOST, Lifetime::Cluster, &lost.0, None) {
            // A row declares this node permanently lost, although it is running, so delete that row. Ignore errors,
            // because the row may already be deleted.
            let _ = node.write(now, &row);
        }
        node.set_lost(self.lost.clone());
        self.update_cluster(node, now);
    }

    fn write(&mut self, node: &mut Node, now: Now, id: Ticket, key: Vec<u8>, value: Option<&[u8]>) {
        let row = write(RANGES, Lifetime::Cluster, &key, value);
        let receipt = row.and_then(|row| node.write(now, &row).ok());
        match receipt.and_then(|receipt| receipt.commit) {
            Some(commit) => self.writes.entry(commit).or_default().push((id, key)),
            None => {
                self.allocator.handle_write(now.mono, id, false, range_row(node, key).as_deref());
            }
        }
    }

    fn send_request(
        &mut self,
        node: &mut Node,
        now: Now,
        ask: Ticket,
        to: NodeId,
        question: Vec<u8>,
    ) {
        match name(RANGES).and_then(|topic| node.request(now, to, &topic, question).ok()) {
            Some(number) => drop(self.pending_requests.insert(number, ask)),
            None => self.allocator.handle_answer(now.mono, ask, None),
        }
    }
}

/// Looks up the row of one range on a node.
fn range_row(node: &Node, key: Vec<u8>) -> Option<std::sync::Arc<Entry>> {
    // Specifying the lifetime makes this a point lookup instead of a table scan.
    let lifetime = Some(Lifetime::Cluster);
    let filter = Filter { prefix: key, lifetime, ..filter(Some(RANGES)) };
    node.rows(&filter).into_iter().next().map(|(_, row)| row.entry)
}
