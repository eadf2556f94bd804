//! Ten thousand rows from one node at once: the time until all nodes hold them, and the traffic.

use std::time::Duration;

use anyhow::Result;
use netdb_tests::rows::Table;
use tokio::time::Instant;

use super::idle::memory;
use crate::{
    figure::Figure,
    testbed::{NETWORK, Testbed, progress},
};

const ROWS: usize = 10_000;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// One table per round, so that all its rows are new.
const TABLES: [&str; 3] = ["burst-1", "burst-2", "burst-3"];

pub(super) async fn measure(testbed: &mut Testbed) -> Result<()> {
    for table in TABLES {
        let writer = testbed.chance(testbed.count());
        progress(&format!("{ROWS} rows by n{}", writer + 1));
        once(testbed, Table::owner(NETWORK, table), writer).await?;
        testbed.agree(CONVERGENCE_TIMEOUT).await?;
    }
    memory(testbed, Figure::FullMemory)
}

async fn once(testbed: &mut Testbed, table: Table<'static>, writer: usize) -> Result<()> {
    let client = testbed.client(writer)?;
    let entries = testbed.entries(writer).await? + ROWS;
    let (sent, used) = (testbed.sent().await?, testbed.scheduled()?);
    // Key and value have 100 bytes together.
    let rows = (0..ROWS).map(|n| (format!("endpoint-{n:07}"), format!("{n:0>84}")));
    let began = Instant::now();
    table.load(&client, rows).await?;
    let taken = began.elapsed();
    testbed.hold(entries, CONVERGENCE_TIMEOUT).await?;
    let took = began.elapsed();
    let (sent_then, used_then) = (testbed.sent().await?, testbed.scheduled()?);
    testbed.time(Figure::Burst, took);
    testbed.time(Figure::BurstTaken, taken);
    testbed.time(Figure::BurstCpu, used_then.ran.saturating_sub(used.ran));
    let sent: u64 = sent.into_iter().sum();
    testbed.number(Figure::BurstBytes, sent_then.into_iter().sum::<u64>().saturating_sub(sent));
    Ok(())
}
