//! Decides which services run on this host, and whether that choice is safe. Only [`renames`] does I/O.

mod divisions;
pub(super) mod renames;

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::compose::shell_word;

use super::{
    held,
    model::Project,
    override_file::Owner,
    plan::{Facts, Plan},
    sources::{Content, Target},
};
use crate::{args::compose::PlaceServices, failure::Failure};

/// The first release that was tested with `!reset` on a service and `!override` on its dependencies.
const OLDEST_COMPOSE: (u32, u32) = (2, 26);

/// The services that a host runs after the command, or `None` if the project isn't placed there. Without names,
/// `place` starts from the `current` services.
pub(super) fn choose(
    project: &Project,
    current: Option<&BTreeSet<String>>,
    request: Option<&PlaceServices>,
) -> Result<Option<BTreeSet<String>>, Failure> {
    let Some(PlaceServices { services, drop, .. }) = request else { return Ok(current.cloned()) };
    let is_known = |name: &&String| project.services.contains_key(*name);
    let all = words(project.services.keys());
    check_names(project, services.iter().chain(drop))?;
    if let Some(name) = services.iter().find(|it| drop.contains(it)) {
        return Err(Failure::Usage(format!("service {name} can't be both placed and dropped")));
    }
    if !services.is_empty() {
        return Ok(Some(services.iter().cloned().collect()));
    }
    // Without a placement, all services start here.
    let everything = project.services.keys().cloned().collect();
    let current = current.or((!drop.is_empty()).then_some(&everything)).ok_or_else(|| {
        Failure::Usage(format!("name the services that run on the host. The project has: {all}"))
    })?;
    Ok(Some(current.iter().filter(|it| is_known(it) && !drop.contains(it)).cloned().collect()))
}

pub(super) fn check_names<'a>(
    project: &Project,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<(), Failure> {
    match names.into_iter().find(|it| !project.services.contains_key(*it)) {
        Some(name) => Err(Failure::NotFound(format!(
            "project {} has no service {name}. Its services are: {}",
            project.name,
            words(project.services.keys())
        ))),
        None => Ok(()),
    }
}

/// Without service names, `place` changes the existing placement, and so keeps its `--print`. With `--drop` or
/// `--ordered`, it also keeps `--no-pins`.
pub(super) fn with_earlier_options(facts: &Facts, request: &PlaceServices) -> PlaceServices {
    let mut request = request.clone();
    if let Some(own) = facts.projects.own_placement(&facts.project.name)
        && request.services.is_empty()
    {
        request.print |= own.file.is_empty();
        request.no_pins |= own.has_no_pins && (request.ordered || !request.drop.is_empty());
    }
    request
}

/// Refuses to rewrite the override file while a placed service may be in a profile that can't be read. The new file
/// wouldn't remove that service.
pub(super) fn check_profiles(facts: &Facts, has_unread_profiles: bool) -> Option<String> {
    facts.placed_services().filter(|_| has_unread_profiles)?;
    let placed = facts.placements().flat_map(|it| &it.record.services);
    let missing: BTreeSet<_> =
        placed.filter(|it| !facts.project.services.contains_key(*it)).collect();
    (!missing.is_empty()).then(|| {
        format!(
            "Compose can't read a profile, and the placed services {} are missing, so nothing was changed. Run \
             `docker {} --profile '*' config`, and correct the error",
            words(missing),
            facts.command
        )
    })
}

/// Refuses Compose files that have no service in common with the placed project. All files in a directory have the same
/// project name, and the new override file would let every service of the placed file start here.
pub(super) fn check_same_project(facts: &Facts) -> Option<String> {
    let own = facts.projects.own_placement(&facts.project.name)?;
    let mut known = own.services.iter().chain(&own.removed);
    let is_other =
        !own.removed.is_empty() && !known.any(|it| facts.project.services.contains_key(it));
    is_other.then(|| {
        format!(
            "project {} is placed from a Compose file with other services ({}), so nothing was changed. Give this file \
             its own project name with `-p`, or pass both files with `-f`. If this file replaces the other one, first run \
             `netdbctl {} undo`",
            facts.project.name,
            words(&(&own.services | &own.removed)),
            facts.command
        )
    })
}

/// The words after `netdbctl compose` that place these services.
pub(super) fn command(
    project: &Project,
    services: &BTreeSet<String>,
    request: Option<&PlaceServices>,
) -> String {
    let dropped =
        request.iter().flat_map(|it| &it.drop).map(|it| format!("--drop {}", shell_word(it)));
    let print = request.filter(|it| it.print).map(|_| "--print".to_owned());
    let no_pins = request.filter(|it| it.no_pins).map(|_| "--no-pins".to_owned());
    let ordered = request.filter(|it| it.ordered).map(|_| "--ordered".to_owned());
    let known = services.iter().filter(|it| project.services.contains_key(*it));
    let all = ["place".to_owned()].into_iter().chain(known.map(|it| shell_word(it)));
    all.chain(dropped).chain(print).chain(no_pins).chain(ordered).collect::<Vec<_>>().join(" ")
}

