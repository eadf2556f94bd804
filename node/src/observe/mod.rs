//! Shows what the daemon is doing, without changing anything.

pub(crate) mod journal;
pub(crate) mod metrics;
