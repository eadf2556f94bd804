//! The positions of addresses and ports in a packet's headers, for the rules of auxiliary tables.

use std::net::IpAddr;

use netnode_plan::host::firewall::Field;

use super::numbers::{IP, IP6};

/// Offsets of the ports in a UDP or TCP header.
pub(super) const SOURCE_PORT: u32 = 0;
pub(super) const DESTINATION_PORT: u32 = 2;

pub(super) const V4: IpHeader =
    IpHeader { family: IP, field: Field::V4, source: 12, destination: 16, length: 4 };
pub(super) const V6: IpHeader =
    IpHeader { family: IP6, field: Field::V6, source: 8, destination: 24, length: 16 };

/// The addresses in the header of one IP version.
#[derive(Clone, Copy)]
pub(super) struct IpHeader {
    /// The family of the tables that see only this version.
    pub(super) family: u8,
    /// The type of an address in a set.
    pub(super) field: Field,
    /// The offsets of the two addresses.
    pub(super) source: u32,
    pub(super) destination: u32,
    /// The size of an address in bytes.
    pub(super) length: u32,
}

impl IpHeader {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { V4 } else { V6 }
    }
}
