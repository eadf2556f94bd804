//! The messages with which two hosts agree on a path. They are unreliable datagrams between link addresses,
//! and WireGuard authenticates their sender.

use alloc::vec::Vec;
use core::net::SocketAddr;

use netdb_gossip_core::{codec, identity::NodeId};
use serde::{Deserialize, Serialize};

/// A path negotiation datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// A message about the direct path on which it arrived.
    Direct(Direct),
    /// Asks the relay that receives this datagram to forward the message to the specified node.
    To(NodeId, Relayed),
    /// A message that a relay forwards from the specified node. The origin is not authenticated.
    From(NodeId, Relayed),
}

/// A message sent over the direct path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direct {
    /// Requests a pong, and carries the endpoint at which the sender observes the receiver.
    Ping(Option<SocketAddr>),
    /// Proves connectivity in both directions, and carries the endpoint at which the sender observes the
    /// receiver.
    Pong(Option<SocketAddr>),
    /// The sender doesn't need the direct path.
    Idle,
    /// Neither host needs the direct path, and the sender has closed it.
    Closed,
}

/// A message sent through a relay. Every variant implies that the sender has no direct path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Relayed {
    /// Asks the receiver to use the relay.
    Lost,
    /// Confirms that the sender has switched to the relay.
    Agreed,
    /// Asks the receiver to dial next. Hosts behind NAT dial alternately.
    Turn {
        /// The number of attempts before this one.
        round: u8,
        /// Whether the sender has dialled already.
        is_last: bool,
    },
}

impl Message {
    pub(super) fn encode(self) -> Vec<u8> {
        codec::encode(&self)
    }

    /// Decodes a datagram, ignoring fields and message types from later releases.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode_prefix(bytes).ok().map(|(message, _later)| message)
    }
}
