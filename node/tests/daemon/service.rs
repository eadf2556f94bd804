//! Notifications to the service manager.

use std::{os::unix::net::UnixDatagram, process::Command, time::Duration};

use nix::sys::signal::Signal;

use crate::harness::Host;

/// Reads notifications until one has this line.
pub(crate) fn hear(manager: &UnixDatagram, line: &str) {
    let mut buffer = [0; 4096];
    let mut heard = Vec::new();
    loop {
        let read = manager.recv(&mut buffer);
        let length = read.unwrap_or_else(|error| panic!("{line} not among {heard:?}: {error}"));
        let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
        if message.lines().any(|other| other == line) {
            return;
        }
        heard.push(message);
    }
}

/// The service manager's end of the socket, and a netnode that notifies it.
pub(crate) fn managed(host: &Host) -> (UnixDatagram, Command) {
    let path = host.path("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let mut command = host.command(&[]);
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "200000").env_remove("WATCHDOG_PID");
    (manager, command)
}

#[test]
fn systemd_is_notified_of_readiness_watchdog_reload_and_stop() {
    let mut host = Host::bare("a");
    host.init();
    let (manager, command) = managed(&host);
    host.start_by(command);
    hear(&manager, "READY=1");
    hear(&manager, "WATCHDOG=1");
    host.signal(Signal::SIGHUP);
    hear(&manager, "RELOADING=1");
    hear(&manager, "READY=1");
    host.signal(Signal::SIGTERM);
    hear(&manager, "STOPPING=1");
    assert!(host.ended().success());
}

#[test]
fn service_without_a_cluster_waits_and_suggests_init_or_join() {
    let mut host = Host::bare("a");
    let (manager, command) = managed(&host);
    host.spawn(command);
    let state = host.path("state").display().to_string();
    let typed = "run `netnode init` to create a cluster, or `netnode join ADDRESS` to join an existing cluster";
    hear(
        &manager,
        &format!(
            "STATUS=this host is not part of a cluster yet (state directory: {state}); {typed}"
        ),
    );
    hear(&manager, "WATCHDOG=1");
    let asked = host.ctl("status");
    assert!(asked.code != 0 && asked.err.contains(typed), "{asked:?}");
    // `systemctl reload` sends this signal.
    host.signal(Signal::SIGHUP);
    hear(&manager, "RELOADING=1");
    hear(&manager, "READY=1");
    // `netnode init` must be able to create a cluster while the service is running and waiting for one.
    host.init();
    host.signal(Signal::SIGTERM);
    assert!(host.ended().success());
    host.start(&[]);
}

#[test]
fn log_format_json_writes_json_lines() {
    let mut host = Host::bare("a");
    host.init();
    host.start(&["--log-format", "json", "--log-level", "info"]);
    host.stop();
    let log = host.log();
    let lines: Vec<serde_json::Value> =
        log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().any(|line| line["message"] == "running"), "{log}");
    assert!(lines.iter().any(|line| line["message"] == "stopped"), "{log}");
}
