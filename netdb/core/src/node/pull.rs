//! Fetching rows from a peer in chunks, serving such pulls, and asking for missing sequences.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::{mem, time::Duration};

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Now,
};

use super::{
    Node,
    forgeries::Checked,
    network::{PullState, Sync},
    timers::Timer,
};
use crate::{
    entry::{Entry, Lifetime, Writer},
    sync::serve,
    wire::{self, Chunk, Message, Pull, PullWhat, Reached, Want},
};

/// How long a pull waits for its next chunk before it is given up.
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
/// The most ranges or dots in one pull; the next comparison finds the rest.
const MAX_WANTS: usize = 8192;
/// The most writers that one pull may tell of.
const MAX_WRITERS: usize = 1 << 17;
/// The most writers whose gaps are requested at once.
const MAX_GAPS: usize = 64;

impl Node {
    /// Fetches everything if this copy is empty. Returns whether the copy is empty.
    pub(super) fn fetch_all_if_empty(&mut self, now: Now, name: &Name, peer: NodeId) -> bool {
        let own = self.id;
        let Some(network) = self.networks.get(name) else { return true };
        let empty = !self.is_in_sync(network)
            && network.replica.digest().writers().all(|(writer, _)| writer.node == own);
        if empty {
            self.pull(now, peer, name, PullWhat::All(None));
        }
        empty
    }

    /// Requests rows from a peer, unless a pull is running already.
    pub(super) fn pull(&mut self, now: Now, peer: NodeId, name: &Name, mut what: PullWhat) {
        match &mut what {
            PullWhat::Ranges(wants) => wants.truncate(MAX_WANTS),
            PullWhat::Dots(dots) => dots.truncate(MAX_WANTS),
            PullWhat::All(_) => {}
        }
        if self.networks.get(name).is_none_or(|network| network.pull.is_some()) {
            return;
        }
        if *name == *self.cluster_name && self.is_too_young_for(peer) {
            return;
        }
        let all = matches!(what, PullWhat::All(_));
        self.next_pull += 1;
        let id = self.next_pull;
        let message = Message::Pull(Pull { network: name.clone(), id, what });
        // The request opens a stream if the peer may be unable to open one for its answer: the peer is not known as
        // admitted, or a firewall blocks incoming connections.
        let network = self.networks.get_mut(name);
        let timed_out = network.is_some_and(|network| mem::take(&mut network.pull_timed_out));
        let sent = if self.admits(peer) && !timed_out {
            self.send(now, peer, &message)
        } else {
            self.send_on_stream(peer, wire::encode(&message))
        };
        if !sent {
            return;
        }
        let deadline = now.mono + PULL_TIMEOUT;
        if let Some(network) = self.networks.get_mut(name) {
            network.sweep_refusals(now.mono);
            network.pull = Some(PullState {
                id,
                from: peer,
                deadline,
                all,
                copy: None,
                complete: BTreeMap::new(),
                manifests: BTreeMap::new(),
                skipped: BTreeSet::new(),
                has_news: false,
                purged: false,
                doubtful: false,
            });
            self.timers.set(deadline, Timer::Pull(Arc::clone(&network.name)));
        }
    }

    pub(super) fn handle_pull(&mut self, now: Now, from: NodeId, mut pull: Pull) {
        self.sign_waiting();
        let Some(network) = self.networks.get(&pull.network) else { return };
        if self.signing.is_on() && matches!(pull.what, PullWhat::All(None)) {
            pull.what = serve::everything(&network.replica).unwrap_or(pull.what);
        }
        let whole = network.sync == Sync::Whole;
        let chunk = serve::serve(&network.replica, network.copy, whole, now.mono, pull);
        self.stats.chunks_served += 1;
        self.send(now, from, &Message::Chunk(chunk));
    }

