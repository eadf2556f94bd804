//! Keeps other commands from starting a service, or from giving it to a host, while its move is unfinished.

use std::{collections::BTreeSet, env};

use netnode_api::compose::{Projects, UnfinishedMove};

use crate::failure::Failure;

/// The variable with which an agent marks the commands that it runs for a move.
pub(super) const MOVE_STEP_VARIABLE: &str = "NETNODE_MOVE_STEP";

/// Guards `netdbctl compose up`, whose new files could change the paths that are being copied.
pub(super) fn check_deployment(projects: &Projects, project: &str) -> Result<(), Failure> {
    refuse_if(projects, project, UnfinishedMove::is_blocking)
}

/// Guards `netdbctl compose` and `place`. `services` would run on this host afterwards.
pub(super) fn check_placement(
    projects: &Projects,
    project: &str,
    services: Option<&BTreeSet<String>>,
) -> Result<(), Failure> {
    let own = projects.own_placement(project);
    let added = services.into_iter().flatten();
    let added: Vec<_> =
        added.filter(|it| own.is_none_or(|own| !own.services.contains(*it))).collect();
    refuse_if(projects, project, |it| {
        let adds = added.iter().any(|name| it.record.services.contains(*name));
        let takes_part = takes_part(projects, it);
        if it.is_blocking() { adds || takes_part } else { adds && takes_part }
    })
}

/// Guards `undo`, which would remove this host's record.
pub(super) fn check_undo(projects: &Projects, project: &str) -> Result<(), Failure> {
    refuse_if(projects, project, |it| takes_part(projects, it))
}

/// Guards `promote` and `allow-copies`.
pub(super) fn check_promotion(
    projects: &Projects,
    project: &str,
    service: &str,
) -> Result<(), Failure> {
    refuse_if(projects, project, |it| it.is_blocking() && it.record.services.contains(service))
}

/// Whether this host has a record of the move.
fn takes_part(projects: &Projects, found: &UnfinishedMove<'_>) -> bool {
    let own = projects.own_placement(&found.placement.record.project);
    own.and_then(|it| it.moving.as_ref()).is_some_and(|it| it.is_same(found.record))
}

fn refuse_if<'a>(
    projects: &'a Projects,
    project: &str,
    is_concerned: impl Fn(&UnfinishedMove<'a>) -> bool,
) -> Result<(), Failure> {
    let mut all = projects.unfinished_moves().filter(|it| it.placement.record.project == project);
    match all.find(is_concerned).filter(|_| env::var_os(MOVE_STEP_VARIABLE).is_none()) {
        Some(it) => {
            Err(Failure::Failed(format!("{}, so nothing was changed. {}", it.what(), it.advice())))
        }
        None => Ok(()),
    }
}
