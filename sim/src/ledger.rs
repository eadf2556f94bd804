//! A record of every write that a scenario made, and of whether it was acknowledged. Checks compare the rows
//! with this ledger.
//!
//! The ledger models the guarantees, not the protocol: an acknowledged write persists until a later write
//! replaces it, and a replaced or deleted value never returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb_core::entry::{Dot, Lifetime, RowKey};
use netdb_gossip_core::identity::Name;

/// One write that a node accepted.
#[derive(Clone, Debug)]
pub struct Issued {
    /// The unique ID of the write.
    pub dot: Dot,
    /// The write's timestamp.
    pub at: u64,
    /// The written value; `None` deletes.
    pub value: Option<Arc<[u8]>>,
    /// The dot that this write replaced on the writer's node, if known.
    pub over: Option<Dot>,
    /// Whether the write was reported to the caller as durable.
    pub acknowledged: bool,
}

/// All writes of one row, in the order in which they were made.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The writes, oldest first.
    pub writes: Vec<Issued>,
    /// Whether the row is exempt from checks, because the only copy of its last acknowledged write may be
    /// lost.
    pub excused: bool,
}

impl History {
    /// Returns the causal predecessors of all acknowledged writes: the writes that they replaced or deleted,
    /// directly or transitively.
    pub fn replaced(&self) -> BTreeSet<Dot> {
        let over: BTreeMap<Dot, Option<Dot>> =
            self.writes.iter().map(|write| (write.dot, write.over)).collect();
        let mut replaced = BTreeSet::new();
        for write in self.writes.iter().filter(|write| write.acknowledged) {
            let mut next = write.over;
            while let Some(dot) = next.filter(|dot| replaced.insert(*dot)) {
                next = over.get(&dot).copied().flatten();
            }
        }
        replaced
    }

    /// Returns the acknowledged write that should win: the last in sequence for an `Owner` row, regardless of
    /// clocks, or the write with the highest timestamp for a `Cluster` row.
    pub fn last_acknowledged(&self) -> Option<&Issued> {
        let acknowledged = self.writes.iter().filter(|write| write.acknowledged);
        acknowledged.max_by_key(|write| {
            let stamp = match write.dot.writer.lifetime {
                Lifetime::Owner => 0,
                Lifetime::Cluster => write.at,
            };
            (stamp, write.dot.writer.node, write.dot)
        })
    }
}

/// A write: its network, row and dot.
type WriteId = (Name, RowKey, Dot);

/// The write history of every row that the scenario has written.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    rows: BTreeMap<(Name, RowKey), History>,
    /// The writes that are acknowledged once a commit is durable, by host and commit.
    waiting: BTreeMap<(usize, u64), Vec<WriteId>>,
}

impl Ledger {
    /// Records a write.
    pub fn issued(
        &mut self,
        host: usize,
        network: Name,
        row: RowKey,
        write: Issued,
        commit: Option<u64>,
    ) {
        let mut write = write;
        match commit {
            None => write.acknowledged = true,
            Some(id) => {
                let waiting = self.waiting.entry((host, id)).or_default();
                waiting.push((network.clone(), row.clone(), write.dot));
            }
        }
        self.rows.entry((network, row)).or_default().writes.push(write);
    }

    /// Acknowledges the writes in a host's commits up to `id`, which are now durable.
    pub fn durable(&mut self, host: usize, id: u64) {
        while let Some(entry) = self.waiting.range((host, 0)..=(host, id)).next() {
            let key = *entry.0;
            for (network, row, dot) in self.waiting.remove(&key).unwrap_or_default() {
                if let Some(history) = self.rows.get_mut(&(network, row)) {
                    let write = history.writes.iter_mut().rev().find(|write| write.dot == dot);
                    if let Some(write) = write {
                        write.acknowledged = true;
                    }
                }
            }
        }
    }

