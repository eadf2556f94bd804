//! Decides what happens to networks and names when Docker creates and removes networks and containers.
//!
//! | module | decision |
//! | --- | --- |
//! | [`mirroring`] | which networks Docker and the cluster should have |
//! | [`admission`] | which cluster network a Docker network may join |
//! | [`removal`] | whether a cluster network may be removed |
//! | [`kept`] | which networks return to Docker after a prune |
//! | [`pools`] | which Docker network an address request is for |
//! | [`service_names`] | which host has the names of a service that keeps data |
//!
//! Which stored rules apply to a network is decided in `netnode_plan::stored_rules`.
//!
//! Each decision is a function of a snapshot, which consists of [`cluster`], [`docker`] and [`stored`]. The daemon,
//! its Docker plugin and `netdbctl compose` fetch the snapshot and apply the result, and the simulator does the same with
//! a model of Docker. A replica can be days old, and rows arrive in any order. A missing row is therefore no reason to
//! remove anything, unless this host knows that the row existed.
//!
//! This crate does no I/O. It uses only the types of the control API, not its client.
#![no_std]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing))]

extern crate alloc;

pub mod admission;
pub mod cluster;
pub mod docker;
pub mod ids;
pub mod kept;
pub mod mirroring;
pub mod pools;
pub mod removal;
pub mod service_names;
pub mod stored;
