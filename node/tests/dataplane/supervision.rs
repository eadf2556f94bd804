//! A panic or stall of the reconciler must not leave a daemon that looks healthy.

use std::fs;

use crate::{
    daemon::{cluster, until},
    lab::Lab,
    talk::{ask, serve},
};

#[test]
fn a_stalled_reconciler_is_reported_and_a_panic_stops_the_daemon() {
    let test = "a_stalled_reconciler_is_reported_and_a_panic_stops_the_daemon";
    let Some(lab) = Lab::new(test, 2) else { return };
    let outside = "192.0.2.2:80";
    serve(&lab.hosts[1].namespace, outside);
    let (mut daemon, job) = (cluster(&lab, 1).remove(0), lab.namespace("job"));
    let faults = tempfile::tempdir().unwrap();
    let mut command = daemon.command(&[]);
    command.env("NETDB_TEST_FAULTS", faults.path()).env("WATCHDOG_USEC", "1000000");
    daemon.kill();
    daemon.start_by(command);
    daemon.attach("web", "job", &job);

    let is_reported = || {
        let findings = daemon.ask(daemon.client.doctor()).unwrap().findings;
        findings
            .iter()
            .any(|it| it.is_fault && it.what.contains("the reconciler has made no progress"))
    };
    let stall = faults.path().join("the reconciler.stall");
    fs::write(&stall, "").unwrap();
    until("doctor reports the stall", is_reported);
    fs::remove_file(stall).unwrap();
    until("doctor no longer reports the stall", || !is_reported());

    fs::write(faults.path().join("the reconciler.panic"), "").unwrap();
    assert_eq!(daemon.ended().code(), Some(1));
    assert!(daemon.log().contains("the reconciler failed with an internal error"));
    assert!(ask(&job, outside).is_some(), "containers keep their network");
}
