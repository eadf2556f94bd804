//! Pushing writes to peers: this node's own, and those that it forwards over a span of the ring.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::time::Duration;

use netdb_gossip_core::{
    codec,
    identity::{Name, NodeId},
    relay::{self, Hop, Span},
    time::{Now, Time},
};

use super::{Channel, Node, forgeries::Checked, timers::Timer};
use crate::{
    entry::{Lifetime, Writer},
    wire::{self, Batch, BatchBuilder, Include, MANIFEST_COST, Message, Push, Unpacked},
};

/// The most writes that wait until the attachments of other nodes are known; comparisons find the rest.
const MAX_EARLY: usize = 65_536;

/// Writes within this time share packets, unless they fill one sooner.
const GATHER: Duration = Duration::from_millis(1);

/// The most bytes of writes under one signature in a bulk push.
const BULK_ROOM: usize = 64 * 1024;

/// The size of a stream probe in bytes: more than a jumbo frame, so that the probe finds a wrong MTU.
const PROBE_BYTES: usize = 10_000;
/// The most peers whose streams are probed at once.
const MAX_PROBES: usize = 64;

/// How long after a bulk push gaps are not requested. Packets overtake stream messages, so the missing writes are probably on
/// their way.
const BULK_LAG: Duration = Duration::from_millis(200);

/// A write waiting to be sent.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) network: Arc<Name>,
    span: Span,
    /// A node that failed to confirm it.
    except: Option<NodeId>,
    write: Unpacked,
}

/// The destination that writes have to share to travel together.
type Route = (Arc<Name>, Span, Option<NodeId>);

impl Outgoing {
    /// A write to be sent to all nodes in `span`.
    pub(super) fn news(network: Arc<Name>, span: Span, write: Unpacked) -> Self {
        Self { network, span, except: None, write }
    }
}

/// Writes waiting to be sent.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    waiting: Vec<Outgoing>,
    /// Writes that wait until the cluster network is in sync, and with it the attachments.
    early: Vec<Outgoing>,
    /// Approximate size of the waiting writes, and of the last one.
    bytes: usize,
    last: usize,
    /// The earliest time at which an unfilled packet leaves.
    open_at: Time,
}

impl Outbox {
    pub(super) fn push(&mut self, outgoing: Outgoing) {
        let before = self.waiting.last().map(|before| &*before.write.entry);
        self.last = BatchBuilder::cost_among(&outgoing.write.entry, before);
        self.bytes += self.last;
        self.waiting.push(outgoing);
    }

    /// The queue's state for debugging.
    pub(super) fn shown(&self) -> super::debug::Outgoing {
        let (waiting, early) = (self.waiting.len(), self.early.len());
        super::debug::Outgoing { waiting, early, limit: MAX_EARLY }
    }

    /// Moves the early writes to the queue, once the attachments are known.
    pub(super) fn release_early(&mut self) {
        for outgoing in core::mem::take(&mut self.early) {
            self.push(outgoing);
        }
    }
}

impl Node {
    /// Sends the writes that this node has made in a network since its outputs were last drained, in bulk: up to 128 of them
    /// share one signature and one stream message. Otherwise each packet of writes has its own signature.
    ///
    /// This costs all nodes much less CPU time. But no node routes around a lost stream message, so its writes arrive only with
    /// the next comparison, and only on a stream. Use it for many writes, after [`Node::probe_streams`] has succeeded.
    pub fn send_in_bulk(&mut self, now: Now, network: &Name) {
        self.sign_waiting_in(network, BULK_ROOM);
        self.flush_outbox(now);
    }

    /// Sends a large stream message without any effect to the peers of a network, at most 64. Returns the number of these peers.
    /// If the transport delivers all of the messages, it can probably carry bulk writes too.
    pub fn probe_streams(&mut self, network: &Name) -> usize {
        let padding = Batch::padding(Writer::first_of(self.id, Lifetime::Owner), PROBE_BYTES);
        let message = wire::encode_push(network, None, &codec::encode(&padding));
        let peers = self.targets(network);
        for peer in peers.iter().take(MAX_PROBES) {
            self.send_on_stream(*peer, message.clone());
        }
        peers.len().min(MAX_PROBES)
    }

    /// The bytes of a packet that are left for the writes of a push.
    pub(super) fn packet_room(&self, network: &Name) -> usize {
        self.gossip.max_frame().saturating_sub(wire::push_overhead(network))
    }

    /// Sends the waiting writes if they fill a packet, or if nothing was sent a moment ago.
    pub(super) fn flush_when_due(&mut self, now: Now) {
        let Outbox { waiting, bytes, last, open_at, .. } = &self.outbox;
        let Some(first) = waiting.first() else { return };
        let overhead =
            wire::push_overhead(&first.network) + BatchBuilder::overhead(&first.write.entry);
        let signature = if self.signing.is_on() { MANIFEST_COST } else { 0 };
        let full = overhead + signature + bytes + last > self.gossip.max_frame();
        if now.mono >= *open_at || full {
            self.flush_outbox(now);
        } else {
            self.timers.set(*open_at, Timer::Flush);
        }
    }

