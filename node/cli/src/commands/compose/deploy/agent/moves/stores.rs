//! The volumes and paths of a move on this host.
//!
//! An archive is unpacked in a private directory beside its destination, and is renamed into place after its verification.
//! Only such a directory is ever deleted, and no rename replaces a path that has content.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{self, BufRead},
    os::unix::fs::{DirBuilderExt, MetadataExt, lchown},
    path::{Path, PathBuf},
    thread,
};

use netnode_api::compose::{DataStore, Move};
use nix::{errno::Errno, sys::statvfs::statvfs, unistd::syncfs};

use super::{
    super::{
        checkout::failed, containers::Container, output::Lines, stream, tree, writeback::Writeback,
    },
    vacancy::{is_vacant, rename},
    volumes::{self, Volumes},
};
use crate::{
    commands::compose::{
        deploy::{
            digest,
            moves::steps::{Digests, Measured, Remains},
        },
        docker::{self, resolve},
    },
    failure::Failure,
};

/// The permissions of a missing directory above the data, and of one that must keep other users out.
const PARENT_MODE: u32 = 0o755;
const SHELTER_MODE: u32 = 0o750;

pub(super) struct Stores {
    /// The place of each store. A volume that doesn't exist has none.
    paths: BTreeMap<DataStore, Option<PathBuf>>,
    pub(super) volumes: Volumes,
    /// The project's directory, without symbolic links.
    root: PathBuf,
}

impl Stores {
    pub(super) fn find(directory: &Path, record: &Move) -> Result<Self, Failure> {
        let names = record.stores.iter().filter_map(|it| match it {
            DataStore::Volume(name) => Some(name),
            DataStore::Path(_) => None,
        });
        let (volumes, root) = (Volumes::find(names)?, resolve(directory));
        let locate = |store: &DataStore| match store {
            DataStore::Path(path) => Some(root.join(path)),
            DataStore::Volume(name) => volumes.data(name),
        };
        let paths = record.stores.iter().map(|it| (it.clone(), locate(it))).collect();
        Ok(Self { paths, volumes, root })
    }

    pub(super) fn path(&self, store: &DataStore) -> Option<&PathBuf> {
        self.paths.get(store)?.as_ref()
    }

    fn located(&self) -> impl Iterator<Item = (&DataStore, &PathBuf)> {
        self.paths.iter().filter_map(|(store, path)| Some((store, path.as_ref()?)))
    }

    /// The stores that exist. A volume counts even if its files can't be found, so that reading it fails.
    pub(super) fn existing(&self) -> impl Iterator<Item = (&DataStore, &PathBuf)> {
        self.located().filter(|(store, path)| {
            matches!(store, DataStore::Volume(_)) || !path.try_exists().is_ok_and(|it| !it)
        })
    }

    pub(super) fn labels(&self, store: &DataStore) -> BTreeMap<String, String> {
        let DataStore::Volume(name) = store else { return BTreeMap::new() };
        self.volumes.labels(name)
    }

    /// The place of a store that must exist.
    fn required(&self, store: &DataStore) -> Result<&PathBuf, Failure> {
        let path = self.path(store).filter(|it| it.exists());
        path.ok_or_else(|| Failure::Failed(format!("{store} has been removed")))
    }

    /// The stores that exist neither in their places nor beside them.
    pub(super) fn missing(&self) -> impl Iterator<Item = &DataStore> {
        let exists = |path: &PathBuf| path.exists() || staged(path).exists();
        self.paths.iter().filter(move |it| !it.1.as_ref().is_some_and(exists)).map(|it| it.0)
    }

