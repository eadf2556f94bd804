//! Subnet allocation avoids the hosts' own networks and routes, and a subnet that would disconnect a host is
//! refused.

use netnode_api::{
    client::ClientError, endpoints::AttachEndpoint, networks::CreateNetwork, rows::RowQuery,
};

use crate::{
    daemon::{Daemon, members, until, until_known},
    lab::{Lab, by_hand},
};

/// Adds a link with this address to a host.
fn plug(lab: &Lab, host: usize, link: &str, address: &str) {
    let namespace = &lab.hosts[host].namespace;
    by_hand(namespace, &format!("ip link add {link} type veth peer name to-{link}"));
    by_hand(namespace, &format!("ip addr add {address} dev {link}"));
    by_hand(namespace, &format!("ip link set {link} up"));
    by_hand(namespace, &format!("ip link set to-{link} up"));
}

fn create(daemon: &Daemon, driver: &str, name: &str, subnet: &str) -> Result<(), ClientError> {
    let wanted = CreateNetwork {
        name: name.into(),
        driver: driver.into(),
        subnets: vec![subnet.into()],
        ..CreateNetwork::default()
    };
    daemon.ask(daemon.client.create_network(&wanted)).map(drop)
}

fn subnets(daemon: &Daemon, network: &str) -> Vec<String> {
    let detail = daemon.ask(daemon.client.network(network)).unwrap();
    detail.network.subnets.into_iter().map(|subnet| subnet.subnet).collect()
}

#[test]
fn broad_vpn_routes_on_one_host_do_not_exhaust_the_subnet_pool() {
    let Some(lab) = Lab::new("broad_vpn_routes_on_one_host_do_not_exhaust_the_subnet_pool", 2)
    else {
        return;
    };
    plug(&lab, 0, "vpn0", "10.0.0.2/24");
    for route in ["0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/8", "172.16.0.0/12"] {
        by_hand(&lab.hosts[0].namespace, &format!("ip route add {route} dev vpn0"));
    }
    for route in ["::/1", "8000::/1", "fc00::/7"] {
        by_hand(&lab.hosts[0].namespace, &format!("ip -6 route add {route} dev vpn0"));
    }
    let daemons = members(&lab, 2);
    for (nth, daemon) in daemons.iter().enumerate() {
        let (web, own) = (format!("web{nth}"), format!("own{nth}"));
        daemon.create("overlay", &web, false);
        daemon.create("bridge", &own, false);
        assert_eq!((subnets(daemon, &web).len(), subnets(daemon, &own).len()), (2, 2));
        daemon.attach(&web, "api", &lab.namespace(&web));
    }
    assert_eq!(subnets(&daemons[0], "web0")[0], "10.0.16.0/20", "beside the network of vpn0");
}

#[test]
fn automatic_subnets_avoid_the_routes_of_all_hosts() {
    let test = "automatic_subnets_avoid_the_routes_of_all_hosts";
    let Some(lab) = Lab::new(test, 2) else { return };
    let route = |host: usize, to: &str| {
        by_hand(&lab.hosts[host].namespace, &format!("ip route add {to} dev eth0"));
    };
    route(0, "10.0.0.0/18");
    route(1, "10.0.64.0/20");
    let daemons = members(&lab, 2);
    let daemon = &daemons[0];
    let (network, table) = (Some("_cluster".to_owned()), Some("routes".to_owned()));
    let told = RowQuery { network, table, ..RowQuery::default() };
    until("the routes of both are known", || {
        let rows = async { daemon.client.rows(&told).await?.collect().await };
        daemon.ask(rows).unwrap().len() == 2
    });
    daemon.create("overlay", "web", false);
    assert_eq!(subnets(daemon, "web")[0], "10.0.80.0/20");
    // Subnet allocation must also avoid a route that was added immediately before the request.
    route(0, "10.0.96.0/19");
    daemon.create("overlay", "db", false);
    assert_eq!(subnets(daemon, "db")[0], "10.0.128.0/20");
}

#[test]
fn subnet_overlapping_a_hosts_lan_is_rejected_where_it_would_cut_the_host_off() {
    let Some(lab) =
        Lab::new("subnet_overlapping_a_hosts_lan_is_rejected_where_it_would_cut_the_host_off", 2)
    else {
        return;
    };
    plug(&lab, 1, "lan0", "10.77.0.2/24");
    by_hand(&lab.hosts[1].namespace, "ip route add default via 10.77.0.254");
    let daemons = members(&lab, 2);
    let [one, two] = &daemons[..] else { panic!("two hosts") };
    for (driver, subnet) in [("bridge", "192.0.2.0/25"), ("overlay", "192.0.2.0/24")] {
        let told = create(one, driver, "lan", subnet).unwrap_err().to_string();
        let expected =
            format!("subnet {subnet} overlaps 192.0.2.1/24 on this host's interface eth0");
        assert!(told.contains(&expected), "{driver}: {told}");
    }
    // This subnet overlaps only the second host's LAN, so the first host can create overlays in it.
    create(one, "overlay", "web", "10.77.0.0/24").unwrap();
    create(one, "overlay", "twin", "10.77.0.0/25").unwrap();
    until_known(&daemons, "web");
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    two.attach("web", "db", &there);
    assert_eq!(two.ask(two.client.network("web")).unwrap().obstacle, None);
    one.attach("web", "api", &here);
    let told = one.publish("twin", "api", &here, &[]).unwrap_err().to_string();
    let expected = "10.77.0.0/25 overlaps 10.77.0.0/24 of network web";
    assert!(told.contains(expected), "{told}");
    // Attaching the host itself to an overlay that overlaps its LAN is refused. The host would lose its neighbours,
    // even where containers would not.
    let host = AttachEndpoint {
        network: "own".into(),
        name: "host".into(),
        netns: "host".into(),
        ..AttachEndpoint::default()
    };
    create(one, "overlay", "own", "192.0.2.128/26").unwrap();
    let told = one.ask(one.client.attach_endpoint(&host)).unwrap_err().to_string();
    assert!(told.contains("subnet 192.0.2.128/26 overlaps 192.0.2.1/24"), "{told}");
}
