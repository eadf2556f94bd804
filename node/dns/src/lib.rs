//! The DNS server of a sandbox: answers a container's queries from names handed in, or forwards them.
//!
//! It sees names only through [`Names`]. Its sockets are handed in, opened in the sandbox's network
//! namespace; those to the host's resolvers are opened in this process's own. Must never depend on
//! tables or the daemon, and never keep a copy of a name from the tables.
//!
//! One [`Forwarder`] with its cache and limits serves a host, and one [`Client`] a sandbox. Every
//! message of a container or an upstream is answered or dropped within the bounds of [`limits`], and
//! counted in [`Stats`].

mod counters;
pub mod forward;
pub mod limits;
pub mod local;
mod lookup;
mod names;
mod server;
pub mod wire;

pub use counters::Stats;
pub use forward::{Forwarder, OpenSocket, Settings, resolv_conf};
pub use lookup::{Answered, LookupError};
pub use names::{Certainty, Family, Names, Verdict};
pub use server::Client;