    /// Records that a host's process ended: its pending writes stay unacknowledged, and its `Owner` rows are
    /// no longer expected.
    pub fn gone(&mut self, host: usize, node: netdb_gossip_core::identity::NodeId) {
        self.waiting.retain(|(of, _), _| *of != host);
        self.withdrawn(node);
    }

    /// Stops expecting the `Owner` rows that a node withdraws before a long absence.
    pub fn withdrawn(&mut self, node: netdb_gossip_core::identity::NodeId) {
        self.rows.retain(|(_, row), _| row.lifetime == Lifetime::Cluster || row.owner != node);
    }

    /// Stops expecting a node's `Owner` rows in a network that the node has detached from.
    pub fn detached(
        &mut self,
        host: usize,
        network: &Name,
        node: netdb_gossip_core::identity::NodeId,
    ) {
        // Stop tracking the host's writes to this network that are not durable yet, because detaching discards them.
        for ((of, _), written) in &mut self.waiting {
            written.retain(|(name, ..)| *of != host || name != network);
        }
        self.rows.retain(|(name, row), _| {
            name != network || row.lifetime == Lifetime::Cluster || row.owner != node
        });
    }

    /// Exempts a `Cluster` row in `network` from the checks if `held` returns false for its last acknowledged write,
    /// which means that the write may be lost.
    pub fn excuse(&mut self, network: &Name, held: impl Fn(&RowKey, &Dot) -> bool) {
        for ((name, row), history) in &mut self.rows {
            if name == network && row.lifetime == Lifetime::Cluster {
                let last = history.last_acknowledged();
                // Always exempt deleted rows: a delete leaves no row, so there is no way to tell whether other nodes
                // received it.
                let safe = last.is_some_and(|last| last.value.is_some() && held(row, &last.dot));
                history.excused |= !safe;
            }
        }
    }

    /// All rows with their writes.
    pub fn rows(&self) -> impl Iterator<Item = (&Name, &RowKey, &History)> {
        self.rows.iter().map(|((name, row), history)| (name, row, history))
    }

    /// The networks that were written to.
    pub fn networks(&self) -> BTreeSet<Name> {
        self.rows.keys().map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use netdb_core::entry::Writer;
    use netdb_gossip_core::identity::{Generation, NodeId};

    use super::*;

    fn dot(node: u8, sequence: u64) -> Dot {
        let writer = Writer {
            node: NodeId([node; 16]),
            lifetime: Lifetime::Cluster,
            generation: Generation(1),
            attachment: 1,
        };
        Dot { writer, sequence }
    }

    fn write(dot: Dot, at: u64, over: Option<Dot>) -> Issued {
        Issued { dot, at, value: Some(Arc::from(*b"v")), over, acknowledged: false }
    }

    #[test]
    fn the_ledger_counts_a_write_as_replaced_only_once_the_replacing_write_is_durable() {
        let network = Name::new("net").unwrap();
        let table = Name::new("table").unwrap();
        let row = RowKey::of(&table, Lifetime::Cluster, b"k", NodeId([1; 16]));
        let mut ledger = Ledger::default();
        let [a, b, c] = [dot(1, 1), dot(1, 2), dot(2, 1)];
        ledger.issued(0, network.clone(), row.clone(), write(a, 10, None), Some(1));
        ledger.issued(0, network.clone(), row.clone(), write(b, 20, Some(a)), Some(2));
        ledger.issued(1, network.clone(), row.clone(), write(c, 30, Some(b)), Some(1));
        ledger.durable(0, 2);
        let history = ledger.rows().next().unwrap().2.clone();
        assert_eq!(history.replaced(), BTreeSet::from([a]));
        assert_eq!(history.last_acknowledged().unwrap().dot, b);
        ledger.durable(1, 1);
        let history = ledger.rows().next().unwrap().2.clone();
        assert_eq!(history.replaced(), BTreeSet::from([a, b]));
        assert_eq!(history.last_acknowledged().unwrap().dot, c);
    }
}
