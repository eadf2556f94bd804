//! Tests the whole lifecycle of an installation from the unmodified manifest, from replacing Flannel to uninstalling
//! netnode.

use netdb_tests::image::manifest;

use crate::{
    cluster::{
        Cluster,
        Origin::{Host, Pod},
    },
    lab::{CLIENT, HostNumber},
};

const FLANNEL_GUIDE: &str = include_str!("../../../docs/guides/kubernetes-from-flannel.md");
pub(crate) const GUIDE: &str = include_str!("../../../docs/guides/kubernetes.md");
pub(crate) const LOGS: &str =
    "kubectl -n kube-system logs -l app=netnode --tail -1 --ignore-errors";

#[test]
fn netnode_replaces_flannel_survives_faults_and_uninstalls() {
    let test = "netnode_replaces_flannel_survives_faults_and_uninstalls";
    let Some(mut cluster) = Cluster::start(test, false) else { return };
    cluster.lab.write(CLIENT, "netnode.yaml", &manifest());
    imitate_flannel(&cluster);
    replace_flannel(&cluster);
    bad_update_stops_at_the_first_node(&cluster);
    pod_is_deleted_while_netnode_is_down(&cluster);
    late_node_retries_with_the_current_token(&mut cluster);
    node_recovers_from_a_power_cut(&mut cluster);
    uninstall(&cluster);
}

/// Creates Flannel's file, interfaces and routes, with the reference plugins to which Flannel delegates.
fn imitate_flannel(cluster: &Cluster) {
    for (host, other) in [(1, 2), (2, 1)] {
        let script = format!(
            "cp /usr/lib/cni/bridge /usr/lib/cni/host-local /opt/cni/bin
             ip link add flannel.1 up type vxlan id 1 dstport 8472; ip address add 10.244.{host}.0/32 dev flannel.1
             ip route add 10.244.{other}.0/24 via 192.0.2.{other}"
        );
        cluster.lab.run(host, &script);
        cluster.lab.run(
            host,
            "iptables -t nat -N FLANNEL-POSTRTG; iptables -t nat -A POSTROUTING -j FLANNEL-POSTRTG",
        );
        let config = format!(
            r#"{{ "cniVersion": "1.0.0", "name": "cbr0", "plugins": [{{ "type": "bridge", "isDefaultGateway": true,
                  "ipam": {{ "type": "host-local", "subnet": "10.244.{host}.0/24" }} }}] }}"#
        );
        cluster.lab.write(host, "/etc/cni/net.d/10-flannel.conflist", &config);
    }
    start_pod(cluster, "one", 1);
    start_pod(cluster, "two", 2);
    assert_connected(cluster, "one", "two");
}

fn replace_flannel(cluster: &Cluster) {
    cluster.kubectl("delete pod --all");
    cluster.lab.run(CLIENT, step(FLANNEL_GUIDE, "kubectl drain"));
    // If the administrator skips the guide's Flannel clean-up, netnode's log says what to remove.
    cluster.apply(&manifest());
    cluster.lab.wait(CLIENT, &format!("{LOGS} | grep 'ip link delete'"));
    for host in [1, 2] {
        cluster.lab.run(host, step(FLANNEL_GUIDE, "ip link delete"));
    }
    cluster.lab.run(CLIENT, step(FLANNEL_GUIDE, "kubectl apply"));
    cluster.lab.wait(1, "netdbctl doctor | grep FLANNEL");
    cluster.lab.run(1, step(FLANNEL_GUIDE, "iptables-save"));
    cluster.lab.wait(1, "netdbctl doctor >findings; ! grep FLANNEL findings");
    let config = cluster.lab.run(1, "ls /etc/cni/net.d");
    assert!(config.as_str() < "10-flannel.conflist", "Flannel's file would override {config}");
    for (pod, host) in [("one", 1), ("two", 2)] {
        start_pod(cluster, pod, host);
        cluster.lab.run(host, &format!("netdbctl ps | grep -w {pod}"));
    }
    assert_connected(cluster, "one", "two");
}

