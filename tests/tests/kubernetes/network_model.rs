//! The Kubernetes network model, with both address families and both modes of kube-proxy.

use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;

use netdb_tests::image::manifest;

use crate::{
    cluster::{
        Cluster,
        Origin::{Host, Pod},
    },
    lab::{CLIENT, HostNumber, check_response, eventually, request},
};

#[test]
fn pods_and_services_are_reachable_and_see_the_expected_client_addresses() {
    let test = "pods_and_services_are_reachable_and_see_the_expected_client_addresses";
    let Some(mut cluster) = Cluster::start(test, true) else { return };
    cluster.apply(&manifest().replace("10.244.0.0/16", "10.244.0.0/16,fd44::/56"));
    cluster.wait_for_rollout();
    cluster.pod(
        "far",
        2,
        "",
        "readinessProbe: { httpGet: { port: 82, path: /passwd }, timeoutSeconds: 9 }",
    );
    cluster.wait_for_pods();
    node_without_pods_reaches_pods(&cluster);

    let host_port = "containerPort: 80, hostPort: 8080";
    cluster.pod("one", 1, "", "");
    cluster.pod(
        "two",
        1,
        "",
        &format!("ports: [{{ {host_port} }}, {{ {host_port}, protocol: UDP }}]"),
    );
    cluster.pod("host2", 2, "hostNetwork: true", "");
    cluster.service("local", "one", "externalTrafficPolicy: Local, internalTrafficPolicy: Local");
    cluster.wait_for_pods();
    let survey = |cluster: &Cluster| {
        for family in [0, 1] {
            all_paths_work(cluster, family);
            large_messages_arrive(cluster, family);
            forward_hook_filters_pods(cluster, family);
        }
    };
    survey(&cluster);
    cluster.switch_proxy_mode("nftables");
    survey(&cluster);
    for host in [1, 2] {
        // The lab has no upstream resolver, which `doctor` rightly reports.
        cluster.lab.wait(
            host,
            "netdbctl status && ! netdbctl doctor | grep ^fault | grep -v 'upstream resolver'",
        );
        cluster.lab.run(host, "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP");
    }
    survey(&cluster);
}

fn node_without_pods_reaches_pods(cluster: &Cluster) {
    for family in [0, 1] {
        cluster.assert_reaches(Host(1), &at(cluster.pod_ip("far", family), 80), "far", None);
        let node_port = at(host_ip(1, family), cluster.node_port("far", 80));
        cluster.assert_reaches(Host(CLIENT), &node_port, "far", None);
    }
    cluster.lab.wait(
        CLIENT,
        "kubectl get --raw /api/v1/namespaces/default/services/far:http/proxy/passwd",
    );
}

