//! Code shared by the fuzz targets: a parser that turns fuzz input into steps, test nodes that run those steps, and
//! malicious peers.
//!
//! A target uses the public interface of the crate that it tests. Every panic counts as a bug, including a failed
//! `assert!` in this crate. A run must not depend on earlier inputs, or failures can't be reproduced. Only the
//! transport and the daemon, which are slow to start, are reused across inputs.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::missing_panics_doc)]

pub mod cluster;
pub mod insider;
pub mod lone;
pub mod script;
pub mod seeds;

// Only the target `control` calls the daemon. Without the feature `libfuzzer`, Cargo would report it as unused.
use netnode as _;
