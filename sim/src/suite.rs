//! Defines suites, which are fixed sets of runs, and compares their measurements with targets.
//!
//! [`anchors`] is the table of performance targets, with the results of other implementations for comparison.
//! [`standard`] is the mix of faults that every code change must pass. This module runs no simulations itself.

pub mod anchors;
pub mod standard;
pub mod table;
pub mod value;

use serde::Serialize;

use self::value::Unit;
use crate::figures::Figures;

/// The default minimum number of samples for a valid timing result.
pub const SAMPLES: usize = 200;

/// A benchmark: a scenario with a fixed size and loss rate, run over several seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Bench {
    /// The approximate time of one seed on one core, in seconds; cheap benches run first.
    pub cost: u32,
    /// The name of the scenario to run. It may name a scenario that this build of the simulator doesn't have.
    pub scenario: &'static str,
    /// The number of hosts.
    pub nodes: usize,
    /// Datagrams lost, in percent.
    pub loss: u32,
    /// The number of seeds.
    pub seeds: u64,
    /// The number of seeds in a quick run; 0 skips the bench.
    pub quick: u64,
}

/// The statistic of a measurement (such as its median) that is compared with the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Statistic {
    /// The median duration.
    P50,
    /// The 99th percentile of the durations.
    P99,
    /// The longest time.
    Max,
    /// A scalar measurement, taking the worst value over all seeds.
    Number(Unit),
}

/// The bound that a measurement must meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Aim {
    /// An inclusive upper bound.
    AtMost(u64),
    /// An inclusive lower bound.
    AtLeast(u64),
    /// The value must be at least that of another measurement, with this name, from the same runs.
    AsManyAs(&'static str),
}

/// The result of another implementation, for comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Peer {
    /// Not measured.
    Unknown,
    /// Measured in the same way and unit.
    Measured(u64),
    /// A result given as text, where a single number does not fit.
    Words(&'static str),
}

/// A row of the results table: one measurement, its target, and the results of other implementations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Row {
    /// The heading of the row's section.
    pub section: &'static str,
    /// The label within the section.
    pub label: &'static str,
    /// The benchmark that produces the measurement.
    pub bench: Bench,
    /// The name under which the scenario records the measurement.
    pub figure: &'static str,
    /// The statistic that is compared with the target.
    pub statistic: Statistic,
    /// The target.
    pub aim: Aim,
    /// The minimum number of samples for a valid result.
    pub least: usize,
    /// The result of `NetworkDB`, for comparison.
    pub networkdb: Peer,
    /// The result of chitchat, for comparison.
    pub chitchat: Peer,
}

/// The outcome of comparing a measurement with its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The target is reached.
    Ok,
    /// The target is missed.
    Missed,
    /// An invariant was violated in a run of the benchmark.
    Broken,
    /// The measurement has too few samples to be valid.
    Few,
    /// This build of the simulator has no such scenario, or the scenario recorded no such measurement.
    Absent,
    /// The row was skipped deliberately.
    NotRun,
}

/// The measured value and verdict for a row of the results table.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The measured value, if any.
    pub measured: Option<u64>,
    /// The number of samples; 1 for a scalar measurement.
    pub samples: usize,
    /// The result of Docker's `NetworkDB` divided by the measured value.
    pub ratio: Option<f64>,
    /// Whether the target was met, or why it could not be evaluated.
    pub verdict: Verdict,
}

/// The results of all runs of one bench.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// The number of finished runs.
    pub runs: u64,
    /// The number of runs that violated an invariant.
    pub broken: u64,
    /// The measurements of all runs, merged.
    pub figures: Figures,
}

impl Statistic {
    /// The unit of this statistic.
    pub fn unit(self) -> Unit {
        match self {
            Self::P50 | Self::P99 | Self::Max => Unit::Time,
            Self::Number(unit) => unit,
        }
    }

    /// Returns this statistic of the named measurement, and the sample count.
    fn evaluate(self, figures: &Figures, name: &str, aim: Aim) -> Option<(u64, usize)> {
        if let Self::Number(_) = self {
            let worst = match aim {
                Aim::AtMost(_) => figures.numbers().get(name).copied(),
                Aim::AtLeast(_) | Aim::AsManyAs(_) => figures.lowest(name),
            };
            return worst.map(|value| (value, 1));
        }
        let summary = figures.summary(name)?;
        let value = match self {
            Self::P50 => summary.p50_us,
            Self::P99 => summary.p99_us,
            Self::Max | Self::Number(_) => summary.max_us,
        };
        Some((value, summary.count))
    }
}

impl Aim {
    /// Whether `value` meets this target. Returns `None` if the target refers to another measurement that is missing
    /// from `figures`.
    fn is_reached(self, value: u64, figures: &Figures) -> Option<bool> {
        match self {
            Self::AtMost(most) => Some(value <= most),
            Self::AtLeast(least) => Some(value >= least),
            Self::AsManyAs(name) => figures.numbers().get(name).map(|other| value >= *other),
        }
    }
}

impl Verdict {
    /// Whether this verdict fails the suite.
    pub fn is_failure(self) -> bool {
        !matches!(self, Self::Ok | Self::NotRun)
    }

    /// The text that the results table shows for this verdict.
    pub fn words(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Missed => "MISSED",
            Self::Broken => "BROKEN",
            Self::Few => "too few",
            Self::Absent => "absent",
            Self::NotRun => "not run",
        }
    }
}

