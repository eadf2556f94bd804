//! The metrics of `bench cluster`, each with its label, unit, simulator equivalent and target.

use serde::{Deserialize, Serialize};
use xtask::figures::{Unit, percentile};

/// The figures, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Figure {
    /// From the request of a write until the last watcher shows it.
    Create,
    /// From the request of a write until a watcher on the writing node shows it: the overhead of the API and
    /// the harness, without the network.
    CreateOwn,
    /// CPU time of all nodes per write.
    CreateCpu,
    /// Time per write in which threads of nodes were ready to run but had no core, summed over all
    /// nodes.
    CreateWait,
    /// CPU time of this program per write.
    CreateHarness,
    /// From the request of a burst of writes until all nodes hold them.
    Burst,
    /// From the request of a burst until the writing node has accepted all writes.
    BurstTaken,
    /// The bytes that all nodes sent for a burst.
    BurstBytes,
    /// The CPU time of all nodes for a burst.
    BurstCpu,
    /// From `kill -9` of a node until no watcher shows its rows.
    Hidden,
    /// From the killed node's restart until all watchers show its rows again, old or new.
    BackStarted,
    /// From a write after the restart until all watchers show the write.
    BackWrite,
    /// From the end of a partition until all nodes agree.
    Heal,
    /// The CPU share of one idle node.
    IdleCpu,
    /// The traffic of one idle node.
    IdleBytes,
    /// The resident memory of one idle node.
    IdleMemory,
    /// The resident memory of one node with all rows of the bursts.
    FullMemory,
}

/// The samples of a figure, summarized in its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Summary {
    pub(crate) count: usize,
    pub(crate) median: u64,
    /// The 99th percentile; `None` with fewer than 100 samples.
    pub(crate) p99: Option<u64>,
    pub(crate) max: u64,
}

/// A performance target: the upper limit for the median of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) at_most: u64,
    pub(crate) words: &'static str,
}

/// Where the simulator reports the equivalent of a metric: the scenario to run, and the name of the measurement in its
/// report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Simulated {
    pub(crate) scenario: &'static str,
    pub(crate) name: &'static str,
}

impl Figure {
    pub(crate) const ALL: [Self; 17] = [
        Self::Create,
        Self::CreateOwn,
        Self::CreateCpu,
        Self::CreateWait,
        Self::CreateHarness,
        Self::Burst,
        Self::BurstTaken,
        Self::BurstBytes,
        Self::BurstCpu,
        Self::Hidden,
        Self::BackStarted,
        Self::BackWrite,
        Self::Heal,
        Self::IdleCpu,
        Self::IdleBytes,
        Self::IdleMemory,
        Self::FullMemory,
    ];

    /// The label in the results table.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::Create => "one write seen by all",
            Self::CreateOwn => "  of that: told by the writer itself",
            Self::CreateCpu => "  CPU per write, all nodes together",
            Self::CreateWait => "  waited for a core per write, all nodes",
            Self::CreateHarness => "  CPU per write, this harness",
            Self::Burst => "10,000 rows of 100 B held by all",
            Self::BurstTaken => "  of that: taken by the writer",
            Self::BurstBytes => "  sent in all",
            Self::BurstCpu => "  CPU, all nodes together",
            Self::Hidden => "kill -9: its rows hidden on all",
            Self::BackStarted => "  started again: its rows back on all",
            Self::BackWrite => "  back: a new value seen by all",
            Self::Heal => "halves apart for 20 s: all agree after the heal",
            Self::IdleCpu => "idle: CPU of a node, of one core",
            Self::IdleBytes => "idle: sent by a node",
            Self::IdleMemory => "idle: resident memory of a node",
            Self::FullMemory => "resident memory, holding all rows",
        }
    }

    pub(crate) fn unit(self) -> Unit {
        match self {
            Self::BurstBytes | Self::IdleMemory | Self::FullMemory => Unit::BinaryBytes,
            Self::IdleBytes => Unit::BytesPerSecond,
            Self::IdleCpu => Unit::Millionths,
            _ => Unit::Microseconds,
        }
    }

    /// The equivalent figure in the simulator, if any.
    pub(crate) fn simulated(self) -> Option<Simulated> {
        let (scenario, name) = match self {
            Self::Create => ("create", "one write seen by all"),
            Self::Burst => ("burst", "all rows held by all"),
            Self::BurstBytes => ("burst", "bytes sent in all"),
            Self::Hidden => ("kill", "killed, hidden on all"),
            Self::BackStarted => ("kill", "back, a row visible on all"),
            Self::Heal => ("partition", "healed, all agree"),
            Self::IdleBytes => ("idle", "idle bytes per second and node"),
            _ => return None,
        };
        Some(Simulated { scenario, name })
    }

    /// The target for 25 nodes on two cores without packet loss.
    pub(crate) fn aim(self) -> Option<Target> {
        let (at_most, words) = match self {
            Self::Create => (10_000, "<= 10 ms"),
            Self::IdleCpu => (5_000, "< 0.5 %"),
            Self::IdleMemory => (15 << 20, "<= 15 MiB"),
            _ => return None,
        };
        Some(Target { at_most, words })
    }
}

impl Summary {
    /// The summary; `None` without samples.
    pub(crate) fn of(samples: &[u64]) -> Option<Self> {
        let (count, at) = (samples.len(), |percent| percentile(samples, percent));
        Some(Self { count, median: at(50)?, p99: at(99).filter(|_| count >= 100), max: at(100)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_all_benchmark_metrics_is_sorted_and_has_unique_labels() {
        assert!(Figure::ALL.is_sorted());
        let mut words: Vec<_> = Figure::ALL.iter().map(|figure| figure.words()).collect();
        words.sort_unstable();
        words.dedup();
        assert_eq!(words.len(), Figure::ALL.len());
    }
}
