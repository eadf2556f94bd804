//! Formats the results of `bench cluster` as a table or as JSON.

use std::{fmt::Write as _, thread};

use anyhow::Result;
use serde_json::{Value, json};
use xtask::figures::{
    verdict, {self},
};

use super::{
    anchors::{Anchor, NETWORKDB, nearest},
    figure::{Figure, Summary, Target},
    simulated::{DELAY_MS, Simulations},
    testbed::Measured,
};

/// The number of nodes that the targets are for.
const TARGET_NODES: usize = 25;
/// The largest factor by which a real and a simulated result may differ and still count as agreeing.
const AGREES_WITHIN: f64 = 2.0;

/// The measured and simulated results at one loss rate.
pub(crate) struct Run {
    pub(crate) loss: u8,
    pub(crate) measured: Measured,
    pub(crate) simulations: Simulations,
}

/// A measured figure, and what it is compared with.
struct Row {
    figure: Figure,
    real: Summary,
    simulated: Option<Summary>,
    anchor: Option<Anchor>,
    aim: Option<Target>,
}

/// Formats the results as a text table.
pub(super) fn table(nodes: usize, runs: &[Run]) -> String {
    let mut lines = Vec::new();
    for run in runs {
        let mut title = <[String; 6]>::default();
        title[0] = format!("-- {nodes} nodes, {} % loss", run.loss);
        lines.push(title);
        lines.extend(rows(nodes, run).map(|row| row.cells(nodes)));
    }
    let mut text = figures::table(["what", "real", "simulated", "ratio", "a peer", "aim"], lines);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let _ = write!(
        text,
        "\nmedian / 99th percentile, or the largest of fewer than 100 samples; {cores} cores\n\
         simulated with {DELAY_MS} ms one-way delay, like the loopback's; * real and simulated differ by\n\
         more than 2x: docs/internals/performance.md says why\n\
         a peer: NetworkDB in virtual time with 1 ms, its cut 60 s long, or who is named (@N: of another\n\
         size); = Nx: N times what is real here\n"
    );
    for run in runs {
        for note in &run.measured.notes {
            let _ = writeln!(text, "{} % loss: {note}", run.loss);
        }
        for failed in run.measured.failed.iter().chain(&run.simulations.failed) {
            let _ = writeln!(text, "SKIPPED at {} % loss: {failed}", run.loss);
        }
    }
    text
}

/// The result as JSON: values in microseconds, bytes, bytes per second and millionths of a core.
pub(super) fn json(nodes: usize, runs: &[Run]) -> Result<String> {
    let runs = runs.iter().map(|run| {
        json!({
            "loss_percent": run.loss,
            "figures": rows(nodes, run).map(|row| row.json()).collect::<Vec<_>>(),
            "counters": run.measured.counters,
            "notes": run.measured.notes,
            "skipped": run.measured.failed.iter().chain(&run.simulations.failed).collect::<Vec<_>>(),
        })
    });
    let delay: Value = serde_json::from_str(DELAY_MS)?;
    let all =
        json!({ "nodes": nodes, "simulated_delay_ms": delay, "runs": runs.collect::<Vec<_>>() });
    Ok(serde_json::to_string_pretty(&all)?)
}

fn rows(nodes: usize, run: &Run) -> impl Iterator<Item = Row> {
    Figure::ALL.into_iter().filter_map(move |figure| {
        Some(Row {
            figure,
            real: Summary::of(run.measured.samples.get(&figure)?)?,
            simulated: run.simulations.figures.get(&figure).copied(),
            anchor: nearest(figure, nodes, run.loss),
            aim: figure.aim().filter(|_| nodes == TARGET_NODES && run.loss == 0),
        })
    })
}

impl Row {
    fn cells(&self, nodes: usize) -> [String; 6] {
        let summary =
            |of: Summary| self.show(of.median, (of.count > 1).then_some(of.p99.unwrap_or(of.max)));
        let ratio = |ratio: f64| {
            let agrees = (1.0 / AGREES_WITHIN..=AGREES_WITHIN).contains(&ratio);
            format!("{ratio:.2}{}", if agrees { "" } else { " *" })
        };
        let aim =
            |aim: Target| format!("{} {}", aim.words, verdict(self.real.median <= aim.at_most));
        [
            self.figure.words().to_owned(),
            summary(self.real),
            self.simulated.map_or_default(summary),
            self.ratio().map_or_default(ratio),
            self.anchor.map_or_default(|anchor| self.peer(nodes, anchor)),
            self.aim.map_or_default(aim),
        ]
    }

