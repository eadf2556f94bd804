//! Messages between link addresses. WireGuard proves their sender, and they may be lost.

use alloc::vec::Vec;
use core::net::SocketAddr;

use netdb_gossip_core::{codec, identity::NodeId};
use serde::{Deserialize, Serialize};

/// One datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    /// About the direct way that it came by.
    Direct(Direct),
    /// The receiver is a relay, and passes this on to a node.
    To(NodeId, Relayed),
    /// The sender is a relay, and says that a node sent this. Nothing proves that.
    From(NodeId, Relayed),
}

/// What two hosts say directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direct {
    /// Asks for a pong. It has the endpoint at which the sender sees the receiver.
    Ping(Option<SocketAddr>),
    /// Shows that packets pass both ways. It has the same.
    Pong(Option<SocketAddr>),
    /// The sender doesn't need the direct way.
    Idle,
    /// Neither needs it, and the sender has closed it.
    Closed,
}

/// What two hosts say through a relay. Each means that the sender has no direct way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Relayed {
    /// Asks the receiver to use the relay.
    Lost,
    /// The sender uses the relay.
    Agreed,
    /// It is the receiver's turn to dial.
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

    /// Fields of later releases are ignored, and so are their messages.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode_prefix(bytes).ok().map(|(message, _later)| message)
    }
}
