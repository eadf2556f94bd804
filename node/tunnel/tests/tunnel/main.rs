//! Real tunnel processes in network namespaces, driven through the handle that the daemon uses.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't do what it needs has failed"
)]

mod control;
mod lab;
mod paths;
mod supervision;
mod traffic;