/// Checks the output of `docker compose version --short`. A development build has no number, and is accepted.
pub(super) fn check_version(version: &str) -> Result<(), String> {
    let version = version.trim();
    let (major, minor) = OLDEST_COMPOSE;
    match version_of(version) {
        Some(found) if found < OLDEST_COMPOSE => Err(format!(
            "placing services requires Docker Compose {major}.{minor} or later, but this host has {version}. Upgrade \
             Compose"
        )),
        _ => Ok(()),
    }
}

/// The major and minor number in the output of `docker compose version --short`.
pub(super) fn version_of(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.trim().trim_start_matches('v').split('.').map(|it| it.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// Checks that the override file belongs to this host and project, or may be replaced.
pub(super) fn check_file(facts: &Facts, target: &Target, own: &Owner, plan: &mut Plan) {
    let (path, compose) = (target.path.display().to_string(), &facts.command);
    let file = match &target.content {
        Content::Generated(file) => file,
        Content::Foreign if facts.place_command.is_some() => {
            plan.obstacles
                .insert(format!("{path} exists, and netnode did not write it. Rename that file"));
            return;
        }
        _ => return,
    };
    let Owner { project, host, host_id } = &file.owner;
    let other_project = facts.projects.own_placement(project).filter(|_| *project != own.project);
    let origin = if *project != own.project {
        format!("was written for project {project}")
    } else if *host_id != own.host_id {
        format!("was copied from host {host}")
    } else {
        String::new()
    };
    if file.is_edited {
        plan.obstacles.insert(format!(
            "{path} was edited after netnode wrote it, so nothing was changed. Move your changes to another override \
             file, such as compose.override.yaml. Then delete {path}, and run this command again"
        ));
    } else if other_project.is_some_and(|it| it.file == path) {
        plan.obstacles.insert(format!(
            "{path} places the services of project {project}. To run a second project from this directory, select \
             its Compose file with `-f`. If you have renamed the project, first run `netdbctl compose -p {} undo`. \
             A symbolic link to the directory changes the name too, except under `sudo`. {}",
            shell_word(project),
            renames::keep_name(project)
        ));
    } else if let Some(refusal) = renames::check_moved_file(facts, &path, (&file.owner, own)) {
        plan.obstacles.insert(refusal);
    } else if facts.place_command.is_none() {
        let origin = if origin.is_empty() { "is left from an earlier placement" } else { &origin };
        plan.obstacles.insert(format!(
            "{path} {origin}, so Compose may start the wrong services. Name this host's services with \
             `netdbctl {compose} place SERVICE...`, or delete the file"
        ));
    } else if !origin.is_empty() {
        plan.warnings.push(format!(
            "{path} {origin}, and is replaced. Leave this file out when you copy, commit or synchronise the project"
        ));
    }
}

/// Refuses to divide services that must share a host, and warns about services that are missing or placed twice.
pub(super) fn check_services(facts: &Facts, local: &BTreeSet<String>, plan: &mut Plan) {
    divisions::check(facts, local, plan);
    plan.warnings
        .extend(held::promotions(facts, Some(local)).iter().map(|it| format!("service {it}")));
    for name in local {
        if !facts.project.services.contains_key(name) {
            plan.warnings.push(format!(
                "the file no longer has service {name}, which is placed on this host. If it was renamed, name this \
                 host's services again with `netdbctl {} place SERVICE...`",
                facts.command
            ));
        }
    }
    plan.warnings.extend(held::placed_twice(facts, local));
}

/// The hosts of each service, with `local` as this host's services. It is empty if no host has placed the project.
pub(super) fn hosts(
    facts: &Facts,
    local: Option<&BTreeSet<String>>,
    own: &Owner,
) -> BTreeMap<String, BTreeSet<String>> {
    let (projects, project) = (&facts.projects, &facts.project.name);
    if local.is_none() && projects.placements.iter().all(|it| it.record.project != *project) {
        return BTreeMap::new();
    }
    let of = |name: &String| {
        let others = projects.hosts_of(project, name).filter(|it| !it.is_self).map(|it| &it.host);
        let here = local.filter(|it| it.contains(name)).map(|_| &own.host);
        (name.clone(), others.chain(here).cloned().collect())
    };
    facts.project.services.keys().map(of).collect()
}

/// Compares the project that Compose reads with the override file, `merged`, with the wanted services.
pub(super) fn check_result(
    project: &Project,
    local: &BTreeSet<String>,
    merged: &Project,
) -> Result<(), String> {
    let wanted: BTreeSet<_> = project.services.keys().filter(|it| local.contains(*it)).collect();
    // A profile that can't be read may become readable without the other hosts' services.
    let found: BTreeSet<_> =
        merged.services.keys().filter(|it| project.services.contains_key(*it)).collect();
    if found == wanted {
        return Ok(());
    }
    Err(format!(
        "this version of Compose doesn't apply the override file correctly to {}, so nothing was changed. Upgrade \
         Compose",
        words(&found ^ &wanted)
    ))
}

pub(super) fn words<'a>(all: impl IntoIterator<Item = &'a String>) -> String {
    all.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
