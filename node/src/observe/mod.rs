//! Shows what the daemon is doing, without changing anything.

pub(crate) mod metrics;
