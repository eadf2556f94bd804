//! A host without a backend keeps the routing mesh's ports closed on its public addresses. The lab's addresses are public.

use std::fs;

use netnode_api::{
    doctor::Cause,
    services::{CreateService, SelectPorts, UpdateService},
    why::{OUTSIDE, WhyRequest},
};
use netnode_plan::records::Protocol;
use serde_json::{Value, json};

use crate::{
    daemon::until,
    ingress::{create, is_refused, plug},
    lab::by_hand,
    outbound::Site,
    talk::{Call, Flow},
};

const PUBLIC: [&str; 2] = ["192.0.2.1", "[2001:db8::1]"];
const PRIVATE: [&str; 2] = ["192.168.77.1", "[fd77::1]"];

/// Two hosts, of which the second has the backend and the first has default settings.
fn site(test: &str) -> Option<Site> {
    let mut site = Site::new(test, 2)?;
    restart(&mut site, "NETNODE_PUBLIC_SERVICES", "");
    create(&site, &["tcp", "udp"], CreateService::default());
    plug(&site, 1);
    // The addresses appear after the port is published.
    for (namespace, number) in [(site.host(0), 1), (site.outside(), 3)] {
        by_hand(namespace, &format!("ip address add 192.168.77.{number}/24 dev eth0"));
        by_hand(namespace, &format!("ip address add fd77::{number}/64 dev eth0 nodad"));
    }
    until_open(&site, &PRIVATE, 8080);
    Some(site)
}

fn restart(site: &mut Site, variable: &str, value: &str) {
    site.daemons[0].kill();
    site.daemons[0].set(variable, value);
    site.daemons[0].start();
}

fn until_open(site: &Site, addresses: &[&str], port: u16) {
    for at in addresses.iter().map(|it| format!("{it}:{port}")) {
        until(&format!("{at} is open"), || Call::to(site.outside(), at.parse().unwrap()).is_ok());
    }
}

fn until_closed(site: &Site, addresses: &[&str], port: u16) {
    for at in addresses.iter().map(|it| format!("{it}:{port}")) {
        until(&format!("{at} is closed"), || is_refused(site, &at));
    }
}

fn notes(site: &Site) -> String {
    let all = site.daemons[0].ask(site.daemons[0].client.doctor()).unwrap().findings;
    Vec::from_iter(all.into_iter().filter(|it| it.cause == Cause::Port).map(|it| it.what))
        .join("\n")
}

fn update(site: &Site, change: &UpdateService) {
    site.daemons[0].ask(site.daemons[0].client.update_service("api", change)).unwrap();
}

#[test]
fn a_host_without_a_backend_opens_a_port_on_public_addresses_only_if_it_is_named() {
    let test = "a_host_without_a_backend_opens_a_port_on_public_addresses_only_if_it_is_named";
    let Some(mut site) = site(test) else { return };
    by_hand(site.host(0), "ip address add 192.0.2.100/32 dev eth0");
    assert!(
        PUBLIC.iter().chain(&["192.0.2.100"]).all(|it| is_refused(&site, &format!("{it}:8080")))
    );
    until_open(&site, &["192.0.2.2", "[2001:db8::2]"], 8080);
    let why = |to: &str| {
        let request = WhyRequest::new(OUTSIDE, to.to_owned());
        format!("{:?}", site.daemons[0].ask(site.daemons[0].client.why(&request)).unwrap())
    };
    let service = site.daemons[0].ask(site.daemons[0].client.service("api")).unwrap().service;
    for told in [why("192.0.2.1:8080"), notes(&site), service.limited[0].why.clone()] {
        assert!(
            told.contains("only on private addresses") && told.contains("public_services"),
            "{told}"
        );
    }

    let publish = ["9000-9009:80-89", "192.0.2.100:8090:80"].map(|it| it.parse().unwrap()).into();
    update(&site, &UpdateService { publish, ..UpdateService::default() });
    until_open(&site, &PRIVATE, 9000);
    until_open(&site, &["192.0.2.100"], 8090);
    assert!(PUBLIC.iter().all(|it| is_refused(&site, &format!("{it}:9000"))));

    let on =
        |hosts: &str| UpdateService { publish_on: Some(hosts.into()), ..UpdateService::default() };
    for (wrong, remedy) in [("n0", "Write `host=n0`"), ("host=n9", "no host is named n9")] {
        update(&site, &on(wrong));
        until("doctor names the mistake", || notes(&site).contains(remedy));
    }
    update(&site, &on("edge, host=n0"));
    until_open(&site, &PUBLIC, 8080);
    let flow = Flow::to(site.outside(), "192.0.2.1:8080".parse().unwrap());
    flow.ask().unwrap();
    update(&site, &on(""));
    until_closed(&site, &PUBLIC, 8080);
    until("the UDP flow ends", || flow.poll().is_err());

    restart(&mut site, "NETNODE_PUBLIC_ADDRESSES", "192.168.77.1");
    until_closed(&site, &PRIVATE[..1], 8080);
    until_open(&site, &PRIVATE[1..], 8080);
    restart(&mut site, "NETNODE_PUBLIC_SERVICES", "api");
    until_open(&site, &[PUBLIC, PRIVATE].concat(), 8080);
}

#[test]
fn an_upgrade_keeps_ports_open_until_they_are_restricted() {
    let Some(mut site) = site("an_upgrade_keeps_ports_open_until_they_are_restricted") else {
        return;
    };
    let file = site.daemons[0].state("service-ports.json");
    let mut content: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    site.daemons[0].kill();
    fs::remove_file(&file).unwrap();
    site.daemons[0].start();
    until("the port is planned", || notes(&site).contains("only on private addresses"));
    assert!(notes(&site).contains("missing or damaged") && is_refused(&site, "192.0.2.1:8080"));

    // The lane `upgrade` shows that an upgrade from the real release keeps the ports open.
    let inherited = [Protocol::Tcp, Protocol::Udp]
        .map(|it| json!({ "service": "api", "protocol": it, "port": 8080, "count": 1 }));
    content["inherited"] = json!(inherited);
    site.daemons[0].kill();
    fs::write(&file, content.to_string()).unwrap();
    site.daemons[0].start();
    until_open(&site, &PUBLIC, 8080);
    let publish = vec!["8081:80".parse().unwrap()];
    update(&site, &UpdateService { publish, ..UpdateService::default() });
    restart(&mut site, "NETNODE_PUBLIC_SERVICES", "");
    until_open(&site, &PRIVATE, 8081);
    until_open(&site, &PUBLIC, 8080);
    assert!(is_refused(&site, "192.0.2.1:8081"));
    assert_eq!(notes(&site).matches("netdbctl service restrict api 8080").count(), 2);

    let port = SelectPorts { port: Some(8080) };
    site.daemons[0].ask(site.daemons[0].client.restrict_ports("api", &port)).unwrap();
    until_closed(&site, &PUBLIC, 8080);
    restart(&mut site, "NETNODE_PUBLIC_SERVICES", "");
    until("the port is planned", || notes(&site).contains("only on private addresses"));
    assert!(!notes(&site).contains("upgrade") && is_refused(&site, "192.0.2.1:8080"));
}
