//! Records the lanes of a long run that have passed on a commit, so that an interrupted or failed run can be resumed.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::shell::output;

/// The duration and the notes of each lane that has passed.
type Passed = BTreeMap<String, (Duration, Vec<String>)>;

pub(super) struct Record {
    tree: PathBuf,
    commit: String,
    file: PathBuf,
    passed: Passed,
}

impl Record {
    /// Opens the record of the commit that is checked out in `tree`. Returns `None` if the tree has uncommitted changes.
    pub(super) fn open(tree: &Path, directory: &Path) -> Option<Self> {
        let commit = clean_commit(tree)?;
        let file = directory.join(format!("long-run-{commit}.json"));
        // If the file is damaged, all lanes run again.
        let passed = fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Some(Self { tree: tree.to_owned(), commit, file, passed: passed.unwrap_or_default() })
    }

    pub(super) fn get(&self, lane: &str) -> Option<(Duration, Vec<String>)> {
        self.passed.get(lane).cloned()
    }

    /// Records that `lane` has passed, or removes its record if `passed` is `None`. A pass is not recorded if the
    /// working tree has changed since the record was opened.
    pub(super) fn put(
        &mut self,
        lane: &str,
        passed: Option<(Duration, Vec<String>)>,
    ) -> Result<()> {
        match passed.filter(|_| clean_commit(&self.tree).as_ref() == Some(&self.commit)) {
            Some(passed) => self.passed.insert(lane.to_owned(), passed),
            None => self.passed.remove(lane),
        };
        fs::write(&self.file, serde_json::to_vec(&self.passed)?)
            .with_context(|| format!("failed to write {}", self.file.display()))
    }
}

fn clean_commit(tree: &Path) -> Option<String> {
    let git = |args: &[&str]| output(Command::new("git").args(args).current_dir(tree)).ok();
    let commit = git(&["rev-parse", "HEAD"])?.trim().to_owned();
    git(&["status", "--porcelain"])?.is_empty().then_some(commit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_lane_pass_is_reused_only_for_the_same_clean_commit() {
        let (tree, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let git = |line: &str| {
            output(Command::new("git").args(line.split(' ')).current_dir(&tree)).unwrap()
        };
        let commit = || {
            git(
                "-c user.name=test -c user.email=test@localhost commit --no-gpg-sign --allow-empty -m test",
            )
        };
        let open = || Record::open(tree.path(), target.path());
        let passed = Some((Duration::from_secs(3), vec!["a note".to_owned()]));
        git("init");
        commit();
        let mut record = open().unwrap();
        for (lane, result) in [("unit", &passed), ("vm", &passed), ("vm", &None)] {
            record.put(lane, result.clone()).unwrap();
        }
        fs::write(tree.path().join("edit"), "").unwrap();
        record.put("soak", passed.clone()).unwrap();
        assert!(open().is_none());
        fs::remove_file(tree.path().join("edit")).unwrap();
        assert_eq!(
            ["unit", "vm", "soak"].map(|lane| open().unwrap().get(lane)),
            [passed, None, None]
        );
        commit();
        assert_eq!(open().unwrap().get("unit"), None);
    }
}
