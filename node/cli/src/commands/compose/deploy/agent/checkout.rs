//! This host's copy of a project: its lock, its files and their records.
//!
//! The records of incoming files are saved first, and each file is then replaced atomically. After an interruption, the
//! next command therefore doesn't take a received file for somebody's edit.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, fchown, lchown},
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use data_encoding::BASE64;
use netnode_api::{
    compose::{Placement, Revision},
    files::{self, Fsync},
};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde::{Deserialize, Serialize};

use super::{
    super::{
        super::{docker::resolve, now_us, place},
        STATE_DIRECTORY,
        messages::{Action, Directory, Inspection, Inventory, PathUpdate, Update},
        variables::{self, command_in},
        versions::{Found, Kind, Record, Stamp, content},
    },
    containers::{self, Container, Containers},
    output::Lines,
    paths::{self, PRIVATE_DIRECTORY},
};
use crate::failure::Failure;

/// How long to wait for another command, such as an interrupted one that completes its step.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a deletion is remembered for the hosts that are off.
const DELETION_LIFETIME_US: i64 = 90 * 24 * 3600 * 1_000_000;
const STATE_FILE: &str = "deployment.json";

/// It has digests of secrets, so only the directory's owner can read it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub(super) revision: Option<Revision>,
    pub(super) files: BTreeMap<PathBuf, Record>,
    /// The records of the files that are being written.
    incoming: BTreeMap<PathBuf, Record>,
    /// A digest of the inputs and results of the last `netdbctl compose`.
    pub(super) prepared: String,
    /// The last shape that this host has accepted.
    pub(super) shape: String,
    pub(super) started: BTreeMap<String, Started>,
    /// When a deployment has last restarted each service.
    pub(super) restarted_us: BTreeMap<String, i64>,
    /// When the unfinished move has last stopped its services.
    pub(super) move_stopped_us: Option<i64>,
}

/// A service as Compose has last left it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Started {
    pub(super) containers: BTreeSet<String>,
    pub(super) fingerprint: String,
    pub(super) documents: String,
}

pub(super) struct Checkout {
    directory: PathBuf,
    compose: Vec<String>,
    socket: PathBuf,
    lock: Option<File>,
    pub(super) state: State,
    saved: State,
    /// The real location of each inspected path, whether a link there was followed, and its stamp at that time.
    inspected: BTreeMap<PathBuf, (PathBuf, bool, Option<Stamp>)>,
    /// The paths that didn't exist before, with parents first.
    created: Vec<PathBuf>,
    held: Vec<PendingChanges>,
}

/// The changes in a mounted path, which wait until one of its services starts.
struct PendingChanges {
    root: PathBuf,
    services: BTreeSet<String>,
    changes: Changes,
}

type Changes = BTreeMap<PathBuf, PathUpdate>;

impl Checkout {
    pub(super) fn open(
        request: &Inspection,
        socket: &Path,
        lines: Lines<'_>,
    ) -> Result<(Self, Inventory), Failure> {
        let real = resolve(&request.directory);
        let lock = real.exists().then(|| lock(&real, lines)).transpose()?;
        let is_same = resolve(&request.sender_directory) == real;
        let directory = if is_same { &request.sender_directory } else { &request.directory };
        let mut state = read_state(&real)?;
        let (saved, mut incoming) = (state.clone(), std::mem::take(&mut state.incoming));
        let mut inventory = Inventory {
            revision: state.revision.clone(),
            shape: state.shape.clone(),
            ..Inventory::default()
        };
        let mut inspected = BTreeMap::new();
        let recorded = saved.files.keys().chain(saved.incoming.keys()).map(|it| (it, &false));
        for (path, is_followed) in recorded.chain(&request.paths).collect::<BTreeMap<_, _>>() {
            let location = paths::locate(&real, path, *is_followed);
            let stamp = paths::stamp(&location).map_err(|it| failed("read", &location, &it))?;
            if let Some(record) = incoming
                .remove(path)
                .filter(|it| content(it.stamp.as_ref()) == content(stamp.as_ref()))
            {
                state.files.insert(path.clone(), Record { stamp: stamp.clone(), ..record });
            }
            let (record, is_outside) =
                (state.files.get(path).cloned(), !location.starts_with(&real));
            if stamp.is_some() || record.is_some() || is_outside {
                inventory
                    .files
                    .insert(path.clone(), Found { stamp: stamp.clone(), record, is_outside });
            }
            inspected.insert(path.clone(), (location, *is_followed, stamp));
        }
        inventory.directory = real.metadata().ok().map(|it| Directory {
            user: it.uid(),
            mode: it.mode() & 0o7777,
            is_public: paths::is_reachable(&real),
        });
        let exists = |it: &&PathBuf| directory.join(it).exists();
        inventory.probes = request.probes.iter().filter(exists).cloned().collect();
        inventory.images =
            containers::images(&request.images.iter().collect())?.into_keys().collect();
        let mut env_files: BTreeSet<_> =
            variables::env_files(&request.compose).map(|it| &**it).collect();
        env_files.extend(env_files.is_empty().then_some(".env"));
        if request.asks_for_profiles && env_files.iter().all(|it| directory.join(it).is_file()) {
            inventory.profiles = Some(variables::profiles(directory, &request.compose)?);
        }
        let copy = Self {
            directory: directory.clone(),
            compose: request.compose.clone(),
            socket: socket.to_owned(),
            lock,
            saved,
            state,
            inspected,
            created: Vec::new(),
            held: Vec::new(),
        };
        Ok((copy, inventory))
    }