    pub(super) fn handle_chunk(&mut self, now: Now, from: NodeId, chunk: Chunk) {
        let Chunk { network, id, copy, batch, complete, synced, purged, more } = chunk;
        let whole = more.is_none();
        // Request the next chunk before processing this one.
        let expected = self.advance_pull(now, from, &network, (id, copy), more);
        let Some(checked) = self.unpack(now, Some(from), &network, batch) else {
            self.drop_pull(now, &network, id);
            return;
        };
        let Checked { network: name, mut rows, manifests, mut skipped } = checked;
        // Admissions first: the rows of their nodes count only with them.
        rows.sort_by_key(|row| row.entry.row.lifetime == Lifetime::Owner);
        let owned =
            rows.split_off(rows.partition_point(|row| row.entry.row.lifetime == Lifetime::Cluster));
        let mut has_news = self.handle_rows(now, from, &name, rows);
        skipped.extend(owned.iter().map(|row| row.entry.dot.writer).filter(|w| !self.may_write(w)));
        has_news |= self.handle_rows(now, from, &name, owned);
        if has_news {
            // Other peers may lack the same rows.
            self.compare_soon(now, &name);
        }
        let Some(network) = self.networks.get_mut(&name).filter(|_| expected) else { return };
        let Some(pull) = network.pull.as_mut() else { return };
        // The first chunk of a full pull in the order of rows says what all of them complete. A repeated first chunk may claim
        // more, but covers rows that were passed already.
        if !pull.all || self.signing.is_on() || pull.complete.is_empty() {
            for Reached { writer, contiguous } in complete {
                let reached = pull.complete.entry(writer).or_default();
                *reached = contiguous.max(*reached);
            }
        }
        for manifest in manifests {
            let latest =
                pull.manifests.entry(manifest.statement.writer).or_insert(Arc::clone(&manifest));
            if manifest.through() > latest.through() {
                *latest = manifest;
            }
        }
        pull.skipped.extend(skipped);
        pull.has_news |= has_news;
        pull.purged |= purged;
        pull.doubtful |= !synced;
        if pull.complete.len().max(pull.manifests.len()).max(pull.skipped.len()) > MAX_WRITERS {
            self.drop_pull(now, &name, id);
        } else if whole {
            self.finish_pull(now, &name);
        }
    }

    /// Whether a chunk belongs to the running pull; if so, requests the rest.
    fn advance_pull(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Name,
        (id, copy): (u64, u64),
        more: Option<PullWhat>,
    ) -> bool {
        let Some(network) = self.networks.get_mut(name) else { return false };
        let Some(pull) = network.pull.as_mut().filter(|p| p.id == id && p.from == from) else {
            return false;
        };
        if *pull.copy.get_or_insert(copy) != copy {
            // The peer started its copy anew meanwhile: the chunks don't fit together.
            self.drop_pull(now, name, id);
            return false;
        }
        pull.deadline = now.mono + PULL_TIMEOUT;
        if let Some(what) = more {
            let network = name.clone();
            self.send(now, from, &Message::Pull(Pull { network, id, what }));
        }
        true
    }

    /// Gives up a pull; the next comparison finds what is still missing.
    fn drop_pull(&mut self, now: Now, name: &Name, id: u64) {
        let Some(network) = self.networks.get_mut(name) else { return };
        if network.pull.take_if(|pull| pull.id == id).is_some() {
            self.plan_compare(name, |schedule, config| {
                schedule.at = now.mono + config.compare_interval / 4;
            });
        }
    }

    /// Handles the end of a pull: the progress that it completes counts from now on.
    fn finish_pull(&mut self, now: Now, name: &Arc<Name>) {
        let pull = self.networks.get_mut(name).and_then(|network| network.pull.take());
        let Some(pull) = pull else { return };
        let (mut nodes, mut refused, mut has_news) = (BTreeSet::new(), false, pull.has_news);
        for (writer, claimed) in &pull.complete {
            if self.is_outdated(name, writer)
                || pull.skipped.contains(writer)
                || !self.may_write(writer)
            {
                continue;
            }
            // If some of the pull's writes were refused, it does not complete their writer.
            if self.networks.get(name).is_some_and(|network| network.refuses(now.mono, writer)) {
                refused = true;
                continue;
            }
            has_news |= self.believe_progress(now, name, &pull, (writer, *claimed));
            nodes.insert(writer.node);
        }
        for node in nodes {
            self.expect_replacement(now, name, node);
        }
        if pull.purged || refused {
            self.compare_held(now, pull.from, name);
        }
        if pull.all && pull.skipped.is_empty() {
            self.agreed(name, !pull.doubtful);
        }
        // A peer that claims writes and brings none must not keep this node asking it alone.
        if has_news || pull.all && pull.skipped.is_empty() || !self.signing.is_on() {
            self.compare_with(now, name, pull.from);
        }
    }

