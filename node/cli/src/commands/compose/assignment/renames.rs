//! Notices that a service or a project has a new name, while its containers still have the old name. Both sets of
//! containers would otherwise run on the same files.

use std::{collections::BTreeSet, path::Path};

use netnode_api::compose::shell_word;

use super::words;
use crate::commands::compose::{
    docker::{self, Storage},
    override_file::Owner,
    plan::Facts,
    sources::{Content, Sources},
};
use crate::failure::Failure;

/// Warns about the containers on this host whose services don't run here.
pub(in crate::commands::compose) fn orphans(
    facts: &Facts,
    local: &BTreeSet<String>,
    storage: &Storage,
) -> Vec<String> {
    let (unknown, moved): (Vec<_>, Vec<_>) =
        storage.services.iter().partition(|it| !facts.project.services.contains_key(*it));
    let moved = words(moved.into_iter().filter(|it| !local.contains(*it)));
    let moved = (!moved.is_empty()).then(|| {
        format!(
            "this host still has containers of {moved}. To remove them, add `--remove-orphans` to `up`"
        )
    });
    let unknown = (!unknown.is_empty()).then(|| {
        format!(
            "this host still has containers of {}, which the file no longer has. If you have renamed a service, add \
             `--remove-orphans` to `up`, or its old and new containers run on the same volumes",
            words(unknown)
        )
    });
    moved.into_iter().chain(unknown).collect()
}

/// Refuses an override file that this host wrote for another project, if the file has moved here with its directory.
pub(super) fn check_moved_file(
    facts: &Facts,
    path: &str,
    (owner, own): (&Owner, &Owner),
) -> Option<String> {
    let file = &facts.projects.own_placement(&owner.project)?.file;
    let is_moved = owner.project != own.project
        && owner.host_id == own.host_id
        && Content::of(Path::new(file)) == Content::Missing;
    is_moved.then(|| {
        format!(
            "the directory of project {} was renamed, so Compose now calls the project {}, which has its own containers, \
             networks and volumes. Nothing was changed. {}. To start a separate project, delete {path}",
            owner.project,
            own.project,
            keep_name(&owner.project)
        )
    })
}

/// Refuses a first placement if the directory already has containers under another project name, because it was reached
/// through another symbolic link. `sudo` causes that too, because it hides the link from Compose.
pub(in crate::commands::compose) fn check_links(
    facts: &Facts,
    sources: &Sources,
) -> Result<Option<String>, Failure> {
    let name = &facts.project.name;
    let directory = sources.naming_directory().filter(|it| default_name(it) == *name);
    let Some(directory) = directory.filter(|_| facts.placed_services().is_none()) else {
        return Ok(None);
    };
    let (resolved, started) = (directory.canonicalize().ok(), docker::project_directories()?);
    let other = started.iter().find(|(project, path)| {
        project != name && *project == default_name(path) && path.canonicalize().ok() == resolved
    });
    Ok(other.map(|(project, path)| {
        format!(
            "this directory has containers of project {project}, which were started in {}. Through this path, Compose \
             calls the project {name}, so nothing was changed. {}. To start a separate project, pass `-p {name}`",
            path.display(),
            keep_name(project)
        )
    }))
}

pub(super) fn keep_name(project: &str) -> String {
    format!(
        "To continue with project {project}, add COMPOSE_PROJECT_NAME={} to the .env file",
        shell_word(project)
    )
}

/// The name that Compose derives from a project's directory.
pub(in crate::commands::compose) fn default_name(directory: &Path) -> String {
    let mut name = directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    name.trim_start_matches(['-', '_']).to_owned()
}
