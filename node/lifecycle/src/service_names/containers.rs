//! Decides which rows this host needs for its containers.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use netnode_api::compose::{Instance, Projects};

use super::Write;
use crate::ids::HostId;

/// A container of a Compose service that keeps data on this host.
#[derive(Clone, Debug)]
pub struct DataContainer {
    /// The facts about the container. The rank and the facts about other hosts are not set.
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
    let mut wanted = BTreeMap::<_, Instance>::new();
    for it in containers.iter().filter(|it| it.is_running && !it.instance.networks.is_empty()) {
        let mut row = projects.with_project_networks(&it.instance);
        if let Some(replica) = wanted.remove(&key(&row)) {
            row.networks.extend(replica.networks);
            row.is_lasting |= replica.is_lasting;
            row.names = row.names.zip(replica.names).map(|(own, other)| &own | &other);
        }
        row.rank = projects.rank(&row, now_us);
        wanted.insert(key(&row), row);
    }
    let copied = projects.copies().filter(|(_, first)| first.is_self);
    let copied: BTreeSet<_> = copied.map(|(_, it)| key(&it.record)).collect();
    for (id, row) in &stored {
        let row = &on_present_networks(projects, row, now_us);
        let mut idle =
            containers.iter().map(|it| &it.instance).filter(|it| key(it) == *id).peekable();
        let kept = if idle.peek().is_some() {
            // The row lasts while the container exists, even if a prune has removed the container's network.
            let is_lasting = idle.any(|it| it.is_lasting);
            uses_network(projects, row).then(|| Instance {
                is_lasting,
                is_removed: false,
                ..row.clone()
            })
        } else {
            outlasts_container(projects, row, copied.contains(id))
                .then(|| Instance { is_removed: true, ..row.clone() })
        };
        if let Some(kept) = kept {
            wanted.entry(id.clone()).or_insert(kept);
        }
    }
    for (key, row) in &mut wanted {
        row.has_copy = copied.contains(key);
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

fn uses_network(projects: &Projects, row: &Instance) -> bool {
    row.networks.iter().any(|id| projects.takes_part(id))
}

/// A stored row with the project's present networks. If those have replaced all of its networks, only the holder of lasting
/// data follows. Its row is then ranked as a new row, so that it takes the names from no other host.
fn on_present_networks(projects: &Projects, row: &Instance, now_us: i64) -> Instance {
    match projects.own(&row.project) {
        Some(_) if uses_network(projects, row) => projects.with_project_networks(row),
        Some(own) if row.is_lasting && row.original.is_none() => {
            let moved = Instance { networks: own.networks.clone(), ..row.clone() };
            Instance { rank: projects.rank(&moved, now_us), ..moved }
        }
        _ => row.clone(),
    }
}

/// Whether this host keeps a service's names after `docker compose down` or a prune. It does if the data remains here.
/// Without such data, it keeps them only from a copy that it already knew, and a copy that appears later is a move.
fn outlasts_container(projects: &Projects, row: &Instance, is_copied: bool) -> bool {
    let is_first = projects.ranking(row).first().is_none_or(|it| it.is_self);
    let keeps_data = row.is_lasting && is_first && uses_network(projects, row);
    projects.own(&row.project).is_some() && (keeps_data || (row.has_copy && is_copied))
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

#[cfg(test)]
mod tests {
    use netnode_api::compose::{OnHost, Participation};

    use super::*;

    fn db(rank: i64, is_lasting: bool) -> Instance {
        let (project, service, networks) = ("shop".into(), "db".into(), ["n".into()].into());
        Instance { project, service, networks, rank, is_lasting, ..Instance::default() }
    }

    fn on<T>(host: &str, record: T) -> OnHost<T> {
        let (host_id, is_self) = (host.into(), host == "a");
        OnHost { host_id, host: host.into(), is_self, is_expired: false, record }
    }

    /// The view of host `a`.
    fn projects(takes_part: bool, instances: Vec<OnHost<Instance>>) -> Projects {
        let networks = ["n".into()].into();
        let own = Participation { project: "shop".into(), networks, ..Participation::default() };
        let participants = takes_part.then(|| on("a", own)).into_iter().collect();
        Projects { participants, instances, ..Projects::default() }
    }

    #[test]
    fn only_the_first_host_of_lasting_data_keeps_its_row_without_a_container() {
        for (case, is_lasting, takes_part, other_rank, stays) in [
            ("named volume", true, true, None, true),
            ("a copy appears later", true, true, Some(9), true),
            ("anonymous volume", false, true, None, false),
            ("undo", true, false, None, false),
            ("another host was promoted", true, true, Some(-9), false),
        ] {
            let other = other_rank.map(|rank| on("b", db(rank, true)));
            let rows = [on("a", db(5, is_lasting))].into_iter().chain(other).collect();
            match &record(&projects(takes_part, rows), &"a".into(), &[], 7)[..] {
                [Write::Instance(_, row)] => {
                    assert!(stays && row.is_removed && row.rank == 5, "{case}");
                }
                [Write::EraseInstance(..)] => assert!(!stays, "{case}"),
                other => panic!("{case}: {other:?}"),
            }
        }
    }

    #[test]
    fn a_stopped_container_completes_the_row_of_an_older_release_and_keeps_it_until_undo() {
        let stopped = [DataContainer { instance: db(0, true), is_running: false }];
        let writes = |takes_part| {
            record(&projects(takes_part, [on("a", db(5, false))].into()), &"a".into(), &stopped, 7)
        };
        assert_eq!(writes(true), [Write::Instance("a".into(), db(5, true))]);
        assert_eq!(writes(false), [Write::EraseInstance("a".into(), db(5, false))]);
    }

    #[test]
    fn data_keeps_its_names_on_a_replaced_network_unless_another_host_has_them_there() {
        let old = Instance { networks: ["removed".into()].into(), ..db(1, true) };
        let writes = |other: Option<Instance>| {
            let rows = [on("a", old.clone())].into_iter().chain(other.map(|it| on("b", it)));
            record(&projects(true, rows.collect()), &"a".into(), &[], 7)
        };
        let moved = Instance { is_removed: true, ..db(7, true) };
        assert_eq!(writes(None), [Write::Instance("a".into(), moved)]);
        assert_eq!(writes(Some(db(5, true))), [Write::EraseInstance("a".into(), old.clone())]);
    }

    #[test]
    fn without_a_container_the_holder_follows_a_new_network_but_a_copy_does_not() {
        let mut all = projects(true, [on("a", db(1, true))].into());
        all.participants[0].record.networks.insert("new".into());
        let networks = all.participants[0].record.networks.clone();
        let widened = Instance { networks, is_removed: true, ..db(1, true) };
        assert_eq!(record(&all, &"a".into(), &[], 7), [Write::Instance("a".into(), widened)]);

        let (networks, original) = (["removed".into()].into(), Some(("b".into(), 0)));
        let copy = Instance { networks, original, ..db(1, true) };
        let stopped = [DataContainer { instance: db(0, true), is_running: false }];
        let writes =
            record(&projects(true, [on("a", copy.clone())].into()), &"a".into(), &stopped, 7);
        assert_eq!(writes, [Write::EraseInstance("a".into(), copy)]);
    }

    #[test]
    fn the_row_lists_the_names_of_all_replicas() {
        let replicas = ["db-1", "db-2"].map(|name| DataContainer {
            instance: Instance { names: Some([name.into()].into()), ..db(0, true) },
            is_running: true,
        });
        let names = Some(["db-1", "db-2"].map(Into::into).into());
        assert_eq!(
            record(&projects(true, Vec::new()), &"a".into(), &replicas, 7),
            [Write::Instance("a".into(), Instance { names, ..db(7, true) })]
        );
    }
}
