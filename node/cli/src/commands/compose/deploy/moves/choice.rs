//! Decides what a move consists of, what forbids it, and how an interrupted move goes on. Its only I/O is to look up the
//! mounted paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use netnode_api::{
    compose::{DataStore, Move, MoveHost, MovePhase, MoveStage, Projects, shell_word},
    networks::Network,
};

use super::{
    super::{
        hosts::{Cluster, Host},
        refuse,
        stack::Stack,
    },
    session::Party,
    steps::{Digests, Layout, Readiness, Survey},
};
use crate::{
    args::compose::MoveService,
    commands::compose::{
        assignment::{check_names, words},
        model::Project,
        placement::Placement,
    },
    failure::Failure,
};

/// What a command does about a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Course {
    /// Copy the data from the start, and commit.
    Copy,
    Finish,
    Cancel,
    /// The move has ended, and this host has yet to learn that.
    Wait,
}

/// The host that the user has named, and the service's unfinished move or else a new one, which has no ID yet. There is
/// no move if the service is already on that host.
pub(super) fn draft(
    request: &MoveService,
    (stack, cluster, networks): (&Stack, &Cluster, &[Network]),
) -> Result<(MoveHost, Option<Move>), Failure> {
    let (project, service) = (&stack.project.name, &request.service);
    let named = |it: &Host| MoveHost { id: it.id.clone(), name: it.name.clone() };
    let wanted = cluster.find(project, &request.host).map(|it| named(&it));
    let is_up = |it: &MoveHost| cluster.host(project, &it.id, &it.name).address.is_some();
    let all = cluster.projects.unfinished_moves().filter(|it| {
        it.placement.record.project == *project
            && it.record.services.contains(service)
            && (it.stage != MoveStage::Cancelled || is_up(&it.record.target))
    });
    if let Some(earlier) = all.max_by_key(|it| it.stage != MoveStage::Cancelled).map(|it| it.record)
    {
        if let Some(name) =
            earlier.services.iter().find(|it| !stack.project.services.contains_key(*it))
        {
            return Err(Failure::Failed(format!(
                "the Compose files no longer have service {name}, whose move is unfinished. Undo that edit until the move \
                 has ended"
            )));
        }
        // The source may have been removed.
        let source = (earlier.source.name == request.host).then(|| earlier.source.clone());
        return Ok((wanted.or_else(|why| source.ok_or(why))?, Some(earlier.clone())));
    }
    check_names(&stack.project, [service])?;
    let (wanted, hosts) = (wanted?, cluster.running(project, std::slice::from_ref(service))?);
    let [source] = hosts.as_slice() else {
        return Err(Failure::Failed(format!(
            "service {service} is placed on several hosts ({}), so nothing was changed. Add and remove its hosts with \
             `netdbctl compose place`",
            words(hosts.iter().map(|it| &it.name))
        )));
    };
    if source.id == wanted.id {
        return Ok((wanted, None));
    }
    let services = companions((stack, cluster, networks), service, source)?;
    let draft = Move { services, source: named(source), target: wanted.clone(), ..Move::default() };
    Ok((wanted, Some(draft)))
}

/// The service, and those of its host that must stay with it.
fn companions(
    (stack, cluster, networks): (&Stack, &Cluster, &[Network]),
    service: &String,
    source: &Host,
) -> Result<BTreeSet<String>, Failure> {
    let project = &stack.project;
    let local = project.networks.iter();
    let local =
        local.filter(|(_, it)| it.is_local(networks.iter().any(|known| known.name == it.name)));
    let local: Vec<_> = local.map(|it| it.0).collect();
    let ties = Placement::of(project, &local, cluster.projects.is_ordered(&project.name));
    let group = ties.together.iter().find(|it| it.services.contains(service));
    let services =
        group.map_or_else(|| [service.clone()].into(), |it| &it.services & &source.services);
    let mut obstacles = Vec::new();
    for name in &services {
        obstacles.extend(ties.beside_containers.get(name).map(|it| {
            format!(
                "service {name} needs the container {} outside the project, which can't move",
                words(it)
            )
        }));
        let others = cluster.projects.hosts_of(&project.name, name);
        obstacles.extend(others.filter(|it| it.host_id != source.id && !it.is_lost).map(|it| {
            format!(
                "service {name} must move with {service}, but is also placed on host {}. Drop it there with \
                 `netdbctl compose place`",
                it.host
            )
        }));
    }
    refuse(&obstacles).map(|()| services)
}

