//! Decides which rows this host needs for its containers.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::cmp::Reverse;

use netnode_api::compose::{Instance, InstanceKey, InstanceOrigin, OnHost, Projects};

use super::Write;
use crate::ids::HostId;

/// The number of removed containers outside Compose whose records a host keeps. Jobs can have a new name in each run.
pub(super) const MAX_REMOVED_CONTAINERS: usize = 64;
/// How long rivals that all have neither a container nor data keep their rows, in case updaters recreate them at once.
pub const RECREATION_TIMEOUT_US: i64 = 60_000_000;

/// How far a container has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// The container has never run.
    New,
    /// The container is running or paused.
    Running,
    /// The container has run before.
    Stopped,
}

/// A container of a service that must have a single holder.
#[derive(Clone, Debug)]
pub struct DataContainer {
    /// The facts about the container. The rank and the facts about other hosts are not set.
    pub instance: Instance,
    /// The container's state.
    pub activity: Activity,
}

/// This host's part of the input to [`record`].
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The host.
    pub id: HostId,
    /// The containers, running or not.
    pub containers: Vec<DataContainer>,
    /// The services whose containers have been [admitted](super::admit), and may not be listed as running yet.
    pub starting: BTreeSet<InstanceKey>,
    /// The services whose volumes are gone, or that now run without data.
    pub released: BTreeSet<InstanceKey>,
}

/// The writes that bring this host's rows up to date.
pub fn record(projects: &Projects, host: &Host, now_us: i64) -> Vec<Write> {
    let stored = projects.all_instances().filter(|it| it.is_self);
    let stored: BTreeMap<_, _> = stored.map(|it| (it.record.key(), it)).collect();
    let mut services: BTreeMap<_, Vec<_>> =
        stored.keys().map(|it| (it.clone(), [].into())).collect();
    for container in &host.containers {
        services.entry(container.instance.key()).or_default().push(container);
    }
    let mut wanted = BTreeMap::new();
    for (key, containers) in services {
        let stored = stored.get(&key).copied();
        let row = match (of_active(projects, &containers, stored.is_some(), now_us), stored) {
            (None, Some(stored)) if host.starting.contains(&key) => {
                wanted.insert(key, stored.record.clone());
                continue;
            }
            (None, Some(stored)) => {
                of_idle(projects, stored, (&containers, host.released.contains(&key)), now_us)
            }
            (row, _) => row,
        };
        let Some(record) = row else { continue };
        let own = OnHost { host_id: (*host.id).into(), record, ..OnHost::default() };
        wanted.insert(key, with_other_hosts(projects, own));
    }
    forget_oldest_removed(&mut wanted);
    let mut writes = Vec::new();
    for (_, OnHost { record, .. }) in stored.iter().filter(|(key, _)| !wanted.contains_key(*key)) {
        // The command goes first. Left behind, it would apply to the host's next instance.
        if record.choice.at_us != 0 {
            writes.push(Write::EraseDecision(host.id.clone(), record.into()));
        }
        writes.push(Write::EraseInstance(host.id.clone(), record.clone()));
    }
    wanted.retain(|key, row| stored.get(key).is_none_or(|it| it.record != *row));
    writes.extend(wanted.into_values().map(|row| Write::Instance(host.id.clone(), row)));
    writes.extend(adopt_choices(projects, &host.id));
    writes
}

/// The row of a service with a running container. The upgrade also records the stopped containers.
fn of_active(
    projects: &Projects,
    containers: &[&DataContainer],
    is_recorded: bool,
    now_us: i64,
) -> Option<Instance> {
    let active = containers.iter().filter(|it| match it.activity {
        Activity::New => false,
        Activity::Running => true,
        Activity::Stopped => !is_recorded && it.instance.predates_rule(),
    });
    let active = active.map(|it| it.instance.clone()).filter(|it| !it.networks.is_empty());
    let merged = active.reduce(|mut all, replica| {
        all.networks.extend(replica.networks);
        all.network_names.extend(replica.network_names);
        all.is_lasting |= replica.is_lasting;
        all.volumes = all.volumes.zip(replica.volumes).map(|(own, other)| &own | &other);
        all.names = all.names.zip(replica.names).map(|(own, other)| &own | &other);
        all
    })?;
    Some(having_run(projects.continued(&merged, now_us).record))
}

fn having_run(mut row: Instance) -> Instance {
    if row.origin == InstanceOrigin::Starting {
        row.origin = InstanceOrigin::Start;
    }
    row
}

