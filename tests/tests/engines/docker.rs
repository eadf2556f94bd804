//! Tests Docker's own commands on netnode's cluster-wide networks.

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};
use netnode_api::doctor::Cause;

/// The start of a `docker network create` command for netnode's driver, which Docker finds by the name of its socket.
pub(crate) const CREATE: [&str; 5] = ["network", "create", "--driver", "netnode", "--ipam-driver"];
/// Waits until Docker on `machine` has the network `name`, or, if `is_there` is false, until the network is gone.
pub(crate) async fn wait_network(machine: &Machine, name: &str, is_there: bool) {
    let filter = format!("name=^{name}$");
    until(&format!("{name} is there: {is_there}"), async || {
        let found = machine.docker(&["network", "ls", "--quiet", "--filter", &filter]).await?;
        ensure!(found.is_empty() != is_there, "{found:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Waits until a container reaches another one by its name.
pub(crate) async fn wait_ping(machine: &Machine, from: &str, to: &str) {
    let words = ["exec", from, "ping", "-c1", "-W1", to];
    until(&format!("{from} reaches {to}"), async || machine.docker(&words).await).await.unwrap();
}

#[tokio::test]
async fn a_docker_network_appears_on_all_hosts_and_resolves_container_names() {
    let test = "a_docker_network_appears_on_all_hosts_and_resolves_container_names";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let told = a.docker(&["network", "create", "--driver", "netnode", "web"]).await.unwrap_err();
    assert!(format!("{told:#}").contains("--ipam-driver netnode"), "{told:#}");
    a.docker(&[&CREATE[..], &["null", "--label", "of=a", "web"]].concat()).await.unwrap();
    wait_network(b, "web", true).await;
    let labels = b.docker(&["network", "inspect", "--format", "{{.Labels}}", "web"]).await.unwrap();
    assert_eq!(labels, "map[of:a]");
    a.container("c1", &["--network", "web"], &[]).await.unwrap();
    b.container("c2", &["--network", "web", "--network-alias", "www"], &[]).await.unwrap();
    for (machine, from, to) in [(a, "c1", "c2"), (a, "c1", "www"), (b, "c2", "c1")] {
        wait_ping(machine, from, to).await;
    }
    b.docker(&["network", "disconnect", "web", "c2"]).await.unwrap();
    assert!(a.docker(&["exec", "c1", "ping", "-c1", "-W1", "c2"]).await.is_err());
    b.docker(&["network", "connect", "web", "c2"]).await.unwrap();
    wait_ping(a, "c1", "c2").await;
    for (machine, name) in [(a, "c1"), (b, "c2")] {
        machine.docker(&["rm", "--force", name]).await.unwrap();
    }
    for node in &engines.cluster.nodes {
        assert_eq!(node.client().endpoints().await.unwrap(), []);
    }
    // The cluster's network must be removed only after it has been removed from Docker on both hosts.
    a.docker(&["network", "rm", "web"]).await.unwrap();
    let client = engines.cluster.nodes[0].client();
    assert_eq!(client.networks().await.unwrap().len(), 1);
    b.docker(&["network", "rm", "web"]).await.unwrap();
    until("the cluster has no network", async || {
        ensure!(client.networks().await?.is_empty());
        Ok(())
    })
    .await
    .unwrap();
    wait_network(a, "web", false).await;
}

#[tokio::test]
async fn docker_address_options_apply_and_addresses_are_unique_across_hosts() {
    let test = "docker_address_options_apply_and_addresses_are_unique_across_hosts";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let flags =
        ["--subnet", "10.77.0.0/24", "--ip-range", "10.77.0.128/25", "--gateway", "10.77.0.254"];
    let v6 = ["--aux-address", "router=10.77.0.200", "--ipv6", "--subnet", "fd00:77::/64", "web"];
    a.docker(&[&CREATE[..], &["netnode"], &flags, &v6].concat()).await.unwrap();
    wait_network(b, "web", true).await;
    let mac = ["--network", "web", "--mac-address", "02:42:de:ad:be:ef"];
    let named = [&mac[..], &["--ip", "10.77.0.9", "--ip6", "fd00:77::9"]].concat();
    a.container("c1", &named, &[]).await.unwrap();
    let told =
        b.container("c2", &["--network", "web", "--ip", "10.77.0.9"], &[]).await.unwrap_err();
    assert!(format!("{told:#}").contains("10.77.0.9 is in use by endpoint c1"), "{told:#}");
    b.container("c3", &["--network", "web"], &[]).await.unwrap();
    for to in ["10.77.0.9", "fd00:77::9"] {
        wait_ping(b, "c3", to).await;
    }
    let shown = a.docker(&["exec", "c1", "ip", "link", "show", "eth0"]).await.unwrap();
    assert!(shown.contains("02:42:de:ad:be:ef"), "{shown}");
    // Without a subnet option, a free subnet is allocated.
    b.docker(&[&CREATE[..], &["netnode", "other"]].concat()).await.unwrap();
    b.container("c4", &["--network", "other"], &[]).await.unwrap();
}

#[tokio::test]
async fn macvlan_containers_resolve_each_other_and_have_unique_addresses() {
    let test = "macvlan_containers_resolve_each_other_and_have_unique_addresses";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let driver = ["netnode", "--opt", "netnode.driver=macvlan"];
    let told = a.docker(&[&CREATE[..], &driver, &["lan"]].concat()).await.unwrap_err();
    assert!(format!("{told:#}").contains("parent="), "{told:#}");
    // Put the macvlan network on the LAN that connects the hosts.
    let wire = ["--opt", "parent=eth0", "--subnet", "192.0.2.0/24", "--ip-range", "192.0.2.128/25"];
    a.docker(&[&CREATE[..], &driver, &wire, &["--gateway", "192.0.2.254", "lan"]].concat())
        .await
        .unwrap();
    wait_network(b, "lan", true).await;
    a.container("c1", &["--network", "lan", "--ip", "192.0.2.200"], &[]).await.unwrap();
    b.container("c2", &["--network", "lan"], &[]).await.unwrap();
    let told = b.container("c3", &["--network", "lan", "--ip", "192.0.2.200"], &[]).await;
    assert!(format!("{:#}", told.unwrap_err()).contains("in use by endpoint c1"));
    wait_ping(b, "c2", "c1").await;
    wait_ping(a, "c1", "c2").await;
    let routes = a.docker(&["exec", "c1", "ip", "route"]).await.unwrap();
    assert!(routes.contains("default via 192.0.2.254"), "{routes}");
}

#[tokio::test]
async fn docker_network_options_apply_to_the_cluster_network() {
    let test = "docker_network_options_apply_to_the_cluster_network";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let create = async |words: &[&str]| a.docker(&[&CREATE[..], &["null"], words].concat()).await;
    create(&["--internal", "--opt", "mtu=1300", "quiet"]).await.unwrap();
    a.container("c1", &["--network", "quiet"], &[]).await.unwrap();
    let shown = a.docker(&["exec", "c1", "sh", "-c", "ip link; ip route"]).await.unwrap();
    assert!(shown.contains("mtu 1300") && !shown.contains("default"), "{shown}");
    create(&["--opt", "encrypted", "sealed"]).await.unwrap();
    wait_network(b, "sealed", true).await;
    let all = engines.cluster.nodes[1].client().networks().await.unwrap();
    let sealed = all.iter().find(|network| network.name == "sealed").unwrap();
    assert!(sealed.options.contains_key("encrypted"), "{sealed:?}");
    // A bridge network is local to one host.
    create(&["--opt", "netnode.driver=bridge", "own"]).await.unwrap();
    for name in ["c2", "c3"] {
        a.container(name, &["--network", "own"], &[]).await.unwrap();
    }
    wait_ping(a, "c2", "c3").await;
    wait_network(b, "own", false).await;
    create(&["my net"]).await.unwrap();
    wait_network(b, "my net", true).await;
    a.container("c4", &["--network", "my net"], &[]).await.unwrap();
    b.container("c5", &["--network", "my net"], &[]).await.unwrap();
    wait_ping(b, "c5", "c4").await;
    for (option, told) in
        [("netnode.driver=ipvlan", "overlay"), ("colour=red", "valid options are")]
    {
        let error = create(&["--opt", option, "wrong"]).await.unwrap_err();
        assert!(format!("{error:#}").contains(told), "{error:#}");
    }
}

/// The findings of `netdbctl doctor` with this cause.
pub(crate) async fn findings(node: &Node, cause: Cause) -> Vec<String> {
    let findings = node.client().doctor().await.unwrap().findings.into_iter();
    findings.filter(|finding| finding.cause == cause).map(|finding| finding.what).collect()
}

async fn told_by_doctor(node: &Node) -> Vec<String> {
    findings(node, Cause::Network).await
}

#[tokio::test]
async fn a_docker_network_whose_options_differ_from_the_cluster_is_refused() {
    let test = "a_docker_network_whose_options_differ_from_the_cluster_is_refused";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let create = async |machine: &Machine, words: &[&str]| {
        machine.docker(&[&CREATE[..], &["null"], words].concat()).await
    };
    create(a, &["web"]).await.unwrap();
    a.container("c1", &["--network", "web"], &[]).await.unwrap();
    wait_network(b, "web", true).await;
    b.docker(&["network", "rm", "web"]).await.unwrap();
    // If the `netnode.network` option names an existing cluster network with different settings, `docker network
    // create` fails. Without that option, creation succeeds and the mismatch is reported when a container starts.
    let sealed = ["--internal", "--opt", "encrypted"];
    let named = ["--opt", "netnode.network=web", "sealed"];
    let told = create(b, &[&sealed[..], &named].concat()).await.unwrap_err();
    assert!(format!("{told:#}").contains("internal is false, not true"), "{told:#}");
    create(b, &[&sealed[..], &["web"]].concat()).await.unwrap();
    let told = b.container("c2", &["--network", "web"], &[]).await.unwrap_err();
    for part in ["internal is false, not true", "encrypted is false, not true", "network rm web"] {
        assert!(format!("{told:#}").contains(part), "{part} in {told:#}");
    }
    let told = told_by_doctor(&engines.cluster.nodes[1]).await;
    assert!(told.len() == 1 && told[0].contains("that use it cannot start"), "{told:?}");
    assert_eq!(told_by_doctor(&engines.cluster.nodes[0]).await, [""; 0]);
    // The network with mismatched options must not stop netnode from adding other cluster networks to Docker on this
    // host.
    create(a, &["db"]).await.unwrap();
    wait_network(b, "db", true).await;
    b.docker(&["rm", "--force", "c2"]).await.unwrap();
    b.docker(&["network", "rm", "web"]).await.unwrap();
    create(b, &["--opt", "encrypted=false", "web"]).await.unwrap();
    b.container("c2", &["--network", "web"], &[]).await.unwrap();
    wait_ping(b, "c2", "c1").await;
    assert_eq!(told_by_doctor(&engines.cluster.nodes[1]).await, [""; 0]);
}

#[tokio::test]
async fn two_docker_hosts_that_create_the_same_network_concurrently_share_it() {
    let test = "two_docker_hosts_that_create_the_same_network_concurrently_share_it";
    let Some(engines) = Engines::start(test, 2).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for name in ["one", "two", "three"] {
        let on_a = ["null", "--internal", "--opt", "mtu=1300", "--opt", "encrypted=false", name];
        let on_b = ["null", "--opt", "encrypted=false", "--opt", "mtu=1300", "--internal", name];
        let (on_a, on_b) = ([&CREATE[..], &on_a].concat(), [&CREATE[..], &on_b].concat());
        let (on_a, on_b) = tokio::join!(a.docker(&on_a), b.docker(&on_b));
        // The slower engine may fail with "already exists" if netnode has already replicated the network to it.
        for done in [on_a, on_b] {
            let told = done.err().map_or_else(String::new, |told| format!("{told:#}"));
            assert!(told.is_empty() || told.contains("already exists"), "{told}");
        }
        // An old Docker may create the network twice, once for the user and once for netnode. netnode then removes its
        // own copy.
        for engine in [a, b] {
            let inspect = async || engine.docker(&["network", "inspect", name]).await;
            until("the name is unambiguous", inspect).await.unwrap();
        }
        let (on_a, on_b) = (format!("a-{name}"), format!("b-{name}"));
        a.container(&on_a, &["--network", name], &[]).await.unwrap();
        b.container(&on_b, &["--network", name], &[]).await.unwrap();
        wait_ping(a, &on_a, &on_b).await;
    }
    for node in &engines.cluster.nodes {
        assert_eq!(told_by_doctor(node).await, [""; 0]);
    }
}
