//! Boots a temporary Debian guest with systemd, in namespaces on an overlay of this machine's files or of another
//! root file system. The guest never changes those files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::wait::{poll, until};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::shell::{kill_process_tree, root};

/// A command prefix that gives the guest's programs a clean environment.
const ENVIRONMENT: [&str; 4] = ["env", "-i", "HOME=/root", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"];

/// The time after which a command in the guest counts as hung.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(8);

/// A running guest, which is shut down on drop.
pub(super) struct Debian {
    boot: Child,
    /// The process ID of the guest's init, as seen from this machine.
    init: Pid,
    folder: PathBuf,
    /// Owns `folder` if the guest's changes are discarded at shutdown.
    temporary: Option<TempDir>,
}

impl Debian {
    /// Boots the guest and waits until its services are running.
    pub(super) async fn boot() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let mut debian = Self::start(folder.path(), None).await?;
        debian.temporary = Some(folder);
        Ok(debian)
    }

    /// Boots the root file system `files` without a network link. The changes are kept in `disk` for the next boot.
    pub(super) async fn boot_from(files: &Path, disk: &Path) -> Result<Self> {
        Self::start(disk, Some(files)).await
    }

    async fn start(folder: &Path, files: Option<&Path>) -> Result<Self> {
        let mut boot = Command::new("unshare");
        boot.arg("--mount").arg(root().join("tests/package/boot")).arg(folder).args(files);
        let mut boot = boot.stdin(Stdio::null()).spawn().context("booting a Debian")?;
        let init = until("there is a first process", async || {
            ensure!(boot.try_wait()?.is_none(), "it ended: its last words are above");
            let init = only_child(only_child(boot.id())?)?;
            let name = fs::read_to_string(format!("/proc/{init}/comm"))?;
            ensure!(name.trim() == "systemd", "it is {name}");
            Ok(Pid::from_raw(i32::try_from(init)?))
        });
        let init = init.await.inspect_err(|_| kill_process_tree(boot.id()))?;
        let debian = Self { boot, init, folder: folder.to_owned(), temporary: None };
        until("it is up", async || debian.run("systemctl is-system-running")).await?;
        Ok(debian)
    }

    pub(super) fn init(&self) -> Pid {
        self.init
    }

    /// Stops all services in order, or else kills all processes at once.
    pub(super) fn switch_off(mut self, is_orderly: bool) -> Result<()> {
        if is_orderly {
            // The shutdown may kill this command too.
            let _ = self.run("systemctl exit");
        } else {
            kill(self.init, Signal::SIGKILL)?;
        }
        let has_ended = || matches!(self.boot.try_wait(), Ok(Some(_)));
        poll(COMMAND_TIMEOUT, Duration::from_millis(50), "the guest is off", has_ended)
    }

    /// Translates a path in the guest to a path on this machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.init)).join(path.trim_start_matches('/'))
    }

    /// All files that were created, changed or deleted in the guest since boot.
    pub(super) fn changed_files(&self) -> Result<BTreeSet<String>> {
        // The changed files are in the upper layer of the guest's overlay file system, which is visible only in the
        // boot script's mount namespace.
        let folder = self.folder.display();
        let above = format!("/proc/{}/root{folder}/upper", self.boot.id());
        let mut find = Command::new("find");
        let found = find.arg(above).args(["!", "-type", "d", "-printf", "%P\\n"]).output()?;
        ensure!(found.status.success(), "{found:?}");
        Ok(String::from_utf8(found.stdout)?.lines().map(str::to_owned).collect())
    }

    /// Runs a shell command in the guest; returns standard output followed by standard error.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        let done = self.command(line).output()?;
        let told = String::from_utf8([done.stdout, done.stderr].concat())?;
        ensure!(done.status.success(), "`{line}`: {}\n{told}", done.status);
        Ok(told)
    }

    /// Builds a shell command that runs in the guest, for the caller to start.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init.to_string(), "--"]).args(ENVIRONMENT);
        command.arg("timeout").arg(COMMAND_TIMEOUT.as_secs().to_string());
        command.args(["sh", "-c", line]).stdin(Stdio::null());
        command
    }
}

impl Drop for Debian {
    fn drop(&mut self) {
        if matches!(self.boot.try_wait(), Ok(Some(_))) {
            return;
        }
        // The guest's processes exit with init; then the boot script cleans up.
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
