//! The transport of a node on real sockets: sealed packets over UDP, authenticated streams over TCP,
//! joins.
//!
//! A thin tokio shell without knowledge of members and tables. [`Transport`] moves bytes; decisions (is this
//! peer a member? is this token valid?) are made by its *owner*, the task that receives these requests
//! through its [`Inbox`]. The wire format of streams is in `docs/internals/protocol.md`.
#![warn(unnameable_types)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic))]

mod accept;
mod admit;
mod bind;
mod config;
pub mod conformance;
mod handshake;
mod hello;
mod incoming;
mod join;
mod limiter;
mod limits;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod memory;
mod peers;
mod record;
mod shell;
mod stats;
mod stop;
mod stream;
mod stream_control;
#[cfg(test)]
mod tests;
mod transport;
mod udp;

pub use bind::BindError;
pub use config::Config;
pub use handshake::Psk;
pub use hello::{Refusal, STREAM_VERSION};
pub use incoming::{Inbox, Incoming, JoinRefusal, TokenAnswer};
pub use join::{JoinError, join, join_other};
pub use limits::{
    Limits, MAX_DATAGRAM, MAX_JOIN_ANSWER, MAX_JOIN_REQUEST, MAX_REFUSAL_TEXT, MAX_SOURCES,
    MAX_STREAM_MESSAGE,
};
pub use peers::SendError;
pub use stats::Stats;
pub use transport::Transport;
