//! Decides which of two copies of a file is the newer. This module does no I/O.
//!
//! Clocks and modification times can't tell, because hosts are off and checkouts are fresh. Each copy of a project
//! therefore lists, for each file, the versions that its content descends from.

use serde::{Deserialize, Serialize};

/// A host that has missed more edits of one file can no longer be recognised as older.
const MAX_VERSIONS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    File,
    Directory,
    Link,
}

/// The state of a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) kind: Kind,
    /// The digest of a file's bytes or of a link's target.
    pub(super) digest: String,
    pub(super) mode: u32,
    pub(super) user: u32,
    pub(super) group: u32,
}

/// A path's state without its owner and permissions.
pub(super) fn content(stamp: Option<&Stamp>) -> Option<(Kind, &str)> {
    stamp.map(|it| (it.kind, it.digest.as_str()))
}

/// The random IDs of a file's versions, with the current one last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Versions(Vec<String>);

impl Versions {
    /// Makes `id` the current version.
    pub(super) fn advance(&mut self, id: &str) {
        self.0.push(id.to_owned());
        self.0.drain(..self.0.len().saturating_sub(MAX_VERSIONS));
    }

    /// Adds the versions of a copy with the same content as ancestors.
    pub(super) fn absorb(&mut self, other: &Self) {
        let Some(current) = self.0.pop() else { return };
        let missing: Vec<_> =
            other.0.iter().filter(|it| **it != current && !self.0.contains(it)).cloned().collect();
        self.0.extend(missing);
        self.advance(&current);
    }

    fn descends_from(&self, other: &Self) -> bool {
        self.0.last() != other.0.last() && other.0.last().is_some_and(|it| self.0.contains(it))
    }
}

/// A path as the last command has left it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// `None` if the path was deleted.
    pub(super) stamp: Option<Stamp>,
    pub(super) versions: Versions,
    pub(super) is_read_by_compose: bool,
    /// The inode of a directory that may be mounted.
    pub(super) inode: Option<u64>,
    /// When the path got this content, in microseconds of the host's own clock.
    pub(super) changed_us: i64,
}

/// A path on one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Found {
    /// `None` if the path doesn't exist.
    pub(super) stamp: Option<Stamp>,
    pub(super) record: Option<Record>,
    /// Whether a symbolic link leads the path out of the project's directory.
    pub(super) is_outside: bool,
}

impl Found {
    /// The record, unless the path has changed since.
    pub(super) fn current_record(&self) -> Option<&Record> {
        self.record.as_ref().filter(|it| it.stamp == self.stamp)
    }

    pub(super) fn has_content(&self, stamp: Option<&Stamp>) -> bool {
        content(self.stamp.as_ref()) == content(stamp)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Same,
    Replace,
    /// The target's file was edited or created independently of the sender's.
    Edited,
    /// The target's version descends from the sender's.
    Newer,
}

/// Compares the sender's version of a path with a `target` host's.
pub(super) fn compare(stamp: Option<&Stamp>, versions: &Versions, target: &Found) -> Verdict {
    let record = target.current_record();
    let is_older = record.is_some_and(|it| versions.descends_from(&it.versions));
    if target.has_content(stamp) {
        // The owner or the permissions may have changed.
        let is_outdated = is_older && target.stamp.as_ref() != stamp && !target.is_outside;
        return if is_outdated { Verdict::Replace } else { Verdict::Same };
    }
    match record {
        _ if target.is_outside => Verdict::Edited,
        Some(_) if is_older => Verdict::Replace,
        Some(it) if it.versions.descends_from(versions) => Verdict::Newer,
        None if target.stamp.is_none() => Verdict::Replace,
        _ => Verdict::Edited,
    }
}
