//! Exports the node's metrics in the Prometheus text format and as JSON.
//!
//! | module | purpose |
//! | --- | --- |
//! | `table` | the name, help text and source of every metric |
//! | `text` | the Prometheus text format 0.0.4 |
//! | `json` | the same samples as the control API's types |
//! | `page` | generates `docs/reference/metrics.md` from the table |
//!
//! `prometheus-client` is not used, because it needs live counters or new descriptors for each scrape. Here
//! the values come from snapshots, and the same table generates the reference. This module must not count
//! anything itself: add new counters to the component where the event occurs.

mod json;
mod page;
mod table;
#[cfg(test)]
mod tests;
mod text;

use std::time::Duration;

use netdb::{Info, KeysInfo, MemberInfo, NetDb, NetworkInfo, Stats, Stopped};
use netnode_api::metrics::Kind;
use netnode_plan::{host::paths::Cause, numbers::usage::Level};

pub(crate) use json::json;
pub(crate) use page::page;
pub(crate) use text::{CONTENT_TYPE, text};

/// The values for one scrape, collected at roughly the same time.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) uptime: Duration,
    pub(crate) info: Info,
    pub(crate) members: Vec<MemberInfo>,
    pub(crate) networks: Vec<NetworkInfo>,
    pub(crate) keys: KeysInfo,
    pub(crate) stats: Stats,
    pub(crate) plane: DataPlaneStats,
}

/// Data plane statistics.
#[derive(Clone, Debug)]
pub(crate) struct DataPlaneStats {
    pub(crate) dns: netnode_dns::Stats,
    /// The number of hosts to or from which container traffic is lost, by cause.
    pub(crate) path_faults: [(Cause, usize); Cause::ALL.len()],
    /// Endpoints of this host, by state.
    pub(crate) endpoints: [(&'static str, usize); 5],
    /// The number of services on this host's networks that have no ready backend.
    pub(crate) unserved: usize,
    /// The number of subnets, subnet pools and VNI pools, by kind and utilisation.
    pub(crate) ranges: Vec<(&'static str, Level, usize)>,
}

impl Snapshot {
    pub(crate) async fn ask(
        db: &NetDb,
        plane: DataPlaneStats,
        uptime: Duration,
    ) -> Result<Self, Stopped> {
        Ok(Self {
            uptime,
            info: db.info().await?,
            members: db.members().await?,
            networks: db.networks().await?,
            keys: db.keys().await?,
            stats: db.stats().await?,
            plane,
        })
    }
}

/// The definition of a metric.
struct Metric {
    /// The name without [`text::PREFIX`].
    name: &'static str,
    kind: Kind,
    labels: &'static [&'static str],
    help: &'static str,
    read: ValueSource,
}

impl Metric {
    fn series(&self, snapshot: &Snapshot) -> Vec<Series> {
        let unlabelled = |suffix, value| Series { suffix, labels: Vec::new(), value };
        match self.read {
            ValueSource::One(read) => vec![unlabelled("", read(snapshot))],
            ValueSource::Each(read) => {
                let labelled = |(values, value): LabelledValue| {
                    let labels = self.labels.iter().copied().zip(values).collect();
                    Series { suffix: "", labels, value }
                };
                read(snapshot).into_iter().map(labelled).collect()
            }
            ValueSource::Times(read) => {
                let times = read(snapshot);
                let bucket = |bound, count: u64| Series {
                    suffix: "_bucket",
                    labels: vec![("le", bound)],
                    value: count.into(),
                };
                let bounded = times
                    .within()
                    .map(|(bound, count)| bucket(MetricValue::from(bound).to_string(), count));
                let totals = [
                    bucket("+Inf".to_owned(), times.count()),
                    unlabelled("_sum", times.sum().into()),
                    unlabelled("_count", times.count().into()),
                ];
                bounded.chain(totals).collect()
            }
        }
    }
}

/// One time series of a metric, with its current value.
struct Series {
    /// What follows the metric's name in a histogram.
    suffix: &'static str,
    labels: Vec<(&'static str, String)>,
    value: MetricValue,
}

/// The source of a metric's values.
enum ValueSource {
    /// A single value.
    One(fn(&Snapshot) -> MetricValue),
    /// A value for each set of labels.
    Each(fn(&Snapshot) -> Vec<LabelledValue>),
    /// A histogram.
    Times(fn(&Snapshot) -> netdb::diagnostics::Times),
}

/// One sample: the label values in declaration order, and the metric's value.
type LabelledValue = (Vec<String>, MetricValue);

/// The value of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricValue {
    Count(u64),
    /// A time in microseconds, which is exported in seconds.
    Micros(i64),
}

impl From<u64> for MetricValue {
    fn from(count: u64) -> Self {
        Self::Count(count)
    }
}

impl From<usize> for MetricValue {
    fn from(count: usize) -> Self {
        Self::Count(count as u64)
    }
}

impl From<bool> for MetricValue {
    fn from(holds: bool) -> Self {
        Self::Count(holds.into())
    }
}

impl From<Duration> for MetricValue {
    fn from(time: Duration) -> Self {
        Self::Micros(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }
}