/// Decides from both hosts' placements. `wanted` is the ID of the host that the user has named.
pub(super) fn course(
    record: &Move,
    [source, target]: &[Party; 2],
    wanted: &str,
) -> Result<Course, Failure> {
    let fail = |why: String| Err(Failure::Failed(why));
    let stage = record.stage(source.placement.as_ref(), target.placement.as_ref());
    let has =
        |party: &Party, name| party.placement.as_ref().is_some_and(|it| it.services.contains(name));
    let (resume, cancel) =
        (record.command(&record.target.name), record.command(&record.source.name));
    let course = match stage {
        None if !record.id.is_empty() || !record.services.iter().all(|it| has(source, it)) => {
            Course::Wait
        }
        Some(MoveStage::Committed | MoveStage::Cleanup) => Course::Finish,
        Some(MoveStage::Cancelled) => Course::Cancel,
        Some(MoveStage::Open) if wanted == record.source.id => Course::Cancel,
        None | Some(MoveStage::Open) if wanted == record.target.id => Course::Copy,
        _ => {
            return fail(format!(
                "an earlier move is unfinished. First resume it with `{resume}`, or cancel it with `{cancel}`"
            ));
        }
    };
    check_reachable(record, (course, stage), [source, target])?;
    if let Some(other) = [source, target]
        .iter()
        .filter_map(|it| it.record())
        .find(|it| course == Course::Copy && !it.is_same(record))
    {
        return fail(format!(
            "the move of {} to host {} is unfinished, so nothing was changed. `netdbctl compose ps` shows how to end it",
            words(&other.services),
            other.target.name
        ));
    }
    match record.services.iter().find(|it| has(target, it) && !target.is_lost) {
        Some(name) if matches!(stage, None | Some(MoveStage::Open)) && course != Course::Wait => {
            fail(format!(
                "service {name} is already placed on host {0}, so nothing was changed. Run `netdbctl compose place \
                 --host {0} --drop {1}` first",
                record.target.name,
                shell_word(name)
            ))
        }
        _ => Ok(course),
    }
}

/// Fails unless the command has reached the hosts that its course needs.
fn check_reachable(
    record: &Move,
    (course, stage): (Course, Option<MoveStage>),
    [source, target]: [&Party; 2],
) -> Result<(), Failure> {
    let is_sealed = source.record().is_some_and(|it| it.phase != MovePhase::Copying);
    let needed: &[_] = match (course, stage) {
        (Course::Wait, _) => &[],
        (Course::Copy, _) => &[source, target],
        // The target may have committed without this host learning of it.
        (Course::Cancel, Some(MoveStage::Open)) if is_sealed && !target.is_lost => {
            &[source, target]
        }
        (Course::Cancel, Some(MoveStage::Open)) => &[source],
        (Course::Cancel | Course::Finish, _) => &[target],
    };
    if let Some(why) = needed.iter().find_map(|it| it.unreachable.as_ref()) {
        let advice = match (course, stage) {
            (Course::Copy, Some(_)) if !is_sealed => {
                let source = &record.source.name;
                format!(" To return to host {source}, run `{}`.", record.command(source))
            }
            (Course::Cancel, _) if source.unreachable.is_none() => format!(
                " Only host {0} knows whether it has started on the new data. If {0} is lost, remove it with `netdbctl \
                 ipam reclaim {1}`, and run this command again.",
                record.target.name,
                shell_word(&record.target.name)
            ),
            _ => String::new(),
        };
        return Err(Failure::Failed(format!("{why}\nNothing was changed.{advice}")));
    }
    Ok(())
}

pub(super) fn on_host(host: &str, obstacles: &[String]) -> Vec<String> {
    obstacles.iter().map(|it| format!("host {host}: {it}")).collect()
}

/// The reasons why the data can't be copied, or why the target couldn't use it.
pub(super) fn obstacles(survey: &Survey, target: &Readiness, stack: &Stack) -> Vec<String> {
    let (from, to) = (&survey.record.source.name, &survey.record.target.name);
    let mut all: Vec<_> =
        [on_host(from, &survey.obstacles), on_host(to, &target.obstacles)].concat();
    let read = stack.definition.items.iter().filter(|it| it.1.is_read_by_compose).map(|it| it.0);
    let is_copied = |it: &Path| survey.record.stores.contains(&DataStore::Path(it.into()));
    all.extend(read.filter(|it| it.ancestors().any(is_copied)).map(|it| {
        format!(
            "every host needs {}, but it is part of the data. Move it to another directory",
            it.display()
        )
    }));
    let (old, new, has_data) = (&survey.engine, &target.engine, !survey.data.is_empty());
    if has_data && old.architecture != new.architecture {
        all.push(format!(
            "host {from} has the architecture {}, and host {to} has {}, so the files may be unreadable there. Use the \
             application's own dump and restore",
            old.architecture, new.architecture
        ));
    }
    if has_data && old.root != new.root {
        all.push(format!(
            "root in a container is user {} on host {from}, but {} on host {to}. Give both the same `userns-remap`",
            old.root, new.root
        ));
    }
    for (name, image) in survey.images.iter().filter(|_| old.architecture == new.architecture) {
        match target.images.get(name) {
            Some(found) if found.digest == image.digest => {}
            _ if !image.has_name => all.push(format!(
                "the data was written with another image than {name} is now on host {from}. First update the service \
                 there with `netdbctl compose up`"
            )),
            Some(_) => all.push(format!(
                "image {name} differs between host {from} and host {to}, so the service would run another version. \
                 Remove it on {to} with `docker image rm {}`, so that it is copied, or update both hosts first",
                shell_word(name)
            )),
            None => {}
        }
    }
    all
}

