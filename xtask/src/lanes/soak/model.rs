//! The soak test's workload, and its model of the acknowledged rows that every node must hold at the end.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use netdb_tests::{cluster::Cluster, node::Node, rows::Table};
use rand_chacha::{ChaCha8Rng, rand_core::Rng};

use super::{NETWORK, faults::Faults};

/// The number of keys that each node writes in each table.
const KEYS: u32 = 20;
/// The number of writes that the soak test makes between two chances to start or end a fault.
const WRITES_PER_STEP: usize = 20;
/// One write in this many is a delete.
const DELETES: u32 = 5;

/// Rows by key.
type Rows = BTreeMap<String, String>;

/// The expected rows of both tables. Each key is written through one node only, so the last acknowledged write must be
/// the final value.
pub(crate) struct Model {
    /// The `Owner` rows of each node.
    owned: Vec<Rows>,
    shared: Rows,
    written: u64,
}

impl Model {
    pub(crate) fn new(nodes: usize) -> Self {
        Self { owned: vec![Rows::new(); nodes], shared: Rows::new(), written: 0 }
    }

    /// The number of acknowledged writes.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Makes a batch of random writes, skipping nodes that currently have an injected fault.
    pub(crate) async fn write_some(
        &mut self,
        cluster: &Cluster,
        faults: &Faults,
        rng: &mut ChaCha8Rng,
    ) -> Result<()> {
        for _ in 0..WRITES_PER_STEP {
            let place = rng.next_u32() as usize % cluster.nodes.len();
            if faults.affect(place) {
                continue;
            }
            let node = cluster.nodes.get(place).context("a node is missing")?;
            let key = format!("{}-{}", node.name(), rng.next_u32() % KEYS);
            let own = rng.next_u32().is_multiple_of(2);
            let rows = self.rows(own, place)?;
            let table = if own { owned() } else { shared() };
            if rng.next_u32().is_multiple_of(DELETES) && rows.contains_key(&key) {
                table.delete(node.client(), &key).await?;
                rows.remove(&key);
            } else {
                let value = rng.next_u64().to_string();
                table.put(node.client(), &key, &value).await?;
                rows.insert(key, value);
            }
            self.written += 1;
        }
        Ok(())
    }

    /// Publishes a restarted node's rows again, as a daemon does for its running containers.
    pub(crate) async fn publish(&self, node: &Node, place: usize) -> Result<()> {
        let rows = self.owned.get(place).context("a node is missing")?;
        owned().load(node.client(), rows.clone()).await?;
        Ok(node.client().mark_complete(NETWORK).await?)
    }

    /// Checks that every node shows exactly these rows.
    pub(crate) async fn check(&self, nodes: &[&Node]) -> Result<()> {
        let all: Rows = self.owned.iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
        for node in nodes {
            for (table, rows) in [(owned(), &all), (shared(), &self.shared)] {
                let found = table.read(node.client()).await?;
                let name = table.table;
                ensure!(found == *rows, "{} shows other rows of {name}: {found:?}", node.name());
            }
        }
        Ok(())
    }

    fn rows(&mut self, own: bool, place: usize) -> Result<&mut Rows> {
        if own {
            self.owned.get_mut(place).context("a node is missing")
        } else {
            Ok(&mut self.shared)
        }
    }
}

fn owned() -> Table<'static> {
    Table::owner(NETWORK, "endpoints")
}

fn shared() -> Table<'static> {
    Table::cluster(NETWORK, "services")
}
