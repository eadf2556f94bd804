//! The request and response types of netnode's control API, and a client for it.
//!
//! HTTP/1.1 with JSON bodies on a Unix socket; long lists come as one JSON object per line, watches
//! as server-sent events. Every error is an [`error::ErrorBody`]. Keys and values are bytes, carried
//! as a [`Payload`] with an explicit encoding.
//!
//! Addresses, drivers, modes and states are text fields, so that a response from a newer host always decodes. Methods
//! such as [`networks::Network::driver`] return them as typed [`values`], or `None` if the value is unknown.
//!
//! ```no_run
//! # async fn shown() -> Result<(), netnode_api::client::ClientError> {
//! let client = netnode_api::client::Client::new(netnode_api::DEFAULT_SOCKET);
//! println!("{} members", client.members().await?.len());
//! # Ok(())
//! # }
//! ```
//!
//! This crate must never depend on the daemon's internals.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

pub mod client;
#[doc(hidden)]
pub mod compose;
pub mod dashboard;
pub mod debug;
pub mod devices;
pub mod diff;
pub mod dns;
pub mod doctor;
pub mod drivers;
pub mod endpoints;
pub mod error;
pub mod evict;
#[doc(hidden)]
pub mod files;
pub mod hosts;
#[doc(hidden)]
pub mod http;
pub mod ipam;
pub mod keys;
pub mod lb;
pub mod machine;
mod member;
pub mod metrics;
pub mod naming;
pub mod networks;
pub mod node;
#[doc(hidden)]
pub mod operations;
pub mod paths;
pub mod payload;
pub mod policies;
mod ports;
pub mod rows;
pub mod services;
pub mod settings;
pub mod start_failure;
#[doc(hidden)]
pub mod text_input;
pub mod traffic;
pub mod upgrade;
pub mod why;
pub mod wireguard;

pub use netnode_values as values;
pub use payload::Payload;

/// The default socket of the control API.
pub const DEFAULT_SOCKET: &str = "/run/netnode.sock";

/// The environment variable that overrides the socket path for both netnode and netdbctl.
pub const SOCKET_VARIABLE: &str = "NETNODE_SOCKET";

/// Whether `value` is its type's default. Such fields are omitted from requests, because an older daemon rejects
/// unknown fields.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
