//! Packets that prove their sender: agreeing on secrets, and introductions.
//!
//! A packet between two nodes is sealed with a [key that only they have](SharedKey). To derive it, each
//! needs the other's public keys, which the owner of a [`Gossip`] knows: it is asked at the first contact.
//! A node that does not know them gets an introduction: the only thing that is still sealed with the
//! cluster's own key, and so proves nothing. It carries nothing else.

use alloc::{boxed::Box, vec::Vec};
use core::net::SocketAddr;

use super::{Gossip, Output};
use crate::{
    identity::{Generation, NodeId, PublicIdentity},
    keyring::KeyId,
    link::Kind,
    membership::Member,
    packet::{self, Agreed, Draft, DropReason, Opened, PROVEN_SINCE, SIGNED_SINCE},
    time::Now,
};

#[cfg(test)]
mod tests;

/// Works out the secret that a node shares with the owner of these public keys. Both sides must get the
/// same; `None` if there can't be any.
pub type Agreement = Box<dyn Fn(&PublicIdentity) -> Option<Agreed> + Send + Sync>;

/// The most packets kept until the keys of their senders are known; the oldest is dropped for another.
const MAX_EARLY_PACKETS: usize = 64;

/// A packet whose sender's keys are not known yet.
pub(super) struct EarlyPacket {
    sender: NodeId,
    from: SocketAddr,
    bytes: Vec<u8>,
}

impl Gossip {
    /// Replaces the agreement on secrets. For simulators: real ones take most of the time of a node that
    /// meets a thousand others.
    pub fn set_agreement(&mut self, agreement: Agreement) {
        self.agreement = Some(agreement);
    }

    /// Agrees on a secret with the owner of these public keys, and goes on with what waited for it.
    /// Whether they are a member's is for the caller to know.
    pub fn meet(&mut self, now: Now, keys: &PublicIdentity) {
        let (me, id) = (self.membership.me().id, keys.node_id());
        if self.membership.is_excluded(id) {
            return;
        }
        let agreed = match (&self.agreement, &self.identity) {
            (Some(agreement), _) => agreement(keys),
            (None, Some(identity)) => identity.agree(keys),
            (None, None) => None,
        };
        let Some(agreed) = agreed else { return };
        let is_member = self.membership.view().get(id).is_some();
        self.links.meet((me, id), agreed, self.keyring.primary(), is_member);
        let waiting = core::mem::take(&mut self.early).into_iter();
        let (waited, others): (Vec<EarlyPacket>, _) = waiting.partition(|early| early.sender == id);
        self.early = others.into();
        for EarlyPacket { from, mut bytes, .. } in waited {
            self.receive(now, from, &mut bytes);
        }
        self.route_outputs();
    }

    /// Whether something was sent to or received from a node whose keys are still wanted.
    pub fn is_unmet(&self, id: NodeId) -> bool {
        self.links.is_unmet(id) || self.early.iter().any(|early| early.sender == id)
    }

    /// Notes that a node has said itself, by other means, that it leaves in this generation. From version 6 on, others are
    /// not believed otherwise when they say that it has left.
    pub fn expect_leave(&mut self, id: NodeId, generation: Generation) {
        self.membership.expect_leave(id, generation);
    }

    /// Forgets the secret shared with a node that is no member any more.
    pub fn part(&mut self, id: NodeId) {
        self.links.part(id);
    }

    /// Refuses a node for good: it counts as down, and neither its packets nor news of it are believed.
    pub fn exclude(&mut self, now: Now, id: NodeId) {
        self.links.part(id);
        self.early.retain(|early| early.sender != id);
        self.membership.exclude(now.mono, id);
        self.route_outputs();
    }

