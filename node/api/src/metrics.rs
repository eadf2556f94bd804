//! The daemon's metrics as structured data, with the same content as the Prometheus text.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A metric family with its metadata and samples.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Metric {
    /// The family name, without histogram suffixes.
    pub name: String,
    /// The metric's type.
    pub kind: Kind,
    /// What the metric measures.
    pub help: String,
    /// The current values.
    pub samples: Vec<Sample>,
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "MetricKind")]
pub enum Kind {
    /// A value that starts at 0 with the process and only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// Bucket counts, with the sum and number of all observations.
    Histogram,
}

impl Kind {
    /// The keyword in a `# TYPE` line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// The value of one time series.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MetricSample")]
pub struct Sample {
    /// The metric's name, followed by `_bucket`, `_sum` or `_count` in a histogram.
    pub name: String,
    /// The labels that distinguish this sample within its family.
    pub labels: BTreeMap<String, String>,
    /// The value at the time of the scrape.
    pub value: f64,
}
