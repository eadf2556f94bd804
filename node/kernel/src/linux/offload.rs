//! Checksum offload of tunnels, by the netlink interface of ethtool (Linux 5.6).
//!
//! Some network cards and hypervisors write wrong checksums into packets inside of a tunnel. Without offload, the kernel
//! calculates them.

use std::{fs::File, io};

use super::{
    attributes::{AttributeReader, Attributes},
    generic::{self, HEADER_LEN},
    namespace::inside,
    socket::Socket,
};

/// The name of the feature (`ethtool -k`).
const CHECKSUM_FEATURE: &str = "tx-checksum-ip-generic";

/// Constants from `linux/ethtool_netlink.h`.
mod number {
    pub(super) const FEATURES_GET: u8 = 11;
    pub(super) const FEATURES_SET: u8 = 12;
    pub(super) const LINK: u16 = 1;
    pub(super) const LINK_NAME: u16 = 2;
    pub(super) const WANTED: u16 = 3;
    pub(super) const ACTIVE: u16 = 4;
    pub(super) const BITS: u16 = 3;
    pub(super) const BIT: u16 = 1;
    pub(super) const BIT_NAME: u16 = 2;
}

/// Whether transmit checksum offload is enabled on a link.
pub(super) fn is_on(namespace: &File, link: &str) -> io::Result<bool> {
    let answer = request(namespace, number::FEATURES_GET, link_header(link))?;
    let read = answer.get(HEADER_LEN..).map(AttributeReader);
    let bits = read.and_then(|read| read.nested(number::ACTIVE)?.nested(number::BITS));
    let bits = bits.ok_or(io::ErrorKind::InvalidData)?;
    Ok(bits
        .all()
        .any(|(_, bit)| AttributeReader(bit).text(number::BIT_NAME) == Some(CHECKSUM_FEATURE)))
}

/// Disables transmit checksum offload on a link.
pub(super) fn switch_off(namespace: &File, link: &str) -> io::Result<()> {
    // In an ethtool bit set, naming a bit without giving it a value clears the bit.
    let bit = Attributes::default().text(number::BIT_NAME, CHECKSUM_FEATURE);
    let bits = Attributes::default().nest(number::BIT, bit);
    let wanted = Attributes::default().nest(number::BITS, bits);
    request(namespace, number::FEATURES_SET, link_header(link).nest(number::WANTED, wanted))
        .map(drop)
}

fn link_header(link: &str) -> Attributes {
    Attributes::default().nest(number::LINK, Attributes::default().text(number::LINK_NAME, link))
}

fn request(namespace: &File, command: u8, attributes: Attributes) -> io::Result<Vec<u8>> {
    let mut socket = inside(namespace, Socket::generic)??;
    let family = generic::family(&mut socket, "ethtool")?;
    socket.request_raw(generic::message(family, command, &attributes.end()))
}
