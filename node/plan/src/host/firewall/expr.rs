//! The subset of `nf_tables` expressions that netnode uses.
//!
//! The types mirror the kernel's representation rather than `nft` syntax, so a rule compares equal when it is
//! read back.

use crate::records::Family;
use alloc::{string::String, vec::Vec};

/// Expressions, evaluated in their order until one does not match.
pub type Rule = Vec<Expr>;

/// An nftables register, identified by the index of its first 32-bit word (0 to 15).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Register(pub u8);

/// One match or action of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expr {
    /// Loads packet metadata.
    Meta(Meta, Register),
    /// Loads conntrack metadata.
    Ct(Ct, Register),
    /// Loads the type that the routing tables give the destination address (`RTN_LOCAL` and so on).
    DestinationType(Register),
    /// Loads the index of the input interface if the source address is routed by it, and 0 otherwise (`fib saddr . iif oif`).
    ReversePath(Register),
    /// Loads bytes of the packet.
    Payload {
        /// The header that the offset counts from.
        base: Header,
        /// The offset in bytes.
        offset: u32,
        /// The number of bytes.
        length: u32,
        /// The destination register.
        into: Register,
    },
    /// Applies a bitwise AND mask to a register.
    Mask(Register, Vec<u8>),
    /// Sets these bits of a register.
    SetBits(Register, Vec<u8>),
    /// Compares the beginning of a register with these bytes.
    Compare {
        /// The register to compare.
        from: Register,
        /// True to match on equality, false to match on inequality.
        equal: bool,
        /// The bytes to compare with.
        value: Vec<u8>,
    },
    /// Matches if the port in a register is in a range.
    Between {
        /// The register, with the port in network byte order.
        from: Register,
        /// The lowest port that matches.
        first: u16,
        /// The highest port that matches.
        last: u16,
    },
    /// Matches if the key is in a set. For a map, also loads the value.
    Lookup {
        /// The set's name.
        set: String,
        /// The register with the key.
        key: Register,
        /// The register for the value.
        into: Option<Register>,
    },
    /// Matches if the key is not in a set.
    NotIn {
        /// The set's name.
        set: String,
        /// The register with the key.
        key: Register,
    },
    /// Jumps to the chain that a verdict map has for the key. Doesn't match if the key is missing.
    Dispatch {
        /// The name of a map whose value is a [`Field::Chain`](super::Field::Chain).
        map: String,
        /// The register with the key.
        key: Register,
    },
    /// Translates the connection's destination.
    Dnat {
        /// IP version of the packets.
        family: Family,
        /// The register with the new address.
        address: Register,
        /// The register with the new port; `None` keeps the port.
        port: Option<Register>,
    },
    /// Translates the connection's source to the address of the outgoing link.
    Masquerade,
    /// Translates the connection's source to this IPv4 address.
    SnatV4(Register),
    /// Overwrites an address in the IPv4 header, and corrects all checksums.
    WriteV4 {
        /// The offset in bytes.
        offset: u32,
        /// The register with the new address.
        from: Register,
    },
    /// Matches packets beyond this many bytes per second.
    OverRate(u64),
    /// Matches packets up to the rate at which a rule may log them.
    WithinLogRate,
    /// Passes the packet's headers to netnode, with this prefix.
    Log(String),
    /// Sends an untracked copy of the packet through the output hook, to the next hop in the register (`dup to`).
    CopyTo(Register),
    /// Exempts the packet from connection tracking.
    Untracked,
    /// Gives a new TCP connection the timeout policy [`HALF_CLOSED`](super::HALF_CLOSED). The policy is created with the rule.
    KeepHalfClosed,
    /// Issues a verdict for the packet.
    Verdict(Verdict),
    /// An expression that doesn't affect the verdict, identified by its kernel name: a counter, or another program's
    /// log expression.
    Aside(String),
    /// Drops the packet and notifies its sender.
    Reject(Refusal),
    /// Loads a random number.
    Random {
        /// The exclusive upper bound.
        modulus: u32,
        /// The destination register.
        into: Register,
    },
    /// Replaces the bytes in a register with a number that is a hash of them (`jhash`).
    Hash {
        /// The source and destination register.
        at: Register,
        /// The number of bytes.
        length: u32,
        /// The exclusive upper bound of the result.
        modulus: u32,
        /// The hash seed. Equal input and seed produce the same result.
        seed: u32,
    },
    /// Loads constant bytes.
    Immediate(Vec<u8>, Register),
    /// Sets a property of the packet or its connection.
    Put(Target, Register),
    /// Overwrites bytes of the packet.
    Write {
        /// The header that the offset counts from.
        base: Header,
        /// The offset in bytes.
        offset: u32,
        /// The number of bytes.
        length: u32,
        /// The register with the new bytes.
        from: Register,
        /// Whether to correct the checksum of TCP, UDP and `ICMPv6`, which covers addresses.
        summed: bool,
    },
    /// Loads one byte that indicates whether the packet's route uses IPsec.
    RouteSecured(Register),
    /// Loads the maximum segment size of TCP on the packet's route, 16 bits.
    RouteSegment(Register),
    /// Converts a 16-bit number to network byte order.
    ToNetwork(Register),
    /// Clamps the TCP MSS option to the register's value. Matches packets that have the option.
    WriteSegment(Register),
    /// The name of an expression type that netnode never generates.
    Other(String),
}

