//! Finds the containers and the data of the moving services on the source. This module changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt,
    path::Path,
};

use netnode_api::compose::{DataStore, InstanceKind, Move, MovedContainer, is_anonymous_volume};

use super::{
    super::{
        checkout::failed,
        containers::{Container, NUMBER_LABEL, SERVICE_LABEL},
        paths, tree,
    },
    Site, examine, layout,
    stores::Stores,
};
use crate::{
    commands::compose::{
        deploy::moves::steps::{Image, Layout, Measured, Survey},
        docker::{self, resolve},
    },
    failure::Failure,
};

/// The directories of a container whose files nobody expects to last.
const SCRATCH_DIRECTORIES: [&str; 7] =
    ["/dev", "/run", "/tmp", "/var/cache", "/var/log", "/var/run", "/var/tmp"];
const OTHERS_READ_OR_ENTER: u32 = 0o005;

/// `record` has the services and hosts, and whatever an interrupted move has found out.
pub(super) async fn run(
    site: &Site<'_>,
    mut record: Move,
    found: &[Container],
) -> Result<Survey, Failure> {
    let layout = layout::read(site, &record.services)?;
    let mut survey = Survey { obstacles: layout.obstacles.clone(), ..Survey::default() };
    let projects = site.client.projects().await?;
    let placed = projects.own_placement(site.project).map_or_default(|it| it.services.clone());
    // The user may have stopped these services, or removed their containers.
    let mut in_service = placed.clone();
    in_service.retain(|it| !is_stopped_by_move(site, &record, it, found));
    record.running.retain(|it| !in_service.contains(it));
    let earlier = std::mem::take(&mut record.containers);
    for container in found {
        let own_files = own_files(container)?;
        let mut described = describe(container);
        if let Some(before) = earlier.iter().find(|it| it.name == described.name)
            && described.restart == "no"
        {
            described.restart.clone_from(&before.restart);
        }
        survey
            .own_files
            .extend((!own_files.is_empty()).then(|| (described.name.clone(), own_files)));
        record.running.extend(container.is_active().then(|| described.service.clone()));
        record.containers.push(described);
    }
    let is_removed = |it: &MovedContainer| {
        !in_service.contains(&it.service) && found.iter().all(|found| found.name() != it.name)
    };
    record.containers.extend(earlier.into_iter().filter(is_removed));
    let held = projects.instances.iter().map(|it| &it.record).filter(|it| {
        (it.kind, &*it.project) == (InstanceKind::Data, site.project)
            && record.services.contains(&it.service)
            && !projects.choice(it).allows_copies
    });
    record.held.extend(held.map(|it| it.service.clone()).collect::<Vec<_>>());
    let holders = projects.remote_holders(site.project);
    let holders = holders.filter(|it| placed.contains(&it.record.service));
    survey.obstacles.extend(holders.filter(|it| record.services.contains(&it.record.service)).map(|it| {
        format!(
            "the names of service {} belong to {}, so the data here may be outdated. If it is the data that you want, \
             first run `{}` here",
            it.record.service,
            it.shown_host(),
            it.record.command("promote")
        )
    }));
    survey.obstacles.extend(found.iter().filter_map(|it| check_current(it, &layout, site)));
    let known = std::mem::take(&mut record.stores);
    record.mounts.clone_from(&layout.copied);
    record.stores = outermost(&layout, &record);
    let is_resumed = record.services.is_disjoint(&in_service);
    measure(site, &record, is_resumed.then_some(&known), &mut survey)?;
    record.stores = survey.data.iter().map(|it| it.store.clone()).collect();
    survey.obstacles.extend(Stores::find(site.copy.directory(), &record)?.check(found)?);
    survey.images = examine::images(layout.images.values())?;
    add_used_images(found, (&layout, !record.stores.is_empty()), &mut survey)?;
    Ok(Survey { record, layout, engine: examine::engine()?, ..survey })
}

/// Whether a service hasn't run since the unfinished move stopped it. A cancellation places it before it starts it.
fn is_stopped_by_move(
    site: &Site<'_>,
    record: &Move,
    service: &String,
    found: &[Container],
) -> bool {
    let stopped_us = site.copy.state.move_stopped_us.filter(|_| !record.id.is_empty());
    let own = found.iter().filter(|it| it.config.labels.get(SERVICE_LABEL) == Some(service));
    stopped_us.is_some() && own.filter_map(Container::started_us).max() < stopped_us
}

fn describe(container: &Container) -> MovedContainer {
    let label = |name| container.config.labels.get(name).cloned().unwrap_or_default();
    MovedContainer {
        name: container.name().to_owned(),
        service: label(SERVICE_LABEL),
        number: label(NUMBER_LABEL),
        image: container.config.image.clone(),
        restart: container.restart_policy(),
        anonymous_volumes: anonymous_volumes(container),
    }
}

pub(super) fn anonymous_volumes(container: &Container) -> BTreeMap<String, String> {
    let volumes =
        container.mounts.iter().filter_map(|it| Some((&it.destination, it.name.clone()?)));
    let anonymous = volumes.filter(|it| is_anonymous_volume(&it.1));
    anonymous.map(|(path, name)| (path.display().to_string(), name)).collect()
}

