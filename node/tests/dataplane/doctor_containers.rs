//! Tests that `doctor` and `status` report the same faults in and around containers.

use std::{
    net::{TcpListener, UdpSocket},
    thread,
    time::Duration,
};

use netnode_api::{
    doctor::{Cause, Finding},
    endpoints::{ChangeBackend, EndpointState},
    services::CreateService,
};

use crate::{
    attacks::VXLAN_PORT,
    daemon::{Daemon, cluster, serving, until},
    doctor::{doctor, faults, first},
    lab::{Lab, by_hand, in_shell, inside},
    names::status,
};

/// Asserts that `doctor` and `status` both report exactly one, identical fault, and returns it.
fn only_fault(daemon: &Daemon) -> Finding {
    let mut listed = daemon.ask(daemon.client.findings()).unwrap();
    listed.retain(|finding| finding.is_fault);
    assert_eq!((listed.len(), &listed), (1, &faults(daemon)));
    listed.remove(0)
}

#[test]
fn doctor_reports_missing_listeners_unhealthy_backends_and_dead_upstream_resolvers() {
    let Some(lab) = Lab::new(
        "doctor_reports_missing_listeners_unhealthy_backends_and_dead_upstream_resolvers",
        2,
    ) else {
        return;
    };
    let mut daemons = cluster(&lab, 1);
    daemons[0].stop();
    daemons[0].set("NETNODE_DNS_RESOLVERS", "192.0.2.2");
    daemons[0].start();
    let (daemon, sandbox) = (&daemons[0], lab.namespace("w"));
    daemon.publish("web", "w", &sandbox, &["8080:80"]).unwrap();
    assert!(only_fault(daemon).what.contains("container w, which is not listening on port 80"));
    let hidden = inside(&sandbox, || TcpListener::bind("127.0.0.1:80").unwrap());
    assert!(only_fault(daemon).what.contains("listens only on 127.0.0.1:80"));
    drop(hidden);
    let _listener = inside(&sandbox, || TcpListener::bind("0.0.0.0:80").unwrap());
    assert_eq!(faults(daemon), []);

    let service =
        CreateService { name: "api".into(), network: "web".into(), ..CreateService::default() };
    daemon.ask(daemon.client.create_service(&service)).unwrap();
    daemon
        .ask(daemon.client.attach_endpoint(&serving("web", "api-1", &lab.namespace("api"))))
        .unwrap();
    let set_health = |health: &str| {
        let change = ChangeBackend { health: Some(health.into()), ..ChangeBackend::default() };
        daemon.ask(daemon.client.change_backend("api-1", &change)).unwrap();
    };
    set_health("unhealthy");
    assert_eq!(
        only_fault(daemon).what,
        "service api has no ready backend (api-1: it is unhealthy)"
    );
    set_health("healthy");

    assert_eq!(status(&sandbox, "www.example"), "SERVFAIL");
    assert!(only_fault(daemon).what.contains("no upstream resolver is responding (192.0.2.2)"));
}

#[test]
fn a_state_directory_that_is_read_only_is_a_fault() {
    let Some(lab) = Lab::new("a_state_directory_that_is_read_only_is_a_fault", 1) else { return };
    let daemons = cluster(&lab, 1);
    let (host, state) = (&lab.hosts[0].namespace, daemons[0].state(""));
    let state = state.display();
    in_shell(host, &format!("mount --bind {state} {state} && mount -o remount,bind,ro {state}"));
    let found = only_fault(&daemons[0]);
    in_shell(host, &format!("umount {state}"));
    assert!(found.cause == Cause::Disk && found.what.contains("Read-only"), "{found:?}");
}

#[test]
fn doctor_reports_the_packet_loss_rate_and_clears_the_fault_when_the_loss_stops() {
    let Some(lab) =
        Lab::new("doctor_reports_the_packet_loss_rate_and_clears_the_fault_when_the_loss_stops", 2)
    else {
        return;
    };
    let daemons = cluster(&lab, 2);
    for (daemon, name) in daemons.iter().zip(["a", "b"]) {
        daemon.attach("web", name, &lab.namespace(name));
    }
    let host = &lab.hosts[1].namespace;
    in_shell(
        host,
        "nft add table inet f && nft add chain inet f i '{ type filter hook input priority 0; }'",
    );
    by_hand(host, "nft add rule inet f i udp dport 4789 numgen inc mod 7 0 drop");
    let what = first(&daemons[0], Cause::Blocked).what;
    assert!(what.starts_with("packet loss on round trips to host n1 is about 1"), "{what}");
    by_hand(host, "nft delete table inet f");
    until("the loss is over", || {
        daemons[0].ask(daemons[0].client.findings()).unwrap().iter().all(|it| !it.is_fault)
    });
}

#[test]
fn doctor_probes_a_container_that_becomes_ready_during_the_run() {
    let test = "doctor_probes_a_container_that_becomes_ready_during_the_run";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemon = &cluster(&lab, 1)[0];
    let other_tunnel =
        inside(&lab.hosts[0].namespace, || UdpSocket::bind(("0.0.0.0", VXLAN_PORT)).unwrap());
    let endpoint = daemon.publish("web", "a", &lab.namespace("a"), &[]).unwrap();
    assert!(matches!(endpoint.state, EndpointState::Pending(_)), "{endpoint:?}");
    let found = thread::scope(|scope| {
        let running = scope.spawn(|| doctor(daemon));
        thread::sleep(Duration::from_millis(300));
        drop(other_tunnel);
        // A new endpoint makes the reconciler retry at once.
        daemon.attach_slowly("web", "b", &lab.namespace("b"));
        running.join().unwrap()
    });
    // On a slow machine, the endpoint may still be pending when `doctor` stops waiting.
    let is_reported = found.findings.iter().any(|it| it.cause == Cause::Endpoint);
    assert!(found.tested.containers > 0 || is_reported, "{found:?}");
}
