//! Decides which rows this host needs for its containers.

use alloc::{collections::BTreeMap, vec::Vec};

use netnode_api::compose::{Instance, Projects};

use super::Write;
use crate::ids::HostId;

/// A container of a Compose service that keeps data on this host.
#[derive(Clone, Debug)]
pub struct DataContainer {
    /// The project, service and networks. The other fields are not set.
    pub instance: Instance,
    /// Whether the container is running or paused.
    pub is_running: bool,
}

/// The writes that bring this host's rows up to date.
pub fn record(
    projects: &Projects,
    own: &HostId,
    containers: &[DataContainer],
    now_us: i64,
) -> Vec<Write> {
    let key = |it: &Instance| (it.project.clone(), it.service.clone());
    let stored = projects.instances.iter().filter(|it| it.is_self);
    let stored: BTreeMap<_, _> = stored.map(|it| (key(&it.record), &it.record)).collect();
    let mut wanted = BTreeMap::new();
    for DataContainer { instance, is_running } in containers {
        let recorded = stored.get(&key(instance)).copied();
        if *is_running && !instance.networks.is_empty() {
            let rank = projects.rank(instance, now_us);
            wanted.insert(key(instance), Instance { rank, ..instance.clone() });
        } else if let Some(row) =
            recorded.filter(|row| !is_running || projects.own(&row.project).is_some())
        {
            // The row lasts while the container exists, even if a prune has removed the container's network.
            wanted.entry(key(row)).or_insert_with(|| row.clone());
        }
    }
    // `docker compose down` and `up` must not switch the clients to a forgotten copy. A copy that appears only after
    // the container's removal is a move, and gets the names.
    let copied = projects.copies().filter(|(_, first)| first.is_self);
    let copied: BTreeMap<_, _> = copied.map(|(_, it)| (key(&it.record), &it.record)).collect();
    for row in copied.values().filter(|it| it.has_copy && projects.own(&it.project).is_some()) {
        wanted.entry(key(row)).or_insert_with(|| (*row).clone());
    }
    for (key, row) in &mut wanted {
        row.has_copy = copied.contains_key(key);
        let first = projects.ranking(row).first().copied().filter(|it| !it.is_self);
        row.original = first.map(|it| (it.host_id.clone(), it.record.rank));
    }
    let gone = stored.iter().filter(|(key, _)| !wanted.contains_key(key));
    let mut writes: Vec<_> =
        gone.map(|(_, row)| Write::EraseInstance(own.clone(), (*row).clone())).collect();
    let changed = wanted.into_iter().filter(|(key, row)| stored.get(key) != Some(&row));
    writes.extend(changed.map(|(_, row)| Write::Instance(own.clone(), row)));
    writes.extend(adopt_choices(projects, own));
    writes
}

/// Copies the latest `promote` or `allow-copies` into this host's rows, so that it outlasts the host where it ran, and
/// holds after a rollback.
fn adopt_choices(projects: &Projects, own: &HostId) -> impl Iterator<Item = Write> {
    projects.participants.iter().filter(|it| it.is_self).filter_map(|it| {
        let mut record = it.record.clone();
        for service in it.record.services.keys() {
            let latest = projects.choice(&record.project, service);
            if latest.at_us > record.choice(service).at_us {
                record.set_choice(service, latest);
            }
        }
        (record != it.record).then(|| Write::Participation(own.clone(), record))
    })
}