    /// Takes a peer's word that nothing more of a writer is to come up to a sequence, as far as the writer has signed that one.
    /// Returns whether that is news.
    fn believe_progress(
        &mut self,
        now: Now,
        name: &Arc<Name>,
        pull: &PullState,
        (writer, claimed): (&Writer, u64),
    ) -> bool {
        let (me, takes_unsigned) = (*self.gossip.me(), self.takes_unsigned(now, name, writer));
        let Some(network) = self.networks.get_mut(name) else { return false };
        let (digest, manifest) = (network.replica.digest(), pull.manifests.get(writer));
        let signed = manifest.into_iter().chain(digest.manifest(writer)).map(|m| m.through()).max();
        let reached = match signed {
            None if takes_unsigned => claimed,
            signed => claimed.min(signed.unwrap_or(0)),
        };
        // This node knows its current writer best; of its past ones, peers may know more.
        if reached == 0 || *writer == network.writer(me.id, me.generation, writer.lifetime) {
            return false;
        }
        let digest = network.replica.digest_mut();
        let is_news = digest.advance(writer, reached);
        if let Some(manifest) = manifest {
            digest.note_manifest(manifest);
        }
        if writer.lifetime == Lifetime::Cluster {
            self.unsaved.insert((Arc::clone(name), *writer));
        } else if is_news && signed.is_some() {
            self.audit_soon(now, name, *writer);
        } else if is_news {
            self.note_unsigned(writer);
        }
        is_news
    }

    pub(super) fn pull_due(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let Some(PullState { id, deadline, .. }) = network.pull else { return };
        if deadline <= now.mono {
            network.pull_timed_out = true;
            self.drop_pull(now, name, id);
        } else {
            self.timers.set(deadline, Timer::Pull(Arc::clone(name)));
        }
    }

    /// Gives up pulls from a peer that can't be reached on streams, so that others are asked.
    pub(super) fn abandon_pulls(&mut self, now: Now, peer: NodeId) {
        let asked = self.networks.values().filter_map(|network| {
            let pull = network.pull.as_ref().filter(|pull| pull.from == peer)?;
            Some((Arc::clone(&network.name), pull.id))
        });
        for (name, id) in asked.collect::<Vec<_>>() {
            self.drop_pull(now, &name, id);
        }
    }

    /// After writes that arrived beyond a gap: schedules a request for the missing ones to the peer
    /// that sent them.
    pub(super) fn watch_gaps(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Arc<Name>,
        fresh: &[Arc<Entry>],
    ) {
        // Bounded, because a slow peer's round trip says nothing about the others.
        let longest = self.config.gossip.probe_timeout;
        let rtt = self.gossip.rtt(from).unwrap_or_default().min(longest);
        let Some(network) = self.networks.get_mut(name) else { return };
        let digest = network.replica.digest();
        let ahead = |e: &Arc<Entry>| e.dot.sequence > digest.contiguous(&e.dot.writer);
        if network.pull.is_none() && network.gap.is_none() && fresh.iter().any(ahead) {
            // Twice the round trip gives reordered packets time to arrive.
            let at = now.mono + rtt * 2 + self.config.gossip.min_rto;
            network.gap = Some((at, from));
            self.timers.set(at, Timer::Gap(Arc::clone(name)));
        }
    }

    pub(super) fn gap_due(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get_mut(name) else { return };
        let Some((at, from)) = network.gap else { return };
        let at = at.max(network.gaps_wait_until);
        if at > now.mono {
            self.timers.set(at, Timer::Gap(Arc::clone(name)));
            return;
        }
        network.gap = None;
        let digest = network.replica.digest();
        let gap = |(writer, progress): (&_, &crate::digest::Progress)| {
            let (after, through) = progress.first_gap()?;
            Some(Want { writer: *writer, after, through })
        };
        let wants: Vec<Want> = digest.writers().filter_map(gap).take(MAX_GAPS).collect();
        if !wants.is_empty() {
            self.pull(now, from, name, PullWhat::Ranges(wants));
        }
    }
}