/// The row of a service that doesn't run on a cluster network, if the host still needs the row.
fn of_idle(
    projects: &Projects,
    stored: &OnHost<Instance>,
    (containers, is_released): (&[&DataContainer], bool),
    now_us: i64,
) -> Option<Instance> {
    let mut row = on_present_networks(projects, &stored.record, now_us);
    if let Some(it) = containers.iter().find(|it| it.activity != Activity::New) {
        // The row lasts while the container exists, even if a prune has removed the container's network.
        (row.is_lasting, row.volumes) = (it.instance.is_lasting, it.instance.volumes.clone());
        return Some(having_run(Instance { is_removed: false, removed_us: 0, ..row }));
    }
    if !row.is_removed {
        (row.is_removed, row.removed_us) = (true, now_us);
    }
    // A failed start leaves its container behind. A container that has gone may have written data before any review.
    let has_failed = row.origin == InstanceOrigin::Starting && !containers.is_empty();
    row.is_lasting &= !is_released && !has_failed;
    if row.is_lasting {
        row = having_run(row);
    }
    let own = OnHost { record: row, ..stored.clone() };
    let is_recreated = !containers.is_empty() && own.record.origin != InstanceOrigin::Starting;
    let is_kept = match projects.holder_over(&own) {
        // An updater must be able to recreate a copy from before the upgrade.
        Some(holder) => own.record.predates_rule() && !holder.record.is_promoted() && !is_released,
        None => own.record.is_lasting || is_recreated || is_contested(projects, &own, now_us),
    };
    is_kept.then_some(own.record)
}

/// Whether a holder without data needs its row, because a choice or another host's data would otherwise take effect. A copy
/// counts only if the holder already knew it, and a copy that appears later is a move.
fn is_contested(projects: &Projects, own: &OnHost<Instance>, now_us: i64) -> bool {
    let row = &own.record;
    let is_chosen = row.is_promoted() || row.origin == InstanceOrigin::Upgrade;
    let is_recent = |it: &Instance| now_us.saturating_sub(it.removed_us) < RECREATION_TIMEOUT_US;
    // A rival from before the upgrade is no copy, but it would exclude this host's next container.
    let is_waiting = |rival: &Instance| {
        (is_chosen
            || (rival.origin == InstanceOrigin::Upgrade && row.origin != InstanceOrigin::Starting))
            && (rival.is_present() || is_recent(rival) || is_recent(row))
    };
    (row.choice.allows_copies && projects.choice(row).allows_copies)
        || projects.ranking(row).iter().any(|it| it.is_rival_of(own) && is_waiting(&it.record))
        || (row.has_copy && has_copy(projects, own))
}

fn has_copy(projects: &Projects, own: &OnHost<Instance>) -> bool {
    let ranking = projects.ranking(&own.record);
    let mut others = ranking.iter().filter(|it| !it.is_expired && it.record.is_present());
    projects.holder_over(own).is_none() && others.any(|it| projects.excludes(own, it))
}

/// A stored row with the project's present networks. If those have replaced all of its networks, only the holder of lasting
/// data follows.
fn on_present_networks(projects: &Projects, row: &Instance, now_us: i64) -> Instance {
    match projects.own(&row.project) {
        Some(_) if row.networks.iter().any(|id| projects.takes_part(id)) => {
            projects.with_project_networks(row)
        }
        Some(own) if row.is_lasting && row.original.is_none() && !own.networks.is_empty() => {
            let moved = Instance { networks: own.networks.clone(), ..row.clone() };
            projects.continued(&moved, now_us).record
        }
        _ => row.clone(),
    }
}

/// Adds the facts that must survive the loss of another host's row.
fn with_other_hosts(projects: &Projects, own: OnHost<Instance>) -> Instance {
    let (has_copy, choice) = (has_copy(projects, &own), projects.choice(&own.record));
    let ranking = projects.ranking(&own.record);
    let first = ranking.first().filter(|it| !it.is_self && it.record.rank <= own.record.rank);
    let original = first.map(|it| (it.host_id.clone(), it.record.rank));
    Instance { has_copy, original, choice, ..own.record }
}

fn forget_oldest_removed(rows: &mut BTreeMap<InstanceKey, Instance>) {
    let is_disposable = |it: &&Instance| {
        it.project.is_empty() && it.is_removed && !it.has_copy && it.choice.at_us == 0
    };
    let mut removed: Vec<_> =
        rows.values().filter(is_disposable).map(|it| (Reverse(it.removed_us), it.key())).collect();
    removed.sort_unstable();
    for (_, key) in removed.into_iter().skip(MAX_REMOVED_CONTAINERS) {
        rows.remove(&key);
    }
}

/// Copies the latest `promote` or `allow-copies` into this host's record of the project, where release 0.5.0 reads it.
fn adopt_choices(projects: &Projects, own: &HostId) -> impl Iterator<Item = Write> {
    projects.participants.iter().filter(|it| it.is_self).filter_map(|it| {
        let mut record = it.record.clone();
        for service in it.record.services.keys() {
            let latest = projects.choice(&Instance {
                project: record.project.clone(),
                service: service.clone(),
                networks: record.networks.clone(),
                ..Instance::default()
            });
            if latest.at_us > record.choice(service).at_us {
                record.set_choice(service, latest);
            }
        }
        (record != it.record).then(|| Write::Participation(own.clone(), record))
    })
}
