//! Decides which networks `netdbctl compose undo` removes.

use alloc::vec::Vec;

use netnode_api::{
    compose::{PROJECT_LABEL, Projects},
    networks::Network,
};

/// The networks that this host gives up with a project.
#[derive(Clone, Debug)]
pub struct Undo<'a> {
    /// The networks to remove from this host's Docker.
    pub from_docker: Vec<&'a Network>,
    /// The networks that no other host uses, as far as this host knows. If the other hosts run `undo` at the same time,
    /// or this host has not synchronised yet, the plugin removes the network later.
    pub from_cluster: Vec<&'a Network>,
}

impl<'a> Undo<'a> {
    /// Networks are also found by their label, so that a second run completes an interrupted one.
    pub fn new(
        project: &str,
        projects: &Projects,
        networks: &'a [Network],
        is_synced: bool,
    ) -> Self {
        let (own, mut rest) = (projects.own(project), projects.clone());
        rest.participants
            .retain(|it| !(it.is_expired || (it.is_self && it.record.project == project)));
        let is_affected = |it: &&Network| {
            let is_labelled = it.labels.get(PROJECT_LABEL).is_some_and(|it| it == project);
            (is_labelled || own.is_some_and(|own| own.networks.contains(&it.id)))
                && !rest.takes_part(&it.id)
        };
        let from_docker: Vec<_> = networks.iter().filter(is_affected).collect();
        let unused =
            from_docker.iter().filter(|it| is_synced && rest.users_of(&it.id).next().is_none());
        Self { from_cluster: unused.copied().collect(), from_docker }
    }
}
