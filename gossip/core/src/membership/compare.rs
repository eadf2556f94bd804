//! Anti-entropy for the member list, which is needed because gossip can miss a node.
//!
//! Pings and acks carry a digest of the member list. If a peer's digest differs while the local list is
//! stable, this node requests the peer's members. A response holds only a random subset that fits in a
//! packet, so the request is repeated with backoff. If the peer lacks exactly one member, the XOR of the
//! digests identifies that member, which is sent immediately.

use super::{Member, Membership, codec::Message, view::MemberEntry};
use crate::time::Time;

/// Maximum number of times that the interval between member list requests is doubled.
const MAX_BACKOFF: u32 = 3;
/// Number of gossip rounds for which the local member list must be unchanged before this node reacts to a peer whose
/// member list has a different hash.
const MIN_STABLE_ROUNDS: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    last_request: Option<Time>,
    backoff: u32,
}

impl Membership {
    /// Handles the digest in a peer's ping or ack.
    pub(super) fn compare_digest(&mut self, now: Time, peer: Member, theirs: u32) {
        if theirs == self.digest() {
            self.compare.backoff = 0;
            return;
        }
        let quiet =
            now.since(self.view.last_change()) >= self.config.gossip_period * MIN_STABLE_ROUNDS;
        let pause = self.config.probe_period * (1 << self.compare.backoff);
        let due = self.compare.last_request.is_none_or(|last_request| now >= last_request + pause);
        if quiet && due {
            self.compare.last_request = Some(now);
            self.compare.backoff = (self.compare.backoff + 1).min(MAX_BACKOFF);
            self.stats.differences += 1;
            if let Some(lacking) =
                self.view.find_by_digest(theirs ^ self.digest()).map(MemberEntry::update)
            {
                self.send(peer, Message::Gossip, &[lacking]);
            }
            self.announce(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::{net::SocketAddr, time::Duration};

    use super::*;
    use crate::{
        config::Config,
        identity::{Generation, NodeId},
        membership::{
            MemberState, Outgoing,
            codec::{self, Header},
        },
    };

    #[test]
    fn a_peer_whose_member_list_lacks_exactly_one_member_is_sent_that_member() {
        let [me, peer, other] = [1, 2, 3].map(|n| {
            let addr = SocketAddr::from(([10, 0, 0, n], 1));
            Member { id: NodeId([n; 16]), generation: Generation(1), revision: 0, addr }
        });
        let mut node = Membership::new(&Config::lan(), me, 1, Time(0));
        node.contact(Time(0), &[peer, other].map(|member| (member, MemberState::Alive)));
        while node.poll_outgoing().is_some() {}
        let lacking_one = codec::digest(&me) ^ codec::digest(&peer);
        node.compare_digest(Time(0) + Duration::from_secs(5), peer, lacking_one);
        let header = |message| Header { src: me, src_incarnation: 0, dst: peer, message };
        let told: Vec<_> = node.view.get(other.id).map(MemberEntry::update).into_iter().collect();
        let sent = [(Message::Gossip, &told[..]), (Message::Announce, &[])].map(|(what, news)| {
            let frame = codec::encode(&header(what), node.digest(), news);
            Outgoing { to: peer, frame, expects_reply: false, acked: false }
        });
        assert_eq!(core::iter::from_fn(|| node.poll_outgoing()).collect::<Vec<_>>(), sent);
    }
}
