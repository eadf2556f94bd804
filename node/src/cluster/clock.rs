//! Reads cluster time, the clock that is the same on all hosts, for callers that can't handle an error or can't wait
//! for the local `netdb` node to respond.

use std::time::{SystemTime, UNIX_EPOCH};

use netdb::NetDb;

/// Cluster time in microseconds since the Unix epoch, or local time if the node is stopping.
pub(crate) async fn now_us(db: &NetDb) -> u64 {
    cluster_time(db.info().await.map_or(0, |info| info.node.clock_offset))
}

/// Cluster time as a node with this clock offset sees it, in microseconds since the Unix epoch.
pub(crate) fn cluster_time(clock_offset_us: i64) -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let own = u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
    own.saturating_add_signed(clock_offset_us)
}

/// This host's own time in seconds since the Unix epoch.
pub(crate) fn local_time_s() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