    /// Sends the waiting writes, grouped by destination. Writes of other networks wait while the
    /// cluster network is not in sync, because the attachments of other nodes are not known yet.
    pub(super) fn flush_outbox(&mut self, now: Now) {
        self.sign_waiting();
        let mut routes: BTreeMap<Route, Vec<Unpacked>> = BTreeMap::new();
        let oriented = self.is_synced(&self.cluster_name);
        self.outbox.bytes = 0;
        self.outbox.open_at = now.mono + GATHER;
        for out in core::mem::take(&mut self.outbox.waiting) {
            if !oriented && out.network != self.cluster_name {
                if self.outbox.early.len() < MAX_EARLY {
                    self.outbox.early.push(out);
                }
                continue;
            }
            let route = (out.network, out.span, out.except);
            routes.entry(route).or_default().push(out.write);
        }
        for ((name, span, except), writes) in routes {
            let targets = self.targets(&name);
            let others: Vec<NodeId>;
            let members: &[NodeId] = match except {
                None => &targets,
                Some(lost) => {
                    others = targets.iter().copied().filter(|node| *node != lost).collect();
                    &others
                }
            };
            let trusted = |node| self.is_trusted(node);
            let hops = relay::split(span, members, self.id, self.config.fanout, trusted);
            if !hops.is_empty() {
                self.send_along(now, &name, &writes, &hops);
            }
        }
    }

    /// Whether a node can be relied on to forward writes.
    pub(super) fn is_trusted(&self, node: NodeId) -> bool {
        self.presences.state(node) == super::MemberState::Alive && self.gossip.is_responsive(node)
    }

    /// Sends writes to some nodes, each with the span that it has to forward them to.
    pub(super) fn send_along(&mut self, now: Now, name: &Name, writes: &[Unpacked], hops: &[Hop]) {
        let room = self.packet_room(name);
        for batch in batches(writes, room) {
            let bytes = codec::encode(&batch);
            for hop in hops {
                let message = wire::encode_push(name, hop.rest, &bytes);
                if bytes.len() <= room {
                    self.send_bytes(now, hop.to, message, true);
                } else {
                    self.send_on_stream(hop.to, message);
                }
            }
        }
    }

    /// Handles a push, and forwards all of its writes to its span. Even writes that this node knew
    /// already (by comparing, or from another peer) may be new there. A repeated push is not forwarded
    /// again.
    pub(super) fn handle_push(&mut self, now: Now, from: NodeId, push: Push, channel: Channel) {
        let checked = self.unpack(now, Some(from), &push.network, push.batch);
        let Some(Checked { network: name, rows, .. }) = checked else { return };
        let is_bulk = channel == Channel::Stream && rows.len() > 1;
        if is_bulk && let Some(network) = self.networks.get_mut(&name) {
            network.gaps_wait_until = now.mono + BULK_LAG;
        }
        if let Some(span) = push.span
            && self.relayed_pushes.is_first((from, &name, span), &rows)
        {
            self.stats.entries_relayed += u64::try_from(rows.len()).unwrap_or(0);
            for row in &rows {
                self.outbox.push(Outgoing::news(Arc::clone(&name), span, row.clone()));
            }
        }
        self.handle_rows(now, from, &name, rows);
    }

    /// Handles a frame that a peer did not confirm in time: another node tries to reach that peer, and
    /// others take over the span that it should have forwarded to.
    pub(super) fn route_around(&mut self, now: Now, to: NodeId, frame: &[u8]) {
        let Ok(Message::Push(push)) = wire::decode(frame) else { return };
        // This was the second path to that peer already.
        if push.span == Some(Span::only(to)) {
            return;
        }
        self.hand_over(now, to, &push);
        let Some(span) = push.span else { return };
        let checked = self.unpack(now, None, &push.network, push.batch);
        let Some(Checked { network: name, rows, .. }) = checked else { return };
        self.stats.takeovers += 1;
        for write in rows {
            let (network, except) = (Arc::clone(&name), Some(to));
            self.outbox.push(Outgoing { network, span, except, write });
        }
    }

    /// Asks another node to deliver a push to a peer: only the path from here may be broken.
    fn hand_over(&mut self, now: Now, to: NodeId, push: &Push) {
        let targets = self.targets(&push.network);
        let others = targets.iter().copied().filter(|node| *node != to && self.is_trusted(*node));
        let others: Vec<NodeId> = others.collect();
        let Some(other) = self.pick(&others) else { return };
        self.stats.takeovers += 1;
        let message =
            wire::encode_push(&push.network, Some(Span::only(to)), &codec::encode(&push.batch));
        self.send_bytes(now, other, message, true);
    }
}

/// Packs writes into batches. Those of one manifest stay together, as their writer has packed them; unsigned ones fill frames. A
/// write that is too large gets a batch of its own.
fn batches(writes: &[Unpacked], room: usize) -> Vec<Batch> {
    let new = |room| BatchBuilder::new(room).including(Include::WithoutKeys);
    let (mut batches, mut signed) = (Vec::new(), BTreeMap::new());
    let mut unsigned = new(room);
    let mut seen = BTreeSet::new();
    for Unpacked { entry, age } in writes {
        if let Some(manifest) = entry.manifest() {
            // Two peers may have asked for the same within a millisecond.
            if !seen.insert(entry.leaf()) {
                continue;
            }
            let at =
                *signed.entry((manifest.signature, manifest.leaves.len())).or_insert(batches.len());
            if at == batches.len() {
                batches.push(new(usize::MAX));
            }
            batches.get_mut(at).map(|batch| batch.add(entry, *age));
        } else if BatchBuilder::cost_alone(entry) > room {
            let mut alone = new(room);
            alone.add(entry, *age);
            batches.push(alone);
        } else if !unsigned.add(entry, *age) {
            batches.push(core::mem::replace(&mut unsigned, new(room)));
            unsigned.add(entry, *age);
        }
    }
    batches.extend(Some(unsigned).filter(|batch| !batch.is_empty()));
    batches.into_iter().map(BatchBuilder::finish).collect()
}
