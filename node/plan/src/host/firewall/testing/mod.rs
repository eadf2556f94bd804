//! Tests of the host's other firewalls with packets. An accept in our table doesn't override a drop in another one, and
//! rules can't be evaluated reliably from outside. So the kernel evaluates them, and reports where each packet ended.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `packet` | test packets, and the temporary table that traces them and keeps them from leaving the host |
//! | `trace` | the outcome of a packet, from the kernel's trace |
//! | `dropper` | the firewall that dropped a packet, and the commands that open it |
//! | `forwarding` | the packets that stand for the forwarded traffic of a host, and what their outcomes mean |

mod dropper;
mod forwarding;
mod packet;
#[cfg(test)]
mod tests;
mod trace;

pub use dropper::{Dropper, Tool};
pub use forwarding::{Blocked, ForwardingTests, Peer, Traffic};
pub use packet::{MAX_PACKETS, PacketKind, TEST_TABLE, TestPacket, Transport, test_chains};
pub use trace::{LegacyTables, Outcome, TraceEvent};
