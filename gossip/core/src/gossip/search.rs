//! Finding members when every known address is out of date, as after renumbering a whole LAN.

use core::net::SocketAddr;

use super::{Gossip, Output};
use crate::{link::Kind, packet::Draft};

impl Gossip {
    /// Announces this node to any member reached at `addr`: a broadcast address, or one whose owner is
    /// unknown. Members that answer become known. From [`PROVEN_SINCE`](crate::packet::PROVEN_SINCE) on, only
    /// an [introduction](Gossip::introduce) is accepted by the receiver.
    pub fn search(&mut self, addr: SocketAddr) {
        if self.silent {
            return;
        }
        let (me, number) = (*self.membership.me(), self.links.next_broadcast_number());
        let mut draft = Draft::new(self.config.mtu, me.id, me.generation, number);
        if draft.push(Kind::Membership as u8, &self.membership.encode_announcement()) {
            let draft = draft.of_version(self.version);
            let bytes = draft.seal(self.keyring.primary(), self.cluster, None, &mut *self.entropy);
            self.outputs.push_back(Output::Packet { to: addr, bytes });
        }
    }
}