    /// Says at `addr` who this node is, in words of its owner, and may ask the same. `to` is whoever
    /// hears it if `None`. The same node is told more and more rarely.
    pub fn introduce(
        &mut self,
        now: Now,
        (to, addr): (Option<NodeId>, SocketAddr),
        asks: bool,
        body: &[u8],
    ) {
        if self.silent
            || to
                .is_some_and(|id| !self.may_contact(addr) || !self.introduced.is_over(now.mono, id))
        {
            return;
        }
        let me = *self.membership.me();
        let mut draft = Draft::new(self.config.mtu, me.id, me.generation, 0);
        if draft.push_parts(Kind::Introduction as u8, &[&[u8::from(asks)], body]) {
            let draft = draft.of_version(self.version.max(PROVEN_SINCE));
            let bytes = draft.seal(self.keyring.primary(), self.cluster, to, &mut *self.entropy);
            self.outputs.push_back(Output::Packet { to: addr, bytes });
        }
    }

    /// Names the keys under which the body of an introduction is handed on. A former member may hold the others.
    pub fn hear_newcomers_under(&mut self, keys: Vec<KeyId>) {
        self.newcomer_keys = Some(keys);
    }

    /// Announces this node to another one at an address where that may be now.
    pub fn announce_at(&mut self, id: NodeId, addr: SocketAddr) {
        let known = self.membership.view().get(id).map(|known| known.member);
        let unknown = Member { id, generation: Generation(0), revision: 0, addr };
        self.membership.announce(Member { addr, ..known.unwrap_or(unknown) });
        self.route_outputs();
    }

    /// Opens a packet that this node sealed for `to`, for simulators that look into what is sent.
    ///
    /// # Errors
    /// It is no such packet, or an earlier one.
    pub fn look_into<'a>(
        &self,
        to: NodeId,
        packet: &'a mut [u8],
    ) -> Result<Opened<'a>, DropReason> {
        if packet::proven_sender(packet, self.cluster)?.is_none() {
            return packet::open(packet, self.cluster, to, &self.keyring);
        }
        let key = self.links.last_key(to).ok_or(DropReason::NotOpened)?;
        packet::open_between(packet, self.cluster, to, key)
    }

    /// Opens a packet. `None` if it has to wait for the keys of its sender, or was of an excluded one.
    pub(super) fn open<'a>(
        &mut self,
        from: SocketAddr,
        bytes: &'a mut [u8],
    ) -> Option<Result<Opened<'a>, DropReason>> {
        let me = self.membership.me().id;
        let (sender, key) = match packet::proven_sender(bytes, self.cluster) {
            Ok(Some(proven)) => proven,
            Ok(None) => return Some(packet::open(bytes, self.cluster, me, &self.keyring)),
            Err(reason) => return Some(Err(reason)),
        };
        let Some(key) = self.keyring.get(key) else { return Some(Err(DropReason::UnknownKey)) };
        if sender == me {
            return Some(Err(DropReason::OwnName));
        }
        if self.membership.is_excluded(sender) {
            self.stats.excluded += 1;
            return None;
        }
        if let Some(key) = self.links.shared_key((me, sender), key) {
            return Some(packet::open_between(bytes, self.cluster, me, key));
        }
        if self.version >= SIGNED_SINCE && !packet::has_pass(bytes, self.cluster, me, key) {
            // A member that still follows an older version has no pass: its next packet opens.
            self.outputs.push_back(Output::KeysWanted { of: sender, addr: None });
            return Some(Err(DropReason::NotOpened));
        }
        if self.early.len() >= MAX_EARLY_PACKETS {
            self.early.pop_front();
        }
        self.early.push_back(EarlyPacket { sender, from, bytes: bytes.to_vec() });
        self.outputs.push_back(Output::KeysWanted { of: sender, addr: Some(from) });
        None
    }

    /// Handles a packet that proves no sender where all others do: only introductions count.
    pub(super) fn handle_introduction(&mut self, addr: SocketAddr, opened: &Opened) {
        let counts = self.newcomer_keys.as_ref().is_none_or(|keys| keys.contains(&opened.key));
        for frame in opened.frames.clone() {
            match frame.body.split_first() {
                Some((asks, body)) if frame.kind == Kind::Introduction as u8 => {
                    let body = if counts { body.to_vec() } else { Vec::new() };
                    let (from, asks) = (opened.sender, *asks != 0);
                    self.outputs.push_back(Output::Introduced { from, addr, asks, body });
                }
                _ => self.stats.frames_ignored += 1,
            }
        }
    }
}
