//! Tests of a single allocator, with a table that commits every write immediately.

use alloc::vec;
use core::time::Duration;

use netdb_core::{
    entry::{Dot, Lifetime, RowKey, Writer},
    node::CLUSTER_NETWORK,
};
use netdb_gossip_core::identity::{Generation, Name};

use super::*;
use crate::numbers::ring::{Ask, Requested, Space, State};

const ME: NodeId = NodeId([1; 16]);
const OTHER: NodeId = NodeId([2; 16]);
const ID: SpaceId = SpaceId::Vni;

struct Host {
    allocator: Allocator<u64, u64>,
    table: BTreeMap<Vec<u8>, Arc<Entry>>,
    now: Time,
}

fn entry(key: &[u8], value: &[u8]) -> Arc<Entry> {
    let (lifetime, generation) = (Lifetime::Cluster, Generation(1));
    let writer = Writer { node: ME, lifetime, generation, attachment: 1 };
    let dot = Dot { writer, sequence: 1 };
    Arc::new(Entry::new(RowKey::shared(RANGES, key), dot, 1, Some(value.into())))
}

fn held_by(holder: NodeId, end: u128) -> (Vec<u8>, Arc<Entry>) {
    let row = Row { end, version: 1, holder, state: State::Held, free_bits: 3 };
    let key = ring::key(&ID.to_bytes(), 0);
    (key.clone(), entry(&key, &row.encode()))
}

fn space(size: u128) -> Space {
    Space::plain(size).unwrap()
}

impl Host {
    fn new() -> Self {
        let now = Time(1);
        let allocator = Allocator::new(ME, Config::default(), now);
        Self { allocator, table: BTreeMap::new(), now }
    }

    /// Sets the sync state of a cluster that has one live peer.
    fn sync(&mut self, synced: bool) {
        let name = Name::new(CLUSTER_NETWORK).unwrap();
        let (alone, entries, bytes, tombstones, aside, hash, peers) = (false, 0, 0, 0, 0, 0, 1);
        let info =
            NetworkInfo { name, synced, alone, entries, bytes, tombstones, aside, hash, peers };
        let members = [ME, OTHER].map(|node| (node, MemberState::Alive));
        self.allocator.handle_cluster(self.now, Some(&info), members, Arc::default());
    }

    /// Performs table reads and writes, and returns the remaining outputs.
    fn drain(&mut self) -> Vec<Output<u64, u64>> {
        let mut others = Vec::new();
        while let Some(output) = self.allocator.poll_output() {
            match output {
                Output::Write { write, key, value } => {
                    match value {
                        Some(value) => self.table.insert(key.clone(), entry(&key, &value)),
                        None => self.table.remove(&key),
                    };
                    let shown = self.table.get(&key).map(|entry| &**entry);
                    self.allocator.handle_write(self.now, write, true, shown);
                }
                Output::ReadRanges => {
                    self.allocator.handle_ranges(self.now, self.table.values().cloned());
                }
                output => others.push(output),
            }
        }
        others
    }

    fn take(&mut self, wanted: Requested) -> Option<u128> {
        self.allocator.take(self.now, ID, wanted, 0).unwrap();
        self.drain().into_iter().find_map(|output| match output {
            Output::Given { number, .. } => Some(number),
            _ => None,
        })
    }
}

#[test]
fn allocation_pool_is_initialised_only_after_the_range_table_has_synced_with_peers() {
    let mut host = Host::new();
    assert!(host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Founder));
    assert!(!host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Founder));
    assert_eq!(host.take(Requested::Any), None);
    host.sync(false);
    assert!(host.drain().is_empty() && host.table.is_empty());
    host.sync(true);
    let outputs = host.drain();
    assert!(
        matches!(outputs[..], [Output::Founded(ID), Output::Given { number: 0, .. }]),
        "{outputs:?}"
    );
    assert_eq!(host.table.len(), 1);
}

#[test]
fn ranges_of_a_pool_initialised_by_another_node_are_loaded_before_allocating() {
    let mut host = Host::new();
    host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Founder);
    // The row is in the table, but its event has not been delivered.
    host.table.extend([held_by(OTHER, 8)]);
    host.sync(true);
    assert!(host.drain().is_empty());
    assert_eq!(host.take(Requested::Any), None);
    assert_eq!(
        host.allocator.ring(ID).unwrap().usage().holders.keys().collect::<Vec<_>>(),
        [&OTHER]
    );
    // A node that stays in sync does not read the whole table again.
    host.sync(true);
    assert!(host.allocator.poll_output().is_none());
}

