//! Narrowing down a difference in held rows with a peer, and what to do about each row that differs.

use alloc::{sync::Arc, vec::Vec};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    relay::Hop,
    time::{Now, micros},
};

use super::{
    Node,
    network::{SETTLE, Sync},
};
use crate::{
    clock::Clock,
    entry::{Dot, Entry},
    replica::Replica,
    sync::{self, narrow},
    wire::{Content, Gone, Holding, Message, Part, PartContent, PullWhat, Unpacked},
};

/// The most deletions beyond a gap sent in one answer; further ones follow in the next.
const MAX_OVERTAKING: usize = 64;

/// Ranges of rows, and whether their stamps and values are compared too.
type Parts = (Vec<Part<Content>>, bool);

/// The answer to rows that only the peer holds.
struct Repairs {
    gone: Vec<Gone>,
    forgotten: Vec<Gone>,
    wanted: Vec<Dot>,
    overtaking: Vec<Unpacked>,
}

impl Node {
    pub(super) fn handle_held(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Name,
        parts: Vec<Part<Holding>>,
    ) {
        let parts = parts.into_iter().map(|part| part.map(|holding| Content { holding, hash: 0 }));
        self.handle_contents(now, from, name, (parts.collect(), false));
    }

    pub(super) fn handle_contents(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Name,
        (parts, by_content): Parts,
    ) {
        self.sign_waiting();
        let Some(network) = self.networks.get(name) else { return };
        let replica = &network.replica;
        let in_full = parts.iter().all(|part| matches!(part.content, PartContent::Hash(_)));
        let found = narrow::answer(&sync::contents(replica, by_content), parts);
        if in_full && found.answer.is_empty() {
            // The digests differ, but neither side lacks a row: one of them has retired a finished
            // writer earlier.
            let same = alloc::vec![(name.clone(), network.sync == Sync::Whole)];
            self.send(now, from, &Message::Same(same));
            return;
        }
        let Repairs { gone, forgotten, wanted, mut overtaking } =
            self.repairs(now, name, replica, (found.theirs, by_content));
        overtaking.truncate(MAX_OVERTAKING);
        let hop = Hop { to: from, rest: None };
        self.send_along(now, name, &overtaking, &[hop]);
        self.differs(now, name);
        if !found.answer.is_empty() {
            self.send_held(now, from, name, (found.answer, by_content));
        }
        for (gone, forgotten) in [(gone, false), (forgotten, true)] {
            if !gone.is_empty() {
                self.send(now, from, &Message::Gone { network: name.clone(), gone, forgotten });
            }
        }
        if !wanted.is_empty() {
            self.pull(now, from, name, PullWhat::Dots(wanted));
        }
    }

    /// Decides what to do about rows that only the peer holds.
    fn repairs(
        &self,
        now: Now,
        name: &Name,
        replica: &Replica,
        (theirs, by_content): (Vec<Content>, bool),
    ) -> Repairs {
        let settled_before = self.cluster_time(now).0.saturating_sub(micros(SETTLE));
        let (mut gone, mut forgotten) = (Vec::new(), Vec::new());
        let (mut wanted, mut overtaking) = (Vec::new(), Vec::new());
        for Content { holding: Holding { place, dot }, hash } in theirs {
            let is_rival =
                |held: &Arc<Entry>| by_content && (held.place(), held.content()) != (place, hash);
            if !replica.digest().covers(&dot) || replica.dot(&dot).is_some_and(is_rival) {
                if self.is_wanted(now, name, &dot.writer) {
                    wanted.push(dot);
                }
                continue;
            }
            if replica.digest().is_abandoned(&dot.writer) && !self.is_outdated(name, &dot.writer) {
                forgotten.push(Gone { dot, by: None });
                continue;
            }
            // Received here and not held: it was deleted or overwritten.
            let Some(standing) = replica.standing(place) else {
                gone.push(Gone { dot, by: None });
                continue;
            };
            if standing.is_signed()
                && standing.owner().is_some()
                && !standing.is_tombstone()
                && standing.dot < dot
            {
                // A peer has held the later write back.
                wanted.push(dot);
                continue;
            }
            if Clock::is_recent(settled_before, standing.at) {
                // Still on its way to the peer as well.
                continue;
            }
            // Digests cover contiguous sequences only, so a deletion beyond a gap has to be sent.
            let counted =
                standing.dot.sequence <= replica.digest().contiguous(&standing.dot.writer);
            if counted || !standing.is_tombstone() {
                gone.push(Gone { dot, by: Some(standing.dot) });
            } else {
                let age = replica.age(now.mono, standing);
                overtaking.push(Unpacked { entry: Arc::clone(standing), age });
            }
        }
        Repairs { gone, forgotten, wanted, overtaking }
    }

    pub(super) fn send_held(
        &mut self,
        now: Now,
        to: NodeId,
        name: &Name,
        (parts, by_content): Parts,
    ) {
        let network = name.clone();
        let message = if by_content {
            Message::Contents { network, parts }
        } else {
            let parts = parts.into_iter().map(|part| part.map(|content| content.holding));
            Message::Held { network, parts: parts.collect() }
        };
        self.send(now, to, &message);
    }

    /// Compares all held rows, because tombstones may have been purged.
    pub(super) fn compare_held(&mut self, now: Now, peer: NodeId, name: &Name) {
        let Some(network) = self.networks.get(name) else { return };
        let content = PartContent::Hash(network.replica.hash());
        let parts = alloc::vec![Part { from: 0, through: u64::MAX, content }];
        self.send_held(now, peer, name, (parts, self.signing.is_on()));
    }
}
