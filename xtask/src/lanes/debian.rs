//! A Debian with systemd, booted in namespaces on top of this machine's files. Its changes disappear
//! with it.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use netdb_tests::wait::until;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::shell::{end_with_descendants, root};

/// A clean environment for its programs.
const ENVIRONMENT: [&str; 4] = ["env", "-i", "HOME=/root", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"];

/// It ends when this is dropped.
pub(super) struct Debian {
    boot: Child,
    /// The process ID of its init, as seen from this machine.
    init: Pid,
    folder: TempDir,
}

impl Debian {
    /// Boots it and waits until its services run.
    pub(super) async fn boot() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let mut boot = Command::new("unshare");
        boot.arg("--mount").arg(root().join("tests/package/boot")).arg(folder.path());
        let mut boot = boot.stdin(Stdio::null()).spawn().context("booting a Debian")?;
        let init = until("there is a first process", async || {
            ensure!(boot.try_wait()?.is_none(), "it ended: its last words are above");
            let init = only_child(only_child(boot.id())?)?;
            let name = fs::read_to_string(format!("/proc/{init}/comm"))?;
            ensure!(name.trim() == "systemd", "it is {name}");
            Ok(Pid::from_raw(i32::try_from(init)?))
        });
        let init = init.await.inspect_err(|_| end_with_descendants(boot.id()))?;
        let debian = Self { boot, init, folder };
        until("it is up", async || debian.run("systemctl is-system-running")).await?;
        Ok(debian)
    }

    /// The path from this machine to a path inside of it.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.init)).join(path.trim_start_matches('/'))
    }

    /// All files that were written, changed or deleted in it since it was booted.
    pub(super) fn changed_files(&self) -> Result<BTreeSet<String>> {
        // The upper layer of its overlay file system, in the mount namespace of the boot script.
        let folder = self.folder.path().display();
        let above = format!("/proc/{}/root{folder}/upper", self.boot.id());
        let mut find = Command::new("find");
        let found = find.arg(above).args(["!", "-type", "d", "-printf", "%P\\n"]).output()?;
        ensure!(found.status.success(), "{found:?}");
        Ok(String::from_utf8(found.stdout)?.lines().map(str::to_owned).collect())
    }

    /// Runs a shell command in it; returns the output, standard error last.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        let done = self.command(line).output()?;
        let told = String::from_utf8([done.stdout, done.stderr].concat())?;
        ensure!(done.status.success(), "`{line}`: {}\n{told}", done.status);
        Ok(told)
    }

    /// The same command, for the caller to start.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init.to_string(), "--"]).args(ENVIRONMENT);
        command.args(["sh", "-c", line]).stdin(Stdio::null());
        command
    }
}

impl Drop for Debian {
    fn drop(&mut self) {
        // Its processes end with init; then the boot script cleans up.
        if self.run("systemctl --force exit").is_err() {
            let _ = kill(self.init, Signal::SIGKILL);
        }
        let _ = self.boot.wait();
    }
}

fn only_child(process: u32) -> Result<u32> {
    let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children"))?;
    Ok(children.trim().parse()?)
}
