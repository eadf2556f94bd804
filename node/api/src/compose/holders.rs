//! Ranks the [`Instance`]s of a service. The first is the *holder*, and has the service's names. An instance of another
//! host, or for a label of another project, is a *copy*.

use std::collections::BTreeSet;

use super::{Choice, Instance, InstanceKind, InstanceOrigin, OnHost, Projects};

type Row = OnHost<Instance>;

impl Row {
    /// Whether two instances of a service must not both have its names.
    pub fn is_rival_of(&self, other: &Self) -> bool {
        match self.record.kind {
            InstanceKind::Data => self.host_id != other.host_id,
            InstanceKind::Label => self.record.cluster_project() != other.record.cluster_project(),
        }
    }

    fn position(&self) -> (i64, &str, &str) {
        (self.record.rank, &self.host_id, &self.record.project)
    }

    /// Whether this instance keeps the names that it had before its upgrade, because nobody has chosen `first`.
    fn is_tolerated_by(&self, first: &Self) -> bool {
        self.record.origin == InstanceOrigin::Upgrade
            && first.record.origin != InstanceOrigin::EarlierRelease
            && !first.record.is_promoted()
    }
}

impl Projects {
    /// The instances of both kinds.
    pub fn all_instances(&self) -> impl Iterator<Item = &Row> + Clone {
        self.instances.iter().chain(&self.label_uses)
    }

    /// The stored record of a local instance.
    pub fn own_instance(&self, local: &Instance) -> Option<&Row> {
        self.all_instances().filter(|it| it.is_self).find(|it| {
            let Instance { kind, project, service, .. } = &it.record;
            (*kind, project, service) == (local.kind, &local.project, &local.service)
        })
    }

    /// The recorded instances of the same service on the same networks, starting with the holder.
    pub fn ranking(&self, of: &Instance) -> Vec<&Row> {
        let mut all: Vec<_> =
            self.all_instances().filter(|it| it.record.competes_with(of)).collect();
        all.sort_unstable_by_key(|it| it.position());
        all
    }

    /// If an instance is a copy, the holder.
    pub fn holder_over(&self, of: &Row) -> Option<&Row> {
        let first = *self.ranking(&of.record).first()?;
        self.excludes(first, of).then_some(first)
    }

    /// Whether `first` keeps the names of their service from `other`.
    pub fn excludes(&self, first: &Row, other: &Row) -> bool {
        self.precedes(first, other) && !other.is_tolerated_by(first)
    }

    fn precedes(&self, first: &Row, other: &Row) -> bool {
        first.position() < other.position()
            && first.is_rival_of(other)
            && !self.choice(&other.record).allows_copies
    }

    /// Whether the names of a service lead to this instance, and to no rival.
    pub fn is_only_holder(&self, instance: &Row) -> bool {
        let ranking = self.ranking(&instance.record);
        ranking.first() == Some(&instance)
            && !self.choice(&instance.record).allows_copies
            && ranking.iter().all(|it| !it.is_rival_of(instance) || !it.is_tolerated_by(instance))
    }

    /// The other hosts' instances that alone have the names of a project's services.
    pub fn remote_holders(&self, project: &str) -> impl Iterator<Item = &Row> {
        let others = self.instances.iter().filter(|it| !it.is_self);
        let others = others.filter(move |it| it.record.cluster_project() == project);
        others.filter(|it| self.is_only_holder(it))
    }

    /// Each copy of a service, paired with the holder.
    pub fn copies(&self) -> impl Iterator<Item = (&Row, &Row)> {
        let present = self.all_instances().filter(|it| !it.is_expired);
        present.filter_map(|copy| Some((copy, self.holder_over(copy)?)))
    }

    /// Each instance that shares the names with a rival because both predate the upgrade, paired with that rival.
    pub fn undecided(&self) -> impl Iterator<Item = (&Row, &Row)> {
        let present = |it: &&Row| !it.is_expired && !it.record.is_removed;
        let tolerated = self.all_instances().filter(|it| it.record.predates_rule());
        tolerated.filter(present).filter_map(move |it| {
            let mut answering = self.ranking(&it.record).into_iter().filter(present);
            let first = answering.find(|it| self.holder_over(it).is_none())?;
            (self.precedes(first, it) && self.holder_over(it).is_none()).then_some((it, first))
        })
    }

    /// The latest choice for a service. Without times, copies are allowed if any host allows them. Two rows with the
    /// same time differ only if release 0.4.0 has changed one, and then the safer choice wins.
    pub fn choice(&self, of: &Instance) -> Choice {
        let projects = self.participants.iter().map(|it| &it.record);
        let projects = projects
            .filter(|it| of.kind == InstanceKind::Data && it.project == of.cluster_project());
        let instances = self.all_instances().map(|it| &it.record);
        let instances = instances.filter(|it| it.competes_with(of) || it.competes_by_name_with(of));
        let choices =
            projects.map(|it| it.choice(&of.service)).chain(instances.map(|it| it.choice));
        choices.max_by_key(|it| (it.at_us, it.allows_copies == (it.at_us == 0))).unwrap_or_default()
    }