/// The files that a container has created or changed outside its mounts.
pub(super) fn own_files(container: &Container) -> Result<Vec<String>, Failure> {
    let listed = docker::run(&["container", "diff", &container.id])?;
    let changed = listed.lines().filter_map(|it| it.split_once(' '));
    let changed: BTreeMap<_, _> = changed.map(|(kind, path)| (Path::new(path), kind)).collect();
    let parents: BTreeSet<_> = changed.keys().filter_map(|it| it.parent()).collect();
    let is_own = |path: &Path| {
        !parents.contains(path)
            && !SCRATCH_DIRECTORIES.iter().any(|it| path.starts_with(it))
            && !path.iter().any(|it| it == "__pycache__" || it == "docker-init")
            && !container.mounts.iter().any(|it| it.destination == path)
    };
    let own = changed.iter().filter(|(path, kind)| **kind != "D" && is_own(path));
    Ok(own.map(|it| it.0.display().to_string()).collect())
}

/// Refuses a container that keeps data where the Compose files no longer look for it.
fn check_current(container: &Container, layout: &Layout, site: &Site<'_>) -> Option<String> {
    let service = container.config.labels.get(SERVICE_LABEL)?;
    let root = resolve(site.copy.directory());
    let copied: Vec<_> = layout.copied.values().flat_map(BTreeMap::values).collect();
    let outdated = container.mounts.iter().find(|mount| {
        let path = resolve(&mount.source);
        let store = match &mount.name {
            Some(name) => DataStore::Volume(name.clone()),
            None => DataStore::Path(path.strip_prefix(&root).unwrap_or(&path).into()),
        };
        let target = mount.destination.to_string_lossy();
        match layout.copied.get(service).and_then(|it| it.get(&*target)) {
            Some(declared) => *declared != store,
            None => {
                mount.written().is_some_and(|it| !is_anonymous_volume(&it))
                    && !copied.contains(&&store)
                    && !layout.uncopied.contains(&*target)
            }
        }
    })?;
    Some(format!(
        "container {} has another mount at {} than the Compose files give it. Undo that edit, or apply it with \
         `netdbctl compose up`",
        container.name(),
        outdated.destination.display()
    ))
}

/// The volumes, and the paths that are not inside another.
fn outermost(layout: &Layout, record: &Move) -> BTreeSet<DataStore> {
    let anonymous = record.containers.iter().flat_map(|it| it.anonymous_volumes.values());
    let declared = layout.copied.values().flat_map(BTreeMap::values).cloned();
    let all: BTreeSet<_> = declared.chain(anonymous.cloned().map(DataStore::Volume)).collect();
    let is_inside = |store: &DataStore| match store {
        DataStore::Path(path) => {
            path.ancestors().skip(1).any(|it| all.contains(&DataStore::Path(it.into())))
        }
        DataStore::Volume(_) => false,
    };
    all.iter().filter(|it| !is_inside(it)).cloned().collect()
}

/// Adds the stores that exist. `known` has those that existed when the services were stopped.
fn measure(
    site: &Site<'_>,
    record: &Move,
    known: Option<&BTreeSet<DataStore>>,
    survey: &mut Survey,
) -> Result<(), Failure> {
    let stores = Stores::find(site.copy.directory(), record)?;
    for (store, path) in stores.existing() {
        let (bytes, entries) = tree::measure(path).map_err(|it| failed("read", path, &it))?;
        let is_sheltered = matches!(store, DataStore::Path(_))
            && path.metadata().is_ok_and(|it| it.mode() & OTHERS_READ_OR_ENTER != 0)
            && !path.parent().is_some_and(paths::is_reachable);
        let labels = stores.labels(store);
        survey.data.push(Measured { store: store.clone(), bytes, entries, labels, is_sheltered });
    }
    let lost =
        known.into_iter().flatten().filter(|it| survey.data.iter().all(|data| data.store != **it));
    let lost = lost.map(|it| {
        format!("{it} was part of the move, but has been removed, or is no longer mounted. Restore it, or cancel the move")
    });
    survey.obstacles.extend(lost.collect::<Vec<_>>());
    Ok(())
}

/// Replaces the images that the names mean by the images that the containers run.
fn add_used_images(
    found: &[Container],
    (layout, has_data): (&Layout, bool),
    survey: &mut Survey,
) -> Result<(), Failure> {
    let used = examine::images(found.iter().filter(|_| has_data).map(|it| &it.image))?;
    for container in found {
        let service = container.config.labels.get(SERVICE_LABEL);
        let name = service.and_then(|it| layout.images.get(it));
        let Some((name, image)) = name.zip(used.get(&container.image)) else { continue };
        if survey.images.get(name).is_none_or(|it| it.digest != image.digest) {
            let image = Image { has_name: false, ..image.clone() };
            survey.images.insert(name.clone(), image);
        }
    }
    Ok(())
}