    fn json(&self) -> Value {
        let ours = self.real.median;
        let anchor = self.anchor.map(|Anchor { peer, nodes, median, tail, .. }| {
            let ratio = quotient(median, ours);
            json!({ "peer": peer, "nodes": nodes, "median": median, "tail": tail, "ratio": ratio })
        });
        let aim =
            self.aim.map(|aim| json!({ "at_most": aim.at_most, "held": ours <= aim.at_most }));
        json!({
            "figure": self.figure,
            "words": self.figure.words().trim(),
            "real": self.real,
            "simulated": self.simulated,
            "ratio": self.ratio(),
            "anchor": anchor,
            "aim": aim,
        })
    }

    /// Formats a reference value and its ratio to our median.
    fn peer(&self, nodes: usize, anchor: Anchor) -> String {
        let mut text = self.show(anchor.median, anchor.tail);
        if anchor.nodes != nodes {
            let _ = write!(text, " @{}", anchor.nodes);
        }
        if anchor.peer != NETWORKDB {
            let _ = write!(text, " {}", anchor.peer);
        }
        if let Some(ratio) = quotient(anchor.median, self.real.median) {
            let digits = usize::from(ratio < 10.0);
            let _ = write!(text, " = {ratio:.digits$}x");
        }
        text
    }

    fn show(&self, median: u64, tail: Option<u64>) -> String {
        let values = [median].into_iter().chain(tail);
        values.map(|value| self.figure.unit().show(float(value))).collect::<Vec<_>>().join(" / ")
    }

    /// The real median divided by the simulated one.
    fn ratio(&self) -> Option<f64> {
        quotient(self.real.median, self.simulated?.median)
    }
}

fn quotient(of: u64, by: u64) -> Option<f64> {
    (by > 0).then(|| float(of) / float(by))
}

#[expect(clippy::cast_precision_loss, reason = "for people: a few digits are shown")]
fn float(value: u64) -> f64 {
    value as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs() -> [Run; 1] {
        let mut measured = Measured::default();
        measured.samples.insert(Figure::Create, (0..200).map(|n| 2_000 + n).collect());
        measured.samples.insert(Figure::IdleMemory, vec![16 << 20]);
        measured.failed.push("heal: no nft".to_owned());
        let mut simulations = Simulations::default();
        let summary = Summary { count: 200, median: 700, p99: Some(900), max: 950 };
        simulations.figures.insert(Figure::Create, summary);
        [Run { loss: 0, measured, simulations }]
    }

    #[test]
    fn a_results_row_shows_the_measurements_the_baseline_and_the_target() {
        let text = table(25, &runs());
        let line = |words: &str| {
            text.lines().find(|line| line.contains(words)).unwrap_or_default().to_owned()
        };
        let create = line("one write seen by all");
        for part in [
            "2.10 ms / 2.20 ms",
            "700 µs / 900 µs",
            "3.00 *",
            "457.0 ms / 672.0 ms = 218x",
            "<= 10 ms held",
        ] {
            assert!(create.contains(part), "{part}: {create}");
        }
        assert!(line("resident memory").contains("14.8 MiB @3 serf = 0.9x"), "{text}");
        assert!(line("resident memory").ends_with("<= 15 MiB MISSED"), "{text}");
        assert!(line("SKIPPED").contains("no nft"), "{text}");
        assert!(!table(5, &runs()).contains("MISSED"));
        assert_eq!(quotient(8, 0), None);
    }

    #[test]
    fn json_output_contains_the_numeric_results() {
        let value: Value = serde_json::from_str(&json(25, &runs()).unwrap()).unwrap();
        let create = &value["runs"][0]["figures"][0];
        assert_eq!(create["figure"], "create");
        assert_eq!(create["real"]["p99"], 2_197);
        assert_eq!(value["runs"][0]["figures"][1]["real"]["p99"], Value::Null, "too few samples");
        assert_eq!(create["anchor"]["median"], 457_000);
        assert_eq!(create["aim"]["held"], true);
        assert_eq!(value["simulated_delay_ms"], 0.05);
        assert_eq!(value["runs"][0]["skipped"][0], "heal: no nft");
    }
}
