//! Routed networks: a container has one interface, and its host forwards all of its traffic.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use netnode_api::{endpoints::EndpointState, networks::CreateNetwork};

use crate::{
    daemon::{addresses, until, until_known},
    lab::{by_hand, links},
    outbound::Site,
    silence::{is_blocked, is_silent},
    talk::{Call, ask, ask_udp, serve_as},
};

struct Pod {
    netns: PathBuf,
    addresses: Vec<IpAddr>,
}

fn create(site: &Site, name: &str, internal: bool) {
    let options = [("routed".to_owned(), "true".to_owned())].into();
    let wanted = CreateNetwork {
        name: name.into(),
        ipv6: true,
        internal,
        options,
        ..CreateNetwork::default()
    };
    site.daemons[0].ask(site.daemons[0].client.create_network(&wanted)).unwrap();
    until_known(&site.daemons, name);
}

fn pod(site: &Site, host: usize, network: &str, name: &str, ports: &[&str]) -> Pod {
    let netns = site.sandbox(name);
    let endpoint = site.daemons[host].publish(network, name, &netns, ports).unwrap();
    site.daemons[host].until_ready(&endpoint);
    assert!(links(site.host(host)).contains(endpoint.host_interface.as_ref().unwrap()));
    Pod { netns, addresses: addresses(&endpoint) }
}

/// Waits until `to` answers over TCP and UDP, and returns the client address that it sees.
fn seen_by(to: impl Into<SocketAddr>, from: &Path) -> IpAddr {
    let (to, mut seen) = (to.into().to_string(), None);
    until(&to, || {
        seen = ask(from, &to).filter(|seen| ask_udp(from, &to).as_ref() == Some(seen));
        seen.is_some()
    });
    seen.unwrap().parse::<IpAddr>().unwrap().to_canonical()
}

#[test]
fn a_pod_on_a_routed_network_has_one_interface_and_all_its_traffic_passes_through_its_host() {
    let Some(mut site) = Site::new(
        "a_pod_on_a_routed_network_has_one_interface_and_all_its_traffic_passes_through_its_host",
        2,
    ) else {
        return;
    };
    create(&site, "pods", false);
    for host in [0, 1] {
        by_hand(site.host(host), "sysctl -w net.ipv4.conf.all.rp_filter=1");
    }
    let near = pod(&site, 0, "pods", "near", &["8080:80", "8080:80/udp"]);
    assert_eq!(links(&near.netns), ["lo", "eth0"]);
    // The pod must be reachable from both hosts, including the second host, which has never had a pod.
    for (address, host) in near.addresses.iter().flat_map(|at| [(at, 0), (at, 1)]) {
        seen_by((*address, 80), site.host(host));
    }
    let (client, far) = (pod(&site, 0, "pods", "client", &[]), pod(&site, 1, "pods", "far", &[]));
    let machines = [["192.0.2.1", "192.0.2.3", "127.0.0.1"], ["2001:db8::1", "2001:db8::3", "::1"]];
    for (family, machines) in machines.into_iter().enumerate() {
        let [host, outside, loopback] = machines.map(|at| at.parse::<IpAddr>().unwrap());
        for to in [(near.addresses[family], 80), (far.addresses[family], 80), (host, 8080)] {
            assert_eq!(seen_by(to, &client.netns), client.addresses[family]);
        }
        assert_eq!(seen_by((outside, 80), &client.netns), host);
        assert_eq!(seen_by((host, 8080), site.outside()), outside);
        seen_by((host, 8080), &near.netns);
        seen_by((loopback, 8080), site.host(0));
    }

    // The host translates a ClusterIP as kube-proxy does.
    let nft = |host, rule: &str| by_hand(site.host(host), &format!("nft add {rule}"));
    for host in [0, 1] {
        nft(host, "table inet kube");
        nft(host, "chain inet kube policy-hook { type filter hook forward priority 0 ; }");
    }
    nft(0, "chain inet kube services { type nat hook prerouting priority dstnat ; }");
    nft(
        0,
        &format!("rule inet kube services ip daddr 198.51.100.1 dnat ip to {}", far.addresses[0]),
    );
    assert_eq!(seen_by(([198, 51, 100, 1], 80), &client.netns), client.addresses[0]);
    for (host, server) in [(0, &near), (1, &far)] {
        for (family, ip) in ["ip", "ip6"].into_iter().enumerate() {
            let (from, to) = (client.addresses[family], server.addresses[family]);
            nft(
                host,
                &format!("rule inet kube policy-hook {ip} saddr {from} {ip} daddr {to} drop"),
            );
            assert!(is_silent(&client.netns, to));
        }
    }

    serve_as(&far.netns, "[::]:81", "far");
    let mut call = Call::to(&near.netns, (far.addresses[0], 81).into()).unwrap();
    let daemon = &mut site.daemons[0];
    daemon.kill();
    call.goes_on().unwrap();
    daemon.start();
    until("the endpoints are ready", || {
        call.goes_on().unwrap();
        let all = daemon.ask(daemon.client.endpoints()).unwrap();
        all.len() == 3 && all.iter().all(|endpoint| endpoint.state == EndpointState::Ready)
    });
}

