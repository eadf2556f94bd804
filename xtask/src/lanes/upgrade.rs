//! The lane that upgrades a cluster of the latest release host by host, and rolls it back.

use std::{
    env, fs,
    path::{self, Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use netdb_tests::binaries::Binaries;

use super::{Lane, Size, Verdict, inputs, nextest};
use crate::{
    shell::{Shell, cargo, root, target_dir},
    tools,
};

/// The tests that need released programs.
const TESTS: &str = "binary(upgrade) - test(/^stored::/)";
/// The commit of the latest release.
pub const LATEST_RELEASE: &str = "e7588381";
/// The environment variable that passes a directory with netnode and netdbctl to the test. If it is already
/// set, the lane tests that directory instead of the latest release.
const NAMED: &str = "NETDB_RELEASED";
/// The commit of a release without protocol version 6. A long run checks that its hosts are refused and reported.
const UNSUPPORTED_RELEASE: &str = "ede4904";
/// The default location of the release archives, next to the repository.
const RELEASES_DIR: &str = "../shared/releases";

pub(crate) const LANE: Lane = Lane {
    name: "upgrade",
    size: Size::Ci,
    about: "a cluster of the latest release is upgraded host by host, in use, and rolled back",
    inputs: &[inputs::PROGRAMS, inputs::UPGRADE_TESTS],
    // The time limit includes the build of the released version.
    limit: Duration::from_mins(45),
    run: |shell| {
        if let Err(why) = tools::namespaces(shell) {
            return Ok(Verdict::Skipped(format!("{why:#}")));
        }
        tools::clients(shell);
        let mut test = nextest::command(shell, TESTS)?;
        if let Err(why) = use_latest_release(shell, &mut test) {
            return Ok(Verdict::Skipped(format!("{why:#}")));
        }
        if shell.long() {
            test.env("NETDB_UNSUPPORTED", released(shell, UNSUPPORTED_RELEASE)?);
        }
        shell.run(test.arg("--success-output=immediate"))?;
        Ok(Verdict::Passed)
    },
};

/// Passes the programs of the latest release to the tests, unless the user has named other programs.
pub(super) fn use_latest_release(shell: &Shell, test: &mut Command) -> Result<()> {
    let folder = match env::var_os(NAMED) {
        Some(named) => path::absolute(named)?,
        None => {
            released(shell, LATEST_RELEASE).map_err(|why| anyhow!(lacking(LATEST_RELEASE, &why)))?
        }
    };
    test.env(NAMED, folder);
    Ok(())
}

fn lacking(commit: &str, why: &anyhow::Error) -> String {
    format!(
        "there are no programs of the released version {commit}: {why:#}. Name a directory with its netnode and \
         netdbctl in ${NAMED}"
    )
}

/// Unpacks the archive of a release, if it exists. Returns the directory of the programs.
pub fn unpack(shell: &Shell, commit: &str) -> Result<Option<PathBuf>> {
    let packed = root().join(RELEASES_DIR).join(commit).join("binaries-x86_64.tar.xz");
    if !cfg!(target_arch = "x86_64") || !packed.is_file() {
        return Ok(None);
    }
    let folder = target_dir().join("released").join(commit);
    fs::create_dir_all(&folder)?;
    shell.run(Command::new("tar").arg("-xJf").arg(packed).arg("-C").arg(&folder))?;
    Ok(Some(folder))
}

/// A directory with the released programs: left from an earlier run, unpacked, or built from the history.
pub(super) fn released(shell: &Shell, commit: &str) -> Result<PathBuf> {
    let folder = target_dir().join("released").join(commit);
    if Binaries::within(&folder).is_err() && unpack(shell, commit)?.is_none() {
        println!(
            "version {commit} is built from the history, once: a quarter of an hour on two cores"
        );
        build(shell, commit, &folder)?;
    }
    Binaries::within(&folder).map(|_| folder)
}

/// Builds a release from git history, in separate source and target directories.
fn build(shell: &Shell, commit: &str, folder: &Path) -> Result<()> {
    let (tree, target) = (folder.join("tree"), folder.join("target"));
    export_commit(commit, &tree)?;
    let mut build = cargo(["build", "--locked", "--package=netnode", "--package=netnode-cli"]);
    build.arg("--manifest-path").arg(tree.join("Cargo.toml")).arg("--target-dir").arg(&target);
    shell.run(build.env("CARGO_PROFILE_DEV_DEBUG", "0"))?;
    let Binaries { netnode, netdbctl } = Binaries::within(&target.join("debug"))?;
    fs::rename(netnode, folder.join("netnode"))?;
    fs::rename(netdbctl, folder.join("netdbctl"))?;
    fs::remove_dir_all(target)?;
    Ok(fs::remove_dir_all(tree)?)
}

/// Extracts the released tree.
pub(super) fn export_commit(commit: &str, tree: &Path) -> Result<()> {
    fs::create_dir_all(tree)?;
    let mut archive = Command::new("git");
    archive.args(["archive", commit]).current_dir(root()).stdin(Stdio::null());
    let mut archive = archive.stdout(Stdio::piped()).spawn().context("starting git")?;
    let from = archive.stdout.take().context("git has an output")?;
    let unpacked = Command::new("tar").arg("-x").arg("-C").arg(tree).stdin(from).status()?;
    ensure!(
        archive.wait()?.success() && unpacked.success(),
        "this clone has no commit {commit}: `git fetch --unshallow` brings it"
    );
    Ok(())
}
