//! The node's metrics, in the text format of Prometheus.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `table` | every metric: its name, its meaning, and its source |
//! | `text` | the text format 0.0.4 of Prometheus |
//! | `page` | the same table as a page, `docs/reference/metrics.md` |
//!
//! Hand-written rather than on `prometheus-client`: that crate wants live counters, or a new description at each
//! scrape, while these values are read from snapshots and one table must also make the page. Must never count
//! anything: a value that is missing in the snapshot belongs where it arises.

mod page;
mod table;
#[cfg(test)]
mod tests;
mod text;

use std::time::Duration;

use netdb::{Info, KeysInfo, MemberInfo, NetDb, NetworkInfo, Stats, Stopped};
use netnode_api::metrics::Kind;
use netnode_plan::{host::paths::Cause, numbers::usage::Level};

pub(crate) use page::page;
pub(crate) use text::{CONTENT_TYPE, text};

/// The source of all metrics, at about one moment.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) uptime: Duration,
    pub(crate) info: Info,
    pub(crate) members: Vec<MemberInfo>,
    pub(crate) networks: Vec<NetworkInfo>,
    pub(crate) keys: KeysInfo,
    pub(crate) stats: Stats,
    pub(crate) plane: Plane,
}

/// Figures of the data plane.
#[derive(Clone, Debug)]
pub(crate) struct Plane {
    pub(crate) dns: netnode_dns::Stats,
    /// Hosts that packets of containers get lost on the way to or from, by cause.
    pub(crate) path_faults: [(Cause, usize); Cause::ALL.len()],
    /// Endpoints of this host, by state.
    pub(crate) endpoints: [(&'static str, usize); 5],
    /// Services on networks of this host no backend of which takes new connections.
    pub(crate) unserved: usize,
    /// Subnets, pools of them and VNIs, by kind and by how full they are.
    pub(crate) ranges: Vec<(&'static str, Level, usize)>,
}

impl Snapshot {
    pub(crate) async fn ask(db: &NetDb, plane: Plane, uptime: Duration) -> Result<Self, Stopped> {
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

/// One metric.
struct Metric {
    /// Without the [`text::PREFIX`] of all names.
    name: &'static str,
    kind: Kind,
    /// The names of its labels.
    labels: &'static [&'static str],
    help: &'static str,
    read: Read,
}

/// The source of a metric's values.
enum Read {
    /// A single value.
    One(fn(&Snapshot) -> Figure),
    /// A value for each set of labels.
    Each(fn(&Snapshot) -> Vec<Labelled>),
    /// A histogram.
    Times(fn(&Snapshot) -> netdb::Times),
}

/// The values of a metric's labels, in their order, and its value.
type Labelled = (Vec<String>, Figure);

/// The value of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Figure {
    Count(u64),
    /// Shown in seconds.
    Micros(i64),
}

impl From<u64> for Figure {
    fn from(count: u64) -> Self {
        Self::Count(count)
    }
}

impl From<usize> for Figure {
    fn from(count: usize) -> Self {
        Self::Count(count as u64)
    }
}

impl From<bool> for Figure {
    fn from(holds: bool) -> Self {
        Self::Count(holds.into())
    }
}

impl From<Duration> for Figure {
    fn from(time: Duration) -> Self {
        Self::Micros(i64::try_from(time.as_micros()).unwrap_or(i64::MAX))
    }
}
