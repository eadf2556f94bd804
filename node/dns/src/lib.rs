//! A DNS server for containers, which answers queries for cluster names and forwards all other queries.
//!
//! The caller provides the records through [`Names`], and listening sockets opened in the sandbox's network
//! namespace. The shared forwarder's sockets are opened in this process's namespace. The crate must not
//! depend on the tables or the daemon, or cache names from the tables.
//!
//! Each host has one [`Forwarder`], and each sandbox has one [`Client`]. Every message from a container or an
//! upstream is handled within [`limits`], and counted in [`Stats`].

mod access;
mod counters;
pub mod forward;
pub mod limits;
pub mod local;
mod lookup;
mod names;
mod server;
pub mod wire;

pub use access::{Access, Observer, Policy};
pub use counters::Stats;
pub use forward::{Forwarder, OpenSocket, Settings, resolv_conf};
pub use lookup::{Answered, LookupError};
pub use names::{Certainty, Family, Names, Server, Upstreams, Verdict};
pub use server::Client;
