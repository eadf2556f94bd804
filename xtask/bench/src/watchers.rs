//! Watches one table on every node, and records when each event arrives.
//!
//! These are the event streams that users get from the control API. All of them are read by this process, so a single
//! clock measures when the last node has shown a write. The times include the overhead of the API and of this program.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use netdb_tests::rows::Table;
use netnode_api::{client::WatchStream, rows::WatchEvent};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::testbed::Testbed;

/// The capacity of the event queue, larger than any stage's burst of events.
const QUEUE_CAPACITY: usize = 65_536;
/// How long a watch may take to send its snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// An event of a watch.
pub(crate) struct Arrival {
    pub(crate) watcher: usize,
    pub(crate) at: Instant,
    pub(crate) event: WatchEvent,
}

/// A watch on each node; they end when this is dropped.
pub(crate) struct Watchers {
    table: Table<'static>,
    told: mpsc::Receiver<Arrival>,
    tell: mpsc::Sender<Arrival>,
    tasks: JoinSet<()>,
}

/// The watch events to wait for, each as a node's index and a string that identifies the event.
pub(crate) type Expected = BTreeSet<(usize, String)>;
/// The first arrival time of each expected event.
pub(crate) type Times = BTreeMap<(usize, String), Instant>;

impl Watchers {
    /// Opens the watches; returns after all snapshots.
    pub(crate) async fn open(testbed: &Testbed, table: Table<'static>) -> Result<Self> {
        let (tell, told) = mpsc::channel(QUEUE_CAPACITY);
        let mut watchers = Self { table, told, tell, tasks: JoinSet::new() };
        for place in 0..testbed.count() {
            watchers.add(testbed, place).await?;
        }
        Ok(watchers)
    }

    /// Opens the watch of one node, also after a restart of that node.
    pub(crate) async fn add(&mut self, testbed: &Testbed, place: usize) -> Result<()> {
        let mut watch = testbed.node(place)?.client().watch(&self.table.query()).await?;
        let opened = timeout_at(Instant::now() + SNAPSHOT_TIMEOUT, snapshot(&mut watch)).await;
        opened.context("a watch does not tell what is there")??;
        let tell = self.tell.clone();
        self.tasks.spawn(async move {
            // Errors need no handling here: if a watch breaks, the caller's wait for its events times out.
            while let Ok(Some(event)) = watch.next().await {
                let arrival = Arrival { watcher: place, at: Instant::now(), event };
                if tell.send(arrival).await.is_err() {
                    return;
                }
            }
        });
        Ok(())
    }

    /// Drops all events so far.
    pub(crate) fn forget(&mut self) {
        while self.told.try_recv().is_ok() {}
    }

    /// Waits until all `expected` events have arrived, and returns their arrival times. `words` maps a received event
    /// to the strings that identify it in `expected`.
    pub(crate) async fn until(
        &mut self,
        mut expected: Expected,
        within: Duration,
        words: impl Fn(&WatchEvent) -> Vec<String>,
    ) -> Result<Times> {
        let deadline = Instant::now() + within;
        let mut times = Times::new();
        while !expected.is_empty() {
            let Ok(Some(told)) = timeout_at(deadline, self.told.recv()).await else {
                let (place, word) = expected.first().context("nothing is missing")?;
                let (first, missing) = (format!("n{}: {word}", place + 1), expected.len());
                bail!("after {within:?} {missing} events are missing, the first on {first}");
            };
            for word in words(&told.event) {
                let what = (told.watcher, word);
                if expected.remove(&what) {
                    times.insert(what, told.at);
                }
            }
        }
        Ok(times)
    }
}

/// Returns the latest arrival time among the events that the predicate `of` selects.
pub(crate) fn last(times: &Times, of: impl Fn(&(usize, String)) -> bool) -> Result<Instant> {
    let found = times.iter().filter(|(what, _)| of(what)).map(|(_, at)| *at).max();
    found.context("nobody was told")
}

async fn snapshot(watch: &mut WatchStream) -> Result<()> {
    while let Some(event) = watch.next().await? {
        if event == WatchEvent::Snapshot {
            return Ok(());
        }
    }
    bail!("a watch ended before it had told what is there")
}
