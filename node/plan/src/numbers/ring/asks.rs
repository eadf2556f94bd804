//! Questions to other nodes that are open, also those that are asked through a third node.

use alloc::vec::Vec;

use netdb_core::rendezvous;
use netdb_gossip_core::identity::NodeId;

use super::{Ask, Output, Reply, Ring};

/// The most questions that are passed on for other nodes at one time.
const MAX_RELAYED: usize = 64;

/// Why something was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// At least so many free numbers, for the search.
    Share(u128),
    /// One number, for this request.
    Exact(u64),
    /// One number that rests at its holder, for the search.
    Resting,
    /// One number that is in use here already.
    Borrowed,
    /// The other side is to take the range that begins there, whose row has this version.
    Take(u128, u64),
    /// The answer is for another node, which asked under this handle.
    Relay(u64),
}

/// A question that is open.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub(super) to: NodeId,
    pub(super) purpose: Purpose,
    question: Vec<u8>,
    /// Another node passes the question on.
    pub(super) relayed: bool,
}

impl Ring {
    pub(super) fn ask(&mut self, to: NodeId, ask: &Ask, purpose: Purpose) {
        let (id, question) = (self.number(), ask.encode());
        let asked = Asked { to, purpose, question: question.clone(), relayed: false };
        self.asks.insert(id, asked);
        self.outputs.push_back(Output::Ask { id, to, bytes: question });
    }

    /// Asks again through a third node, which may reach a live node that this one does not. False if the question was
    /// passed on already, or if there is no third node.
    pub(super) fn ask_through(&mut self, asked: Asked) -> bool {
        let id = self.number();
        let others =
            self.members.iter().filter(|(node, since)| since.is_some() && **node != asked.to);
        let via = rendezvous::winner(&id.to_be_bytes(), others.map(|(node, _)| *node));
        let Some(via) = via.filter(|_| !asked.relayed && self.is_alive(asked.to)) else {
            return false;
        };
        let through = Ask::Through { to: asked.to, question: asked.question.clone() };
        self.outputs.push_back(Output::Ask { id, to: via, bytes: through.encode() });
        self.asks.insert(id, Asked { relayed: true, ..asked });
        true
    }

    /// Passes a question on for a node that can't reach the one it asks.
    pub(super) fn relay(&mut self, asker: NodeId, to: NodeId, question: Vec<u8>, handle: u64) {
        let relayed = self.asks.values().filter(|a| matches!(a.purpose, Purpose::Relay(_))).count();
        if to == self.me || !self.is_alive(to) || relayed >= MAX_RELAYED {
            return self.reply(handle, Reply::NotMine);
        }
        let id = self.number();
        let question = Ask::For { asker, question }.encode();
        self.outputs.push_back(Output::Ask { id, to, bytes: question });
        let purpose = Purpose::Relay(handle);
        self.asks.insert(id, Asked { to, purpose, question: Vec::new(), relayed: true });
    }
}
