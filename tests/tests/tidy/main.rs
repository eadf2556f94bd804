//! Repository rules that no compiler checks: sizes, words, links, named tests, layout, dependencies and
//! features.
//!
//! Each test lists every violation and its fix. Nothing here runs product code.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a check that can't read the tree has failed"
)]

mod circles;
mod directions;
mod features;
mod links;
mod manual;
mod named_tests;
mod rooms;
mod sizes;
mod source;
mod tree;
mod words;
