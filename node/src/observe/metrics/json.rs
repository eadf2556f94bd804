//! Converts the metrics to the control API's types. They must have the same content as the Prometheus text.

use netnode_api::metrics::{Metric, Sample};

use super::{MetricValue, Series, Snapshot, table::METRICS, text::PREFIX};

/// All metrics, in the order of a scrape.
pub(crate) fn json(snapshot: &Snapshot) -> Vec<Metric> {
    let convert = |metric: &super::Metric| {
        let name = format!("{PREFIX}{}", metric.name);
        let sample = |Series { suffix, labels, value }| Sample {
            name: format!("{name}{suffix}"),
            labels: labels.into_iter().map(|(label, value)| (label.to_owned(), value)).collect(),
            value: number(value),
        };
        let samples = metric.series(snapshot).into_iter().map(sample).collect();
        Metric { name, kind: metric.kind, help: metric.help.to_owned(), samples }
    };
    METRICS.iter().map(convert).collect()
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus also stores samples as 64-bit floats")]
fn number(value: MetricValue) -> f64 {
    match value {
        MetricValue::Count(count) => count as f64,
        MetricValue::Micros(micros) => micros as f64 / 1e6,
    }
}
