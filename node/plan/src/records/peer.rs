//! A node that takes part in a network: its tunnel addresses, and the MTU of its tunnels.

use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{MAX_MTU, MIN_MTU, Record};

/// The most tunnel addresses of a node.
pub const MAX_TUNNELS: usize = 4;

/// How a node can be reached by the others of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    /// Its tunnel addresses, the preferred one first.
    pub tunnels: Vec<IpAddr>,
    /// MTU inside of its tunnels, in bytes: that of its underlay without the overhead.
    pub mtu: u32,
}

/// Why a peer is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Over [`MAX_TUNNELS`].
    #[error("too many tunnel addresses: {0} (maximum {MAX_TUNNELS})")]
    TooMany(usize),
    /// No packet can be sent there.
    #[error("{0} is not a valid tunnel address")]
    Address(IpAddr),
    /// No link has such an MTU.
    #[error("invalid MTU {0}: must be between {MIN_MTU} and {MAX_MTU}")]
    Mtu(u32),
}

pub(super) fn check_tunnels(tunnels: &[IpAddr]) -> Result<(), PeerError> {
    if tunnels.len() > MAX_TUNNELS {
        return Err(PeerError::TooMany(tunnels.len()));
    }
    let bad = |address: &&IpAddr| address.is_unspecified() || address.is_multicast();
    match tunnels.iter().find(bad) {
        Some(bad) => Err(PeerError::Address(*bad)),
        None => Ok(()),
    }
}

impl Record for PeerRecord {
    type Error = PeerError;

    fn check(&self) -> Result<(), PeerError> {
        if !(MIN_MTU..=MAX_MTU).contains(&self.mtu) {
            return Err(PeerError::Mtu(self.mtu));
        }
        check_tunnels(&self.tunnels)
    }
}
