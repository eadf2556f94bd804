//! Services that publish one port number: at two addresses, in two IP versions, and at an address that moves between hosts.

use std::{fs, path::Path};

use netnode_api::{
    endpoints::AttachEndpoint,
    services::{CreateService, PublishedPort, Service, ServiceState},
};

use crate::{
    daemon::{serving, until},
    lab::{by_hand, inside, list_if_present},
    outbound::Site,
    talk::{Call, serve_as},
};

/// Creates a service that forwards port 8080 of each address to a backend port.
fn publish(site: &Site, name: &str, at: &[(&str, u16)]) {
    let port = |(bind, target): &(&str, u16)| {
        let (protocol, mode, bind) = ("tcp".into(), "ingress".into(), Some((*bind).to_owned()));
        PublishedPort { published: 8080, target: *target, protocol, mode, bind, count: None }
    };
    let (ports, network) = (at.iter().map(port).collect(), "web".to_owned());
    let wanted = CreateService { name: name.into(), network, ports, ..CreateService::default() };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted)).unwrap();
}

/// A backend that answers at these ports with its name and the port.
fn plug(site: &Site, host: usize, service: &str, ports: &[u16]) {
    let name = format!("{service}-{host}");
    let sandbox = site.lab.namespace(&name);
    for port in ports {
        serve_as(&sandbox, &format!("[::]:{port}"), &format!("{service}:{port}"));
    }
    let wanted =
        AttachEndpoint { service: Some(service.into()), ..serving("web", &name, &sandbox) };
    let daemon = &site.daemons[host];
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
}

fn answer(from: &Path, at: &str) -> Option<String> {
    let call = Call::to(from, at.parse().unwrap()).ok()?;
    Some(call.hello.split(' ').next()?.to_owned())
}

/// Checks that each address always forwards to its own backends.
fn lead(site: &Site, ways: &[(&str, &str)]) {
    for (at, to) in ways {
        until(&format!("{at} leads to {to}"), || answer(site.outside(), at).is_some());
        for _ in 0..8 {
            assert_eq!(answer(site.outside(), at).as_deref(), Some(*to), "{at}");
        }
    }
}

#[test]
fn same_port_on_two_addresses_forwards_to_different_services() {
    let test = "same_port_on_two_addresses_forwards_to_different_services";
    let Some(mut site) = Site::new(test, 3) else { return };
    publish(&site, "red", &[("192.0.2.1", 80)]);
    publish(&site, "blue", &[("192.0.2.2", 80)]);
    // Publish one service on two addresses, each of which forwards to a different backend port.
    publish(&site, "both", &[("192.0.2.3", 80), ("2001:db8::3", 81)]);
    for service in ["red", "blue", "both"] {
        plug(&site, 2, service, &[80, 81]);
    }
    plug(&site, 0, "blue", &[80]);
    plug(&site, 1, "both", &[80, 81]);
    let ways = [
        ("192.0.2.1:8080", "red:80"),
        ("192.0.2.2:8080", "blue:80"),
        ("192.0.2.3:8080", "both:80"),
        ("[2001:db8::3]:8080", "both:81"),
    ];
    lead(&site, &ways);
    site.daemons[2].kill();
    site.daemons[2].start();
    lead(&site, &ways);
}

#[test]
fn same_port_on_ipv4_and_ipv6_forwards_to_different_services() {
    let test = "same_port_on_ipv4_and_ipv6_forwards_to_different_services";
    let Some(site) = Site::new(test, 2) else { return };
    publish(&site, "four", &[("0.0.0.0", 80)]);
    publish(&site, "six", &[("::", 80)]);
    // Simulate a container engine that redirects these ports to its own container. Its rules must not capture mesh
    // traffic from other hosts.
    let theirs = "nft add table inet engine; nft add chain inet engine pre \
                  '{ type nat hook prerouting priority dstnat; }'; nft add rule inet engine pre \
                  iifname nn-ingress tcp dport 1-65535 redirect to :9";
    inside(site.host(1), || {
        let done = std::process::Command::new("sh").args(["-c", theirs]).status().unwrap();
        assert!(done.success());
    });
    plug(&site, 1, "four", &[80]);
    plug(&site, 1, "six", &[80]);
    for host in 1..=2 {
        let [v4, v6] = [format!("192.0.2.{host}:8080"), format!("[2001:db8::{host}]:8080")];
        lead(&site, &[(&v4, "four:80"), (&v6, "six:80")]);
    }
}

#[test]
fn a_port_published_on_a_floating_ip_opens_on_whichever_host_has_that_ip() {
    let test = "a_port_published_on_a_floating_ip_opens_on_whichever_host_has_that_ip";
    let Some(site) = Site::new(test, 2) else { return };
    publish(&site, "web", &[("192.0.2.100", 80)]);
    plug(&site, 1, "web", &[80]);
    let service = |host: usize| -> Service {
        let daemon = &site.daemons[host];
        daemon.ask(daemon.client.service("web")).unwrap().service
    };
    let is_known = |host| {
        let service = service(host);
        service.state == ServiceState::Ready && !service.closed.is_empty()
    };
    until("nobody has the address, and nothing is wrong", || is_known(0) && is_known(1));
    until("the first host knows of the backend", || {
        list_if_present(site.host(0), "nft list map inet netnode address-ports-v4-slots")
            .is_some_and(|map| map.contains("192.0.2.100"))
    });
    for (host, before) in [(0, None), (1, Some(0)), (0, Some(1))] {
        if let Some(before) = before {
            by_hand(site.host(before), "ip address delete 192.0.2.100/24 dev eth0");
        }
        by_hand(site.host(host), "ip address add 192.0.2.100/24 dev eth0");
        by_hand(site.outside(), "ip neigh flush all");
        assert_eq!(answer(site.outside(), "192.0.2.100:8080").as_deref(), Some("web:80"), "{host}");
        assert_eq!(service(host).state, ServiceState::Ready);
    }
}

#[test]
fn a_port_published_on_one_ip_is_unreachable_via_internal_routing_mesh_addresses() {
    let test = "a_port_published_on_one_ip_is_unreachable_via_internal_routing_mesh_addresses";
    let Some(site) = Site::new(test, 2) else { return };
    publish(&site, "inner", &[("192.0.2.1", 80)]);
    plug(&site, 1, "inner", &[80]);
    lead(&site, &[("192.0.2.1:8080", "inner:80")]);
    // The mesh's internal ports are reserved for traffic between hosts.
    let entrances = by_hand(site.host(1), "nft -j list map inet netnode address-ports-v4-slots");
    let saved = fs::read_to_string(site.daemons[1].state("ingress-ports.json")).unwrap();
    let own = by_hand(site.host(1), "ip -4 -brief address show nn-ingress");
    let own = own.split_whitespace().nth(2).unwrap().split('/').next().unwrap().to_owned();
    by_hand(site.outside(), &format!("ip route add {own} via 192.0.2.2"));
    let port = saved.rsplit(',').next().unwrap().trim_end_matches([']', '}']);
    assert!(entrances.contains(port), "{port} in {entrances}");
    assert_eq!(answer(site.outside(), &format!("{own}:{port}")), None);
    assert_eq!(answer(site.outside(), &format!("{own}:8080")), None);
}
