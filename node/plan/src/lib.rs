//! What a node decides from what its tables hold, as plain state machines: no socket, clock or kernel.
//!
//! | module | what it owns | uses |
//! | --- | --- | --- |
//! | [`records`] | the formats of rows | |
//! | [`numbers`] | who gives which number: addresses, subnets, VNIs | `records` |
//! | [`tables`] | what the tables say: networks, services, endpoints | `numbers` |
//! | [`wireguard`] | the ways between hosts behind NAT | |
//! | [`host`] | what a host is to have: links, packet filters, routing, names | `tables`, `wireguard` |
#![no_std]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

extern crate alloc;

mod collect;
pub mod cow_map;
pub mod host;
pub mod numbers;
pub mod records;
pub mod tables;
pub mod wireguard;

pub use netdb_core::rendezvous;
