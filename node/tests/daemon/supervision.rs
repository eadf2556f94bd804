//! Panics and stalls that are injected into the tasks of a real daemon.

use std::{fs, os::unix::net::UnixDatagram, time::Duration};

use nix::sys::signal::Signal;

use crate::{
    harness::{Host, until},
    service::{hear, managed},
};

/// The watchdog timeout, which is also the stall limit.
const LIMIT: Duration = Duration::from_secs(1);

fn start() -> (Host, UnixDatagram) {
    let mut host = Host::bare("a");
    host.init();
    let (manager, mut command) = managed(&host);
    command.env("WATCHDOG_USEC", LIMIT.as_micros().to_string());
    command.env("NETDB_TEST_FAULTS", host.path(""));
    host.start_by(command);
    hear(&manager, "READY=1");
    (host, manager)
}

#[test]
fn a_panic_in_an_essential_task_stops_the_daemon() {
    for task in
        ["the planner", "the allocator", "the table reader", "the table store", "the DNS driver"]
    {
        let (mut host, manager) = start();
        fs::write(host.path(&format!("{task}.panic")), "").unwrap();
        hear(&manager, "STOPPING=1");
        assert_eq!(host.ended().code(), Some(1));
        let error = host.ctl("status").err;
        assert!(error.contains(&format!("{task} failed with an internal error")), "{error}");
    }
}

#[test]
fn non_essential_tasks_restart_after_a_panic_and_doctor_reports_them() {
    let a = Host::running("a");
    let mut b = Host::joined("b", &a);
    b.signal(Signal::SIGTERM);
    b.ended();
    let mut command = b.command(&[]);
    command.env("NETDB_TEST_FAULTS", b.path(""));
    b.start_by(command);
    let task = "the server for other hosts";
    fs::write(b.path(&format!("{task}.panic")), "").unwrap();
    until("doctor reports the panic", || {
        let doctor = b.ctl("doctor");
        doctor.code != 0 && doctor.out.contains(task)
    });
    // Check that the task has restarted: another host can only fetch this event through that task.
    b.ok("network create after-the-panic");
    until("the task serves requests again", || {
        a.ok("events --since 1h --no-follow").contains("after-the-panic")
    });
}

#[test]
fn the_watchdog_trips_only_while_a_task_is_stalled() {
    let (host, manager) = start();
    // An idle daemon must keep notifying the watchdog. Each watchdog cycle takes half of the timeout and sends at most
    // five notifications, so twenty notifications outlast the timeout.
    for _ in 0..20 {
        hear(&manager, "WATCHDOG=1");
    }

    let stall = host.path("the planner.stall");
    fs::write(&stall, "").unwrap();
    manager.set_read_timeout(Some(LIMIT * 2)).unwrap();
    until("the notifications stop", || manager.recv(&mut [0; 64]).is_err());
    until("doctor names the task", || {
        host.ctl("doctor").out.contains("the planner has made no progress")
    });

    fs::remove_file(stall).unwrap();
    manager.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    hear(&manager, "WATCHDOG=1");
}
