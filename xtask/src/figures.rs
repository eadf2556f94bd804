//! Formats measurements: percentiles, units, and tables with aligned columns.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The unit of a figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// A duration.
    Microseconds,
    /// Gigabits per second.
    Gigabits,
    /// A ratio of two figures.
    Share,
    /// Bytes, shown in MB.
    Bytes,
    /// Bytes, shown in MiB.
    BinaryBytes,
    /// Traffic.
    BytesPerSecond,
    /// A rate of events.
    PerSecond,
    /// Millionths of one core.
    Millionths,
}

impl Unit {
    /// Formats a value of this unit.
    pub fn show(self, value: f64) -> String {
        match self {
            Self::Microseconds => match value.abs() {
                1e6.. => format!("{:.2} s", value / 1e6),
                1e4.. => format!("{:.1} ms", value / 1e3),
                1e3.. => format!("{:.2} ms", value / 1e3),
                1e2.. => format!("{value:.0} µs"),
                1e1.. => format!("{value:.1} µs"),
                _ => format!("{value:.2} µs"),
            },
            Self::Gigabits => format!("{value:.2} Gbit/s"),
            Self::Share => format!("{value:.3}"),
            Self::Bytes => format!("{:.1} MB", value / 1e6),
            Self::BinaryBytes => format!("{:.1} MiB", value / 1_048_576.0),
            Self::BytesPerSecond => format!("{value:.0} B/s"),
            Self::PerSecond => format!("{value:.0}/s"),
            Self::Millionths => format!("{:.2} %", value / 1e4),
        }
    }
}

/// Formats a duration.
pub fn show_time(time: Duration) -> String {
    Unit::Microseconds.show(time.as_secs_f64() * 1e6)
}

/// The label for a met or missed target.
pub fn verdict(is_held: bool) -> &'static str {
    if is_held { "held" } else { "MISSED" }
}

/// Returns the given percentile of the samples by the nearest-rank method, or `None` if there are no samples.
pub fn percentile<T: Copy + PartialOrd>(samples: &[T], percent: usize) -> Option<T> {
    let mut sorted = samples.to_vec();
    // NaN has no order, and goes last.
    let is_nan = |sample: &T| sample.partial_cmp(sample).is_none();
    sorted.sort_by(|a, b| a.partial_cmp(b).unwrap_or_else(|| is_nan(a).cmp(&is_nan(b))));
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied()
}

/// A table, each line with its line break. A column whose name starts with `>` is aligned right.
pub fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let names = head.map(|name| name.trim_start_matches('>').to_owned());
    let rows: Vec<[String; N]> = [names].into_iter().chain(rows).collect();
    let mut widths = [0; N];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).zip(head).map(|((cell, width), name)| {
            if name.starts_with('>') { format!("{cell:>width$}") } else { format!("{cell:width$}") }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_with_their_unit() {
        let times = [-2.5, 140.0, 1_540.0, 95_064.0, 1.58e6].map(|us| Unit::Microseconds.show(us));
        assert_eq!(times, ["-2.50 µs", "140 µs", "1.54 ms", "95.1 ms", "1.58 s"]);
        assert_eq!(Unit::BinaryBytes.show(f64::from(15 << 20)), "15.0 MiB");
        assert_eq!(Unit::Millionths.show(4_100.0), "0.41 %");
    }

    #[test]
    fn percentiles_are_actual_sample_values_and_tolerate_nan() {
        let samples: Vec<u64> = (1..=200).rev().collect();
        assert_eq!([50, 99, 100].map(|at| percentile(&samples, at).unwrap()), [100, 198, 200]);
        assert_eq!(percentile(&[9.0, f64::NAN, 7.0], 50), Some(9.0));
        assert_eq!(percentile::<u64>(&[], 50), None);
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["a", "100 µs", ""], ["longer", "2 s", "x"]].map(|row| row.map(String::from));
        let expected = "what      time  note\na       100 µs\nlonger     2 s  x\n";
        assert_eq!(table(["what", ">time", "note"], rows), expected);
    }
}
