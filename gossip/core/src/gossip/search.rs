//! Finding members when every known address is out of date, as after renumbering a whole LAN.

use core::net::SocketAddr;

use super::{Gossip, Output};
use crate::{link::Kind, packet::Draft};

impl Gossip {
    /// Announces this node to whichever member receives packets at `addr`, which may be a broadcast address. Members
    /// that answer are added to the member list. From protocol version [`PROVEN_SINCE`](crate::packet::PROVEN_SINCE),
    /// receivers ignore this announcement and accept only an [introduction](Gossip::introduce).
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
