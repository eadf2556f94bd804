//! A lane for long runs that builds the tree with the newest dependency versions, as users without our lock file do.
//!
//! It works on a copy, so that `Cargo.lock` is not changed. It must never be part of CI, because a new release of a
//! dependency could block our merges.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{Lane, Size, Verdict, inputs};
use crate::shell::{Shell, cargo, output, root, target_dir};

pub(crate) const LANE: Lane = Lane {
    name: "newest",
    size: Size::Long,
    about: "each package separately, with the newest dependencies that the manifests allow",
    inputs: inputs::WHOLE_TREE,
    limit: Duration::from_mins(30),
    run: |shell| {
        let folder = target_dir().join("newest");
        let copy = folder.join("tree");
        copy_tree(root(), &copy)?;
        shell.run(cargo(["update", "--manifest-path"]).arg(copy.join("Cargo.toml")))?;
        check_each(shell, &copy, &folder.join("target"))?;
        Ok(Verdict::Passed)
    },
};

/// Runs `cargo check` on each package separately. Checking them together would unify their features, and hide a feature
/// that is missing from one package's manifest.
fn check_each(shell: &Shell, copy: &Path, target: &Path) -> Result<()> {
    let failed: Vec<String> = packages(copy)?
        .into_iter()
        .filter(|package| {
            let mut check = cargo(["check", "--quiet", "--package", package, "--manifest-path"]);
            check.arg(copy.join("Cargo.toml")).env("CARGO_TARGET_DIR", target);
            shell.run(&mut check).is_err()
        })
        .collect();
    ensure!(failed.is_empty(), "these don't compile separately: {}", failed.join(", "));
    Ok(())
}

/// The names of the workspace's packages.
fn packages(copy: &Path) -> Result<Vec<String>> {
    let mut metadata = cargo(["metadata", "--no-deps", "--format-version=1", "--manifest-path"]);
    let text = output(metadata.arg(copy.join("Cargo.toml")))?;
    let metadata: serde_json::Value = serde_json::from_str(&text)?;
    let packages = metadata.get("packages").and_then(serde_json::Value::as_array);
    let name = |package: &serde_json::Value| Some(package.get("name")?.as_str()?.to_owned());
    Ok(packages.context("cargo names no packages")?.iter().filter_map(name).collect())
}

/// Copies all files that git tracks or would add, in their present state.
fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to).with_context(|| format!("removing {}", to.display()))?;
    }
    let mut list = Command::new("git");
    list.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).current_dir(from);
    let list = output(&mut list)?;
    for file in list.split_terminator('\0').map(PathBuf::from) {
        // Skip files that are deleted in the working tree, which Git still lists until the deletion is committed.
        if !from.join(&file).is_file() {
            continue;
        }
        let place = to.join(&file);
        place.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::copy(from.join(&file), &place)
            .with_context(|| format!("copying {}", file.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copying_the_tree_includes_exactly_the_files_that_git_would_add() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        fs::create_dir_all(from.join("src")).unwrap();
        let git = |words: &[&str]| output(Command::new("git").args(words).current_dir(&from));
        git(&["init", "--quiet"]).unwrap();
        for (name, text) in
            [(".gitignore", "target"), ("src/a b.rs", "1"), ("gone", ""), ("target", "x")]
        {
            fs::write(from.join(name), text).unwrap();
        }
        git(&["add", "."]).unwrap();
        fs::remove_file(from.join("gone")).unwrap();
        fs::write(from.join("new"), "2").unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(to.join("old"), "").unwrap();
        copy_tree(&from, &to).unwrap();
        let there = |name: &str| fs::read_to_string(to.join(name)).ok();
        assert_eq!(there("src/a b.rs").as_deref(), Some("1"));
        assert_eq!(there("new").as_deref(), Some("2"));
        assert!(["gone", "target", "old"].iter().all(|name| there(name).is_none()));
    }
}
