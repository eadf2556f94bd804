//! Hosts behind NAT: the WireGuard link of a host, and the way of its packets to each other host.
//!
//! A host has two addresses on that link. Its *cluster address* is the one that it advertises, so gossip, tunnels and IPsec
//! never notice that a way changes. WireGuard's allowed IPs send it to the host's own peer, or to a relay, which forwards
//! in its kernel. Its *link address* always belongs to its own peer, and carries the few messages by which two hosts find a
//! direct way. WireGuard takes a source address from one peer only, so both ends have to agree on the way.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `address` | the two addresses of a host |
//! | `stage` | the steps by which a running cluster moves into WireGuard and back |
//! | `announcement` | the signed row of a host |
//! | `directory` | the latest announcement of each host |
//! | `device` | the kernel's peers, and the changes that they need |
//! | `message` | what hosts say to each other at their link addresses |
//! | `relays` | which host forwards for a pair |
//! | `pair` | the endpoints of another host, and the order of the two hosts |
//! | `dial` | the attempts to reach them |
//! | `upgrade` | the move of a working path to a preferred endpoint |
//! | `link` | whether the direct way to one host works and is used |
//! | `peers` | all of this for one host |

mod address;
mod announcement;
mod device;
mod dial;
mod directory;
mod link;
mod message;
mod pair;
mod peers;
mod relays;
mod stage;
#[cfg(test)]
mod tests;
mod upgrade;

pub use address::{Addresses, CLUSTER_RANGE, LINK_RANGE, RANGE, is_inside, is_public};
pub use announcement::{Announcement, Invalid, Keys, MAX_LOCAL, MAX_MTU, MAX_NAME, MIN_MTU};
pub use device::{Device, DeviceChange, Key, Peer, PeerChange};
pub use directory::Directory;
pub use pair::Options;
pub use peers::{Detour, Member, Output, Peers, SENT_PERIOD, TICK, Way};
pub use stage::{Other, Stage};

/// The name of the WireGuard link.
pub const LINK: &str = "nn-wg";
/// The UDP port of WireGuard, unless the host has a reason for another one.
pub const DEFAULT_PORT: u16 = 7941;
/// The UDP port of messages, at link addresses. Users can't bind it.
pub const MESSAGE_PORT: u16 = 741;
/// Bytes that WireGuard adds to a packet over IPv6. Over IPv4 it is 20 less, but a peer can change between the two.
pub const OVERHEAD: u32 = 80;
/// The first version of the protocol with WireGuard. Older releases can't join a cluster that follows it.
pub const SINCE_VERSION: u8 = 5;

/// The least time between two announcements of a host: the ways to its relays come up within that.
pub const SPACING: core::time::Duration = core::time::Duration::from_millis(250);

/// Table of the cluster network with an [`Announcement`] under each node's id, and [`SWITCH_KEY`]. Its lifetime is `Cluster`:
/// a host that returns after weeks has to be known.
pub const TABLE: &str = "wireguard";
/// Key of the row that switches the cluster: one byte, 1 for on and 0 for off. Without it each host stays as it is.
pub const SWITCH_KEY: &[u8] = b"switch";
