//! Records this host's services, and writes and removes their override file.
//!
//! The row in the cluster is the placement, and the file is derived from it. The row is written first, so the next
//! `netdbctl compose` completes an interrupted command. A file that netnode didn't write, or that was edited, is never
//! changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use netnode_api::{
    client::Client,
    compose::{Move, MovePhase, Placement, Projects},
    files::{self, Fsync},
};

use super::{
    assignment, docker, held,
    override_file::{self, Owner},
    pins,
    plan::{Facts, OverrideFile, Plan},
    sources::{Content, Sources, Target, shown},
    trial::Trial,
};
use crate::{args::compose::PlaceServices, failure::Failure};

/// Every user who can read the project's directory must be able to run Compose, whatever the umask of `sudo` is.
const FILE_MODE: u32 = 0o644;

/// A placement that has been checked, but not saved.
pub(super) struct Pending {
    owner: Owner,
    services: BTreeSet<String>,
    has_no_pins: bool,
    is_ordered: bool,
    /// The file, unless the user only has its text printed.
    target: Option<Target>,
    /// The versions of the Compose files that the file depends on.
    inputs: BTreeMap<String, i64>,
}

/// Adds the hosts of the services and the obstacles to `plan`. `services` is the result of [`assignment::choose`].
pub(super) fn prepare(
    (facts, sources, trial): (&Facts, &Sources, Trial),
    (services, request): (Option<BTreeSet<String>>, Option<&PlaceServices>),
    plan: &mut Plan,
) -> Result<Option<Pending>, Failure> {
    let (project, host, host_id) = (&facts.project, facts.host.clone(), facts.host_id.clone());
    let owner = Owner { project: project.name.clone(), host, host_id };
    let target = sources.target(&project.name);
    assignment::check_file(facts, &target, &owner, plan);
    plan.hosts = assignment::hosts(facts, services.as_ref(), &owner);
    if services.is_none() && held::remote_holders(facts, None).next().is_none() {
        return Ok(None);
    }
    let (storage, dropped) = (docker::storage(project)?, request.map_or(&[][..], |it| &it.drop));
    let only_drops = request.is_some_and(|it| it.services.is_empty() && !dropped.is_empty());
    let conflicts = held::check_first_host(facts, services.as_ref(), &storage);
    if !conflicts.is_empty() && !only_drops {
        // The steps of another obstacle could stop the project before the user has chosen.
        plan.obstacles = conflicts;
        return Ok(None);
    }
    let Some(services) = services else { return Ok(None) };
    let merged = trial.finish((facts, sources), &services, &owner)?;
    assignment::check_services(facts, &services, plan);
    plan.obstacles.extend(assignment::check_same_project(facts));
    if request.is_none() {
        plan.obstacles.extend(other_file(facts, &target));
    }
    plan.obstacles.extend(held::check_data(facts, &services, dropped, &storage));
    plan.obstacles.extend(assignment::renames::check_links(facts, sources)?);
    plan.warnings.extend(assignment::renames::orphans(facts, &services, &storage));
    if plan.obstacles.is_empty() {
        let merged = merged.wait().map_err(|why| {
            Failure::Failed(format!(
                "the project doesn't work with only these services, so nothing was changed: {why}"
            ))
        })?;
        plan.obstacles.extend(assignment::check_result(project, &services, &merged).err());
    }
    let was_printed =
        facts.projects.own_placement(&project.name).is_some_and(|it| it.file.is_empty());
    let is_printed = request.map_or(was_printed, |it| it.print);
    let target = Some(target).filter(|it| !is_printed || it.content.generated().is_some());
    if target.is_none() && request.is_none() {
        plan.warnings.push(format!(
            "this host's placement has no file. If the Compose file has changed, replace your copy of the override \
             with the output of `netdbctl {} place --print`",
            facts.command
        ));
    }
    let was_unpinned = facts.projects.own_placement(&project.name).is_some_and(|it| it.has_no_pins);
    let has_no_pins = request.map_or(was_unpinned, |it| it.no_pins);
    let inputs = if target.is_some() { sources.versions() } else { BTreeMap::new() };
    let is_ordered = request.is_some_and(|it| it.ordered)
        || facts.projects.own_placement(&project.name).is_some_and(|it| it.is_ordered);
    Ok(Some(Pending { owner, services, has_no_pins, is_ordered, target, inputs }))
}

/// Refuses to update a placement from other Compose files, which would release the pins that its override file asks for.
pub(super) fn other_file(facts: &Facts, target: &Target) -> Option<String> {
    let file = Path::new(&facts.projects.own_placement(&facts.project.name)?.file);
    let content = Content::of(file);
    let is_other = content.generated().is_some_and(|it| it.owner.project == facts.project.name)
        && file.canonicalize().ok() != target.path.canonicalize().ok();
    is_other.then(|| {
        format!(
            "project {} is placed with {}, which these Compose files don't use, so nothing was changed. Pass the same \
             options as to `place`. To use these files instead, run `netdbctl {} place`",
            facts.project.name,
            file.display(),
            facts.command
        )
    })
}

