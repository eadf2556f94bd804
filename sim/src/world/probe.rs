//! Stopwatches: they measure when each node sees a row in a certain state.

use std::{collections::BTreeSet, fmt, sync::Arc};

use netdb_core::entry::{Entry, RowKey};
use netdb_gossip_core::{identity::Name, time::Time};

/// The expected state of a row.
#[derive(Clone, PartialEq, Eq)]
pub enum Want {
    /// The row has this value, regardless of which write set it. A specific write can't be awaited, because watchers
    /// get no event for a write that leaves the value unchanged.
    Value(Arc<[u8]>),
    /// The row is not visible on the host.
    Gone,
}

/// A stopwatch that measures how long a set of hosts takes to see a row in an expected state.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The network.
    pub network: Name,
    /// The row.
    pub row: RowKey,
    /// The expected state.
    pub want: Want,
    /// When the stopwatch started.
    pub since: Time,
    /// The hosts that have not seen the expected state yet.
    pub missing: BTreeSet<usize>,
    /// When the last host saw the expected state.
    pub done: Option<Time>,
}

impl fmt::Debug for Want {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(value) => write!(f, "{:?}", String::from_utf8_lossy(value)),
            Self::Gone => f.write_str("gone"),
        }
    }
}

impl Want {
    /// Whether the row's current entry, `standing`, matches the expected state.
    pub fn is_met(&self, standing: Option<&Arc<Entry>>) -> bool {
        match self {
            Self::Value(value) => standing.is_some_and(|entry| entry.value.as_ref() == Some(value)),
            Self::Gone => standing.is_none(),
        }
    }
}

impl Probe {
    /// Records that `standing` is now the row's current entry on `host`.
    pub fn seen(&mut self, now: Time, host: usize, standing: Option<&Arc<Entry>>) {
        if self.want.is_met(standing) && self.missing.remove(&host) && self.missing.is_empty() {
            self.done = Some(now);
        }
    }
}