    /// The record that a local container needs, which continues the stored record.
    ///
    /// A new instance comes after all known instances, whatever the clocks say. The time only decides between hosts that
    /// could not reach each other. An instance that moves to the network of another holder counts as new.
    pub fn continued(&self, local: &Instance, now_us: i64) -> Row {
        let stored = self.own_instance(local);
        let mut record = self.with_project_networks(local);
        let others = || self.all_instances().filter(|it| Some(*it) != stored).map(|it| &it.record);
        if let Some(Row { record: stored, .. }) = stored {
            // A network that was created again has a new ID, which the other hosts' records may lack.
            for other in others().filter(|it| it.competes_by_name_with(local)) {
                // The loser of a promotion drops the networks that it doesn't use, so the winner can't rely on them.
                let is_winner = stored.is_promoted() && stored.rank < other.rank;
                if is_winner || !other.competes_with(&record) {
                    record.networks.extend(&other.networks & &stored.networks);
                }
            }
            (record.origin, record.choice) = (stored.origin, stored.choice);
        }
        let rivals: Vec<_> = others().filter(|it| it.competes_with(&record)).collect();
        let kept = stored.map(|it| &it.record).filter(|stored| {
            stored.is_promoted()
                || rivals.is_empty()
                || rivals.iter().any(|it| it.competes_with(stored))
        });
        let next = rivals.iter().map(|it| it.rank.saturating_add(1)).fold(now_us, i64::max);
        record.rank = kept.map_or(next, |it| it.rank);
        let host_id = stored.map_or_default(|it| it.host_id.clone());
        Row { host_id, is_self: true, record, ..Row::default() }
    }

    /// A local instance with all networks that this host uses for its project. An update that moves the service to a new
    /// network thereby leaves the names with their host.
    pub fn with_project_networks(&self, local: &Instance) -> Instance {
        let mut local = local.clone();
        let own = self.own(&local.project).filter(|_| local.kind == InstanceKind::Data);
        local.networks.extend(own.into_iter().flat_map(|it| it.networks.clone()));
        local
    }

    /// If a local instance is a copy, the names that lead to it nevertheless. They never include the name of the service.
    /// With data, they are the names that all earlier instances are known not to have.
    pub fn names_of_copy(&self, local: &Instance) -> Option<BTreeSet<String>> {
        let own = self.continued(local, i64::MAX);
        self.holder_over(&own)?;
        let mut earlier = self.ranking(&own.record);
        earlier.retain(|it| local.kind == InstanceKind::Data && self.precedes(it, &own));
        let is_free = |name: &&String| {
            !name.eq_ignore_ascii_case(&local.service)
                && earlier
                    .iter()
                    .all(|it| it.record.names.as_ref().is_some_and(|all| !all.contains(*name)))
        };
        Some(local.names.iter().flatten().filter(is_free).cloned().collect())
    }

    /// Restores the rank of each holder that lost its record before it had learned of a copy, as after `down` or a restore.
    pub fn restore_originals(&mut self) {
        for original in
            self.instances.iter().filter_map(|it| self.lost_original(it)).collect::<Vec<_>>()
        {
            self.instances.retain(|it| {
                it.host_id != original.host_id || it.record.key() != original.record.key()
            });
            self.instances.push(original);
        }
    }

    fn lost_original(&self, copy: &Row) -> Option<Row> {
        let (of, (id, rank)) = (&copy.record, copy.record.original.clone()?);
        let ranking = self.ranking(of);
        if copy.is_expired || self.choice(of).allows_copies || rank >= ranking.first()?.record.rank
        {
            return None;
        }
        // `original` is set. The host clears it, and thereby stores the rank, which must outlast the copy's expiry.
        let original = of.original.clone();
        if let Some(again) = ranking.into_iter().find(|it| it.host_id == id) {
            let record = Instance { rank, has_copy: true, original, ..again.record.clone() };
            return Some(Row { record, ..again.clone() });
        }
        let user = self
            .participants
            .iter()
            .find(|it| it.host_id == id && it.record.project == of.project)
            .filter(|it| !it.record.networks.is_disjoint(&of.networks))?;
        let OnHost { host_id, host, is_self, is_expired, is_lost, .. } = user.clone();
        let (is_lasting, volumes, names) = (false, None, None);
        let record = Instance { rank, has_copy: true, is_lasting, volumes, names, ..of.clone() };
        Some(Row { host_id, host, is_self, is_expired, is_lost, record })
    }
}

#[cfg(test)]
mod tests;
