//! Nodes that break, are deleted, or come from another cluster.

use netdb_tests::image::manifest;

use crate::{
    cluster::{Cluster, Origin::Host},
    lab::CLIENT,
    lifecycle::{GUIDE, LOGS, assert_connected, start_pod, step},
};

#[test]
fn cluster_members_track_kubernetes_nodes_and_a_broken_node_is_marked_unavailable() {
    let test = "cluster_members_track_kubernetes_nodes_and_a_broken_node_is_marked_unavailable";
    let Some(mut cluster) = Cluster::start(test, false) else { return };
    wrong_subnet_is_refused(&cluster);
    start_pod(&cluster, "one", 1);
    start_pod(&cluster, "two", 2);
    host_port_works_next_to_a_local_resolver(&mut cluster);
    only_the_broken_node_is_unavailable(&cluster);
    empty_secret_does_not_split_the_cluster(&mut cluster);
    state_of_another_cluster_is_set_aside(&cluster);
    ranges_of_deleted_nodes_are_reclaimed(&mut cluster);
    cluster.lab.run(CLIENT, step(GUIDE, "authority import"));
}

#[test]
fn a_node_that_missed_a_reinstallation_starts_no_pods_until_it_changes_clusters() {
    let test = "a_node_that_missed_a_reinstallation_starts_no_pods_until_it_changes_clusters";
    let Some(mut cluster) = Cluster::start(test, false) else { return };
    cluster.lab.write(CLIENT, "netnode.yaml", &manifest());
    cluster.apply(&manifest());
    cluster.wait_for_rollout();
    cluster.lab.power_cycle(2);
    cluster.kubectl("delete node host2");
    cluster.kubectl("-n kube-system delete pod --field-selector spec.nodeName=host2 --force");
    cluster.lab.run(CLIENT, step(GUIDE, "set env"));
    cluster.lab.run(CLIENT, step(GUIDE, "kubectl delete"));
    cluster.kubectl("-n kube-system wait pod --all --for delete --timeout -1s");
    cluster.apply(&manifest());
    start_pod(&cluster, "one", 1);

    cluster.add_node(2);
    cluster.pod("two", 2, "", "");
    let fault = "grep 'different netnode cluster than node host1'";
    cluster.lab.wait(CLIENT, &format!("kubectl describe pod two | {fault}"));
    cluster.kubectl("wait node host2 --for condition=NetworkUnavailable --timeout -1s");
    cluster.kubectl("wait node host1 --for condition=NetworkUnavailable=false --timeout 0");
    let advice = cluster.lab.run(2, &format!("netdbctl doctor | {fault}"));
    let remedy = advice.split('`').find(|it| it.starts_with("netdbctl leave")).expect(&advice);
    assert_eq!(cluster.field("pod two", ".status.phase"), "Pending");

    cluster.kubectl("drain host2 --ignore-daemonsets --force");
    let pod =
        cluster.kubectl("-n kube-system get pod --field-selector spec.nodeName=host2 -o name");
    cluster.kubectl(&format!("-n kube-system exec {pod} -- {remedy}"));
    cluster.kubectl("uncordon host2");
    cluster.kubectl("wait node host2 --for condition=NetworkUnavailable=false --timeout -1s");
    start_pod(&cluster, "two", 2);
    assert_connected(&cluster, "one", "two");
}

fn wrong_subnet_is_refused(cluster: &Cluster) {
    cluster.apply(&manifest().replace("10.244.0.0/16", "10.42.0.0/16"));
    cluster.lab.wait(CLIENT, &format!("{LOGS} | grep 'podCIDR 10.244'"));
    cluster.apply(&manifest());
    cluster.wait_for_rollout();
}

fn host_port_works_next_to_a_local_resolver(cluster: &mut Cluster) {
    cluster.lab.spawn(2, "resolver", "socat UDP-RECVFROM:53,bind=127.0.0.53,fork PIPE");
    let ask_resolver = "echo hello | socat - UDP:127.0.0.53:53 | grep -x hello";
    cluster.lab.wait(2, ask_resolver);
    let ports = "ports: [{ containerPort: 80, hostPort: 53 }, { containerPort: 80, hostPort: 53, protocol: UDP }]";
    cluster.pod("dns", 2, "", ports);
    cluster.assert_reaches(Host(CLIENT), "192.0.2.2:53", "dns", None);
    cluster.lab.run(2, ask_resolver);
    cluster.kubectl("delete pod dns");
}

