//! Finds the services of a Compose project that can't be moved to another host freely. Its only I/O is to look up the
//! mounted paths.

mod files;
mod ties;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

pub(super) use self::{
    files::data_mounts,
    ties::{Kind, Tie},
};
use super::model::Project;

/// The maximum number of reasons that are printed for a group of services.
const MAX_REASONS: usize = 3;

#[derive(Debug, Default, Serialize)]
pub(super) struct Placement {
    pub(super) together: Vec<Group>,
    /// The services in the host's network namespace.
    pub(super) host_access: Vec<String>,
    pub(super) docker_socket: Vec<String>,
    /// The services that use containers outside the project, each with the names of those containers.
    pub(super) beside_containers: BTreeMap<String, BTreeSet<String>>,
    /// The services that are in none of the other lists.
    pub(super) separate: Vec<String>,
    /// The groups that no placement may divide.
    #[serde(skip)]
    pub(super) indivisible: Vec<Group>,
    /// The ties between those groups. An existing placement may break them, but a new placement may not.
    #[serde(skip)]
    pub(super) inferred: Vec<Tie>,
}

/// Services that must run on one host.
#[derive(Debug, Default, Serialize)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) reasons: BTreeSet<String>,
    #[serde(skip)]
    pub(super) kinds: BTreeSet<Kind>,
}

impl Group {
    pub(super) fn summary(&self) -> String {
        let mut reasons: Vec<_> =
            self.reasons.iter().take(MAX_REASONS).map(String::as_str).collect();
        reasons.extend((self.reasons.len() > MAX_REASONS).then_some("and more"));
        reasons.join(", ")
    }
}

impl Placement {
    /// `local_networks` has the keys of the networks that don't span hosts. If the project `is_ordered`, a job can run
    /// on another host than the services that wait for it.
    pub(super) fn of(project: &Project, local_networks: &[&String], is_ordered: bool) -> Self {
        let (references, beside_containers) = ties::references(project);
        let declared =
            [references, files::same_mounts(project), ties::networks(project, local_networks)]
                .concat();
        let indivisible = groups(&declared);
        let group_of: BTreeMap<_, _> = (indivisible.iter().enumerate())
            .flat_map(|(index, group)| group.services.iter().map(move |it| (it, index)))
            .collect();
        let mut inferred = [
            files::same_files(project),
            ties::images(project),
            ties::localhost(project),
            ties::jobs(project),
        ]
        .concat();
        let mut pairs = BTreeSet::new();
        // Two services that use the same files find each other, and one reason is enough.
        inferred.retain(|it| {
            !matches!(it.kind, Kind::Engine | Kind::Files)
                || pairs.insert(BTreeSet::from([it.service.clone(), it.needs.clone()]))
        });
        inferred.retain(|it| {
            group_of.get(&it.service).is_none_or(|own| group_of.get(&it.needs) != Some(own))
        });
        let binding = inferred.iter().filter(|it| !(is_ordered && it.kind == Kind::Job));
        let together = groups(declared.iter().chain(binding));
        let tied: BTreeSet<_> = together.iter().flat_map(|it| &it.services).collect();
        let mut placement = Self::default();
        for (name, service) in &project.services {
            let is_on_host = service.is_in_host_mode();
            let has_socket =
                service.use_api_socket || service.volumes.iter().any(files::is_docker_socket);
            let is_bound = tied.contains(name) || beside_containers.contains_key(name);
            placement.host_access.extend(is_on_host.then(|| name.clone()));
            placement.docker_socket.extend(has_socket.then(|| name.clone()));
            placement
                .separate
                .extend((!is_on_host && !has_socket && !is_bound).then(|| name.clone()));
        }
        Self { together, beside_containers, indivisible, inferred, ..placement }
    }
}

/// The services that ties connect directly or through other services, in alphabetical order.
fn groups<'a>(ties: impl IntoIterator<Item = &'a Tie>) -> Vec<Group> {
    let mut unvisited = BTreeMap::<_, Vec<_>>::new();
    for tie in ties {
        unvisited.entry(&tie.service).or_default().push((&tie.needs, tie));
        unvisited.entry(&tie.needs).or_default().push((&tie.service, tie));
    }
    let mut groups = Vec::new();
    while let Some((first, mut pending)) = unvisited.pop_first() {
        let mut group = Group { services: [first.clone()].into(), ..Group::default() };
        while let Some((name, tie)) = pending.pop() {
            group.services.insert(name.clone());
            group.reasons.insert(tie.reason.clone());
            group.kinds.insert(tie.kind);
            pending.extend(unvisited.remove(name).unwrap_or_default());
        }
        groups.push(group);
    }
    groups
}
