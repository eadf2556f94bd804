//! Single writes by random nodes: the time until the last node shows them.

use std::time::Duration;

use anyhow::Result;
use netdb_tests::rows::{Table, key};
use netnode_api::rows::WatchEvent;
use tokio::time::{Instant, sleep};
use xtask::process::scheduled;

use crate::{
    figure::Figure,
    testbed::{NETWORK, Testbed, progress},
    watchers::{Expected, Watchers, last},
};

const WRITES: u32 = 200;
/// The longest pause between two writes, as in the simulator; the shortest is 1 ms.
const MAX_PAUSE_MS: usize = 50;
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn measure(testbed: &mut Testbed) -> Result<()> {
    let table = Table::owner(NETWORK, "endpoints");
    let mut watchers = Watchers::open(testbed, table).await?;
    progress(&format!("{WRITES} writes, each awaited on {} watches", testbed.count()));
    let (nodes, own) = (testbed.scheduled()?, scheduled(std::process::id())?);
    for n in 0..WRITES {
        let writer = testbed.chance(testbed.count());
        one(testbed, &mut watchers, table, writer, n).await?;
        let rest = 1 + testbed.chance(MAX_PAUSE_MS);
        sleep(Duration::from_millis(rest as u64)).await;
    }
    let (nodes_then, own_then) = (testbed.scheduled()?, scheduled(std::process::id())?);
    let each = |from: Duration, to: Duration| to.saturating_sub(from) / WRITES;
    testbed.time(Figure::CreateCpu, each(nodes.ran, nodes_then.ran));
    testbed.time(Figure::CreateWait, each(nodes.waited, nodes_then.waited));
    testbed.time(Figure::CreateHarness, each(own.ran, own_then.ran));
    Ok(())
}

async fn one(
    testbed: &mut Testbed,
    watchers: &mut Watchers,
    table: Table<'static>,
    writer: usize,
    n: u32,
) -> Result<()> {
    let client = testbed.client(writer)?;
    let name = format!("endpoint-{n:07}");
    let expected: Expected = (0..testbed.count()).map(|place| (place, name.clone())).collect();
    let began = Instant::now();
    table.put(&client, &name, &format!("{n:0>100}")).await?;
    let times = watchers.until(expected, PROPAGATION_TIMEOUT, created_keys).await?;
    testbed.time(Figure::Create, last(&times, |_| true)?.saturating_duration_since(began));
    let own = last(&times, |(place, _)| *place == writer)?;
    testbed.time(Figure::CreateOwn, own.saturating_duration_since(began));
    Ok(())
}

fn created_keys(event: &WatchEvent) -> Vec<String> {
    match event {
        WatchEvent::Created { row } => vec![key(row)],
        _ => Vec::new(),
    }
}
