//! Writing, merging and reading rows.

use alloc::{sync::Arc, vec::Vec};
use core::{ops::Bound, time::Duration};

use netdb_gossip_core::{
    identity::{Generation, Name, NodeId},
    relay::Span,
    time::Now,
};

use super::{
    Node, Operation, Phase, Receipt, Write, WriteError, io::CLUSTER_NETWORK, push::Outgoing,
    timers::Timer,
};
use crate::{
    clock::{Clock, HORIZON, MAX_AHEAD},
    entry::{Entry, Lifetime, MAX_KEY, MAX_VALUE, RowKey},
    records,
    replica::{Change, Replica},
    view::{DeleteReason, Filter, Row},
    wire::Unpacked,
};

impl Node {
    /// Writes one row. It is sent to the peers when the outputs are drained next. Acknowledge a
    /// `Cluster` write to its caller when [`Receipt::commit`] is durable.
    ///
    /// # Errors
    /// See [`WriteError`]; nothing changed then.
    pub fn write(&mut self, now: Now, write: &Write) -> Result<Receipt, WriteError> {
        // No writes under a generation that an earlier run of this node may have used.
        if matches!(self.phase, Phase::Starting { .. } | Phase::Reborn { .. }) {
            return Err(WriteError::Starting);
        }
        if write.table.as_str().starts_with('_') {
            return Err(WriteError::Reserved(write.table.clone()));
        }
        let not_attached = || WriteError::NotAttached(write.network.clone());
        let network = self.networks.get(&write.network).ok_or_else(not_attached)?;
        let row = network.replica.row(&write.table, write.lifetime, &write.key, self.id);
        self.check(write, &network.replica, &row)?;
        self.count_added(write, &row);
        let value = (write.operation != Operation::Delete).then(|| Arc::clone(&write.value));
        let (entry, commit) =
            self.write_row(now, &write.network, row, value, None).ok_or_else(not_attached)?;
        Ok(Receipt { dot: entry.dot, at: entry.at, commit })
    }

    fn check(&self, write: &Write, replica: &Replica, row: &RowKey) -> Result<(), WriteError> {
        if !(1..=MAX_KEY).contains(&write.key.len()) {
            return Err(WriteError::KeyLength(write.key.len()));
        }
        if write.operation != Operation::Delete && write.value.len() > MAX_VALUE {
            return Err(WriteError::ValueTooLarge(write.value.len()));
        }
        let standing = replica.get(row).filter(|entry| !entry.is_tombstone());
        // A row written in an earlier generation is still in view for a while, but does not exist in
        // this one.
        let generation = self.gossip.me().generation;
        let written = standing.filter(|entry| {
            row.lifetime == Lifetime::Cluster || entry.dot.writer.generation == generation
        });
        match write.operation {
            Operation::Create if written.is_some() => return Err(WriteError::Exists),
            Operation::Update | Operation::Delete if standing.is_none() => {
                return Err(WriteError::NotFound);
            }
            Operation::Delete => return Ok(()),
            _ => {}
        }
        let size = row.table.len() + row.key.len() + write.value.len();
        self.check_room(write, replica, (size, standing.map(|entry| entry.size())))
    }

    /// Writes a row of the node's own tables in the cluster network; `None` deletes it.
    pub(super) fn write_record(
        &mut self,
        now: Now,
        table: &str,
        key: &[u8],
        value: Option<Vec<u8>>,
    ) {
        let lifetime = match table {
            records::NODES
            | records::ATTACHMENTS
            | records::VERSIONS
            | records::ADDRESSES
            | records::LEASES => Lifetime::Owner,
            _ => Lifetime::Cluster,
        };
        let Ok(table) = Name::new(table) else { return };
        let row = RowKey::of(&table, lifetime, key, self.id);
        let cluster = Arc::clone(&self.cluster_name);
        let _ = self.write_row(now, &cluster, row, value.map(Arc::from), None);
    }

