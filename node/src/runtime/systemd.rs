//! Integration with systemd: status notifications, `systemctl` queries, and the file descriptor store that
//! keeps sockets open across restarts.
//!
//! Without a service manager, these functions do nothing.

use std::{
    env, io,
    os::fd::{BorrowedFd, OwnedFd},
    path::Path,
    process::Stdio,
    sync::{LazyLock, Mutex},
    time::Duration,
};

use netnode_api::doctor::Cause;
use netnode_runtime::lock;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use sd_notify::NotifyState;
use tokio::{process::Command, time::timeout};

use crate::runtime::{fallbacks::Fallback, handover::SavedSockets};

const STORE_FDS: Fallback = Fallback::note(
    Cause::Container,
    "pass listening sockets to or from systemd's file descriptor store",
    "DNS queries fail while netnode restarts",
);

/// Timeout for asking whether the host is shutting down. The query delays every stop of the daemon.
const SHUTDOWN_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for asking whether our unit is installed. A slow host must not look like a host without the unit.
const UNIT_QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const SYSTEMCTL: &str = "systemctl";
/// The name of the systemd unit that the package installs.
pub(crate) const UNIT: &str = "netnode.service";

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Notifies systemd that the node is running and its control socket is ready.
pub(crate) fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Notifies systemd that a reload has started. Call [`notify_ready`] when it completes.
pub(crate) fn notify_reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => notify(&[NotifyState::Reloading, now]),
        Err(_) => notify(&[NotifyState::Reloading]),
    }
}

/// Notifies systemd that the node is stopping.
pub(crate) fn notify_stopping() {
    notify(&[NotifyState::Stopping]);
}

/// Resets systemd's watchdog timer.
pub(crate) fn notify_watchdog() {
    notify(&[NotifyState::Watchdog]);
}

/// Whether netnode runs under a service manager.
pub(crate) fn is_managed() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// Asks the service manager to keep these sockets open until the next start. It does so if the unit allows it
/// (`FileDescriptorStoreMax=`).
pub(crate) fn store_fds(name: &str, files: &[BorrowedFd<'_>]) {
    // Without `FDPOLL=0`, systemd closes a socket that reports an error, which other processes can trigger.
    let states = [NotifyState::FdStore, NotifyState::FdName(name), NotifyState::Custom("FDPOLL=0")];
    STORE_FDS.check(sd_notify::notify_with_fds(&states, files));
}

/// Removes the sockets with this name from systemd's file descriptor store.
pub(crate) fn remove_stored_fds(name: &str) {
    notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
}

/// Takes the inherited sockets with the selected names. They come from a socket unit, or from the previous run.
pub(crate) fn take_fds(is_wanted: impl Fn(&str) -> bool) -> SavedSockets {
    static INHERITED: LazyLock<Mutex<SavedSockets>> = LazyLock::new(|| {
        let mut all = SavedSockets::new();
        STORE_FDS.check(inherited_fds(|name, file| all.entry(name).or_default().push(file)));
        Mutex::new(all)
    });
    let mut all = lock(&INHERITED);
    all.extract_if(.., |name, _| is_wanted(name)).collect()
}

fn inherited_fds(mut take: impl FnMut(String, OwnedFd)) -> io::Result<()> {
    let mut inherited_fds = sd_notify::listen_fds_with_names()?.peekable();
    if inherited_fds.peek().is_none() {
        return Ok(());
    }
    let own = pidfd_open(getpid(), PidfdFlags::empty());
    let mut result = Ok(());
    for (number, name) in inherited_fds {
        // Owning a raw descriptor requires `unsafe`, so duplicate it and close the original.
        let file = own.as_ref().map_err(|error| *error);
        let file = file.and_then(|own| pidfd_getfd(own, number, PidfdGetfdFlags::empty()));
        nix::unistd::close(number)?;
        match file {
            Ok(file) => take(name, file),
            Err(error) => result = Err(error.into()),
        }
    }
    result
}

/// How long systemd waits for a watchdog notification, if the watchdog is enabled.
pub(crate) fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero())
}

/// Whether the host is shutting down. Returns false if the query times out.
pub(crate) async fn host_is_stopping() -> bool {
    if !sd_notify::booted().unwrap_or(false) {
        return false;
    }
    query_is_stopping(Path::new(SYSTEMCTL)).await
}

async fn query_is_stopping(program: &Path) -> bool {
    query(program, &["is-system-running"], SHUTDOWN_QUERY_TIMEOUT).await.as_deref()
        == Some("stopping")
}

/// Whether this process may start our unit, and the unit is neither missing nor masked.
pub(crate) async fn has_unit() -> bool {
    nix::unistd::geteuid().is_root()
        && sd_notify::booted().unwrap_or(false)
        && query_has_unit(Path::new(SYSTEMCTL)).await
}

async fn query_has_unit(program: &Path) -> bool {
    let args = ["show", "--property=LoadState", "--value", UNIT];
    query(program, &args, UNIT_QUERY_TIMEOUT).await.as_deref() == Some("loaded")
}

/// Starts or restarts our unit, and waits until it is ready.
pub(crate) async fn start_unit() -> Result<(), String> {
    let started = Command::new(SYSTEMCTL).args(["restart", UNIT]).stdin(Stdio::null()).status();
    match started.await {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("run `systemctl status {UNIT}` for details")),
        Err(error) => Err(format!("failed to run {SYSTEMCTL}: {error}")),
    }
}

/// The output of `systemctl`, whatever its exit status; `None` if it doesn't answer in time.
async fn query(program: &Path, args: &[&str], limit: Duration) -> Option<String> {
    let asked = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    match timeout(limit, asked).await {
        Ok(Ok(output)) => Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        Ok(Err(error)) => {
            tracing::debug!(%error, "failed to run systemctl");
            None
        }
        Err(_) => {
            tracing::debug!("timed out waiting for systemctl");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

    use super::*;

    fn systemctl(script: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("systemctl");
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        (dir, program)
    }

    async fn answer(script: &str) -> bool {
        let (_dir, program) = systemctl(script);
        query_is_stopping(&program).await
    }

    #[tokio::test]
    async fn missing_or_masked_unit_counts_as_not_installed() {
        for (state, expected) in [("loaded", true), ("not-found", false), ("masked", false)] {
            let (_dir, program) = systemctl(&format!("[ $4 = {UNIT} ] && echo {state}"));
            assert_eq!(query_has_unit(&program).await, expected, "{state}");
        }
        assert!(!query_has_unit(Path::new("/nonexistent/systemctl")).await);
    }

    #[tokio::test]
    async fn the_installed_systemd_unit_is_detected_even_if_systemctl_is_slow() {
        let (_dir, program) = systemctl("sleep 1.5; echo loaded");
        assert!(query_has_unit(&program).await);
    }

    #[tokio::test]
    async fn shutdown_is_detected_only_if_systemctl_prints_stopping() {
        // Like systemctl: any state but "running" exits with 1.
        assert!(answer("echo stopping; exit 1").await);
        assert!(!answer("echo running").await);
        assert!(!answer("echo degraded; exit 1").await);
        assert!(!query_is_stopping(Path::new("/nonexistent/systemctl")).await);
    }

    #[tokio::test]
    async fn the_host_is_assumed_not_to_be_shutting_down_if_systemctl_times_out() {
        assert!(!answer("echo stopping; exec sleep 60").await);
    }
}
