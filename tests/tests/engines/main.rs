//! netnode beside container engines, as people run them: one topic a file.
//!
//! `cargo xtask test --lane engines` installs the engines where it can. Each test has hosts of its own with engines of
//! their own; nothing of the machine is used or changed.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that meets the unexpected has failed"
)]
#![cfg(target_os = "linux")]

mod beside;
mod cni;
mod docker;
mod docker_compose;
mod docker_restarts;
mod events;
mod kubernetes;
mod names;