fn only_the_broken_node_is_unavailable(cluster: &Cluster) {
    let condition = |host, status| {
        format!(
            "kubectl wait node host{host} --for condition=NetworkUnavailable={status} --timeout 0"
        )
    };
    let status = r#"echo '{ "cniVersion": "1.1.0", "name": "pods", "type": "netnode-cni" }' |
        CNI_COMMAND=STATUS CNI_PATH=/opt/cni/bin /opt/cni/bin/netnode-cni"#;
    let rule = "INPUT -p udp --dport 4789 -j DROP";
    cluster.lab.run(2, &format!("iptables -I {rule}"));
    cluster.lab.wait(CLIENT, &condition(2, true));
    cluster.lab.run(2, &format!("{{ {status} || true; }} | grep 4789"));
    // The other node's `doctor` reports the blocked port too.
    cluster.lab.wait(1, "netdbctl doctor | grep 4789");
    cluster.lab.run(CLIENT, "kubectl -n kube-system wait pod --field-selector spec.nodeName=host1 --for condition=Ready --timeout 0");
    cluster.lab.run(CLIENT, &condition(1, false));
    cluster.lab.write(2, "/etc/cni/net.d/05-cilium.conflist", "{}");
    cluster.lab.run(2, &format!("iptables -D {rule}"));
    cluster.lab.wait(CLIENT, "kubectl describe node host2 | grep 05-cilium.conflist");
    cluster.lab.run(2, "rm /etc/cni/net.d/05-cilium.conflist");
    cluster.lab.wait(CLIENT, &condition(2, false));
    cluster.lab.run(2, status);
}

fn empty_secret_does_not_split_the_cluster(cluster: &mut Cluster) {
    // Block the existing nodes from the API server. Otherwise they could write their join tokens back to the deleted
    // Secret before the new node has seen it empty.
    let rule = "OUTPUT -p tcp -m conntrack --ctorigdst 10.96.0.1 -j REJECT";
    for host in [1, 2] {
        cluster.lab.run(host, &format!("iptables -I {rule}"));
    }
    cluster.kubectl("-n kube-system delete secret netnode-hosts");
    cluster.apply(&manifest());
    cluster.lab.boot(3);
    cluster.add_node(3);
    cluster.lab.wait(CLIENT, &format!("{LOGS} | grep 'to publish its join token'"));
    for host in [1, 2] {
        cluster.lab.run(host, &format!("iptables -D {rule}"));
    }
    start_pod(cluster, "three", 3);
    assert_connected(cluster, "three", "one");
}

fn state_of_another_cluster_is_set_aside(cluster: &Cluster) {
    cluster.kubectl("delete pod three");
    cluster.lab.run(3, r#"sed -i 's/"uid": *"/&other/' /var/lib/netnode/kubernetes.json"#);
    cluster.lab.wait(3, "ls /var/lib/netnode/former-cluster-*/netdb.redb");
    start_pod(cluster, "three", 3);
    assert_connected(cluster, "three", "two");
}

/// Checks that the address ranges of deleted Kubernetes nodes are reclaimed. Only one of three nodes remains, and a
/// minority never expires failed hosts by itself, so only the deletion in Kubernetes can trigger the reclaim.
fn ranges_of_deleted_nodes_are_reclaimed(cluster: &mut Cluster) {
    for host in [2, 3] {
        cluster.lab.power_cycle(host);
    }
    cluster.kubectl("delete node host2 host3");
    cluster.lab.wait(1, "netdbctl hosts >hosts; ! grep failed hosts && grep 'host2.*left' hosts");
    cluster.add_node(2);
    cluster.kubectl("delete pod two three --force --ignore-not-found");
    start_pod(cluster, "two", 2);
    assert_connected(cluster, "one", "two");
}