    /// Makes a write with stamp `at` or a new one, applies it and queues it for the peers. `None` if
    /// the network is not attached.
    pub(super) fn write_row(
        &mut self,
        now: Now,
        name: &Name,
        row: RowKey,
        value: Option<Arc<[u8]>>,
        at: Option<u64>,
    ) -> Option<(Arc<Entry>, Option<u64>)> {
        let cluster_time = self.cluster_time(now);
        let generation = self.gossip.me().generation;
        let lifetime = row.lifetime;
        let network = self.networks.get_mut(name)?;
        let replaces = || network.replica.get(&row).map_or(0, |standing| standing.at);
        let floor = if lifetime == Lifetime::Cluster { replaces() } else { 0 };
        let row = RowKey { table: network.replica.intern(&row.table), ..row };
        let at = at.unwrap_or_else(|| self.clock.tick(cluster_time, floor));
        let dot = network.next_dot(self.id, generation, lifetime);
        let entry = Arc::new(Entry::new(row, dot, at, value));
        // A node trusts its own clock: its write takes effect at once.
        let written = Arc::clone(&entry);
        let applied =
            network.replica.apply_believed(now.mono, cluster_time, written, Duration::ZERO);
        let name = Arc::clone(&network.name);
        let old = applied.change.as_ref().and_then(|change| change.old.as_deref());
        self.sign_later(&name, &entry, old);
        self.compare_written(now, &name);
        let commit = (lifetime == Lifetime::Cluster).then(|| self.disk.next_commit());
        if let Some(change) = applied.change {
            self.row_changed(now, &name, &change, DeleteReason::Deleted);
        }
        let span = Span::all_but(self.id);
        let write = Unpacked { entry: Arc::clone(&entry), age: Duration::ZERO };
        self.outbox.push(Outgoing::news(name, span, write));
        Some((entry, commit))
    }

    /// The writes of this node in a network and `generation`, including tombstones of `Cluster` rows.
    pub(super) fn own_rows(&self, name: &Name, generation: Generation) -> Vec<Arc<Entry>> {
        let Some(network) = self.networks.get(name) else { return Vec::new() };
        let [own, shared] = [Lifetime::Owner, Lifetime::Cluster]
            .map(|lifetime| network.writer(self.id, generation, lifetime));
        let own = network.replica.dots(&own, 0, u64::MAX).filter(|e| !e.is_tombstone());
        own.chain(network.replica.dots(&shared, 0, u64::MAX)).cloned().collect()
    }

    /// Writes these rows again under the current generation.
    pub(super) fn write_again(&mut self, now: Now, name: &Name, rows: Vec<Arc<Entry>>) {
        for entry in rows {
            // `Cluster` rows keep their stamp, so that later writes of other nodes still win.
            let at = (entry.row.lifetime == Lifetime::Cluster).then_some(entry.at);
            let _ = self.write_row(now, name, entry.row.clone(), entry.value.clone(), at);
        }
    }

    /// Merges writes from a peer. Returns whether any was new.
    pub(super) fn handle_rows(
        &mut self,
        now: Now,
        from: NodeId,
        name: &Arc<Name>,
        rows: Vec<Unpacked>,
    ) -> bool {
        let mut fresh = Vec::new();
        let here_us = self.cluster_time(now).0;
        let synced = self.is_synced(name);
        for Unpacked { entry, age } in rows {
            if self.handle_row(now, name, &entry, age) {
                self.stats.entries_fresh += 1;
                if synced {
                    self.stats
                        .arrivals
                        .add(Duration::from_micros(here_us.saturating_sub(entry.at)));
                }
                fresh.push(entry);
            } else {
                self.stats.entries_known += 1;
            }
        }
        let runs = fresh.chunk_by(|one, next| one.dot.writer.node == next.dot.writer.node);
        for entry in runs.filter_map(<[_]>::first) {
            self.expect_replacement(now, name, entry.dot.writer.node);
        }
        if !fresh.is_empty() {
            self.compare_written(now, name);
            self.watch_gaps(now, from, name, &fresh);
        }
        !fresh.is_empty()
    }