fn all_paths_work(cluster: &Cluster, family: usize) {
    let [one, two, far] = ["one", "two", "far"].map(|pod| cluster.pod_ip(pod, family));
    let [host1, host2, client] = [1, 2, CLIENT].map(|host| host_ip(host, family));
    let service = |name| at(cluster.cluster_ip(name, family), 80);
    let node_port = |host, name| at(host, cluster.node_port(name, 80));
    let bound = |address| format!("{address},bind={}", at(one, 0));
    for (origin, address, server, source) in [
        (Pod("one"), at(two, 80), "two", Some(one)),
        (Pod("one"), at(far, 80), "far", Some(one)),
        (Pod("one"), bound(at(client, 80)), "client", Some(host1)),
        (Pod("one"), at(host2, 80), "host2", None),
        (Host(1), at(one, 80), "one", None),
        (Host(1), at(far, 80), "far", None),
        (Pod("one"), service("two"), "two", Some(one)),
        (Pod("one"), service("far"), "far", Some(one)),
        (Pod("one"), bound(service("far")), "far", Some(one)),
        (Pod("one"), service("one"), "one", None),
        (Pod("one"), service("host2"), "host2", None),
        (Pod("two"), service("local"), "one", Some(two)),
        (Host(1), service("one"), "one", None),
        (Host(1), service("far"), "far", None),
        (Host(CLIENT), node_port(host1, "one"), "one", None),
        (Host(CLIENT), node_port(host1, "far"), "far", None),
        (Host(CLIENT), node_port(host1, "local"), "one", Some(client)),
        (Host(2), node_port(host1, "local"), "one", None),
        (Pod("far"), node_port(host1, "local"), "one", None),
        (Pod("two"), node_port(host1, "local"), "one", None),
        (Host(1), node_port(host1, "far"), "far", None),
        (Pod("one"), node_port(host1, "far"), "far", None),
        (Pod("two"), node_port(host2, "one"), "one", None),
        (Host(CLIENT), at(host1, 8080), "two", Some(client)),
        (Host(1), at(host1, 8080), "two", None),
        (Host(1), "127.0.0.1:8080".to_owned(), "two", None),
        (Pod("one"), at(host1, 8080), "two", None),
        (Pod("two"), at(host1, 8080), "two", None),
        (Pod("far"), at(host1, 8080), "two", None),
    ] {
        cluster.assert_reaches(origin, &address, server, source);
    }
    // Test only TCP, because a UDP server on the pod's own node would respond from the node's address on the pod
    // network.
    for address in [at(host2, 80), service("host2")] {
        let script = request(&format!("TCP:{address}"));
        eventually(|| check_response(&cluster.try_run(Pod("far"), &script)?, "host2", Some(far)));
    }
    let route = cluster.try_run(Pod("one"), &format!("ip route get {client}")).unwrap();
    assert!(format!("{route} ").contains(&format!("src {one} ")), "{route}");
}

fn large_messages_arrive(cluster: &Cluster, family: usize) {
    for (origin, address) in [
        (Pod("one"), at(cluster.pod_ip("far", family), 81)),
        (Pod("one"), at(cluster.cluster_ip("far", family), 81)),
        (Host(CLIENT), at(host_ip(1, family), cluster.node_port("far", 81))),
    ] {
        for (protocol, bytes) in [("TCP", 2_000_000), ("UDP", 8000)] {
            let script = format!(
                "head -c {bytes} /dev/urandom >sent
                 socat -T 5 -t 5 - {protocol}:{address},readbytes={bytes} <sent | cmp - sent"
            );
            eventually(|| cluster.try_run(origin, &script));
        }
    }
}

/// Checks that an nftables rule in the forward hook of either node can block traffic by the addresses of both pods,
/// which Kubernetes network policy controllers rely on.
fn forward_hook_filters_pods(cluster: &Cluster, family: usize) {
    let (ip, source) = (["ip", "ip6"][family], cluster.pod_ip("one", family));
    for (host, pod) in [(1, "two"), (1, "far"), (2, "far")] {
        let destination = cluster.pod_ip(pod, family);
        let policy = format!(
            "nft 'table inet enforcer {{ chain pods {{ type filter hook forward priority 0;
             {ip} saddr {source} {ip} daddr {destination} reject with tcp reset; }}; }}'"
        );
        cluster.lab.run(host, &policy);
        for address in [destination, cluster.cluster_ip(pod, family)] {
            eventually(|| {
                let result =
                    cluster.try_run(Pod("one"), &request(&format!("TCP:{}", at(address, 80))));
                let error = result.expect_err("the connection bypassed the rule");
                ensure!(error.to_string().contains("Connection refused"), error);
                Ok(())
            });
        }
        cluster.lab.run(host, "nft delete table inet enforcer");
    }
}

fn host_ip(host: HostNumber, family: usize) -> IpAddr {
    format!("{}{host}", ["192.0.2.", "2001:db8::"][family]).parse().unwrap()
}

fn at(address: IpAddr, port: u16) -> String {
    SocketAddr::new(address, port).to_string()
}
