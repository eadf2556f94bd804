//! Counterparts of the tests of Docker's `NetworkDB`. `parity.md` maps each original test to its counterpart.

mod churn;
mod failures;
mod faults;
mod tables;

use alloc::{
    format,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};
use core::{ops::Bound, time::Duration};

use netdb_gossip_core::identity::Name;

use super::net::{Net, name};
use crate::{
    entry::{Entry, Lifetime},
    node::{CLUSTER_NETWORK, MemberState, Operation, WatchId, Write, WriteError},
    view::{EventKind, Filter, OwnerState, Row},
    wire::Unpacked,
};

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A filter that selects the visible rows of the test's network.
fn visible() -> Filter {
    Filter { network: Some(name("net")), ..Filter::default() }
}

/// Selects the rows of the test's network, including rows of failed nodes.
fn remembered() -> Filter {
    Filter { include_failed: true, ..visible() }
}

fn texts(entry: &Entry) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&entry.row.key), text(entry.value.as_deref().unwrap_or_default()))
}

/// The rows that a filter selects, as `key=value`, with their owners' states.
fn rows(net: &Net, index: usize, filter: &Filter) -> Vec<(String, OwnerState)> {
    let rows = net.node(index).rows(filter).into_iter();
    let shown = |row: Row| {
        let (key, value) = texts(&row.entry);
        (format!("{key}={value}"), row.owner_state)
    };
    rows.map(|(_, row)| shown(row)).collect()
}

/// The rows that are visible on node `index`, formatted as `key=value`.
fn shown(net: &Net, index: usize) -> Vec<String> {
    rows(net, index, &visible()).into_iter().map(|(row, _)| row).collect()
}

/// The pending events of a watch: `+key=value`, `~key=old>new`, `-key=value reason`, and `.` for the
/// end of the snapshot.
fn drain_events(net: &mut Net, index: usize, watch: WatchId) -> Vec<String> {
    let event = |kind| match kind {
        EventKind::Created { new } => {
            let (key, value) = texts(&new);
            format!("+{key}={value}")
        }
        EventKind::Updated { old, new } => {
            let ((key, before), (_, after)) = (texts(&old), texts(&new));
            format!("~{key}={before}>{after}")
        }
        EventKind::Deleted { old, reason } => {
            let (key, value) = texts(&old);
            format!("-{key}={value} {reason:?}")
        }
        EventKind::SnapshotEnd => ".".to_string(),
    };
    net.poll(index, watch).into_iter().map(|e| event(e.kind)).collect()
}

fn watch(net: &mut Net, index: usize, filter: Filter) -> WatchId {
    net.call(index, |node, now| node.watch(now, filter))
}

fn attach(net: &mut Net, index: usize, network: &str) {
    net.call(index, |node, now| node.attach(now, &name(network))).unwrap();
}

fn detach(net: &mut Net, index: usize, network: &str) {
    net.call(index, |node, now| node.detach(now, &name(network))).unwrap();
}

/// Writes an `Owner` row in the test's network.
fn put(net: &mut Net, index: usize, key: &str, value: &str) {
    net.write(index, Lifetime::Owner, key, Operation::Upsert, value.as_bytes()).unwrap();
}

fn delete(net: &mut Net, index: usize, lifetime: Lifetime, key: &str) -> Result<(), WriteError> {
    net.write(index, lifetime, key, Operation::Delete, b"").map(|_| ())
}

/// Builds a write to the given network and table.
fn write_of(network: &str, table: &str, lifetime: Lifetime, key: &str, value: &str) -> Write {
    Write {
        network: name(network),
        table: name(table),
        lifetime,
        key: key.as_bytes().to_vec(),
        operation: Operation::Upsert,
        value: value.as_bytes().into(),
    }
}

/// Cuts a node off until all others see it as failed.
fn fail(net: &mut Net, index: usize) {
    let others: Vec<usize> = (0..net.hosts.len()).filter(|other| *other != index).collect();
    net.cut.extend(others.iter().flat_map(|other| [(index, *other), (*other, index)]));
    let id = net.id(index);
    net.until(secs(20), |net| {
        others.iter().all(|i| net.node(*i).members.presences().state(id) == MemberState::Failed)
    });
}

/// Reconnects a node that was cut off.
fn heal(net: &mut Net) {
    net.cut.clear();
    let all = net.hosts.len();
    net.until(secs(20), |net| {
        (0..all).all(|i| net.node(i).peers(&name(CLUSTER_NETWORK)).len() == all)
    });
}

/// All writes that a node holds of a network, deletes included.
fn held(net: &Net, index: usize, network: &str) -> Vec<Arc<Entry>> {
    let network = net.node(index).store.get(&name(network)).unwrap();
    network.replica.rows_from(Bound::Unbounded).cloned().collect()
}

/// The latest write of `key` that node `index` stores.
fn written(net: &Net, index: usize, network: &str, table: &str, key: &str) -> Arc<Entry> {
    let id = net.id(index);
    let mut held = held(net, index, network).into_iter();
    held.find(|e| {
        &*e.row.table == table && &*e.row.key == key.as_bytes() && e.dot.writer.node == id
    })
    .unwrap()
}

/// Delivers writes to node `index`, as if another node had forwarded them.
fn tell(net: &mut Net, index: usize, network: &str, entries: &[Arc<Entry>]) {
    let from = net.id((index + 2) % net.hosts.len());
    net.call(index, |node, now| {
        let network: Arc<Name> = Arc::clone(&node.store.get(&name(network)).unwrap().name);
        let age = Duration::ZERO;
        let rows = entries.iter().map(|entry| Unpacked { entry: Arc::clone(entry), age });
        node.handle_rows(now, from, &network, rows.collect());
    });
}

/// The numbers of live rows and tombstones that a node holds of the test's network.
fn counts(net: &Net, index: usize) -> (usize, usize) {
    let infos = net.node(index).networks();
    let info = infos.iter().find(|info| info.name == name("net")).unwrap();
    (info.entries, info.tombstones)
}