impl Row {
    /// Compares benchmark results with the target. `evidence` is `None` for a skipped benchmark, and `quick`
    /// waives the minimum sample count.
    pub fn judge(&self, evidence: Option<&Evidence>, quick: bool) -> Finding {
        let none = |verdict| Finding { measured: None, samples: 0, ratio: None, verdict };
        let Some(evidence) = evidence else { return none(Verdict::NotRun) };
        let broken = evidence.broken > 0;
        let absent = none(if broken { Verdict::Broken } else { Verdict::Absent });
        let value = self.statistic.evaluate(&evidence.figures, self.figure, self.aim);
        let Some((value, samples)) = value else { return absent };
        let Some(reached) = self.aim.is_reached(value, &evidence.figures) else { return absent };
        let few = samples < self.least && !quick;
        let verdict = match (broken, reached, few) {
            (true, _, _) => Verdict::Broken,
            (_, false, _) => Verdict::Missed,
            (_, _, true) => Verdict::Few,
            _ => Verdict::Ok,
        };
        let ratio = match self.networkdb {
            Peer::Measured(theirs) if value > 0 => Some(value::ratio(theirs, value)),
            _ => None,
        };
        Finding { measured: Some(value), samples, ratio, verdict }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BENCH: Bench =
        Bench { cost: 1, scenario: "create", nodes: 10, loss: 0, seeds: 1, quick: 1 };

    fn row(statistic: Statistic, aim: Aim) -> Row {
        Row {
            section: "a section",
            label: "a row",
            bench: BENCH,
            figure: "x",
            statistic,
            aim,
            least: if statistic.unit() == Unit::Time { 3 } else { 1 },
            networkdb: Peer::Measured(1_000),
            chitchat: Peer::Unknown,
        }
    }

    fn times(times_us: &[u64]) -> Evidence {
        let mut evidence = Evidence { runs: 1, ..Evidence::default() };
        for us in times_us {
            evidence.figures.time("x", Duration::from_micros(*us));
        }
        evidence
    }

    fn numbers(values: &[(&str, u64)]) -> Evidence {
        let mut evidence = Evidence::default();
        for (name, value) in values {
            let mut one = Figures::default();
            one.number(name, *value);
            evidence.figures.merge(&one);
            evidence.runs += 1;
        }
        evidence
    }

    fn verdict(row: &Row, evidence: &Evidence) -> Verdict {
        row.judge(Some(evidence), false).verdict
    }

    #[test]
    fn a_measurement_equal_to_its_target_passes_and_one_above_it_fails() {
        let median = row(Statistic::P50, Aim::AtMost(20));
        assert_eq!(verdict(&median, &times(&[10, 20, 90])), Verdict::Ok);
        assert_eq!(verdict(&median, &times(&[10, 21, 90])), Verdict::Missed);
        let longest = row(Statistic::Max, Aim::AtMost(90));
        assert_eq!(verdict(&longest, &times(&[10, 21, 90])), Verdict::Ok);
        assert_eq!(verdict(&longest, &times(&[10, 21, 91])), Verdict::Missed);
    }

    #[test]
    fn the_ratio_is_the_reference_value_divided_by_the_measurement() {
        let found = row(Statistic::P50, Aim::AtMost(20)).judge(Some(&times(&[10, 20, 90])), false);
        assert_eq!((found.measured, found.samples), (Some(20), 3));
        assert!(found.ratio.is_some_and(|ratio| (ratio - 50.0).abs() < 1e-9));
        let nothing = row(Statistic::Number(Unit::Count), Aim::AtMost(0))
            .judge(Some(&numbers(&[("x", 0)])), false);
        assert_eq!((nothing.ratio, nothing.verdict), (None, Verdict::Ok));
    }

    #[test]
    fn a_benchmark_with_too_few_samples_fails_except_in_a_quick_run() {
        let median = row(Statistic::P50, Aim::AtMost(20));
        assert_eq!(verdict(&median, &times(&[10, 20])), Verdict::Few);
        assert_eq!(verdict(&median, &times(&[30, 40])), Verdict::Missed);
        assert_eq!(median.judge(Some(&times(&[10, 20])), true).verdict, Verdict::Ok);
    }

    #[test]
    fn a_benchmark_is_judged_by_its_worst_value_across_seeds() {
        let most = row(Statistic::Number(Unit::Count), Aim::AtMost(5));
        assert_eq!(verdict(&most, &numbers(&[("x", 4), ("x", 6), ("x", 1)])), Verdict::Missed);
        let least = row(Statistic::Number(Unit::Count), Aim::AtLeast(5));
        assert_eq!(verdict(&least, &numbers(&[("x", 4), ("x", 6)])), Verdict::Missed);
        assert_eq!(verdict(&least, &numbers(&[("x", 5), ("x", 6)])), Verdict::Ok);
        let all = row(Statistic::Number(Unit::Count), Aim::AsManyAs("y"));
        assert_eq!(verdict(&all, &numbers(&[("x", 24), ("y", 24)])), Verdict::Ok);
        assert_eq!(verdict(&all, &numbers(&[("x", 23), ("y", 24)])), Verdict::Missed);
        assert_eq!(verdict(&all, &numbers(&[("x", 23)])), Verdict::Absent);
    }

    #[test]
    fn missing_or_broken_benchmarks_fail_the_suite_but_skipped_ones_do_not() {
        let median = row(Statistic::P50, Aim::AtMost(20));
        assert_eq!(verdict(&median, &numbers(&[("x", 1)])), Verdict::Absent);
        let mut evidence = times(&[1, 1, 1]);
        evidence.broken = 1;
        assert_eq!(verdict(&median, &evidence), Verdict::Broken);
        let out = median.judge(None, false).verdict;
        assert_eq!((out, out.is_failure()), (Verdict::NotRun, false));
        let failing = [Verdict::Missed, Verdict::Broken, Verdict::Few, Verdict::Absent];
        assert!(failing.iter().all(|verdict| verdict.is_failure()));
    }
}
