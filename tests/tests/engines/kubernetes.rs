//! Pods as in docs/guides/kubernetes.md, with the test acting as the kubelet and kube-proxy.

use anyhow::{Context, Result};
use netdb_tests::{
    engines::{Engines, IMAGE, Machine},
    node::Node,
    wait::until,
};

/// The `ClusterIP` of a service, which exists only in each host's packet filter.
const SERVICE: &str = "10.96.0.10";

/// Returns the IP address of the pod `name`, and the subnet of its network.
async fn address(node: &Node, name: &str) -> Result<(String, String)> {
    let all = node.client().endpoints().await?;
    let pod = all.iter().find(|endpoint| endpoint.name == name).context("no such pod")?;
    let (address, _) = pod.addresses.first().and_then(|it| it.split_once('/')).context("none")?;
    let networks = node.client().networks().await?;
    let network =
        networks.iter().find(|network| network.id == pod.network).context("no network")?;
    Ok((address.to_owned(), network.subnets.first().context("no subnet")?.subnet.clone()))
}

/// Installs kube-proxy's rules for a service with one pod. Clients other than pods are masqueraded.
async fn proxy(machine: &Machine, pod: &str, pods: &str) -> Result<()> {
    for chain in ["PREROUTING", "OUTPUT"] {
        let to_service = ["iptables", "-t", "nat", "-A", chain, "-d", SERVICE];
        let lead = ["-p", "tcp", "--dport", "80", "-j", "DNAT", "--to-destination", pod];
        machine.run(&[&to_service[..], &lead].concat()).await?;
    }
    machine.run(&["ip", "route", "add", "default", "dev", "eth0"]).await?;
    let masquerade = ["iptables", "-t", "nat", "-A", "POSTROUTING", "!", "-s", pods, "-d", pods];
    machine.run(&[&masquerade[..], &["-j", "MASQUERADE"]].concat()).await?;
    Ok(())
}

#[tokio::test]
async fn pods_are_reachable_from_hosts_and_through_services() {
    let test = "pods_are_reachable_from_hosts_and_through_services";
    let Some(mut engines) = Engines::without_engines(test, 3).await.unwrap() else { return };
    let [first, second, third] = &engines.cluster.nodes[..] else { panic!("three nodes") };
    let [a, b, builder] = &mut engines.machines[..] else { panic!("three hosts") };
    builder.set_up_podman(third).await.unwrap();
    let image = builder.folder().join("saved.tar").display().to_string();
    builder.podman(&["save", "--output", &image, IMAGE]).await.unwrap();
    let mut pods = Vec::new();
    for (machine, node, name) in [(&mut *a, first, "one"), (&mut *b, second, "two")] {
        // kubeadm requires IP forwarding.
        machine.run(&["sysctl", "net.ipv4.ip_forward=1"]).await.unwrap();
        machine.start_containerd(node, &image).await.unwrap();
        let pod = machine.run_pod(name).await.unwrap();
        machine.run_in_pod(&pod, &["/bin/httpd", "-p", "80", "-h", "/etc"]).await.unwrap();
        pods.push(pod);
    }
    let (far, subnet) = address(second, "two").await.unwrap();
    for machine in [&*a, b] {
        // The host must reach its pods, as the kubelet's probes do.
        let page = format!("http://{far}/passwd");
        let probe = ["busybox", "wget", "-qO-", &page];
        until("the host reaches the pod", async || machine.run(&probe).await).await.unwrap();
        proxy(machine, &format!("{far}:80"), &subnet).await.unwrap();
    }
    let page = format!("http://{SERVICE}/passwd");
    for (machine, pod) in [(&*a, &pods[0]), (b, &pods[1])] {
        machine.run(&["busybox", "wget", "-qO-", &page]).await.unwrap();
        machine.run_in_pod(pod, &["/bin/wget", "-qO-", &page]).await.unwrap();
    }
}
