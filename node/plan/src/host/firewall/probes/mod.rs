//! Probes the host's other firewalls with test packets.
//!
//! An accept in our table doesn't override a drop in another table, and foreign rules can't be evaluated
//! reliably in user space. The kernel therefore evaluates them, and traces each packet.
//!
//! | module | purpose |
//! | --- | --- |
//! | `packet` | test packets, and the temporary table that traces them and keeps them from leaving the host |
//! | `trace` | the outcome of a packet, from the kernel's trace |
//! | `dropper` | the firewall that dropped a packet, and the commands that open it |
//! | `placement` | the place for an accept rule, unless the drop is deliberate |
//! | `firewalld` | the zone of a packet, and the bans of firewalld |
//! | `forwarding` | test packets for forwarded traffic, and their interpretation |

mod dropper;
mod firewalld;
mod forwarding;
mod packet;
mod placement;
#[cfg(test)]
mod tests;
mod trace;

pub use dropper::{Dropper, LINK_PREFIX, Tool};
pub use forwarding::{Blocked, ForwardingTests, Peer, Traffic};
pub use packet::{MAX_PACKETS, PacketKind, TEST_TABLE, TestPacket, Transport, test_chains};
pub use placement::{Placement, ReadChain};
pub use trace::{LegacyTables, Outcome, TraceEvent};
