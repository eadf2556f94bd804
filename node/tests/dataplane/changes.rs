//! Hosts that change their address or leave the cluster while containers run on them.

use std::{fs, path::Path};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::services::PublishedPort;
use netnode_api::{endpoints::AttachEndpoint, networks::CreateNetwork, services::CreateService};

use crate::{
    daemon::{Daemon, addresses, cluster, serving, until},
    lab::{Lab, by_hand, links},
    ping::answers,
};

/// Gives a host another address, as DHCP does.
fn renumber(host: &Path, from: &str, to: &str) {
    by_hand(host, &format!("ip address del {from}/24 dev eth0"));
    by_hand(host, &format!("ip address add {to}/24 dev eth0"));
}

/// A cluster whose nodes detect their own addresses.
fn roaming(lab: &Lab) -> Vec<Daemon> {
    let mut daemons = cluster(lab, lab.hosts.len());
    for daemon in &mut daemons {
        daemon.kill();
        daemon.set("NETNODE_LISTEN", "0.0.0.0:7117");
        daemon.start();
    }
    for daemon in &daemons {
        until("all are back", || {
            let members = daemon.ask(daemon.client.members()).unwrap();
            members.iter().all(|member| member.state == netnode_api::node::MemberState::Alive)
        });
    }
    daemons
}

#[test]
fn a_host_with_a_new_address_is_reached_without_a_restart() {
    let test = "a_host_with_a_new_address_is_reached_without_a_restart";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = roaming(&lab);
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let own = addresses(&daemons[0].attach("web", "here", &here))[0];
    let to = addresses(&daemons[2].attach("web", "there", &there))[0];
    until("there is a way", || answers(&here, to, 56));
    // Adding a second address must not change the address that the host advertises.
    by_hand(&lab.hosts[2].namespace, "ip address add 192.0.2.200/24 dev eth0");
    renumber(&lab.hosts[2].namespace, "192.0.2.3", "192.0.2.103");
    until("it is reached at its new address", || answers(&here, to, 56));
    until("and reaches others", || answers(&there, own, 56));
    for daemon in &daemons {
        until("all know where it is", || {
            let members = daemon.ask(daemon.client.members()).unwrap();
            let moved = members.iter().find(|member| member.name.as_deref() == Some("n2")).unwrap();
            moved.address.starts_with("192.0.2.103:") || moved.address.starts_with("192.0.2.200:")
        });
    }
}

#[test]
fn hosts_find_each_other_when_all_have_new_addresses() {
    use_fast_detection();
    let test = "hosts_find_each_other_when_all_have_new_addresses";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = roaming(&lab);
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    daemons[0].attach("web", "here", &here);
    let to = addresses(&daemons[2].attach("web", "there", &there))[0];
    until("there is a way", || answers(&here, to, 56));
    for (host, number) in lab.hosts.iter().zip(1..) {
        by_hand(&host.namespace, &format!("ip address del 192.0.2.{number}/24 dev eth0"));
        by_hand(&host.namespace, &format!("ip address add 198.51.100.{number}/24 dev eth0"));
        by_hand(&host.namespace, "ip route add default via 198.51.100.254");
    }
    until("there is a way again", || answers(&here, to, 56));
}

#[test]
fn leave_removes_all_links_rules_and_namespaces_from_the_host() {
    let test = "leave_removes_all_links_rules_and_namespaces_from_the_host";
    let Some(lab) = Lab::new(test, 2) else { return };
    let host = lab.hosts[1].namespace.clone();
    let before = (links(&host), by_hand(&host, "ip rule"), by_hand(&host, "ip -6 rule"));
    let mut daemons = cluster(&lab, 2);
    let (protocol, mode) = ("tcp".to_owned(), "ingress".to_owned());
    let port =
        PublishedPort { published: 8080, target: 80, protocol, mode, bind: None, count: None };
    let api = CreateService {
        name: "api".into(),
        network: "web".into(),
        ports: vec![port],
        ..CreateService::default()
    };
    daemons[0].ask(daemons[0].client.create_service(&api)).unwrap();
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    daemons[0].ask(daemons[0].client.attach_endpoint(&serving("web", "here", &here))).unwrap();
    daemons[1].attach("web", "there", &there);
    let own = CreateNetwork {
        name: "own".into(),
        driver: "bridge".into(),
        subnets: vec!["10.9.0.0/24".into()],
        ..CreateNetwork::default()
    };
    daemons[1].ask(daemons[1].client.create_network(&own)).unwrap();
    let inside = lab.namespace("inside");
    daemons[1].attach("own", "inside", &inside);
    until("its port is open", || links(&host).contains(&"nn-ingress".to_owned()));
    // Another program's rules stay.
    by_hand(&host, "nft add table ip theirs");
    // Kill and restart netnode first, to check that `leave` also removes what an earlier process has created.
    daemons[1].kill();
    daemons[1].start();
    let state = daemons[1].namespaces();
    daemons[1].ask(daemons[1].client.leave()).unwrap();
    assert_eq!((links(&host), by_hand(&host, "ip rule"), by_hand(&host, "ip -6 rule")), before);
    assert_eq!(by_hand(&host, "nft list tables").trim(), "table ip theirs");
    assert_eq!((links(&there), links(&inside)), (vec!["lo".to_owned()], vec!["lo".to_owned()]));
    assert!(!state.is_empty() && state.iter().all(|namespace| fs::metadata(namespace).is_err()));
}

#[test]
fn a_failed_cleanup_can_be_repeated() {
    let Some(lab) = Lab::new("a_failed_cleanup_can_be_repeated", 1) else { return };
    let (mut daemon, sandbox) = (cluster(&lab, 1).remove(0), lab.namespace("app"));
    let (network, netns) = ("web".to_owned(), sandbox.display().to_string());
    // This is how the Docker plugin names a Compose container.
    let (name, aliases) = ("app.n0".to_owned(), vec!["app".to_owned()]);
    let request = AttachEndpoint { network, netns, name, aliases, ..AttachEndpoint::default() };
    daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
    let ended = lab.namespace("ended");
    daemon.attach("web", "ended", &ended);
    daemon.stop();
    lab.remove_namespace(&ended);
    daemon.set_launcher(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
    for _ in 0..2 {
        assert!(daemon.netnode(&["cleanup"]).stderr.contains("cleanup of this host is incomplete"));
    }
    daemon.set_launcher(&[]);
    let said = daemon.once(&["cleanup"]);
    assert!(said.contains("running containers from netnode's networks: app.\n"), "{said}");
    assert_eq!(links(&sandbox), ["lo"]);
    // Without privileges, cleanup can't tell whether anything is left, even if no endpoints are stored.
    daemon.set_launcher(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
    assert!(daemon.netnode(&["cleanup"]).stderr.contains("cleanup of this host is incomplete"));
}
