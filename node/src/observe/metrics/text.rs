//! Prometheus' text format 0.0.4:
//! <https://prometheus.io/docs/instrumenting/exposition_formats/#text-based-format>.

use std::fmt::{self, Write};

use super::{Metric, MetricValue, Series, Snapshot, table::METRICS};

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The prefix of every metric name.
pub(super) const PREFIX: &str = "netnode_";

/// Encodes all metrics for a scrape.
pub(crate) fn text(snapshot: &Snapshot) -> String {
    let mut text = String::new();
    for metric in METRICS {
        // Writing to a String can't fail.
        let _ = write(&mut text, metric, snapshot);
    }
    text
}

pub(super) fn write(out: &mut String, metric: &Metric, snapshot: &Snapshot) -> fmt::Result {
    let Metric { name, kind, help, .. } = metric;
    writeln!(out, "# HELP {PREFIX}{name} {}", escape_help(help))?;
    writeln!(out, "# TYPE {PREFIX}{name} {}", kind.name())?;
    for Series { suffix, labels, value } in metric.series(snapshot) {
        write!(out, "{PREFIX}{name}{suffix}")?;
        if !labels.is_empty() {
            let pairs =
                labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escape_label(value)));
            write!(out, "{{{}}}", pairs.collect::<Vec<_>>().join(","))?;
        }
        writeln!(out, " {value}")?;
    }
    Ok(())
}

impl fmt::Display for MetricValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Micros(micros) => {
                let sign = if *micros < 0 { "-" } else { "" };
                let (whole, part) =
                    (micros.unsigned_abs() / 1_000_000, micros.unsigned_abs() % 1_000_000);
                let shown = format!("{sign}{whole}.{part:06}");
                f.write_str(shown.trim_end_matches('0').trim_end_matches('.'))
            }
        }
    }
}

/// Escapes backslashes, quotes and newlines in a label value.
fn escape_label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn escape_help(help: &str) -> String {
    help.replace('\\', "\\\\").replace('\n', "\\n")
}
