//! Parses the output of each benchmark into named values for the documentation.
//!
//! For a metric `NAME`, the key `NAME` holds its median, `NAME#tail` its 99th percentile, `NAME#peer` the median of the
//! product that it is compared with, and `NAME#ratio` netnode's median divided by that product's.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::Value;
use xtask::figures::{Unit, percentile};

use crate::figure::Figure;

/// Formatted values by name.
pub(super) type Figures = BTreeMap<String, String>;

/// Parses the JSON output of `bench cluster`, which must contain a single run.
pub(super) fn cluster(output: &str) -> Result<Figures> {
    let (json, mut figures) = (serde_json::from_str(output)?, Figures::new());
    let skipped: Vec<String> = field(&json, "/runs/0/skipped")?;
    ensure!(skipped.is_empty(), "{}", skipped.join("; "));
    for row in field::<Vec<Value>>(&json, "/runs/0/figures")? {
        let unit = field::<Figure>(&row, "/figure")?.unit();
        let paths = ["/figure", "/real/median", "/real/p99", "/anchor/median"];
        figures.extend(of_row(&row, unit, paths)?);
    }
    Ok(figures)
}

/// The JSON of the benchmarks that print [`Line`](crate::lines::Line)s.
pub(super) fn lines(output: &str) -> Result<Figures> {
    of_lines(serde_json::from_str(output)?)
}

/// Parses the JSON output of `bench dns`. Each DNS server's values are named `SERVER FIELD`.
pub(super) fn dns(output: &str) -> Result<Figures> {
    let json = serde_json::from_str(output)?;
    let mut figures = of_lines(field(&json, "/changes/lines")?)?;
    for row in field::<Vec<Value>>(&json, "/servers")? {
        let server: &str = field(&row, "/server")?;
        let rounds: Vec<BTreeMap<&str, f64>> = field(&row, "/rounds")?;
        for (name, digits) in
            [("cpu_us", 2), ("queries_per_second", 0), ("p99_us", 0), ("resident_mib", 1)]
        {
            let samples: Vec<f64> =
                rounds.iter().filter_map(|round| round.get(name)).copied().collect();
            let median = percentile(&samples, 50).with_context(|| format!("{name} is missing"))?;
            figures.insert(format!("{server} {name}"), format!("{median:.digits$}"));
        }
    }
    Ok(figures)
}

/// The JSON of `bench core`.
pub(super) fn core(output: &str) -> Result<Figures> {
    let figure = |row: &Value| {
        let value = crate::core::shown(field(row, "/measured")?, field(row, "/unit")?);
        Ok((field(row, "/what")?, value))
    };
    serde_json::from_str::<Vec<Value>>(output)?.iter().map(figure).collect()
}

/// The JSON report of `netdb-sim run`.
pub(super) fn simulation(output: &str) -> Result<Figures> {
    let json = serde_json::from_str(output)?;
    ensure!(field::<bool>(&json, "/ok")?, "an invariant broke");
    let numbers: BTreeMap<String, u64> = field(&json, "/numbers")?;
    Ok(numbers.into_iter().map(|(name, number)| (name, number.to_string())).collect())
}

/// Parses output lines of the form `LABEL: TEXT`. The numbers in the text are named `LABEL#1`, `LABEL#2` and so on. If
/// a label is repeated, its last line is used.
pub(super) fn text(output: &str) -> Result<Figures> {
    let mut figures = Figures::new();
    for (label, text) in output.lines().filter_map(|line| line.split_once(": ")) {
        let numbers = text.split_whitespace().filter(|word| word.parse().is_ok_and(f64::is_finite));
        figures.extend(
            numbers.zip(1..).map(|(number, nth)| (format!("{label}#{nth}"), number.to_owned())),
        );
    }
    ensure!(!figures.is_empty(), "it printed no figures");
    Ok(figures)
}

fn of_lines(lines: Vec<Value>) -> Result<Figures> {
    let mut figures = Figures::new();
    for line in lines {
        let paths = ["/what", "/median", "/tail", "/anchor/figure"];
        figures.extend(of_row(&line, field(&line, "/unit")?, paths)?);
    }
    Ok(figures)
}

/// Extracts a metric's name, median, 99th percentile and baseline from one JSON object. The array gives the path of
/// each of those fields.
fn of_row(row: &Value, unit: Unit, [name, median, tail, peer]: [&str; 4]) -> Result<Figures> {
    let (name, median): (&str, f64) = (field(row, name)?, field(row, median)?);
    let mut figures = Figures::from([(name.to_owned(), unit.show(median))]);
    if let Ok(tail) = field(row, tail) {
        figures.insert(format!("{name}#tail"), unit.show(tail));
    }
    if let Ok(peer) = field::<f64>(row, peer) {
        figures.insert(format!("{name}#peer"), unit.show(peer));
        figures.insert(format!("{name}#ratio"), format!("{:.2}", median / peer));
    }
    Ok(figures)
}

fn field<'a, T: Deserialize<'a>>(json: &'a Value, path: &str) -> Result<T> {
    Ok(T::deserialize(json.pointer(path).with_context(|| format!("its output lacks {path}"))?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lines::{Line, json};

    #[test]
    fn a_result_line_is_parsed_into_median_p99_baseline_and_ratio() {
        let line = Line::new("x", Unit::Microseconds, &[100.0, 200.0, 3e3]).beside(800.0, "swarm");
        let figures = lines(&json(&[line]).unwrap()).unwrap();
        let values = ["x", "x#tail", "x#peer", "x#ratio"].map(|name| figures.get(name).unwrap());
        assert_eq!(values, ["200 µs", "3.00 ms", "800 µs", "0.25"]);
    }
}
