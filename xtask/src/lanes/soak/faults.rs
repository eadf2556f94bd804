//! Injects random node faults during the soak test, at most two at a time.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::cluster::Cluster;
use nix::sys::signal::Signal;
use rand_chacha::{ChaCha8Rng, rand_core::Rng};

use super::model::Model;

/// The longest pause between two faults.
const MAX_PAUSE_MS: u32 = 1_500;
/// The longest duration of a fault.
const MAX_DURATION_MS: u32 = 6_000;
/// The maximum number of nodes with a fault at the same time.
const MAX_CONCURRENT_FAULTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    Restart,
    Pause,
    Rotation,
}

const KINDS: [Kind; 4] = [Kind::Kill, Kind::Restart, Kind::Pause, Kind::Rotation];

/// An active fault: the affected node, and the time of recovery.
struct Fault {
    place: usize,
    kind: Kind,
    until: Instant,
}

/// The active faults, and counts of all faults injected so far.
#[derive(Default)]
pub(crate) struct Faults {
    present: Vec<Fault>,
    next: Option<Instant>,
    counts: [usize; KINDS.len()],
}

impl Faults {
    /// The number of faults so far.
    pub(crate) fn count(&self) -> usize {
        self.counts.iter().sum()
    }

    /// Whether a node is stopped, paused or just starting.
    pub(crate) fn affect(&self, place: usize) -> bool {
        self.present.iter().any(|fault| fault.place == place)
    }

    /// Ends faults whose time is over, and begins a new one when it is due.
    pub(crate) async fn step(
        &mut self,
        cluster: &mut Cluster,
        model: &mut Model,
        rng: &mut ChaCha8Rng,
    ) -> Result<()> {
        let now = Instant::now();
        while let Some(over) = self.present.iter().position(|fault| fault.until <= now) {
            let fault = self.present.swap_remove(over);
            recover(&fault, cluster, model).await?;
        }
        if self.present.len() < MAX_CONCURRENT_FAULTS && self.next.is_none_or(|next| next <= now) {
            self.begin(cluster, rng).await?;
            self.next = Some(now + millis(rng, MAX_PAUSE_MS));
        }
        Ok(())
    }

    /// Ends all faults now.
    pub(crate) async fn end(&mut self, cluster: &mut Cluster, model: &mut Model) -> Result<()> {
        for fault in std::mem::take(&mut self.present) {
            recover(&fault, cluster, model).await?;
        }
        Ok(())
    }

    async fn begin(&mut self, cluster: &mut Cluster, rng: &mut ChaCha8Rng) -> Result<()> {
        let place = rng.next_u32() as usize % cluster.nodes.len();
        let which = rng.next_u32() as usize % KINDS.len();
        let (Some(kind), false) = (KINDS.get(which), self.affect(place)) else { return Ok(()) };
        let node = cluster.nodes.get_mut(place).context("a node is missing")?;
        match kind {
            Kind::Kill => node.kill()?,
            Kind::Restart => node.terminate().await?,
            Kind::Pause => node.signal(Signal::SIGSTOP)?,
            Kind::Rotation => {
                // Ignore the error, because a node refuses to rotate keys while another rotation is in progress.
                let _ = node.client().rotate_keys().await;
            }
        }
        if let Some(count) = self.counts.get_mut(which) {
            *count += 1;
        }
        if *kind != Kind::Rotation {
            let until = Instant::now() + millis(rng, MAX_DURATION_MS);
            self.present.push(Fault { place, kind: *kind, until });
        }
        Ok(())
    }
}

async fn recover(fault: &Fault, cluster: &mut Cluster, model: &Model) -> Result<()> {
    let node = cluster.nodes.get_mut(fault.place).context("a node is missing")?;
    if fault.kind == Kind::Pause {
        return node.signal(Signal::SIGCONT);
    }
    node.start().await?;
    model.publish(node, fault.place).await
}

fn millis(rng: &mut ChaCha8Rng, most: u32) -> Duration {
    Duration::from_millis(u64::from(rng.next_u32() % most))
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [kills, restarts, pauses, rotations] = self.counts;
        write!(f, "{kills} kills, {restarts} restarts, {pauses} pauses, {rotations} rotations")
    }
}