    /// The reasons why the stores can't be copied and renamed. Only the containers `own` may use them.
    pub(super) fn check(&self, own: &[Container]) -> Result<Vec<String>, Failure> {
        if self.paths.is_empty() {
            return Ok(Vec::new());
        }
        let mut obstacles = Vec::from_iter(tree::check_tar().err());
        let mounts =
            mount_points().map_err(|it| failed("read", "the mount table".as_ref(), &it))?;
        for (store, path) in self.located() {
            if let Some(mount) = mounts.iter().find(|it| it.starts_with(path)) {
                let mount = mount.display();
                obstacles.push(format!(
                    "{store} can't be renamed, because {mount} is a mount point. Unmount it, or move the data yourself"
                ));
            } else if resolve(path) != *path {
                obstacles.push(format!(
                    "{} is behind a symbolic link. Remove that link",
                    path.display()
                ));
            }
        }
        obstacles.extend(self.volumes.unreachable().map(|name| {
            format!("volume {name} has a driver or options there, so its data can't be reached. Move the data yourself")
        }));
        Ok([obstacles, self.other_users(own)?].concat())
    }

    /// Names the containers other than `own` that mount a store, or a part of one.
    pub(super) fn other_users(&self, own: &[Container]) -> Result<Vec<String>, Failure> {
        let listed = docker::run(&["ps", "--all", "--quiet", "--no-trunc"])?;
        let ids = listed.lines().filter(|id| own.iter().all(|it| it.id != *id));
        let ids: Vec<_> = ids.map(String::from).collect();
        let others = docker::inspect::<Container>(docker::Object::Container, &ids)?;
        let (others, mut users) = (Vec::from_iter(others.into_values()), Vec::new());
        let volumes = docker::volumes(
            others.iter().flat_map(|it| &it.mounts).filter_map(|it| it.name.as_ref()),
        )?;
        for other in &others {
            let sources = other.mounts.iter().map(|it| resolve(&it.source));
            // A volume with the option `bind` uses another directory than its own.
            let devices = other.mounts.iter().filter_map(|it| volumes.get(it.name.as_ref()?));
            let devices =
                devices.filter_map(|it| Some(resolve(it.options.get("device")?.as_ref())));
            let sources: Vec<_> = sources.chain(devices).collect();
            let used =
                self.located().filter(|(_, path)| sources.iter().any(|it| it.starts_with(path)));
            users.extend(used.map(|(store, _)| {
                format!(
                    "container {} also uses {store}. Remove that container, or its mount",
                    other.name()
                )
            }));
        }
        Ok(users)
    }

    pub(super) fn send(&self, data: &Measured, input: &mut dyn BufRead) -> Result<(), Failure> {
        let mut pack = tree::pack(self.required(&data.store)?);
        stream::send_output(&mut pack, (data.store.to_string(), data.bytes), input)
    }

    /// After a failure, all unverified copies are removed, so that a full disk doesn't stay full.
    pub(super) fn receive(
        mut self,
        data: &Measured,
        input: &mut dyn BufRead,
    ) -> Result<(), Failure> {
        let received = self.prepare(data).and_then(|path| {
            let unwritten = |error| failed("write beside", &path, &error);
            let mut unpack = tree::unpack(&staging(&path)).map_err(unwritten)?;
            let mut writeback = Writeback::start(&staging(&path)).map_err(unwritten)?;
            stream::receive_input(&mut unpack, input, |bytes| writeback.count(bytes))?;
            writeback.finish().map_err(unwritten)
        });
        received.map_err(|why| {
            // tar reports a partial write without its cause.
            let disk = self.path(&data.store).and_then(|it| statvfs(&staging(it)).ok());
            let is_full = disk.is_some_and(|it| it.blocks_available() == 0);
            let _ = self.remove_staging();
            if !is_full {
                return why;
            }
            let full = io::Error::from(Errno::ENOSPC);
            Failure::Failed(format!("failed to write {}: {full}. Free some space", data.store))
        })
    }

