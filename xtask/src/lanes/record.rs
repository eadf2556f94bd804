//! Records each pass of a lane under a digest of the lane's inputs, so that `--changed` can skip the lane.
//!
//! A pass must never be recorded for other inputs than the lane has tested. The digest doesn't cover the programs that
//! are installed on the machine, except for the compiler and the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    hash::{Hash, Hasher},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use nix::unistd::geteuid;

use super::{
    Lane,
    inputs::{Input, WHOLE_TREE},
};
use crate::shell::output;

/// The prefixes of the environment variables that change what the lanes build or test.
const SETTINGS: [&str; 5] = ["NETDB_", "PROPTEST_", "NEXTEST_", "CARGO_PROFILE_", "RUSTFLAGS"];
/// The environment variables that name a directory with other programs to test.
const PROGRAM_DIRECTORIES: [&str; 2] = ["NETDB_BINARIES", "NETDB_RELEASED"];

pub(super) struct Record {
    tree: PathBuf,
    /// The directory with one file for each pass. The file contains the lane's notes.
    directory: PathBuf,
    /// The digest of everything outside the tree.
    context: u64,
    /// The tree at the start of the run. Lanes share builds, so a later edit may or may not be part of a lane.
    at_start: Snapshot,
}

/// The content of the working tree at one time.
struct Snapshot {
    /// The digest of each group of files, and of the last commit.
    inputs: Vec<(Input, u64)>,
    /// The digest of the files that are in no group.
    undeclared: u64,
}

impl Record {
    /// Opens the record for the git working tree `tree`.
    pub(super) fn open(tree: &Path, target_dir: &Path, is_long: bool) -> Result<Self> {
        let is_setting = |name: &str| SETTINGS.iter().any(|prefix| name.starts_with(prefix));
        let settings: BTreeMap<_, _> =
            env::vars_os().filter(|(name, _)| is_setting(&name.to_string_lossy())).collect();
        let directories = PROGRAM_DIRECTORIES.into_iter().filter_map(env::var_os);
        let programs = directories.flat_map(fs::read_dir).flatten().flatten();
        let programs: BTreeMap<_, _> =
            programs.map(|it| (it.path(), content(&it.path()))).collect();
        let compiler = output(Command::new("rustc").arg("-vV"))?;
        let kernel = fs::read("/proc/sys/kernel/osrelease").ok();
        Ok(Self {
            tree: tree.to_owned(),
            directory: target_dir.join("passed-lanes"),
            context: digest((is_long, geteuid().as_raw(), settings, programs, compiler, kernel)),
            at_start: Snapshot::take(tree)?,
        })
    }

    /// Returns the notes of an earlier pass with the same inputs.
    pub(super) fn earlier_pass(&self, lane: &Lane) -> Option<Vec<String>> {
        // If the file is damaged, the lane runs again.
        serde_json::from_slice(&fs::read(self.file(lane, &self.at_start)).ok()?).ok()
    }

    /// Records a pass, unless an input has changed during the run.
    pub(super) fn add_pass(&self, lane: &Lane, notes: &[String]) -> Result<()> {
        let file = self.file(lane, &self.at_start);
        if file != self.file(lane, &Snapshot::take(&self.tree)?) {
            return Ok(());
        }
        let json = serde_json::to_vec(notes)?;
        let written = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&file, json));
        written.with_context(|| format!("writing {}", file.display()))
    }

    /// Removes an earlier pass with the same inputs, which a failure has disproved.
    pub(super) fn remove_pass(&self, lane: &Lane) -> Result<()> {
        let file = self.file(lane, &self.at_start);
        if file.exists() {
            fs::remove_file(&file).with_context(|| format!("removing {}", file.display()))?;
        }
        Ok(())
    }

    fn file(&self, lane: &Lane, tree: &Snapshot) -> PathBuf {
        let declared = tree.inputs.iter().filter(|(input, _)| lane.inputs.contains(input));
        let declared: Vec<u64> = declared.map(|(_, digest)| *digest).collect();
        let digest = digest((self.context, tree.undeclared, declared));
        self.directory.join(format!("{}-{digest:016x}.json", lane.name))
    }
}

impl Snapshot {
    fn take(tree: &Path) -> Result<Self> {
        let files = list_files(tree, &[])?.into_iter();
        let contents: BTreeMap<_, _> =
            files.filter_map(|path| content(&tree.join(&path)).map(|it| (path, it))).collect();
        let digest_files = |paths: &BTreeSet<PathBuf>| {
            digest(contents.iter().filter(|(path, _)| paths.contains(*path)).collect::<Vec<_>>())
        };
        // A new repository has no commit yet.
        let commit = git(tree, &["rev-parse", "HEAD"]).ok();
        let mut inputs = vec![(Input::LastCommit, digest(commit))];
        let mut undeclared: BTreeSet<_> = contents.keys().cloned().collect();
        for input in WHOLE_TREE {
            if let Input::Files(pathspecs) = input {
                let paths = list_files(tree, pathspecs)?;
                undeclared.retain(|path| !paths.contains(path));
                inputs.push((*input, digest_files(&paths)));
            }
        }
        Ok(Self { inputs, undeclared: digest_files(&undeclared) })
    }
}

/// Lists the files that match git pathspecs, including untracked files that git doesn't ignore.
pub(super) fn list_files(tree: &Path, pathspecs: &[&str]) -> Result<BTreeSet<PathBuf>> {
    let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--"];
    let listed = git(tree, &[&list, pathspecs].concat())?;
    Ok(listed.split_terminator('\0').map(PathBuf::from).collect())
}

fn git(tree: &Path, arguments: &[&str]) -> Result<String> {
    output(Command::new("git").args(arguments).current_dir(tree))
}

/// The digest of a file's bytes and permissions, or `None` if the file was deleted.
fn content(path: &Path) -> Option<u64> {
    Some(digest((fs::read(path).ok()?, fs::metadata(path).ok()?.permissions().mode())))
}

#[expect(clippy::disallowed_types, reason = "another compiler invalidates the record anyway")]
fn digest(value: impl Hash) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
