//! The samples of a run.

use std::collections::BTreeMap;

use xtask::figures::percentile;

use super::{meter::Cpu, situation::Situation};

pub(super) type Results = BTreeMap<Situation, Measured>;

/// The results of one situation.
#[derive(Debug, Default)]
pub(super) struct Measured {
    /// The samples of each row, by its name.
    pub(super) rows: BTreeMap<String, Vec<Sample>>,
    pub(super) idle: Cpu,
    /// The idle rate of the same cluster before a host was turned off.
    pub(super) idle_with_all_up: Option<Cpu>,
}

/// The cost of one command, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) wall: f64,
    pub(super) host_cpu: f64,
    pub(super) peer_cpu: f64,
}

impl Measured {
    /// The median of each of a row's figures.
    pub(super) fn median(&self, row: &str) -> Option<Sample> {
        let samples = self.rows.get(row)?;
        let median = |figure: fn(&Sample) -> f64| {
            percentile(&Vec::from_iter(samples.iter().map(figure)), 50)
        };
        Some(Sample {
            wall: median(|it| it.wall)?,
            host_cpu: median(|it| it.host_cpu)?,
            peer_cpu: median(|it| it.peer_cpu)?,
        })
    }
}