    /// Uses the path through which Compose has created the containers. With another symbolic link, it would rename the
    /// project or recreate them. Returns whether the path has changed.
    pub(super) fn follow(&mut self, containers: &Containers) -> bool {
        let used: BTreeSet<_> =
            containers.values().flatten().filter_map(Container::directory).collect();
        let real = resolve(&self.directory);
        let other = used.iter().find(|it| !used.contains(&*self.directory) && resolve(it) == real);
        other.map(|it| self.directory = it.into()).is_some()
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Lets the programs that this agent starts hold the lock too, so that no command overtakes them if it is killed.
    pub(super) fn share_lock(&self) -> io::Result<()> {
        let shared = self.lock.as_ref().map(|it| fcntl(it, FcntlArg::F_SETFD(FdFlag::empty())));
        Ok(shared.transpose().map(drop)?)
    }

    pub(super) fn options(&self) -> &[String] {
        &self.compose
    }

    /// `docker compose`, with the options that select the project.
    pub(super) fn compose(&self) -> Command {
        let mut command = command_in(&self.directory, "docker");
        command.args(&self.compose);
        command
    }

    /// Runs `netdbctl compose` with further words, passes its warnings on, and returns its output. `flag` is a
    /// variable to set.
    pub(super) fn netdbctl(
        &self,
        words: &[String],
        flag: Option<&str>,
        lines: Lines<'_>,
    ) -> Result<String, Failure> {
        let done = env::current_exe().and_then(|program| {
            let mut command = command_in(&self.directory, program);
            command.env(netnode_api::SOCKET_VARIABLE, &self.socket).envs(flag.map(|it| (it, "1")));
            command.args(&self.compose).args(words).output()
        });
        let done = done.map_err(|it| Failure::Failed(format!("can't run netdbctl: {it}")))?;
        let said = String::from_utf8_lossy(&done.stderr);
        let (warnings, error) = said.split_once("netdbctl: error: ").unwrap_or((&said, ""));
        warnings
            .lines()
            .filter(|it| it.starts_with("warning: "))
            .for_each(|it| lines(it.to_owned()));
        if done.status.success() {
            return Ok(String::from_utf8_lossy(&done.stdout).into());
        }
        let why = if error.is_empty() { &said } else { error };
        Err(Failure::Failed(format!("in {}: {}", self.directory.display(), why.trim())))
    }

    pub(super) fn write(&mut self, mut update: Update, lines: Lines<'_>) -> Result<(), Failure> {
        if self.lock.is_none() {
            let created = paths::create_project_directory(&self.directory, update.mode);
            self.created = created.map_err(|it| failed("create", &self.directory, &it))?;
            self.lock = Some(lock(&self.directory, lines)?);
        }
        for (root, services) in update.held {
            // No container can see a path that is new.
            if self.inspected.get(&root).is_some_and(|it| it.2.is_some()) {
                let is_held = |path: &PathBuf, it: &mut PathUpdate| {
                    path.starts_with(&root) && it.action != Action::Keep && !it.is_read_by_compose
                };
                let changes: Changes = update.changes.extract_if(.., is_held).collect();
                self.held.extend((!changes.is_empty()).then_some(PendingChanges {
                    root,
                    services,
                    changes,
                }));
            }
        }
        self.save_incoming(&update.changes)?;
        self.place_nothing(update.empty_placement)?;
        self.apply(update.changes, lines)?;
        self.state.revision = Some(update.revision);
        self.save()
    }

    /// Applies the changes that have waited for any of the services that start now.
    pub(super) fn release(
        &mut self,
        starting: &BTreeSet<String>,
        lines: Lines<'_>,
    ) -> Result<(), Failure> {
        let due = self.held.extract_if(.., |held| !held.services.is_disjoint(starting));
        let changes: Changes = due.flat_map(|it| it.changes).collect();
        if changes.is_empty() {
            return Ok(());
        }
        self.save_incoming(&changes)?;
        self.apply(changes, lines)?;
        self.save()
    }

    /// The mounted paths that still have their old files.
    pub(super) fn unreleased(&self) -> impl Iterator<Item = &PathBuf> {
        self.held.iter().map(|it| &it.root)
    }

    fn apply(&mut self, changes: Changes, lines: Lines<'_>) -> Result<(), Failure> {
        let owner = self.directory.metadata().map_err(|it| failed("read", &self.directory, &it))?;
        let (is_first, now_us) = (self.state.files.is_empty(), now_us());
        let mut moved: Option<PathBuf> = None;
        for (path, change) in changes {
            let Some((location, is_followed, before)) = self.inspected.get(&path).cloned() else {
                continue;
            };
            let read = || paths::stamp(&location).map_err(|it| failed("read", &location, &it));
            let mut stamp = before.clone();
            if change.action != Action::Keep {
                let has_moved = moved.as_ref().is_some_and(|it| path.starts_with(it));
                let found = read()?;
                if found != before && !has_moved {
                    return Err(failed("replace", &location, &"it has just been changed"));
                }
                let is_kept = |it: &Stamp| matches!(&change.action, Action::Put { stamp, .. } if stamp.kind == it.kind);
                if found.is_some_and(|it| !is_kept(&it)) {
                    let aside = self.set_aside(&path, &location, now_us)?;
                    lines(format!("moved {} to {}", path.display(), aside.display()));
                    moved = Some(path.clone());
                }
                put(&location, &change.action, &owner)
                    .map_err(|it| failed("write", &location, &it))?;
                self.created.extend(before.is_none().then(|| location.clone()));
                stamp = read()?;
            }
            // A container goes on seeing a mounted directory that was replaced, even by an equal one.
            let is_root =
                is_followed && stamp.as_ref().is_some_and(|it| it.kind == Kind::Directory);
            let inode = location.metadata().ok().filter(|_| is_root).map(|it| it.ino());
            let unchanged = self.state.files.get(&path).filter(|it| {
                content(it.stamp.as_ref()) == content(stamp.as_ref())
                    && it.inode.is_none_or(|it| Some(it) == inode)
            });
            // Without earlier records, a later `ctime` may come from a backup or a `chown`, and isn't worth a restart.
            let changed_us = match unchanged {
                Some(record) => record.changed_us,
                None if is_first => Placement::modified_us(&location).unwrap_or(0).min(now_us),
                None => paths::changed_us(&self.directory, &path).unwrap_or(now_us),
            };
            let (versions, is_read_by_compose) = (change.versions, change.is_read_by_compose);
            self.state
                .files
                .insert(path, Record { stamp, versions, is_read_by_compose, inode, changed_us });
        }
        let oldest_us = now_us.saturating_sub(DELETION_LIFETIME_US);
        self.state.files.retain(|_, it| it.stamp.is_some() || it.changed_us > oldest_us);
        self.state.incoming.clear();
        Ok(())
    }

    fn place_nothing(&mut self, file: Option<(PathBuf, String)>) -> Result<(), Failure> {
        let file = file.map(|(name, text)| (self.directory.join(name), text));
        if let Some((path, text)) = file.filter(|it| it.0.symlink_metadata().is_err()) {
            place::write(&path, &text).map_err(|it| failed("write", &path, &it))?;
            self.created.push(path);
        }
        Ok(())
    }

    fn save_incoming(&mut self, changes: &Changes) -> Result<(), Failure> {
        let now_us = now_us();
        for (path, PathUpdate { versions, is_read_by_compose, action }) in changes {
            let stamp = match action {
                Action::Keep => continue,
                Action::Put { stamp, .. } => Some(stamp.clone()),
                Action::SetAside => None,
            };
            let (versions, is_read_by_compose) = (versions.clone(), *is_read_by_compose);
            self.state.incoming.insert(
                path.clone(),
                Record { stamp, versions, is_read_by_compose, inode: None, changed_us: now_us },
            );
        }
        self.save()
    }

    /// Moves a path that another host has deleted out of the containers' sight. Returns its new place.
    fn set_aside(&self, path: &Path, location: &Path, now_us: i64) -> Result<PathBuf, Failure> {
        let aside = Path::new(STATE_DIRECTORY).join(format!("removed-{now_us}")).join(path);
        let target = self.directory.join(&aside);
        let moved = self.state_directory().and_then(|_| {
            fs::create_dir_all(target.parent().unwrap_or(&target))?;
            fs::rename(location, &target)
        });
        moved.map(|()| aside).map_err(|it| failed("move", location, &it))
    }

    /// Removes the paths that this command has created. Without a placement, they would let every service start here.
    pub(super) fn withdraw(&mut self) {
        let state = self.directory.join(STATE_DIRECTORY);
        // The directory stays if it has files that were set aside.
        let own = [state.clone(), state.join(STATE_FILE), state.join(".gitignore")];
        for path in self.created.drain(..).chain(own).rev() {
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
        }
    }

    fn state_directory(&self) -> io::Result<PathBuf> {
        let (path, owner) = (self.directory.join(STATE_DIRECTORY), self.directory.metadata()?);
        if !path.join(".gitignore").exists() {
            DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(&path)?;
            // Only root can change the owner.
            let _ = lchown(&path, Some(owner.uid()), Some(owner.gid()));
            fs::write(path.join(".gitignore"), "*\n")?;
        }
        Ok(path)
    }

    pub(super) fn save(&mut self) -> Result<(), Failure> {
        if self.state == self.saved {
            return Ok(());
        }
        let options = files::Options { fsync: Fsync::File, mode: 0o600, is_directory_shared: true };
        let written = self.state_directory().and_then(|directory| {
            let owner = directory.metadata()?;
            files::replace_with(&directory.join(STATE_FILE), options, |file| {
                let _ = fchown(&*file, Some(owner.uid()), Some(owner.gid()));
                file.write_all(&serde_json::to_vec(&self.state)?)
            })
        });
        written.map_err(|it| failed("write to", &self.directory.join(STATE_DIRECTORY), &it))?;
        self.saved.clone_from(&self.state);
        Ok(())
    }
}

fn put(location: &Path, action: &Action, directory: &fs::Metadata) -> io::Result<()> {
    let Action::Put { stamp, follows_directory, content } = action else { return Ok(()) };
    let mut stamp = stamp.clone();
    if *follows_directory {
        (stamp.user, stamp.group) = (directory.uid(), directory.gid());
    }
    let content = BASE64.decode(content.as_bytes()).map_err(|_| io::ErrorKind::InvalidData)?;
    paths::put(location, &stamp, &content)
}

fn read_state(directory: &Path) -> Result<State, Failure> {
    let path = directory.join(STATE_DIRECTORY).join(STATE_FILE);
    match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(State::default()),
        Err(error) => Err(failed("read", &path, &error)),
        // Without records, a file that differs is never overwritten, so deleting them is safe.
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|it| failed("read", &path, &format!("{it}. Delete that file"))),
    }
}

fn lock(directory: &Path, lines: Lines<'_>) -> Result<File, Failure> {
    let file = File::open(directory).map_err(|it| failed("open", directory, &it))?;
    let (start, mut is_told) = (Instant::now(), false);
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(failed("lock", directory, &error)),
            Err(_) if start.elapsed() >= LOCK_TIMEOUT => {
                let why =
                    "another `netdbctl compose` is changing it. Try again when that has ended";
                return Err(failed("lock", directory, &why));
            }
            Err(_) => thread::sleep(LOCK_INTERVAL),
        }
        if !std::mem::replace(&mut is_told, true) {
            lines("waiting for another `netdbctl compose` to end".into());
        }
    }
}

pub(super) fn failed(verb: &str, path: &Path, why: &dyn std::fmt::Display) -> Failure {
    Failure::Failed(format!("failed to {verb} {}: {why}", path.display()))
}
