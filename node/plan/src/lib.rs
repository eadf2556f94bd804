//! The decision logic of a node, as sans-IO state machines that derive the desired state from the replicated
//! tables.
//!
//! | module | contents | uses |
//! | --- | --- | --- |
//! | [`records`] | row formats | |
//! | [`numbers`] | allocation of addresses, subnets and VNIs | `records` |
//! | [`stored_rules`] | which rules from `netdbctl policy` apply to a network | `records` |
//! | [`tables`] | decoded networks, services and endpoints | `numbers`, `stored_rules` |
//! | [`access`] | network policies | `tables` |
//! | [`wireguard`] | paths between hosts behind NAT | |
//! | [`devices`] | tunnel addresses of laptops and phones | `records` |
//! | [`host`] | the desired state of a host: links, packet filters, routes and DNS | `access`, `wireguard` |
//! | [`exposure`] | the clients that can reach a container, and the gaps in its rules | `host` |
//! | [`learned`] | the labels that allow recorded connections | `host` |
#![no_std]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

extern crate alloc;

pub mod access;
pub mod cow_map;
pub mod devices;
pub mod exposure;
pub mod host;
pub mod learned;
mod multi_map;
pub mod numbers;
pub mod records;
mod small_map;
pub mod stored_rules;
pub mod tables;
pub mod wireguard;

pub use netdb_core::rendezvous;