impl Expr {
    /// Counts packets. The count restarts when the rules of its chain are replaced.
    pub fn counter() -> Self {
        Self::Aside("counter".into())
    }
}

/// The property that [`Expr::Put`] sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The packet's mark, 32 bits.
    Mark,
    /// The packet's priority, 32 bits.
    Priority,
    /// The connection's mark, 32 bits.
    ConnectionMark,
    /// The connection's labels, 128 bits. Labels that are already set stay.
    ConnectionLabels,
    /// The conntrack zone, 16 bits. It is set only for the connection's original direction, so replies are looked up in
    /// the default zone.
    OriginalZone,
    /// Whether the kernel reports the rules that the packet matches, one byte.
    Trace,
}

/// How a packet is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Sends a TCP reset.
    Reset,
    /// Sends an ICMP port unreachable error.
    Unreachable,
    /// Sends an ICMP "administratively prohibited" error.
    Prohibited,
    /// A reject type that netnode never uses.
    Other,
}

/// Packet metadata.
///
/// The discriminants are the kernel's `NFT_META_*` numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u32)]
pub enum Meta {
    /// Name of the input interface, padded with zeros to 16 bytes.
    InLink = 6,
    /// Index of the input interface, 32 bits. It is 0 for a packet that this host has sent.
    InIndex = 4,
    /// Name of the output interface.
    OutLink = 7,
    /// IP version, one byte ([`Family::number`]).
    Family = 15,
    /// Transport protocol, one byte.
    Protocol = 16,
    /// Mark, 32 bits.
    Mark = 3,
    /// Priority, 32 bits.
    Priority = 2,
    /// Type of the input interface (`ARPHRD_*`), 16 bits.
    InType = 8,
    /// Whether the packet came in by IPsec, one byte.
    Secured = 25,
    /// The user ID of the socket that sent the packet, 32 bits. The rule doesn't match if the packet has no socket, or
    /// if its socket is in another namespace.
    SocketUser = 10,
    /// The kind of MAC address that the frame was sent to (`PACKET_*`), one byte.
    PacketType = 19,
}

/// Conntrack metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ct {
    /// State of the connection: bits of [`state`].
    State,
    /// Status of the connection: bits of [`status`].
    Status,
    /// Mark of the connection, 32 bits.
    Mark,
    /// Labels of the connection, 128 bits.
    Labels,
    /// Direction of the packet, one byte: 0 is original, 1 is reply.
    Direction,
    /// The address that the connection was made to, before any translation.
    Destination(Family),
    /// The port that the connection was made to, before any translation.
    DestinationPort,
    /// The client's address, before any translation.
    Source(Family),
    /// The server's address, after any translation.
    ReplySource(Family),
    /// The server's port, after any translation.
    ReplySourcePort,
}

/// A header of a packet.
///
/// The discriminants are the kernel's `NFT_PAYLOAD_*_HEADER` numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u32)]
pub enum Header {
    /// Ethernet.
    Link = 0,
    /// IPv4 or IPv6.
    Network = 1,
    /// TCP, UDP and so on.
    Transport = 2,
}

/// The action that a matching rule takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Ends this base chain. Later chains may still drop the packet.
    Accept,
    /// Drops the packet.
    Drop,
    /// Continues with the next rule.
    Continue,
    /// Goes back to the chain that jumped here.
    Return,
    /// Evaluates a chain, then goes on with the next rule.
    Jump(String),
    /// Evaluates a chain in place of the rest of this one.
    Goto(String),
    /// A verdict that we never write.
    Other,
}

/// Bits of [`Ct::State`] (`NF_CT_STATE_BIT`).
pub mod state {
    /// Conntrack can't associate the packet with a connection. The packet passes without NAT.
    pub const INVALID: u32 = 1;
    /// Packets were seen in both directions.
    pub const ESTABLISHED: u32 = 1 << 1;
    /// Belongs to another connection, as an ICMP error does.
    pub const RELATED: u32 = 1 << 2;
    /// The first packet of a connection.
    pub const NEW: u32 = 1 << 3;
    /// Connection tracking doesn't look at the packet.
    pub const UNTRACKED: u32 = 1 << 6;
}

/// Bits of [`Ct::Status`] (`IPS_*`).
pub mod status {
    /// An earlier packet has created the connection's entry.
    pub const CONFIRMED: u32 = 1 << 3;
    /// The connection's destination was translated.
    pub const DNAT: u32 = 1 << 5;
}

/// The route type of an address of another machine.
pub(super) const RTN_UNICAST: u32 = 1;
/// The route type of an address of this host.
pub(super) const RTN_LOCAL: u32 = 2;
/// The route types whose packets reach the sockets of this host: local, broadcast, anycast and multicast.
pub(super) const RTN_DELIVERED: [u32; 4] = [RTN_LOCAL, 3, 4, 5];
/// The padded length of an interface name in rules and sets (`IFNAMSIZ`).
pub const LINK_NAME: usize = 16;
