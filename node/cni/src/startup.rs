//! Waits for a daemon that is starting. Podman calls a plugin only once, and Quadlet's units are not ordered after
//! netnode. A stopped or missing daemon must delay the runtime only briefly.

use std::{
    io::ErrorKind,
    os::unix::net::UnixStream,
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use netnode_api::start_failure::StartFailure;

/// The interval between checks of whether systemd is starting netnode. It is long enough for the `RestartSec=` delay of
/// netnode's unit.
const GRACE: Duration = Duration::from_secs(2);
/// The longest wait. By default, systemd abandons the start of a container's unit after 90 s.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Blocks until the control socket accepts connections, or waiting can't help. The next request reports any error.
pub(crate) fn wait_for_daemon(socket: &Path) {
    let is_missing = || {
        let kinds = [ErrorKind::NotFound, ErrorKind::ConnectionRefused];
        UnixStream::connect(socket).is_err_and(|error| kinds.contains(&error.kind()))
    };
    let (start, mut check_after) = (Instant::now(), GRACE);
    while is_missing() && StartFailure::read(socket).is_none() {
        if start.elapsed() > check_after {
            if start.elapsed() > STARTUP_TIMEOUT || !has_start_job() {
                return;
            }
            check_after += GRACE;
        }
        sleep(POLL_INTERVAL);
    }
}

/// Whether systemd is starting or restarting netnode, or has queued that job.
fn has_start_job() -> bool {
    let jobs =
        Command::new("systemctl").args(["list-jobs", "--no-legend", "netnode.service"]).output();
    jobs.is_ok_and(|jobs| String::from_utf8_lossy(&jobs.stdout).contains("start"))
}
