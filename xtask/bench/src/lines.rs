//! The results table that several benchmarks share: one line per figure, with its baseline and target.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use xtask::figures::{
    percentile, verdict, {self},
};

pub(super) use xtask::figures::Unit;

/// A measured figure, with an optional baseline and target.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Line {
    what: String,
    unit: Unit,
    samples: usize,
    pub(super) median: f64,
    /// The 99th percentile, or the largest of fewer than a hundred samples.
    tail: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    anchor: Option<Anchor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    aim: Option<Target>,
}

/// A reference value: mostly Docker swarm, measured on a similar machine.
#[derive(Clone, Copy, Debug, Serialize)]
struct Anchor {
    figure: f64,
    whose: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    AtMost(f64),
    AtLeast(f64),
}

impl Line {
    pub(super) fn of(what: &str, unit: Unit, samples: &[Duration]) -> Self {
        let samples: Vec<f64> = samples.iter().map(|time| time.as_secs_f64() * 1e6).collect();
        Self::new(what, unit, &samples)
    }

    pub(super) fn new(what: &str, unit: Unit, samples: &[f64]) -> Self {
        let [median, tail] = [50, 99].map(|at| percentile(samples, at).unwrap_or(f64::NAN));
        Self {
            what: what.to_owned(),
            unit,
            samples: samples.len(),
            median,
            tail,
            anchor: None,
            aim: None,
        }
    }

    pub(super) fn beside(self, figure: f64, whose: &'static str) -> Self {
        Self { anchor: Some(Anchor { figure, whose }), ..self }
    }

    pub(super) fn aim(self, at_most: f64) -> Self {
        Self { aim: Some(Target::AtMost(at_most)), ..self }
    }

    pub(super) fn at_least(self, figure: f64) -> Self {
        Self { aim: Some(Target::AtLeast(figure)), ..self }
    }

    /// Whether the measurement meets its target. True if it has no target.
    pub(super) fn is_held(&self) -> bool {
        self.aim.is_none_or(|aim| match aim {
            Target::AtMost(most) => self.median <= most,
            Target::AtLeast(least) => self.median >= least,
        })
    }

    fn cells(&self) -> [String; 7] {
        let (show, verdict) = (|figure| self.unit.show(figure), verdict(self.is_held()));
        let aim = self.aim.map(|aim| match aim {
            Target::AtMost(most) => format!("≤ {} {verdict}", show(most)),
            Target::AtLeast(least) => format!("≥ {} {verdict}", show(least)),
        });
        let anchor = self.anchor.map(|Anchor { figure, whose }| {
            (format!("{:.3}", self.median / figure), format!("{} {whose}", show(figure)))
        });
        let (aim, (ratio, beside)) = (aim.unwrap_or_default(), anchor.unwrap_or_default());
        let (what, samples) = (self.what.clone(), self.samples.to_string());
        [what, show(self.median), show(self.tail), samples, aim, ratio, beside]
    }
}

/// Formats the results as a text table.
pub(super) fn table(lines: &[Line]) -> String {
    let head = ["measured", ">median", ">p99 or max", ">samples", "aim", ">ratio", "beside"];
    figures::table(head, lines.iter().map(Line::cells))
}

/// Formats the results as JSON.
pub(super) fn json(lines: &[Line]) -> Result<String> {
    Ok(serde_json::to_string_pretty(lines)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_benchmark_result_line_shows_whether_its_target_is_met() {
        let times = [1, 2, 30].map(Duration::from_millis);
        let line = Line::of("x", Unit::Microseconds, &times).aim(10_000.0);
        assert_eq!((line.median, line.tail), (2_000.0, 30_000.0));
        assert!(line.is_held());
        let line = Line::new("x", Unit::Share, &[0.5]).at_least(0.88).beside(0.88, "swarm");
        assert!(!line.is_held());
        let text = table(&[line]);
        assert!(
            text.contains("0.500") && text.contains("0.568") && text.contains("≥ 0.880 MISSED")
        );
    }
}
