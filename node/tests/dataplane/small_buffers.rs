//! Tests rulesets that exceed the socket buffers of an unprivileged container.

use std::{ops::Range, path::Path, process::Command};

use netnode_api::policies::ChangeRules;

use crate::{
    daemon::{Daemon, cluster, until},
    lab::{Lab, by_hand, list_if_present},
    talk::{ask, serve},
};

const OUTSIDE: [&str; 2] = ["192.0.2.2:1000", "192.0.2.2:2000"];

fn start_with_small_buffers(lab: &Lab) -> Daemon {
    let mut daemon = cluster(lab, 1).remove(0);
    let library = daemon.path("small_buffers.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/dataplane/small_buffers.c");
    let mut compiler = Command::new("cc");
    let built =
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    daemon.stop();
    daemon.set("LD_PRELOAD", library.to_str().unwrap());
    daemon.start();
    daemon
}

/// Returns egress rules for all containers, with one rule for each port.
fn egress(target: &str, ports: Range<u16>) -> ChangeRules {
    let egress = ports.map(|port| format!("{target}:{port}")).collect();
    ChangeRules { subject: "any".into(), egress, ..Default::default() }
}

#[test]
fn policies_that_exceed_the_send_buffer_are_installed_restored_and_changed() {
    let test = "policies_that_exceed_the_send_buffer_are_installed_restored_and_changed";
    let Some(lab) = Lab::new(test, 2) else { return };
    let host = &lab.hosts[0].namespace;
    for address in OUTSIDE {
        serve(&lab.hosts[1].namespace, address);
    }
    let daemon = start_with_small_buffers(&lab);
    let names: Vec<_> = (0..12).map(|nth| format!("job{nth}")).collect();
    let jobs: Vec<_> = names.iter().map(|name| lab.namespace(name)).collect();
    for (name, job) in names.iter().zip(&jobs) {
        daemon.attach_slowly("web", name, job);
    }
    let assert_reachable = |expected: [bool; 2]| {
        for job in &jobs {
            assert_eq!(OUTSIDE.map(|address| ask(job, address).is_some()), expected);
        }
    };

    daemon.ask(daemon.client.add_rules("web", &egress("192.0.2.2", 1000..1120))).unwrap();
    assert_reachable([true, false]);

    by_hand(host, "nft flush ruleset");
    until("the rules are restored", || {
        list_if_present(host, "nft list chain inet netnode access-forward").is_some()
    });
    assert_reachable([true, false]);

    daemon.ask(daemon.client.add_rules("web", &egress("192.0.2.2", 2000..2001))).unwrap();
    assert_reachable([true, true]);
}

#[test]
fn a_chain_that_exceeds_the_send_buffer_is_refused_with_advice_and_the_old_rules_stay() {
    let test = "a_chain_that_exceeds_the_send_buffer_is_refused_with_advice_and_the_old_rules_stay";
    let Some(lab) = Lab::new(test, 2) else { return };
    for address in OUTSIDE {
        serve(&lab.hosts[1].namespace, address);
    }
    let (daemon, job) = (start_with_small_buffers(&lab), lab.namespace("job"));
    daemon.attach_slowly("web", "job", &job);
    daemon.ask(daemon.client.add_rules("web", &egress("192.0.2.2", 1000..1001))).unwrap();

    let error =
        daemon.ask(daemon.client.add_rules("web", &egress("host", 3000..3700))).unwrap_err();
    assert!(error.to_string().contains("net.core.wmem_max"), "{error}");
    assert_eq!(OUTSIDE.map(|address| ask(&job, address).is_some()), [true, false]);
}
