//! Selects the files that make up a project's definition. Everything that a container can write is data, and stays.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use netnode_api::compose::MountContent;

use super::{
    super::{
        model::{Project, unescape},
        references::References,
    },
    STATE_DIRECTORY,
    versions::Kind,
};

/// The limits of a whole definition. A mount that doesn't fit is more likely a media library than a configuration.
pub(super) const MAX_BYTES: u64 = 64 << 20;
pub(super) const MAX_ENTRIES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Definition {
    /// The items by path. The path is relative if it is in the project's directory, and absolute otherwise.
    pub(super) items: BTreeMap<PathBuf, Item>,
}

/// A file or directory that the project names.
#[derive(Debug, Default)]
pub(super) struct Item {
    /// Every host needs such a file, whichever services it runs.
    pub(super) is_read_by_compose: bool,
    /// The services that mount it.
    pub(super) users: BTreeSet<String>,
    pub(super) content: Content,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Content {
    /// This host lacks it.
    #[default]
    Missing,
    /// It is sent, with these paths below it.
    Sent(Vec<PathBuf>),
    /// It is not sent. It is empty or missing here if `has_content` is false.
    Withheld { why: Reason, has_content: bool },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// This service can write to it, to a part of it, or to a directory above it.
    Writable(String),
    Outside,
    TooLarge,
    Unreadable(String),
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Writable(service) => write!(f, "service {service} can write there"),
            Self::Outside => write!(f, "it is outside the project's directory"),
            Self::TooLarge => write!(
                f,
                "the definition would exceed {} MiB or {MAX_ENTRIES} files",
                MAX_BYTES >> 20
            ),
            Self::Unreadable(why) => write!(f, "{why}"),
        }
    }
}

impl Definition {
    /// `generated` are the places of this host's override file.
    pub(super) fn of(
        directory: &Path,
        (project, references): (&Project, &References),
        generated: &[PathBuf],
    ) -> Self {
        let (mut items, writable) = named_paths(project, references);
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let mut scan = Scan {
            root: real(directory),
            writable: writable.into_iter().map(|(path, service)| (real(&path), service)).collect(),
            generated: generated.iter().map(|it| real(it)).collect(),
            bytes: 0,
            entries: 0,
        };
        // Compose's own files come first, so that no mount uses up their room.
        let mut order: Vec<_> = items.iter_mut().collect();
        order.sort_by_key(|(_, it)| !it.is_read_by_compose);
        for (path, item) in order {
            item.content = scan.content(path.strip_prefix(directory).ok(), &real(path));
        }
        let relative = |(path, item): (PathBuf, _)| {
            (path.strip_prefix(directory).map_or_else(|_| path.clone(), Into::into), item)
        };
        Self { items: items.into_iter().map(relative).collect() }
    }

    /// The outermost sent paths that `services` mount, each with those that mount it or a part of it. Omits a path that
    /// contains a file which Compose reads.
    pub(super) fn mounted_by(
        &self,
        services: &BTreeSet<String>,
    ) -> BTreeMap<PathBuf, BTreeSet<String>> {
        let mut roots = BTreeMap::<PathBuf, BTreeSet<String>>::new();
        for (path, item, _) in self.sent().filter(|it| !it.1.users.is_disjoint(services)) {
            let root = path.ancestors().find(|it| roots.contains_key(*it)).unwrap_or(path);
            roots.entry(root.to_owned()).or_default().extend(&item.users & services);
        }
        let read = self.items.iter().filter(|it| it.1.is_read_by_compose);
        roots.retain(|root, _| !read.clone().any(|it| it.0.starts_with(root)));
        roots
    }

    /// The sent items, with the paths below each.
    pub(super) fn sent(&self) -> impl Iterator<Item = (&PathBuf, &Item, &[PathBuf])> {
        self.items.iter().filter_map(|(path, item)| match &item.content {
            Content::Sent(below) => Some((path, item, below.as_slice())),
            _ => None,
        })
    }
}

/// The bytes of a file, or the target of a link.
pub(super) fn read_content(path: &Path, kind: Kind) -> std::io::Result<Vec<u8>> {
    match kind {
        Kind::File => fs::read(path),
        Kind::Link => Ok(fs::read_link(path)?.into_os_string().into_encoded_bytes()),
        Kind::Directory => Ok(Vec::new()),
    }
}

