//! The measurements on a running cluster, one after the other, each with a time limit.
//!
//! A failed stage is reported and skipped; the next one waits for a healthy cluster, or fails too.

mod burst;
mod create;
mod heal;
mod idle;
mod kill;

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;
use tokio::time::timeout;

use super::testbed::{Measured, Testbed, progress};

/// A stage, in the order of execution. The burst is last: later stages would otherwise have to transfer
/// and compare its rows as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Stage {
    /// CPU, memory and traffic of an idle cluster
    Idle,
    /// Propagation time of single writes
    Create,
    /// `kill -9` of a node, and its restart
    Kill,
    /// Recovery from a partition into two halves
    Heal,
    /// Replication of a burst of 10,000 rows
    Burst,
}

impl Stage {
    /// The stage's name on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    fn limit(self) -> Duration {
        match self {
            Self::Idle | Self::Create | Self::Burst => Duration::from_secs(90),
            Self::Kill | Self::Heal => Duration::from_secs(100),
        }
    }

    async fn run(self, testbed: &mut Testbed, loss: u8) -> Result<()> {
        testbed.ready().await?;
        match self {
            Self::Idle => idle::measure(testbed).await,
            Self::Create => create::measure(testbed).await,
            Self::Burst => burst::measure(testbed).await,
            Self::Kill => kill::measure(testbed, rounds(loss)).await,
            Self::Heal if testbed.wire.is_none() => bail!("there is no namespace to cut in"),
            Self::Heal => heal::measure(testbed, rounds(loss).min(2)).await,
        }
    }
}

/// The stages to run. By default the idle stage only runs without packet loss.
pub(crate) fn chosen(only: &[Stage], loss: u8) -> Vec<Stage> {
    let wanted = |stage: &Stage| {
        if only.is_empty() { loss == 0 || *stage != Stage::Idle } else { only.contains(stage) }
    };
    Stage::value_variants().iter().copied().filter(wanted).collect()
}

/// The lossless run gets more rounds, because the targets apply to it.
fn rounds(loss: u8) -> usize {
    if loss == 0 { 5 } else { 3 }
}

/// Enables packet loss, and runs the stages with `end` as their deadline.
pub(crate) async fn run(
    mut testbed: Testbed,
    stages: &[Stage],
    loss: u8,
    end: Instant,
) -> Result<Measured> {
    if let Some(wire) = &testbed.wire
        && loss > 0
    {
        wire.lose(loss).await?;
    }
    for stage in stages {
        let name = stage.name();
        let limit = stage.limit().min(end.saturating_duration_since(Instant::now()));
        let began = Instant::now();
        let before = testbed.counters().await?;
        let failure = match timeout(limit, stage.run(&mut testbed, loss)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(format!("{name}: {error:#}")),
            Err(_) => Some(format!("{name}: not done in {limit:.0?}")),
        };
        progress(&format!("{name}: {:.1?}", began.elapsed()));
        // Saturate at zero, because a restarted node resets its counters.
        let grown = testbed.counters().await?.into_iter().filter_map(|(name, count)| {
            let by = count.saturating_sub(before.get(&name).copied().unwrap_or(0));
            (by > 0).then_some((name, by))
        });
        testbed.measured.counters.insert(name, grown.collect());
        if let Some(failure) = failure {
            progress(&format!("LEFT OUT: {failure}"));
            testbed.measured.failed.push(failure);
        }
    }
    note_losses(&mut testbed, loss).await?;
    Ok(testbed.close())
}

async fn note_losses(testbed: &mut Testbed, loss: u8) -> Result<()> {
    let Some(wire) = testbed.wire.as_ref().filter(|_| loss > 0) else { return Ok(()) };
    let (passing, dropped) = wire.counted().await?;
    let share = dropped * 10_000 / passing.max(1);
    let (percent, rest) = (share / 100, share % 100);
    let note = format!("the kernel dropped {dropped} of {passing} packets ({percent}.{rest:02} %)");
    testbed.measured.notes.push(note);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_idle_stage_is_skipped_under_packet_loss_unless_requested() {
        assert!(chosen(&[], 0).contains(&Stage::Idle));
        assert_eq!(chosen(&[], 5), [Stage::Create, Stage::Kill, Stage::Heal, Stage::Burst]);
        assert_eq!(chosen(&[Stage::Burst, Stage::Idle], 5), [Stage::Idle, Stage::Burst]);
    }
}