impl Pending {
    /// The unfinished move whose services this placement gives to this host.
    pub(super) fn arriving<'a>(&self, facts: &'a Facts) -> Option<&'a Move> {
        let record = facts.projects.own_placement(&self.owner.project)?.moving.as_ref()?;
        let is_arriving =
            record.phase != MovePhase::Placed && record.services.is_subset(&self.services);
        is_arriving.then_some(record)
    }

    /// Saves the row and the file, once the project's networks exist. Returns the file's text.
    pub(super) async fn save(
        &self,
        client: &Client,
        facts: &Facts,
        plan: &mut Plan,
        is_dry_run: bool,
    ) -> Result<String, Failure> {
        let Self { owner, services, has_no_pins, is_ordered, target, inputs } = self;
        let previous = facts.projects.own_placement(&owner.project);
        let file = target.as_ref().map_or_default(|it| it.path.display().to_string());
        let optional = facts.project.services.iter().filter(|(_, it)| it.is_optional());
        let row = Placement {
            project: owner.project.clone(),
            services: services.clone(),
            removed: facts
                .project
                .services
                .keys()
                .filter(|it| !services.contains(*it))
                .cloned()
                .collect(),
            networks: facts.project.networks.values().map(|it| it.name.clone()).collect(),
            optional: optional.map(|(name, _)| name.clone()).collect(),
            file,
            inputs: inputs.clone(),
            has_no_pins: *has_no_pins,
            jobs: facts.project.jobs(),
            is_ordered: *is_ordered,
            revision: previous.and_then(|it| it.revision.clone()),
            pending_revision: previous.and_then(|it| it.pending_revision.clone()),
            moving: previous.and_then(|it| it.moving.clone()),
        };
        // A service that is leaving keeps its addresses while it is copied, so that cancelling recreates no container.
        let leaving = row
            .moving
            .as_ref()
            .filter(|it| it.source.id == owner.host_id && it.phase == MovePhase::Copying);
        let pinned =
            services.iter().chain(leaving.iter().flat_map(|it| &it.services)).cloned().collect();
        let pins = pins::PinUpdate::new(facts, plan, &pinned, !has_no_pins)?;
        let addresses = pins.reserve(client, plan, is_dry_run).await?;
        if !is_dry_run && previous != Some(&row) {
            client.store(&owner.host_id, &row).await?;
        }
        let text = override_file::render(&facts.project, services, owner, &addresses);
        if let Some(Target { path, content, inclusion }) = target {
            let is_changed = content.generated().is_none_or(|it| it.text != text);
            if is_changed
                && !is_dry_run
                && let Err(error) = write(path, &text)
            {
                pins.revert(client).await?;
                match previous {
                    Some(previous) => client.store(&owner.host_id, previous).await?,
                    None => client.erase(&owner.host_id, &row).await?,
                }
                return Err(Failure::Failed(format!(
                    "failed to write {}: {error}. The placement is unchanged. Make the directory writable or free \
                     some space, or pass `--print` to `place` and save the text yourself",
                    path.display()
                )));
            }
            let (path, inclusion) = (shown(path), inclusion.clone());
            plan.override_file = Some(OverrideFile { path, is_changed, inclusion });
        }
        if !is_dry_run {
            pins.commit(client).await?;
        }
        Ok(text)
    }
}

/// The row and the files that `undo` removes.
pub(super) struct Removal<'a> {
    row: Option<&'a Placement>,
    files: BTreeSet<PathBuf>,
    edited_files: BTreeSet<PathBuf>,
}

impl<'a> Removal<'a> {
    /// Looks for the project's files among `candidates`, and at the place that the row names.
    pub(super) fn new(project: &str, projects: &'a Projects, candidates: Vec<PathBuf>) -> Self {
        let row = projects.own_placement(project);
        let mut removal = Self { row, files: BTreeSet::new(), edited_files: BTreeSet::new() };
        for path in candidates.into_iter().chain(row.map(|it| PathBuf::from(&it.file))) {
            match Content::of(&path).generated().filter(|it| it.owner.project == project) {
                Some(file) if file.is_edited => removal.edited_files.insert(path),
                Some(_) => removal.files.insert(path),
                None => continue,
            };
        }
        removal
    }

    pub(super) fn is_empty(&self) -> bool {
        self.row.is_none() && self.files.is_empty() && self.edited_files.is_empty()
    }

    /// Removes the files first, because only the row leads a second run to them from another directory.
    pub(super) async fn apply(&self, client: &Client) -> Result<(), Failure> {
        for path in &self.files {
            fs::remove_file(path).map_err(|error| {
                Failure::Failed(format!(
                    "failed to remove {}: {error}. Remove it, and run this command again",
                    path.display()
                ))
            })?;
        }
        if let Some(row) = self.row {
            client.erase(&client.status().await?.node, row).await?;
        }
        Ok(())
    }

    /// The sentences that follow the result of `undo`.
    pub(super) fn notes(&self) -> Vec<String> {
        let removed = self.files.iter().map(|it| {
            format!(
                "Removed {}, so `docker compose up` starts all services here. If COMPOSE_FILE or `-f` names that file, \
                 remove it there too.",
                shown(it)
            )
        });
        let kept = self.edited_files.iter().map(|it| {
            format!("Kept {}, because it was edited. Remove netnode's lines from it.", shown(it))
        });
        let printed = self.row.filter(|it| it.file.is_empty());
        let printed =
            printed.map(|_| "Remove your copy of the output of `place --print`.".to_owned());
        removed.chain(kept).chain(printed).collect()
    }
}

/// Replaces a file atomically, and gives it to the owner of its directory.
pub(super) fn write(path: &Path, text: &str) -> io::Result<()> {
    let directory = File::open(path.parent().unwrap_or(Path::new(".")))?;
    let owner = directory.metadata()?;
    let options = files::Options { fsync: Fsync::File, mode: FILE_MODE, is_directory_shared: true };
    files::replace_with(path, options, |file| {
        // Only root can change the owner, and some file systems have neither owners nor modes.
        let _ = fchown(&*file, Some(owner.uid()), Some(owner.gid()));
        let _ = file.set_permissions(Permissions::from_mode(FILE_MODE));
        file.write_all(text.as_bytes())
    })?;
    // The file is in place, even if its file system can't sync directories.
    let _ = directory.sync_all();
    Ok(())
}
