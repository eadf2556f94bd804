//! A deterministic cluster: the unmodified cores of `gossip` and `netdb` under virtual time.
//!
//! One seed decides everything. The [`world`] has a network, disks, clocks and faults; a [`scenario`] is a
//! script of a few lines that runs in it; the [`check`]s hold during and after every run. See
//! `docs/internals/simulation.md`.
//!
//! Programs that build on the cores can use this crate in their own tests. Unoptimized builds run
//! several times slower: `[profile.dev.package."*"]` with `opt-level = 1` in your `Cargo.toml` helps.
//! [`report::run`] runs a [`scenario::Scenario`] of your own, as `examples/scenario.rs` shows. You can also drive a
//! world directly:
//!
//! ```
//! use std::time::Duration;
//!
//! use netdb_sim::{
//!     broken::Outcome,
//!     world::{Options, Table, World},
//! };
//!
//! fn main() -> Outcome {
//!     let mut world = World::new(Options::lan(7, 5));
//!     let table = Table::owner("net", "endpoints");
//!     world.start()?;
//!     world.attach_all("net")?;
//!     world.put(3, &table, "web", "10.0.0.7")?;
//!     world.partition(&[vec![3]]);
//!     world.run_for(Duration::from_secs(10))?;
//!     world.heal();
//!     // All invariants are checked on the way: an error says what broke, and when.
//!     world.settle(Duration::from_secs(30)).map(drop)
//! }
//! ```
//!
//! Below [`world`] no decision may depend on the wall clock, on threads or on the order of a hash map.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

pub mod broken;
pub mod figures;
pub mod ledger;
pub mod packets;
pub mod page;
pub mod plot;
pub mod records;
pub mod report;
pub mod scenario;
pub mod seed;
pub mod suite;
pub mod trace;
pub mod world;

pub use world::check;
