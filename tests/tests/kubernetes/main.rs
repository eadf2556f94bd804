//! netnode under real Kubernetes and Nomad clusters, installed as the manual describes.
//!
//! `cargo xtask test --lane kubernetes` installs their programs. A cluster is slow to start, so each test
//! takes one cluster through a series of steps.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that meets the unexpected has failed"
)]
#![cfg(target_os = "linux")]

mod cluster;
mod lab;
mod lifecycle;
mod network_model;
mod nodes;
mod nomad;