    pub(super) fn handle_row(
        &mut self,
        now: Now,
        name: &Arc<Name>,
        entry: &Arc<Entry>,
        age: Duration,
    ) -> bool {
        // Later only a manifest shows that, since anybody can write an unsigned row.
        if entry.dot.writer.node == self.id && !self.signing.is_on() {
            self.notice_own(now, name, &entry.dot);
        }
        let cluster_time = self.cluster_time(now);
        if !self.is_believable(now, entry.dot.writer.generation) {
            self.stats.malformed += 1;
            return false;
        }
        if self.is_outdated(name, &entry.dot.writer) || !self.may_write(&entry.dot.writer) {
            return false;
        }
        if !entry.is_signed() {
            self.note_unsigned(&entry.dot.writer);
        }
        let Some(replica) = self.networks.get(name).map(|n| &n.replica) else { return false };
        let (has_room, is_known) =
            (self.has_room(replica, entry), replica.digest().covers(&entry.dot));
        if has_room && is_known {
            self.handle_known(now, name, entry, age);
            return false;
        }
        let Some(network) = self.networks.get_mut(name) else { return false };
        if !has_room {
            network.refuse(now.mono, entry.dot.writer);
            self.stats.rows_refused += 1;
            return false;
        }
        if entry.row.lifetime == Lifetime::Cluster {
            self.clock.observe(cluster_time, entry.at);
        }
        let age = Clock::tombstone_age(cluster_time, entry, age);
        // The write is in effect on its node: waiting for the time of a wrong clock would hide it here.
        let applied = if Clock::is_ahead(cluster_time + HORIZON, entry.at) {
            network.replica.apply(now.mono, cluster_time, Arc::clone(entry), age)
        } else {
            network.replica.apply_believed(now.mono, cluster_time, Arc::clone(entry), age)
        };
        if applied.refused {
            network.refuse(now.mono, entry.dot.writer);
        }
        if applied.fresh && entry.row.lifetime == Lifetime::Cluster {
            self.unsaved.insert((Arc::clone(name), entry.dot.writer));
        }
        if applied.aside {
            self.watch_aside(now, name);
        }
        if let Some(change) = applied.change {
            self.row_changed(now, name, &change, DeleteReason::Deleted);
        }
        applied.fresh
    }

    /// Handles a write whose dot is known. If the held one says something else, its writer has run twice from one memory or
    /// lies, or an unsigned row was changed on its way. All nodes keep the same of the two.
    fn handle_known(&mut self, now: Now, name: &Arc<Name>, entry: &Arc<Entry>, age: Duration) {
        let (me, cluster_time) = (*self.gossip.me(), self.cluster_time(now));
        let network = self.networks.get_mut(name).filter(|_| self.signing.is_on());
        let Some(network) = network else { return };
        let is_own = entry.dot.writer == network.writer(me.id, me.generation, entry.row.lifetime);
        let rank = |entry: &Entry| (entry.is_signed(), entry.leaf());
        let wins = match network.replica.rival(entry) {
            Some(_) if is_own => return self.take_generation_above(now, me.generation),
            Some(held) => {
                rank(entry) > rank(held) && !Clock::is_ahead(cluster_time + HORIZON, entry.at)
            }
            None => {
                network.replica.was_held_back(entry)
                    && !network.replica.digest().is_abandoned(&entry.dot.writer)
            }
        };
        if wins {
            for change in network.replica.swap(now.mono, Arc::clone(entry), age) {
                self.row_changed(now, name, &change, DeleteReason::Deleted);
            }
        }
    }

    /// Acts on a changed row: disk, the node's own records, watchers.
    pub(super) fn row_changed(
        &mut self,
        now: Now,
        name: &Arc<Name>,
        change: &Change,
        reason: DeleteReason,
    ) {
        self.save_row(now, name, change);
        if change.new.as_ref().is_some_and(|new| new.is_tombstone()) {
            self.schedule_purge(name);
        }
        self.show_change(name, change, reason);
        if name.as_str() == CLUSTER_NETWORK {
            self.record_changed(now, change);
        }
    }

    fn save_row(&mut self, now: Now, name: &Arc<Name>, change: &Change) {
        let cluster_time = self.cluster_time(now);
        let Some(entry) = change.entry().filter(|e| e.row.lifetime == Lifetime::Cluster) else {
            return;
        };
        let Some(network) = self.networks.get(name) else { return };
        self.unsaved.insert((Arc::clone(name), entry.dot.writer));
        match &change.new {
            Some(new) => {
                let age = network.replica.age(now.mono, new);
                self.disk.put_row(name, new, age, cluster_time);
            }
            None => self.disk.remove_row(name, &entry.row),
        }
        self.disk.put_clock(self.clock.last());
        if let Some(old) = &change.old {
            self.release_manifest(name, old);
        }
    }

    /// Removes the manifest of a `Cluster` row from the disk, if that was the last one to need it.
    fn release_manifest(&mut self, name: &Name, gone: &Entry) {
        if let Some((manifest, network)) = gone.manifest().zip(self.networks.get(name))
            && !network.replica.holds_any_of(manifest)
        {
            self.disk.remove_manifest(name, manifest);
        }
    }

