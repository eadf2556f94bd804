//! The random IDs of networks, endpoints and services. Unlike names, IDs never change or conflict.

use alloc::string::String;
use core::{fmt, str::FromStr};

use netdb_gossip_core::identity::NodeId;
use serde::{Deserialize, Serialize};

pub use netdb_gossip_core::identity::ParseIdError;

macro_rules! random_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// The first eight hexadecimal digits: for tables, logs and the names of links.
            pub fn short(&self) -> String {
                NodeId(self.0).short()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&NodeId(self.0), f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                text.parse().map(|NodeId(bytes)| Self(bytes))
            }
        }
    };
}

random_id! {
    /// The permanent identifier of a network.
    NetworkId
}
random_id! {
    /// The permanent identifier of an endpoint, which stays the same when it moves to another node. Its last bytes
    /// encode the time at which the endpoint was attached, so all nodes agree on that time, even after restarts.
    EndpointId
}
random_id! {
    /// The permanent identifier of a service.
    ServiceId
}

/// The suffix that marks a network ID as belonging to an encrypted network.
const ENCRYPTED_SUFFIX: [u8; 4] = *b"nesp";
/// The suffix that marks a network ID as belonging to a bridge network. IDs created by earlier releases are entirely
/// random, and have no suffix.
const BRIDGE_SUFFIX: [u8; 4] = *b"nnbr";

impl NetworkId {
    /// Creates the ID of a new network. The ID records whether the network is encrypted, so that a member
    /// can't disable encryption by overwriting the row.
    #[must_use]
    pub fn new(mut random: [u8; 16], encrypted: bool) -> Self {
        if let Some(last) = random.last_chunk_mut().filter(|_| encrypted) {
            *last = ENCRYPTED_SUFFIX;
        }
        Self(random)
    }

    /// The ID of a new bridge network.
    #[must_use]
    pub fn of_bridge(mut random: [u8; 16]) -> Self {
        if let Some(last) = random.last_chunk_mut() {
            *last = BRIDGE_SUFFIX;
        }
        Self(random)
    }

    /// Whether the name of the network's bridge starts with netnode's prefix, rather than the `br-` of
    /// earlier releases.
    pub fn has_prefixed_bridge(&self) -> bool {
        self.0.ends_with(&BRIDGE_SUFFIX)
    }

    /// Whether the ID marks the network as encrypted, regardless of its row. Earlier releases record
    /// encryption only in the row.
    pub fn is_encrypted(&self) -> bool {
        self.0.ends_with(&ENCRYPTED_SUFFIX)
    }
}

/// The bytes that precede the timestamp in an endpoint ID, and show that the ID has a timestamp. IDs from earlier
/// releases are entirely random, so 1 in 65,536 of them has these bytes by chance.
const TIMESTAMP_MARKER: u128 = 0x6174;
/// The width of the timestamp at the end of an endpoint ID.
const TIMESTAMP_BITS: u32 = 48;

impl EndpointId {
    /// Creates the ID of an endpoint attached at `now_ms`, in milliseconds since the Unix epoch by cluster
    /// time. The first half is random, because link names and abbreviated IDs use the first digits.
    pub fn new(random: [u8; 8], now_ms: u64) -> Self {
        let random = u128::from(u64::from_be_bytes(random)) << 64;
        let time = u128::from(now_ms) % (1 << TIMESTAMP_BITS);
        Self((random | TIMESTAMP_MARKER << TIMESTAMP_BITS | time).to_be_bytes())
    }

    /// When the endpoint was first attached, in milliseconds since the Unix epoch; `None` for IDs of earlier
    /// releases.
    pub fn attached_ms(&self) -> Option<u64> {
        let last = u128::from_be_bytes(self.0) % (1 << 64);
        let time = u64::try_from(last % (1 << TIMESTAMP_BITS)).ok();
        time.filter(|_| last >> TIMESTAMP_BITS == TIMESTAMP_MARKER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_id_encodes_whether_the_network_is_encrypted() {
        let [open, sealed] = [false, true].map(|encrypted| NetworkId::new([7; 16], encrypted));
        assert!(sealed.is_encrypted() && !open.is_encrypted());
        assert_eq!((open, open.short()), (NetworkId([7; 16]), sealed.short()));
    }

    #[test]
    fn endpoint_id_encodes_the_attach_time() {
        let now_ms = 1_797_000_000_000;
        let id = EndpointId::new([7; 8], now_ms);
        assert_eq!(id.attached_ms(), Some(now_ms));
        assert_eq!((id.short(), EndpointId([7; 16]).attached_ms()), ("07070707".into(), None));
    }
}
