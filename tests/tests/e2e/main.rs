//! End-to-end tests of real processes through their public interfaces, one behaviour per file.
//!
//! They share one target to save link time, and run in parallel. Their only timing assumption is that a
//! deadline is far longer than the operation.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that meets the unexpected has failed"
)]
#![cfg(target_os = "linux")]

mod acknowledged;
mod all_at_once;
mod copied;
mod disk;
mod freezing;
mod hostile;
mod inspecting;
mod joining;
mod killing;
mod large;
mod leaving;
mod live_view;
mod metrics;
mod monitoring;
mod numbers;
mod occupied;
mod older_state;
mod pages;
mod recorder;
mod restarting;
mod rotating;
mod scopes;
mod silent;
mod tables_guide;
mod tokens;
mod updating;
mod version;
mod watching;

/// Retires old keys after a second, so that tests don't have to wait for the default of one minute.
const SHORT_KEY_LIFE: &[&str] = &["--key-retire-after", "1s"];
