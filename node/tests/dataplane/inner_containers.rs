//! Names for containers inside of a container: Docker in Docker, and the nodes of kind.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{
    daemon::{Daemon, addresses, until},
    lab::{Lab, by_hand, inside},
    names::{dig_at, site},
    upstreams::serve_at,
};

/// A namespace that a sandbox routes for.
fn inner(lab: &Lab, outer: &Path) -> PathBuf {
    let inner = lab.namespace("inner");
    by_hand(outer, &format!("ip link add v0 type veth peer name v0 netns {}", inner.display()));
    for (namespace, last) in [(outer, 1), (&inner, 2)] {
        by_hand(namespace, &format!("ip address add 192.168.99.{last}/24 dev v0"));
        by_hand(namespace, "ip link set v0 up");
    }
    by_hand(&inner, "ip route add default via 192.168.99.1");
    inside(outer, || fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    inner
}

fn gateway(daemon: &Daemon) -> String {
    let subnets = daemon.ask(daemon.client.network("web")).unwrap().network.subnets;
    subnets.into_iter().filter_map(|subnet| subnet.gateway).find(|at| at.contains('.')).unwrap()
}

/// Waits until a name resolves to an address, by UDP and TCP.
fn resolves(client: &Path, server: &str, name: &str, address: &str) {
    for way in ["+notcp", "+tcp"] {
        let words = format!("+short {way} {name} A");
        until(&format!("{server} answers {words}"), || dig_at(client, server, &words) == [address]);
    }
}

#[test]
fn gateway_dns_answers_nested_containers_but_not_foreign_addresses() {
    let test = "gateway_dns_answers_nested_containers_but_not_foreign_addresses";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    daemons[0].kill();
    daemons[0].set("NETNODE_DNS_GATEWAYS", "on");
    daemons[0].start();
    let outer = lab.namespace("outer");
    let own = addresses(&daemons[0].attach("web", "outer", &outer))[0].to_string();
    let (inner, gateway) = (inner(&lab, &outer), gateway(&daemons[0]));
    for client in [&inner, &outer] {
        resolves(client, &gateway, "outer", &own);
    }
    // The same query gets no answer if its source address belongs to the container's network, but not to the container.
    let neighbour = format!("{}.77", gateway.rsplit_once('.').unwrap().0);
    by_hand(&inner, &format!("ip address add {neighbour}/32 dev v0"));
    by_hand(&outer, &format!("ip route add {neighbour}/32 dev v0"));
    let told = dig_at(&inner, &gateway, &format!("+short +time=1 -b {neighbour} outer A"));
    assert!(!told.contains(&own), "{told:?}");
}

#[test]
fn kind_style_dns_redirect_resolves_netnode_and_docker_names() {
    let test = "kind_style_dns_redirect_resolves_netnode_and_docker_names";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let node = lab.namespace("node");
    let own = addresses(&daemons[0].attach("web", "node", &node))[0].to_string();
    let (pod, gateway) = (inner(&lab, &node), gateway(&daemons[0]));
    // Imitate Docker's resolver, and its NAT rules as kind rewrites them.
    serve_at(&node, "127.0.0.11:5300");
    inside(&node, || fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1").unwrap());
    by_hand(&node, "nft add table ip kind");
    for hook in ["output", "prerouting"] {
        let base = format!("{{ type nat hook {hook} priority -100 ; }}");
        by_hand(&node, &format!("nft -- add chain ip kind {hook} {base}"));
        for protocol in ["udp", "tcp"] {
            let rule = format!("ip daddr {gateway} {protocol} dport 53 dnat to 127.0.0.11:5300");
            by_hand(&node, &format!("nft add rule ip kind {hook} {rule}"));
        }
    }
    for (client, server) in [(&node, &*gateway), (&pod, &gateway), (&node, "127.0.0.11")] {
        resolves(client, server, "node", &own);
        resolves(client, server, "of-docker", "198.51.100.1");
    }
    daemons[0].stop();
    daemons[0].start();
    resolves(&pod, &gateway, "node", &own);
}
