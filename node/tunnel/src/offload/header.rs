//! The offload header of a TUN device: `virtio_net_hdr_v1_hash_tunnel` in `linux/virtio_net.h`, or its first ten bytes.

pub(super) const BASIC_LEN: usize = 10;
pub(super) const TUNNEL_LEN: usize = 24;

/// The flag for a checksum field that holds only the sum of the pseudo-header.
pub(super) const NEEDS_CHECKSUM: u8 = 1;

pub(super) const GSO_NONE: u8 = 0;
pub(super) const GSO_TCP_V4: u8 = 1;
pub(super) const GSO_TCP_V6: u8 = 4;
pub(super) const GSO_UDP: u8 = 5;
/// Combines with another type if the packet is inside a UDP tunnel over IPv4.
pub(super) const GSO_TUNNEL_V4: u8 = 0x20;

/// A decoded header. Offsets count from the start of the packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) flags: u8,
    pub(super) gso_type: u8,
    /// The size of all headers that each segment repeats. The kernel reports only a hint.
    pub(super) headers_len: usize,
    /// The size of each segment's payload, except that the last may be shorter.
    pub(super) segment_len: usize,
    /// The offset of the innermost TCP or UDP header.
    pub(super) transport: usize,
    /// The position of the checksum within that header.
    pub(super) checksum_offset: usize,
    /// The offset of the tunnel's UDP header.
    pub(super) outer_transport: usize,
    /// The offset of the IP header inside the tunnel.
    pub(super) inner_network: usize,
}

impl Header {
    /// Decodes a header of either length.
    pub(super) fn read(bytes: &[u8]) -> Self {
        let field = |at: usize| bytes.get(at..).and_then(<[u8]>::first_chunk).copied();
        let native = |at| field(at).map_or(0, u16::from_ne_bytes).into();
        let little = |at| field(at).map_or(0, u16::from_le_bytes).into();
        let [flags, gso_type] = field(0).unwrap_or_default();
        Self {
            flags,
            gso_type,
            headers_len: native(2),
            segment_len: native(4),
            transport: native(6),
            checksum_offset: native(8),
            outer_transport: little(20),
            inner_network: little(22),
        }
    }

    /// Encodes as many fields as `bytes` can hold.
    pub(super) fn write(&self, bytes: &mut [u8]) {
        let narrow = |value: usize| u16::try_from(value).unwrap_or(u16::MAX);
        let fields = [
            [self.flags, self.gso_type],
            narrow(self.headers_len).to_ne_bytes(),
            narrow(self.segment_len).to_ne_bytes(),
            narrow(self.transport).to_ne_bytes(),
            narrow(self.checksum_offset).to_ne_bytes(),
        ];
        let tunnel = [self.outer_transport, self.inner_network].map(|at| narrow(at).to_le_bytes());
        let all = fields.into_iter().chain([[0; 2]; 5]).chain(tunnel);
        for (place, field) in bytes.as_chunks_mut().0.iter_mut().zip(all) {
            *place = field;
        }
    }
}