    /// Adds the progress of changed writers to the commit that contains their rows.
    pub(super) fn save_writers(&mut self) {
        for (name, writer) in core::mem::take(&mut self.unsaved) {
            let Some(network) = self.networks.get(&name) else { continue };
            let replica = &network.replica;
            if let Some(progress) = replica.digest().progress(&writer) {
                let (contiguous, purged) = (replica.durable(&writer), progress.purged());
                let retired = replica.digest().is_retired(&writer);
                self.disk.put_writer(&name, &writer, contiguous, purged, retired);
                if let Some(latest) = replica.digest().manifest(&writer) {
                    self.disk.put_latest(&name, latest);
                }
            }
        }
    }

    /// Purges tombstones that are due.
    pub(super) fn purge_due(&mut self, now: Now, name: &Arc<Name>) {
        let cluster_time = self.cluster_time(now);
        let Some(network) = self.networks.get_mut(name) else { return };
        for entry in network.replica.purge_at(now.mono, cluster_time) {
            if entry.row.lifetime == Lifetime::Cluster {
                self.disk.remove_row(name, &entry.row);
                self.release_manifest(name, &entry);
                self.unsaved.insert((Arc::clone(name), entry.dot.writer));
            }
        }
        self.schedule_purge(name);
    }

    /// Sets the timer of the next purge.
    pub(super) fn schedule_purge(&mut self, name: &Arc<Name>) {
        if let Some(due) = self.networks.get(name).and_then(|n| n.replica.next_purge()) {
            self.timers.set(due, Timer::Purge(Arc::clone(name)));
        }
    }

    /// Applies set-aside writes whose time has come.
    pub(super) fn release_due(&mut self, now: Now, name: &Arc<Name>) {
        let cluster_time = self.cluster_time(now);
        let Some(network) = self.networks.get_mut(name) else { return };
        for change in network.replica.release_aside(now.mono, cluster_time + HORIZON) {
            self.row_changed(now, name, &change, DeleteReason::Deleted);
        }
        self.watch_aside(now, name);
    }

    /// Sets the timer for the first set-aside write, at most a minute ahead, since cluster time may be
    /// corrected meanwhile.
    fn watch_aside(&mut self, now: Now, name: &Arc<Name>) {
        let Some(network) = self.networks.get(name) else { return };
        if let Some(first) = network.replica.aside().next() {
            let ahead = first.at.saturating_sub(self.cluster_time(now).0);
            let wait = Duration::from_micros(ahead).saturating_sub(HORIZON + MAX_AHEAD);
            self.timers.set(now.mono + wait.min(MAX_AHEAD), Timer::Release(Arc::clone(name)));
        }
    }

    /// All selected rows, sorted by network, table, lifetime, key and owner.
    pub fn rows(&self, filter: &Filter) -> Vec<(Arc<Name>, Row)> {
        self.rows_page(filter, None, usize::MAX)
    }

    /// At most `limit` selected rows after `after`.
    pub fn rows_page(
        &self,
        filter: &Filter,
        after: Option<(&Name, &RowKey)>,
        limit: usize,
    ) -> Vec<(Arc<Name>, Row)> {
        let mut page = Vec::new();
        let first = filter.first();
        for (name, network) in &self.networks {
            if filter.network.as_ref().is_some_and(|wanted| *wanted != **name) {
                continue;
            }
            let start = match after {
                Some((last, _)) if **name < *last => continue,
                Some((last, row)) if **name == *last && first.as_ref().is_none_or(|f| f <= row) => {
                    Bound::Excluded(row)
                }
                _ => first.as_ref().map_or(Bound::Unbounded, Bound::Included),
            };
            let rows = network.replica.rows_from(start);
            for entry in rows.take_while(|entry| !filter.is_past(&entry.row)) {
                if page.len() >= limit {
                    return page;
                }
                if let Some(row) = self.selected(filter, name, entry) {
                    page.push((Arc::clone(name), row));
                }
            }
        }
        page
    }

    /// The row as seen by a reader, if the filter selects it.
    fn selected(&self, filter: &Filter, name: &Name, entry: &Arc<Entry>) -> Option<Row> {
        if entry.is_tombstone() || !filter.selects_row(&entry.row) {
            return None;
        }
        let owner_state = self.owner_state(name, entry)?;
        filter.shows(owner_state).then(|| Row { entry: Arc::clone(entry), owner_state })
    }
}
