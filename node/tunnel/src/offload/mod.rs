//! Segmentation offloads of the TUN device, which let one system call carry up to 64 KiB of a flow.
//!
//! `split` cuts the kernel's large packets to the size of the link, and `join` merges decrypted packets. Both are free
//! of I/O, and must never panic, whatever the bytes.

mod header;
mod ip;
mod join;
mod split;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    ip::{addresses, without_padding},
    join::{Destination, Joiner},
    split::split,
};

/// The offloads of a device. Each level includes the lower levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    None,
    /// TCP directly on the link, which every supported kernel offers.
    Tcp,
    /// The datagrams of one UDP flow, including VXLAN. Requires Linux 6.2, but see `support`.
    Udp,
    /// TCP inside VXLAN. Requires Linux 6.17.
    Tunnel,
}

impl Level {
    /// The size of the header that precedes each packet, in bytes.
    pub(crate) fn header_len(self) -> usize {
        if self == Self::Tunnel { header::TUNNEL_LEN } else { header::BASIC_LEN }
    }
}
