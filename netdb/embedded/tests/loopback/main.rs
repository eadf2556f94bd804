//! The crate as its users run it: nodes on the loopback interface, with real sockets, files and
//! processes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod bulk;
mod cluster;
mod compare;
mod examples;
mod expiry;
#[cfg(target_os = "linux")]
mod full_disk;
mod impostor;
#[cfg(target_os = "linux")]
mod ipv6;
mod kill;
#[cfg(feature = "json")]
mod leases;
mod lives;
mod memory;
#[cfg(feature = "json")]
mod mirror;
mod replicas;
#[cfg(feature = "testing")]
mod reports;
mod requests;
#[cfg(feature = "testing")]
mod simulated;
mod tables;
#[cfg(feature = "json")]
mod typed;
