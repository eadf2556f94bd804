//! Tests that `doctor` reports operations that failed without stopping the daemon.

use std::{fs, net::TcpListener};

use netnode_api::services::CreateService;

use crate::{
    daemon::{Daemon, members, until},
    lab::{Lab, inside},
};

fn has_note(daemon: &Daemon, text: &str) -> bool {
    let findings = daemon.ask(daemon.client.findings()).unwrap();
    findings.iter().any(|it| !it.is_fault && it.what.contains(text))
}

#[test]
fn doctor_reports_non_fatal_failures_as_notes_until_they_are_resolved() {
    let Some(lab) =
        Lab::new("doctor_reports_non_fatal_failures_as_notes_until_they_are_resolved", 1)
    else {
        return;
    };
    let mut daemon = members(&lab, 1).remove(0);
    let files = ["contacts.json", "ingress-ports.json", "program-ports.json"];
    daemon.stop();
    for file in files {
        fs::write(daemon.state(file), "damaged").unwrap();
    }
    daemon.start();
    for file in files {
        assert!(has_note(&daemon, file), "{file}");
    }

    daemon.create("overlay", "web", false);
    let _process = inside(&lab.hosts[0].namespace, || TcpListener::bind("[::]:8099").unwrap());
    let service = CreateService {
        name: "api".into(),
        network: "web".into(),
        ports: vec!["8080:80".parse().unwrap()],
        health_port: Some(8099),
        ..CreateService::default()
    };
    daemon.ask(daemon.client.create_service(&service)).unwrap();
    let is_reported = || has_note(&daemon, "health check port: port 8099 of api");
    until("the health port is reported", is_reported);
    daemon.ask(daemon.client.remove_service("api")).unwrap();
    until("the note is withdrawn", || !is_reported());
}
