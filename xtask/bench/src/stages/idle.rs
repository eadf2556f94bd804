//! An idle cluster: CPU time, traffic and memory of each node.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};
use xtask::process::{cpu, resident};

use crate::{
    figure::Figure,
    testbed::{Testbed, progress},
};

/// How long to wait before measuring, so that the interval between anti-entropy digest exchanges backs off to 16 s.
const QUIET: Duration = Duration::from_secs(20);
const SPAN: Duration = Duration::from_secs(30);

pub(super) async fn measure(testbed: &mut Testbed) -> Result<()> {
    progress(&format!("nothing is done for {QUIET:?}, then {SPAN:?} are measured"));
    sleep(QUIET).await;
    let sent = testbed.sent().await?;
    let began = Instant::now();
    let used = times(testbed)?;
    sleep(SPAN).await;
    let used_then = times(testbed)?;
    let sent_then = testbed.sent().await?;
    let span = began.elapsed();
    for (before, after) in used.iter().zip(used_then) {
        let millionths = after.saturating_sub(*before).as_micros() * 1_000_000 / span.as_micros();
        testbed.number(Figure::IdleCpu, u64::try_from(millionths)?);
    }
    for (before, after) in sent.iter().zip(sent_then) {
        let rate = u128::from(after.saturating_sub(*before)) * 1_000 / span.as_millis();
        testbed.number(Figure::IdleBytes, u64::try_from(rate)?);
    }
    memory(testbed, Figure::IdleMemory)
}

/// Records the resident memory of every node.
pub(super) fn memory(testbed: &mut Testbed, figure: Figure) -> Result<()> {
    for pid in testbed.pids() {
        testbed.number(figure, resident(pid)?);
    }
    Ok(())
}

fn times(testbed: &Testbed) -> Result<Vec<Duration>> {
    testbed.pids().into_iter().map(cpu).collect()
}
