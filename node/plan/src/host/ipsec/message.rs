//! Key exchange messages: the sender's request and the receiver's response. Both must be sent over an
//! encrypted channel.

use alloc::vec::Vec;
use core::{fmt, net::IpAddr};

use netdb_core::records;
use netdb_gossip_core::codec::Malformed;
use serde::{Deserialize, Serialize};

use super::MAX_KEYS;

/// The lowest usable SPI. Lower values are reserved (RFC 4303, section 2.1).
pub const MIN_SPI: u32 = 256;

/// A request for outbound keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// Source address of the packets, which is also the asking node's tunnel address.
    pub from: IpAddr,
    /// The SPI that the requester currently sends with.
    pub uses: Option<u32>,
    /// The SPIs of the keys with which the requester can decrypt packets from the responder.
    pub knows: Vec<u32>,
}

/// The response to a key request, with a new security association.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// SPI of the new security association at the receiver.
    pub spi: u32,
    /// The key of the new security association.
    pub key: Key,
}

/// A 128-bit key for AES-GCM, and the 4 bytes that each nonce begins with (RFC 4106, section 8.1).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key(pub [u8; 20]);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Question {
    /// Encodes the request.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Malformed bytes, or a source address that no host can have.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let question: Self = records::decode(bytes)?;
        let from = question.from;
        let nowhere = from.is_unspecified() || from.is_multicast() || from.is_loopback();
        if nowhere || question.knows.len() > MAX_KEYS { Err(Malformed) } else { Ok(question) }
    }
}

impl Answer {
    /// Builds a response from random bytes, avoiding the reserved SPIs.
    pub fn of_random(spi: [u8; 4], key: [u8; 20]) -> Self {
        Self { spi: u32::from_ne_bytes(spi).max(MIN_SPI), key: Key(key) }
    }

    /// Encodes the response.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Malformed bytes, or a reserved SPI.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let answer: Self = records::decode(bytes)?;
        if answer.spi < MIN_SPI { Err(Malformed) } else { Ok(answer) }
    }
}
