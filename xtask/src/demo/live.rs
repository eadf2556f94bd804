//! Writers that change rows all the time, as in a working cluster.

use std::{sync::Arc, time::Duration};

use netdb_tests::rows::Table;
use netnode_api::client::Client;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::JoinSet,
    time::sleep,
};

/// The number of rows per writer.
pub(crate) const ROWS: usize = 8;
/// The pause between two changes.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// The writers; they end when this is dropped.
#[derive(Default)]
pub(crate) struct Live {
    turn: Arc<Mutex<()>>,
    writers: JoinSet<()>,
}

impl Live {
    /// Adds a writer that changes one row after the other.
    pub(crate) fn write(&mut self, client: Client, network: &'static str) {
        let turn = Arc::clone(&self.turn);
        self.writers.spawn(async move {
            let table = Table::owner(network, "live");
            for tick in 0..=usize::MAX {
                let may_write = turn.lock().await;
                let key = format!("sensor-{}", tick % ROWS);
                // Ignore errors: these writes only keep the cluster busy, and each stage verifies its own writes.
                let _ = table.put(&client, &key, &format!("reading {tick}")).await;
                drop(may_write);
                sleep(WRITE_INTERVAL).await;
            }
        });
    }

    /// Waits for the current write, and blocks all writers while the guard is held.
    pub(crate) async fn pause(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }
}