#[test]
fn routed_networks_are_isolated_and_are_removed_completely() {
    let Some(site) = Site::new("routed_networks_are_isolated_and_are_removed_completely", 2) else {
        return;
    };
    let networks = [("red", false), ("blue", false), ("inner", true)];
    let [red, blue, inner] = networks.map(|(network, internal)| {
        create(&site, network, internal);
        let pods = [0, 1].map(|host| pod(&site, host, network, &format!("{network}{host}"), &[]));
        for to in &pods[1].addresses {
            seen_by((*to, 80), &pods[0].netns);
        }
        pods
    });
    for to in blue.iter().chain(&inner).flat_map(|pod| &pod.addresses) {
        assert!(is_silent(&red[0].netns, *to), "{to}");
    }
    let gateway = by_hand(&inner[0].netns, "ip route show scope link");
    by_hand(
        &inner[0].netns,
        &format!("ip route add default via {}", gateway.split(' ').next().unwrap()),
    );
    assert!(is_blocked(&inner[0].netns, "192.0.2.3:80"));
    // Packets that forge a source address of the blue network are dropped, whether they come from another network's pod
    // or from a machine on the host's LAN.
    let (forged, target) = (blue[1].addresses[0], blue[0].addresses[0]);
    let routes = by_hand(&red[0].netns, "ip route show default");
    for (from, via) in
        [(&*red[0].netns, routes.split(' ').nth(2).unwrap()), (site.outside(), "192.0.2.1")]
    {
        by_hand(from, &format!("ip address add {forged}/32 dev eth0"));
        by_hand(from, &format!("ip route add {target} via {via} src {forged}"));
        assert!(is_silent(from, target));
    }

    let first = &site.daemons[0];
    for (netns, why) in [(&*red[0].netns, "already attached"), (Path::new("host"), "automatically")]
    {
        let error = first.publish("red", "again", netns, &[]).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    for (network, _) in networks {
        assert!(first.ask(first.client.remove_network(network)).is_err());
        for (host, daemon) in site.daemons.iter().enumerate() {
            daemon
                .ask(daemon.client.detach_endpoint(network, &format!("{network}{host}")))
                .unwrap();
        }
        until("the network is removed", || first.ask(first.client.remove_network(network)).is_ok());
    }
    until("the routers are removed", || {
        (0..2).all(|host| links(site.host(host)) == ["lo", "eth0", "nn-wg"])
    });
}

#[test]
fn a_host_joins_a_routed_network_once_a_bridge_with_an_overlapping_subnet_is_removed() {
    let Some(site) = Site::new(
        "a_host_joins_a_routed_network_once_a_bridge_with_an_overlapping_subnet_is_removed",
        2,
    ) else {
        return;
    };
    let [first, second] = &site.daemons[..] else { panic!("the site has two hosts") };
    let network = |name: &str| CreateNetwork {
        name: name.into(),
        subnets: vec!["198.51.100.0/24".into()],
        ..CreateNetwork::default()
    };
    let bridge = CreateNetwork { driver: "bridge".into(), ..network("local") };
    second.ask(second.client.create_network(&bridge)).unwrap();
    let options = [("routed".to_owned(), "true".to_owned())].into();
    first.ask(first.client.create_network(&CreateNetwork { options, ..network("pods") })).unwrap();
    until_known(&site.daemons, "pods");
    let error = second.publish("pods", "pod", &site.sandbox("pod"), &[]).unwrap_err().to_string();
    assert!(error.contains("of network local, which this host also routes"), "{error}");
    second.ask(second.client.remove_network("local")).unwrap();
    until("the host is attached", || second.ask(second.client.endpoints()).unwrap().len() == 1);
}

#[test]
fn doctors_suggested_command_fixes_a_conflicting_pod_route() {
    let Some(site) = Site::new("doctors_suggested_command_fixes_a_conflicting_pod_route", 2) else {
        return;
    };
    create(&site, "pods", false);
    let (client, server) =
        (pod(&site, 0, "pods", "client", &[]), pod(&site, 1, "pods", "server", &[]));
    by_hand(site.host(0), &format!("ip route add {} via 192.0.2.3", server.addresses[0]));
    let found = crate::doctor::first(&site.daemons[0], netnode_api::doctor::Cause::Routes);
    by_hand(site.host(0), &found.command.unwrap());
    until("the fault is gone", || crate::doctor::faults(&site.daemons[0]).is_empty());
    seen_by((server.addresses[0], 80), &client.netns);
}