    /// Creates the volume, or the directories above the path.
    fn prepare(&mut self, data: &Measured) -> Result<PathBuf, Failure> {
        let path = match (&data.store, self.path(&data.store)) {
            (DataStore::Volume(name), None) => volumes::create(name, &data.labels)?,
            (store, path) => {
                path.cloned().ok_or_else(|| Failure::Failed(format!("{store} is unknown")))?
            }
        };
        self.paths.insert(data.store.clone(), Some(path.clone()));
        let missing: Vec<_> = path.ancestors().skip(1).take_while(|it| !it.exists()).collect();
        for directory in missing.into_iter().rev() {
            let mode = if data.is_sheltered { SHELTER_MODE } else { PARENT_MODE };
            let created = self.root.metadata().and_then(|owner| {
                DirBuilder::new().mode(mode).create(directory)?;
                lchown(directory, Some(owner.uid()), Some(owner.gid()))
            });
            created.map_err(|it| failed("create", directory, &it))?;
        }
        Ok(path)
    }

    /// Reads the data back. If it `is_received`, it is also written to the disk.
    pub(super) fn digests(&self, is_received: bool) -> Result<Digests, Failure> {
        let of_store = |store| {
            let path = self.path(store).filter(|_| is_received).map(|it| staged(it));
            let path = path.map_or_else(|| self.required(store).cloned(), Ok)?;
            thread::scope(|scope| {
                let digest = scope.spawn(|| tree::digest(&path));
                if is_received {
                    let synced = File::open(&path).and_then(|it| Ok(syncfs(it)?));
                    synced.map_err(|it| failed("write", &path, &it))?;
                }
                digest
                    .join()
                    .map_err(|_| Failure::Stopped)?
                    .map_err(|it| failed("read", &path, &it))
            })
        };
        self.paths.keys().map(of_store).collect()
    }

    /// Renames the copies that are still beside their destinations.
    pub(super) fn install(&self) -> Result<(), Failure> {
        for (_, path) in self.located().filter(|it| staged(it.1).exists()) {
            // Docker creates a directory in the place of a missing file.
            if staged(path).is_dir() != path.is_dir() && is_vacant(path) {
                let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));
            }
            rename(&staged(path), path)?;
        }
        self.remove_staging()
    }

    pub(super) fn remove_staging(&self) -> Result<(), Failure> {
        let present = self.located().map(|it| staging(it.1)).filter(|it| it.exists());
        for directory in present {
            fs::remove_dir_all(&directory).map_err(|it| failed("remove", &directory, &it))?;
        }
        Ok(())
    }

    /// Adds `suffix` to the name of every store with content.
    pub(super) fn set_aside(&self, suffix: &str, lines: Lines<'_>) -> Result<Remains, Failure> {
        let (mut remains, mut names) = (Remains::default(), Vec::new());
        for (store, path) in &self.paths {
            let with_content = path.as_ref().filter(|it| !is_vacant(it));
            match store {
                DataStore::Volume(name) => {
                    let aside = format!("{name}.{suffix}");
                    self.volumes.rename(name, &aside)?;
                    names.push(aside);
                }
                DataStore::Path(relative) => {
                    let aside = self.root.join(relative).with_added_extension(suffix);
                    with_content.map(|it| rename(it, &aside)).transpose()?;
                    remains.paths.extend(aside.exists().then(|| aside.display().to_string()));
                }
            }
            if with_content.is_some() {
                lines(format!("added .{suffix} to the name of {store}"));
            }
        }
        Ok(Remains { volumes: docker::volumes(&names)?.into_keys().collect(), ..remains })
    }
}

/// The directory in which the archive of `path` is unpacked.
fn staging(path: &Path) -> PathBuf {
    let name = digest(path.file_name().unwrap_or_default().as_encoded_bytes());
    path.with_file_name(format!(".netnode-incoming-{name:.12}"))
}

fn staged(path: &Path) -> PathBuf {
    staging(path).join(path.file_name().unwrap_or_default())
}

fn mount_points() -> io::Result<Vec<PathBuf>> {
    let table = String::from_utf8_lossy(&fs::read("/proc/self/mounts")?).into_owned();
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let plain =
        |text: &str| escapes.iter().fold(text.to_owned(), |all, it| all.replace(it.0, it.1));
    Ok(table.lines().filter_map(|it| Some(plain(it.split(' ').nth(1)?).into())).collect())
}