#[test]
fn removing_an_allocation_pool_deletes_its_ranges_and_ignores_late_peer_responses() {
    let mut host = Host::new();
    host.table.extend([held_by(OTHER, 8)]);
    host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Member);
    host.sync(true);
    host.drain();
    host.allocator.take(host.now, ID, Requested::Any, 7).unwrap();
    let outputs = host.drain();
    let [Output::Ask { ask, to: OTHER, ref question }] = outputs[..] else { panic!("{outputs:?}") };
    let (about, question) = question_in(question).unwrap();
    assert!(about == ID && matches!(Ask::decode(question), Ok(Ask::Share { .. })));
    host.allocator.close(ID, true);
    host.drain();
    assert!(host.table.is_empty(), "its rows are erased");
    host.allocator.handle_ranges(host.now, []);
    assert_eq!(host.allocator.take(host.now, ID, Requested::Any, 7), Err(7));
    // A late response must not reach the reopened space.
    host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Founder);
    host.allocator.handle_answer(host.now, ask, None);
    assert!(matches!(host.drain()[..], [Output::Founded(ID)]));
}

#[test]
fn host_local_pool_allocates_without_writing_to_the_replicated_table() {
    let mut host = Host::new();
    host.allocator.keep(host.now, ID, vec![0]);
    host.allocator.open(host.now, ID, "VNIs".into(), space(4), Role::Owner);
    host.allocator.keep(host.now, ID, vec![1]);
    assert_eq!(host.take(Requested::Any), Some(2));
    assert!(host.table.is_empty());
    host.allocator.take(host.now, ID, Requested::Any, 7).unwrap();
    let outputs = host.drain();
    let [Output::Given { taker: 7, number: 3, .. }, Output::Warn { used: 4, size: 4, .. }] =
        outputs[..]
    else {
        panic!("{outputs:?}")
    };
    host.allocator.release(host.now, ID, 3);
    assert_eq!(host.take(Requested::Any), None, "it rests");
    host.now += Duration::from_mins(2);
    while host.allocator.poll_timeout() <= host.now {
        host.allocator.handle_timeout(host.now);
    }
    assert!(matches!(host.drain()[..], [Output::Given { number: 3, .. }, ..]));
}

#[test]
fn oldest_peer_request_is_dropped_when_too_many_are_pending() {
    let mut host = Host::new();
    host.allocator.open(host.now, ID, "VNIs".into(), space(8), Role::Member);
    let most = u64::try_from(MAX_QUESTIONS).unwrap();
    host.allocator.peer_requests.extend((0..most).map(|n| (n, n)));
    host.allocator.last_request_handle = most;
    let question = frame_request(ID, &Ask::Exact(1).encode());
    host.allocator.handle_question(host.now, OTHER, &question, 7);
    assert!(!host.allocator.peer_requests.contains_key(&0));
    assert!(matches!(host.allocator.poll_output(), Some(Output::Reply { to: 7, .. })));
}

#[test]
fn a_pin_is_allocated_only_to_its_node_and_only_once() {
    let mut host = Host::new();
    let now = host.now;
    host.allocator.open(now, ID, "addresses".into(), space(3).recycling(), Role::Founder);
    host.sync(true);
    host.drain();
    host.allocator.change_users(now, ID, Source::Pins, [(0, Some(ME)), (1, Some(OTHER))]);
    let taken = [Requested::Exact(0), Requested::Exact(1), Requested::Any, Requested::Any];
    assert_eq!(taken.map(|wanted| host.take(wanted)), [None, None, Some(2), None]);
    assert_eq!([0, 0, 1].map(|n| host.allocator.claim_pin(now, ID, n)), [true, false, false]);
    host.allocator.release(now, ID, 0);
    assert_eq!(host.take(Requested::Any), None);
    assert!(host.allocator.claim_pin(now, ID, 0));
}

#[test]
fn a_pin_in_another_nodes_range_is_borrowed_unless_an_endpoint_there_has_it() {
    let mut host = Host::new();
    let now = host.now;
    host.table.extend([held_by(OTHER, 8)]);
    host.allocator.open(now, ID, "addresses".into(), space(8).recycling(), Role::Member);
    host.sync(true);
    host.drain();
    host.allocator.change_users(now, ID, Source::Pins, [(0, Some(ME)), (1, Some(ME))]);
    host.allocator.change_users(now, ID, Source::Endpoints, [(1, Some(OTHER))]);
    assert_eq!([0, 1].map(|n| host.allocator.claim_pin(now, ID, n)), [true, false]);
    assert!(host.allocator.ring(ID).unwrap().is_borrowed(0));
}
