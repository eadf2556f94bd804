//! `kill -9` of a node: the time until its rows are hidden everywhere, and until they are back after
//! its restart.

use std::time::Duration;

use anyhow::Result;
use netdb_tests::{
    rows::{Table, key},
    wait::until,
};
use netnode_api::rows::{DeleteReason, WatchEvent};
use tokio::time::Instant;

use crate::{
    figure::Figure,
    testbed::{NETWORK, Testbed, progress},
    watchers::{Expected, Watchers, last},
};

/// The number of rows of each node.
const ROWS: usize = 20;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn measure(testbed: &mut Testbed, rounds: usize) -> Result<()> {
    let table = Table::owner(NETWORK, "services");
    for place in 0..testbed.count() {
        let rows = (0..ROWS).map(|n| (name(place, n), "before".to_owned()));
        table.load(&testbed.client(place)?, rows).await?;
    }
    testbed.agree(CONVERGENCE_TIMEOUT).await?;
    let mut watchers = Watchers::open(testbed, table).await?;
    for round in 0..rounds {
        let victim = testbed.chance(testbed.count());
        progress(&format!("kill -9 of n{}, {} of {rounds}", victim + 1, round + 1));
        hidden(testbed, &mut watchers, victim).await?;
        back(testbed, &mut watchers, table, victim, round).await?;
        testbed.agree(CONVERGENCE_TIMEOUT).await?;
        watchers.add(testbed, victim).await?;
    }
    Ok(())
}

fn name(place: usize, n: usize) -> String {
    format!("{place}-{n}")
}

/// Builds the set of watch events to wait for: one per row on every node except `but`. `words` returns the text that
/// identifies the event of row `n`.
fn elsewhere(testbed: &Testbed, but: usize, words: impl Fn(usize) -> String) -> Expected {
    let others = (0..testbed.count()).filter(|place| *place != but);
    others
        .flat_map(|place| (0..ROWS).map(move |n| (place, n)))
        .map(|(p, n)| (p, words(n)))
        .collect()
}

async fn hidden(testbed: &mut Testbed, watchers: &mut Watchers, victim: usize) -> Result<()> {
    watchers.forget();
    let expected = elsewhere(testbed, victim, |n| name(victim, n));
    let began = Instant::now();
    testbed.node_mut(victim)?.kill()?;
    let gone = |event: &WatchEvent| match event {
        WatchEvent::Deleted { row, reason: DeleteReason::OwnerFailed } => vec![key(row)],
        _ => Vec::new(),
    };
    let times = watchers.until(expected, CONVERGENCE_TIMEOUT, gone).await?;
    testbed.time(Figure::Hidden, last(&times, |_| true)?.saturating_duration_since(began));
    Ok(())
}

/// Restarts the node and republishes its rows, as every owner does after a restart.
async fn back(
    testbed: &mut Testbed,
    watchers: &mut Watchers,
    table: Table<'static>,
    victim: usize,
    round: usize,
) -> Result<()> {
    watchers.forget();
    let began = Instant::now();
    testbed.node_mut(victim)?.start().await?;
    let client = testbed.client(victim)?;
    let value = |n: usize| format!("{n} in round {round}");
    let mut written = Vec::new();
    for n in 0..ROWS {
        written.push(Instant::now());
        // Retry the write, because a starting node responds to API requests before it accepts writes.
        until("it takes a write", async || table.put(&client, &name(victim, n), &value(n)).await)
            .await?;
    }
    client.mark_complete(NETWORK).await?;
    let mut expected = elsewhere(testbed, victim, |n| name(victim, n));
    expected.extend(elsewhere(testbed, victim, value));
    let shown = |event: &WatchEvent| match event {
        WatchEvent::Created { row } => vec![key(row), text(&row.value.0)],
        WatchEvent::Updated { row, .. } => vec![text(&row.value.0)],
        _ => Vec::new(),
    };
    let times = watchers.until(expected, CONVERGENCE_TIMEOUT, shown).await?;
    let created = last(&times, |(_, word)| !word.contains("round"))?;
    testbed.time(Figure::BackStarted, created.saturating_duration_since(began));
    for (n, began) in written.into_iter().enumerate() {
        let seen = last(&times, |(_, word)| *word == value(n))?;
        testbed.time(Figure::BackWrite, seen.saturating_duration_since(began));
    }
    Ok(())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
