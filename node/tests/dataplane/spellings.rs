//! Names that differ in case alone, which DNS can't tell apart.

use std::thread;

use netnode_api::{
    client::ClientError,
    endpoints::EndpointState,
    networks::CreateNetwork,
    services::{CreateService, Service, ServiceState},
};

use crate::{
    daemon::{Daemon, serving, until},
    names::{short, site},
};

fn create_service(by: &Daemon, name: &str, aliases: &[&str]) -> Result<Service, ClientError> {
    let (name, network) = (name.into(), "web".into());
    let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
    let wanted = CreateService { name, network, aliases, ..CreateService::default() };
    by.ask(by.client.create_service(&wanted))
}

fn create_network(by: &Daemon, name: &str, driver: &str) -> Result<(), ClientError> {
    let (name, driver) = (name.into(), driver.into());
    let wanted = CreateNetwork { name, driver, or_existing: true, ..CreateNetwork::default() };
    by.ask(by.client.create_network(&wanted)).map(drop)
}

#[test]
fn names_differing_only_in_case_are_rejected_or_reported() {
    let Some((lab, daemons)) = site("names_differing_only_in_case_are_rejected_or_reported", 2)
    else {
        return;
    };
    let [a, b] = &daemons[..] else { panic!("two hosts") };
    for driver in ["overlay", "bridge"] {
        let told = create_network(b, "Web", driver).unwrap_err().to_string();
        assert!(
            told.contains("network web already exists, and Web would have the same DNS name"),
            "{told}"
        );
    }
    for n in 0..4 {
        let create = |by, start: &str| {
            let name = format!("{start}{n}");
            [create_service(by, &name, &[]).is_ok(), create_network(by, &name, "overlay").is_ok()]
        };
        let (one, other) = thread::scope(|scope| {
            let one = scope.spawn(|| create(a, "Both"));
            let other = create(b, "bOTH");
            (one.join().unwrap(), other)
        });
        assert_eq!(one, other.map(|created| !created), "one of two hosts gets it");
    }

    a.ask(a.client.attach_endpoint(&serving("web", "early", &lab.namespace("early")))).unwrap();
    create_service(a, "API", &["www"]).unwrap();
    let told = create_service(a, "api", &[]).unwrap_err().to_string();
    assert!(told.contains("service API already exists"), "{told}");
    let late = serving("web", "late", &lab.namespace("late"));
    let told = a.ask(a.client.attach_endpoint(&late)).unwrap_err().to_string();
    assert!(told.contains("service API already exists"), "{told}");
    let early = a.ask(a.client.endpoint("early")).unwrap().state;
    assert!(matches!(&early, EndpointState::Conflict(why) if why.contains("is spelt API")));
    let shop = create_service(a, "shop", &["WWW"]).unwrap();
    assert_eq!(
        shop.state,
        ServiceState::Conflict("service API already uses the DNS name WWW".into())
    );

    a.create("bridge", "local", false);
    for network in ["web", "local"] {
        let [upper, lower] = ["DB", "db"].map(|name| lab.namespace(&format!("{network}-{name}")));
        let first = a.attach(network, "DB", &upper);
        assert!(a.publish(network, "db", &lower, &[]).unwrap().works);
        until("both are found, and in conflict", || {
            let state = a.ask(a.client.endpoint(&first.id)).unwrap().state;
            matches!(state, EndpointState::Conflict(_)) && short(&upper, "Db").len() == 2
        });
    }
}

#[test]
fn names_differing_only_in_case_that_were_created_during_a_partition_show_a_conflict() {
    let test = "names_differing_only_in_case_that_were_created_during_a_partition_show_a_conflict";
    let Some((_lab, mut daemons)) = site(test, 2) else { return };
    // Create each name while the other host's daemon is down, so that neither host can detect the conflict.
    for (host, name) in [(0, "shop"), (1, "Shop")] {
        daemons[1 - host].kill();
        if host == 1 {
            daemons[host].start();
        }
        let by = &daemons[host];
        let (network, mode) = ("web".into(), Some("dnsrr".into()));
        let wanted = CreateService { name: name.into(), network, mode, ..CreateService::default() };
        by.ask(by.client.create_service(&wanted)).unwrap();
        create_network(by, name, ["overlay", "bridge"][host]).unwrap();
    }
    daemons[0].start();
    let by = &daemons[1];
    until("the younger ones are in conflict", || {
        let network = by.ask(by.client.network("Shop")).unwrap().network;
        let service = by.ask(by.client.service("Shop")).unwrap().service;
        !network.conflicts.is_empty() && !service.conflicts.is_empty()
    });
    create_network(by, "Shop", "bridge").unwrap();
    assert!(by.ask(by.client.service("shop")).unwrap().service.conflicts.is_empty());
}