/// The images that the target lacks, each with its size if the source can send it. The target pulls the others.
pub(super) fn missing_images(survey: &Survey, target: &Readiness) -> BTreeMap<String, Option<u64>> {
    let needed =
        survey.record.containers.iter().filter_map(|it| survey.layout.images.get(&it.service));
    let needed = needed.chain(survey.images.keys()).filter(|it| !target.images.contains_key(*it));
    // An archive can't name an image by its digest.
    let is_portable = |name: &str| {
        survey.engine.architecture == target.engine.architecture && !name.contains('@')
    };
    let size = |name: &String| Some(survey.images.get(name).filter(|_| is_portable(name))?.bytes);
    needed.map(|it| (it.clone(), size(it))).collect()
}

/// The reasons why the target's Compose would start the services on other data than the source's. `marked` has the shared
/// directories in which the source has created a file.
pub(super) fn differences(survey: &Survey, target: &Layout, marked: &[PathBuf]) -> Vec<String> {
    let (source, from, to) =
        (&survey.layout, &survey.record.source.name, &survey.record.target.name);
    let mut all = on_host(to, &target.obstacles);
    let differs = |name: &&String| {
        (source.copied.get(*name), source.images.get(*name))
            != (target.copied.get(*name), target.images.get(*name))
    };
    all.extend(survey.record.services.iter().filter(differs).map(|name| {
        format!(
            "Compose gives service {name} other mounts or another image on host {to} than on host {from}. Run \
             `netdbctl compose up`, and use paths that are relative to the project"
        )
    }));
    for (name, mounts) in &source.shared {
        let is_seen =
            |path: &String| target.shared.get(name).is_some_and(|it| it.contains_key(path));
        all.extend(mounts.iter().filter(|it| marked.contains(it.1) && !is_seen(it.0)).map(|(_, path)| {
            format!(
                "service {name} declares shared storage, but host {to} doesn't see the files that host {from} has in {}. \
                 Mount that storage on {to}",
                path.display()
            )
        }));
    }
    for (name, mounts) in &source.provided {
        let is_there =
            |path: &String| target.provided.get(name).is_some_and(|it| it.contains_key(path));
        all.extend(mounts.iter().filter(|it| !is_there(it.0)).map(|(_, path)| {
            format!("service {name} uses {path}, which doesn't move, and is missing or empty on host {to}. Copy or mount it there")
        }));
    }
    all
}

/// Names the first difference between the data and its copy.
pub(super) fn mismatch(record: &Move, original: &Digests, copied: &Digests) -> Option<String> {
    let (index, store) =
        record.stores.iter().enumerate().find(|(index, _)| {
            original.get(*index).is_none_or(|it| Some(it) != copied.get(*index))
        })?;
    let is_equal = |aspect: &String| {
        original.get(index).map(|it| it.get(aspect)) == copied.get(index).map(|it| it.get(aspect))
    };
    let aspects =
        original.get(index).into_iter().flat_map(BTreeMap::keys).filter(|it| !is_equal(it));
    Some(format!(
        "the copy of {store} differs in its {}, and was removed. Check that no program on host {} writes there, and that \
         the file system on host {} supports the same features",
        words(aspects),
        record.source.name,
        record.target.name
    ))
}

/// The running services that share a network on which one of the services `moved` has a new address.
pub(super) fn clients(
    project: &Project,
    projects: &Projects,
    moved: &BTreeSet<String>,
) -> Vec<String> {
    let attachments =
        moved.iter().filter_map(|it| project.services.get(it)).flat_map(|it| &it.networks);
    let renumbered =
        attachments.filter(|(_, it)| it.as_ref().is_none_or(|it| it.ipv4_address.is_none()));
    let keys: BTreeSet<_> = renumbered.map(|it| it.0).collect();
    let names: BTreeSet<_> =
        keys.iter().filter_map(|it| Some(&project.networks.get(*it)?.name)).collect();
    let running = projects.placed_services().services.into_iter().filter(|it| it.running > 0);
    let client = |it: netnode_api::compose::PlacedService| {
        if it.project == project.name {
            let shares =
                project.services.get(&it.service)?.networks.keys().any(|it| keys.contains(it));
            return (shares && !moved.contains(&it.service))
                .then(|| format!("{} on {}", it.service, it.host));
        }
        let mut rows = projects.placements.iter().filter(|row| row.record.project == it.project);
        let shares = rows.any(|row| row.record.networks.iter().any(|it| names.contains(it)));
        shares.then(|| format!("{} of project {} on {}", it.service, it.project, it.host))
    };
    running.filter_map(client).collect()
}