fn bad_update_stops_at_the_first_node(cluster: &Cluster) {
    let restarts = "kubectl -n kube-system get pod -o 'jsonpath={..restartCount}'";
    // Roll out two broken settings. The first is rejected as invalid. The second is an unusable listen address, which
    // fails only after the new pod has stopped the old pod's daemon.
    for (name, value) in [("NETNODE_PROBE_PERIOD", "1"), ("NETNODE_LISTEN", "203.0.113.1:7940")] {
        cluster.kubectl(&format!("-n kube-system set env daemonset netnode {name}={value}"));
        cluster.lab.wait(CLIENT, &format!("{restarts} | grep '[2-9]'"));
        assert_eq!(
            cluster.lab.run(CLIENT, restarts).split(' ').count(),
            3,
            "two old pods and one new pod"
        );
        for host in [1, 2] {
            cluster.lab.wait(host, "netdbctl status");
        }
        assert_connected(cluster, "one", "two");
        cluster.kubectl("-n kube-system rollout undo daemonset netnode");
        cluster.lab.wait(CLIENT, &format!("{restarts} | grep -x '0 0'"));
    }
    cluster.kubectl("-n kube-system rollout restart daemonset netnode");
    cluster.wait_for_rollout();
    assert_connected(cluster, "one", "two");
}

fn pod_is_deleted_while_netnode_is_down(cluster: &Cluster) {
    let has_module = cluster.lab.run(2, "ip -details link show nn-wg").contains("wireguard");
    cluster.kubectl("-n kube-system delete daemonset netnode --cascade=foreground");
    cluster.lab.wait(2, "! netdbctl status");
    cluster.assert_reaches(Host(2), &format!("{}:80", cluster.cluster_ip("two", 0)), "two", None);
    // The userspace tunnel ends with netnode's pod, which is why the guide requires the module.
    if has_module {
        assert_connected(cluster, "one", "two");
    }
    cluster.kubectl("delete pod two");
    cluster.apply(&manifest());
    cluster.wait_for_rollout();
    cluster.lab.wait(2, "netdbctl ps >endpoints; ! grep -w two endpoints");
    start_pod(cluster, "two", 2);
    assert_connected(cluster, "one", "two");
}

fn late_node_retries_with_the_current_token(cluster: &mut Cluster) {
    cluster.lab.run(1, "netdbctl token rotate");
    cluster.lab.boot(3);
    let rule = "OUTPUT -p tcp --dport 7940 -j REJECT";
    cluster.lab.run(3, &format!("iptables -I {rule}"));
    cluster.add_node(3);
    let pod = cluster.lab.wait(
        CLIENT,
        "kubectl get pod -A --field-selector spec.nodeName=host3 -o name | grep netnode",
    );
    cluster.lab.wait(CLIENT, &format!("kubectl -n kube-system logs {pod} | grep 'failed to join'"));
    assert_eq!(
        cluster.field(&format!("-n kube-system {pod}"), ".status.containerStatuses[0].ready"),
        "false"
    );
    cluster.lab.run(3, &format!("iptables -D {rule}"));
    cluster.wait_for_rollout();
    start_pod(cluster, "three", 3);
    assert_connected(cluster, "three", "one");
}

fn node_recovers_from_a_power_cut(cluster: &mut Cluster) {
    cluster.lab.power_cycle(2);
    cluster.add_node(2);
    cluster.kubectl(
        "wait pod two --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout -1s",
    );
    cluster.wait_for_pods();
    assert_connected(cluster, "one", "two");
    assert_connected(cluster, "two", "three");
}

fn uninstall(cluster: &Cluster) {
    // Wait for the rollout to finish before uninstalling. If the `DaemonSet` controller replaces an unready pod outside
    // the normal rolling order, it can fail to notice when `minReadySeconds` has elapsed.
    cluster.wait_for_rollout();
    cluster.kubectl("delete pod --all");
    cluster.lab.run(CLIENT, step(GUIDE, "set env"));
    cluster.lab.run(CLIENT, step(GUIDE, "kubectl delete"));
    cluster.kubectl("-n kube-system wait pod --all --for delete --timeout -1s");
    for host in [1, 2, 3] {
        let state = "ip link; ip route; nft list tables; iptables-save; ls /opt/cni/bin /etc/cni/net.d; cat /proc/mounts";
        let state = cluster.lab.run(host, state);
        assert!(!state.contains("nn-") && !state.contains("netnode"), "{state}");
        assert_eq!(cluster.lab.run(host, "ls /var/lib/netnode"), "turn");
    }
}

/// The first indented block of a guide that contains `command`.
pub(crate) fn step<'a>(guide: &'a str, command: &str) -> &'a str {
    guide
        .split("\n\n")
        .find(|block| block.starts_with("    ") && block.contains(command))
        .expect(command)
}

pub(crate) fn start_pod(cluster: &Cluster, name: &str, host: HostNumber) {
    cluster.pod(name, host, "", "");
    cluster.wait_for_pods();
}

#[track_caller]
pub(crate) fn assert_connected(cluster: &Cluster, from: &'static str, to: &str) {
    let service = format!("{}:80", cluster.cluster_ip(to, 0));
    cluster.assert_reaches(Pod(from), &service, to, Some(cluster.pod_ip(from, 0)));
}
