//! The record in which a node advertises its tunnel addresses and MTU to the other nodes on a network.

use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{MAX_MTU, MIN_MTU, Record};

/// Maximum number of tunnel addresses of a node.
pub const MAX_TUNNELS: usize = 4;

/// The tunnel parameters of a node on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The node's tunnel addresses, in order of preference.
    pub tunnels: Vec<IpAddr>,
    /// The inner MTU in bytes: the underlay MTU minus the tunnel overhead.
    pub mtu: u32,
}

/// The reason why a peer is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// There are more than [`MAX_TUNNELS`] addresses.
    #[error("too many tunnel addresses: {0} (maximum {MAX_TUNNELS})")]
    TooMany(usize),
    /// The address is unspecified or multicast.
    #[error("{0} is not a valid tunnel address")]
    Address(IpAddr),
    /// The MTU is out of range.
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