/// The absolute paths that the project names, and those that services can write.
fn named_paths(
    project: &Project,
    references: &References,
) -> (BTreeMap<PathBuf, Item>, BTreeMap<PathBuf, String>) {
    let (mut items, mut writable) = (BTreeMap::<_, Item>::new(), BTreeMap::new());
    let plain = |path: &Path| PathBuf::from(unescape(&path.to_string_lossy()));
    for path in references.compose_files.iter().chain(&references.env_files) {
        items.entry(path.clone()).or_default().is_read_by_compose = true;
    }
    for (name, service) in &project.services {
        for path in project.document_files(service) {
            items.entry(plain(path)).or_default().users.insert(name.clone());
        }
        for mount in &service.volumes {
            let Some(path) = project.host_path(mount).map(plain) else { continue };
            if MountContent::of_bind(&path) == MountContent::Data {
                writable.extend((!mount.read_only).then(|| (path.clone(), name.clone())));
                items.entry(path).or_default().users.insert(name.clone());
            }
        }
    }
    (items, writable)
}

/// All paths in it are free of symbolic links.
struct Scan {
    root: PathBuf,
    writable: BTreeMap<PathBuf, String>,
    generated: BTreeSet<PathBuf>,
    bytes: u64,
    entries: usize,
}

impl Scan {
    fn content(&mut self, relative: Option<&Path>, real: &Path) -> Content {
        let above = real.ancestors().find_map(|it| self.writable.get(it));
        let below =
            self.writable.range(real.to_owned()..).next().filter(|it| it.0.starts_with(real));
        let why = match relative.filter(|_| real.starts_with(&self.root)) {
            None => Reason::Outside,
            Some(_) if let Some(service) = above.or(below.map(|it| it.1)) => {
                Reason::Writable(service.clone())
            }
            Some(_) if real.try_exists().is_ok_and(|it| !it) => return Content::Missing,
            Some(relative) => match self.list(relative, real) {
                Ok(below) => return Content::Sent(below),
                Err(why) => why,
            },
        };
        let is_empty = fs::read_dir(real).is_ok_and(|mut it| it.next().is_none());
        Content::Withheld { why, has_content: real.exists() && !is_empty }
    }

    /// Lists the paths below an item, and takes its size from the remaining room.
    fn list(&mut self, relative: &Path, real: &Path) -> Result<Vec<PathBuf>, Reason> {
        let (mut bytes, mut below) = (self.bytes, Vec::new());
        let mut open = vec![(relative.to_owned(), real.to_owned())];
        while let Some((name, path)) = open.pop() {
            let unreadable =
                |why: std::io::Error| Reason::Unreadable(format!("{}: {why}", name.display()));
            let found = path.symlink_metadata().map_err(unreadable)?;
            if found.is_dir() {
                for entry in fs::read_dir(&path).map_err(unreadable)? {
                    let entry = entry.map_err(unreadable)?;
                    let (file, kind) = (entry.file_name(), entry.file_type().map_err(unreadable)?);
                    let is_skipped = [STATE_DIRECTORY, ".git"].iter().any(|it| file == *it)
                        || self.generated.contains(&entry.path())
                        || !(kind.is_file() || kind.is_dir() || kind.is_symlink());
                    if file.to_str().is_none() {
                        return Err(unreadable(std::io::Error::other("a file's name isn't UTF-8")));
                    } else if !is_skipped {
                        below.push(name.join(&file));
                        open.push((name.join(&file), entry.path()));
                    }
                    if self.entries + below.len() >= MAX_ENTRIES {
                        return Err(Reason::TooLarge);
                    }
                }
            } else if found.is_file() {
                bytes += found.len();
            } else if !found.is_symlink() {
                return Err(unreadable(std::io::Error::other("it is not a regular file")));
            }
            if bytes > MAX_BYTES {
                return Err(Reason::TooLarge);
            }
        }
        (self.bytes, self.entries) = (bytes, self.entries + below.len() + 1);
        Ok(below)
    }
}
