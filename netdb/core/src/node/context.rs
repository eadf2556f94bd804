//! Sending messages to peers, for the components that implement a protocol.
//!
//! The address of a peer, and whether it may be contacted, depend on the membership and on the stored
//! admissions. A `Context` borrows both. It gives no access to other components, and can't change the
//! membership.

use alloc::vec::Vec;

use netdb_gossip_core::{identity::NodeId, time::Now};

use super::{
    MAX_STREAM_MESSAGE, Output,
    env::Env,
    membership::{Membership, NO_ADDRESS},
    store::Store,
};
use crate::wire::{self, Message};

/// References to the parts of a node that a component needs in order to exchange messages with peers.
pub(crate) struct Context<'a> {
    pub(super) env: &'a mut Env,
    pub(super) members: &'a Membership,
    pub(super) store: &'a mut Store,
}

/// Borrows a [`Context`] from a node. Unlike a method, this leaves the node's other fields available.
macro_rules! cx {
    ($node:ident) => {
        &mut $crate::node::context::Context {
            env: &mut $node.env,
            members: &$node.members,
            store: &mut $node.store,
        }
    };
}
pub(super) use cx;

/// The channel on which a message arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    /// A packet.
    Frame,
    /// A stream, which has its own session keys.
    Stream,
}

impl Context<'_> {
    /// Sends a message in an acknowledged frame if it fits, else on a stream. A peer that can't be
    /// reached, or whose queue is full, misses it; the next comparison repairs that. False if the
    /// message was certainly not sent.
    pub(crate) fn send(&mut self, now: Now, to: NodeId, message: &Message) -> bool {
        self.send_bytes(now, to, wire::encode(message), true)
    }

    /// Like [`Self::send`] for an encoded message, with optional acknowledgement.
    pub(crate) fn send_bytes(&mut self, now: Now, to: NodeId, bytes: Vec<u8>, acked: bool) -> bool {
        if bytes.len() > self.env.gossip.max_frame() {
            return self.send_on_stream(to, bytes);
        }
        self.env.stats.sent.count(&bytes);
        let sent = self.env.gossip.send(now, to, bytes.into(), 0, acked).is_ok();
        self.env.stats.unsent += u64::from(!sent);
        sent
    }

    pub(crate) fn send_on_stream(&mut self, to: NodeId, message: Vec<u8>) -> bool {
        let addr =
            self.members.trial_address_of(self.env, to).or_else(|| self.env.gossip.route(to));
        let addr = addr.or_else(|| Some(self.members.last_known(to)?.addr));
        // No address is known for a member that has not yet been seen running. Use a placeholder address, so that the
        // message can still be sent on a stream that the member has opened to this node.
        let is_member = self.members.admits(to) || self.members.absent().contains_key(&to);
        let addr = addr.or(is_member.then_some(NO_ADDRESS));
        let addr = addr.filter(|addr| *addr == NO_ADDRESS || self.env.gossip.may_contact(*addr));
        let addr = addr
            .filter(|_| !self.env.gossip.is_silent() && !self.members.is_dismissed(self.store, to));
        match addr {
            Some(addr) if message.len() <= MAX_STREAM_MESSAGE => {
                self.env.stats.sent.count(&message);
                self.env.outputs.push_back(Output::Stream { to, addr, message });
                true
            }
            _ => {
                self.env.stats.unsent += 1;
                false
            }
        }
    }

    /// Sends a member all known evictions, together with the secret that is used to admit new nodes. That secret must
    /// be sent only to members.
    pub(crate) fn send_evictions(&mut self, to: NodeId) {
        if self.members.admitted().contains(&to) && !self.members.evictions().is_empty() {
            let (known, secret) = self.members.evictions().to_tell();
            self.send_on_stream(to, wire::encode(&Message::Evictions(known, secret)));
        }
    }

    /// Sends a message on `channel`, falling back to a stream if the message is too large for a frame.
    pub(crate) fn send_on(
        &mut self,
        now: Now,
        to: NodeId,
        message: &Message,
        channel: Channel,
    ) -> bool {
        match channel {
            Channel::Frame => self.send(now, to, message),
            Channel::Stream => self.send_on_stream(to, wire::encode(message)),
        }
    }
}
