//! Tests Podman 5 with both netnode networks and Podman's own networks. The `netavark` module has the tests that don't
//! need Podman 5.

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Engines, IMAGE, Machine},
    wait::until,
};
use netnode_api::endpoints::AttachEndpoint;

use crate::netavark::{notes, start_resolver};

/// Runs Podman with the words of a line.
async fn podman(machine: &Machine, line: &str) -> Result<String> {
    machine.podman(&line.split(' ').collect::<Vec<_>>()).await
}

/// Runs a shell script in a new container.
async fn run(machine: &Machine, flags: &[&str], script: &str) -> Result<String> {
    let parent = format!("--cgroup-parent=/{}", machine.cgroup());
    machine.podman(&[&["run", &parent], flags, &[IMAGE, "sh", "-c", script]].concat()).await
}

#[tokio::test]
async fn podman_5_network_create_refuses_unsupported_flags_and_accepts_labels() {
    let test = "podman_5_network_create_refuses_unsupported_flags_and_accepts_labels";
    let Some(engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.set_up_podman(node).await.unwrap();
    for flag in [
        "--route=10.5.0.0/16,10.0.0.9",
        "--dns=10.0.0.53",
        "--disable-dns",
        "--interface-name=br7",
        "--ipam-driver=dhcp",
    ] {
        let error = podman(machine, &format!("network create -d netnode {flag} odd")).await;
        let (error, name) = (format!("{:#}", error.unwrap_err()), flag.split('=').next().unwrap());
        assert!(error.contains(&format!("netnode does not support {name}")), "{error}");
        assert!(node.client().network("odd").await.is_err(), "{flag}");
    }
    podman(machine, "network create -d netnode --label team=a plain").await.unwrap();
    run(machine, &["--rm", "--network=plain"], "true").await.unwrap();
    assert_eq!(notes(node).await, "");
}

#[tokio::test]
async fn podman_5_allow_option_restricts_which_clients_reach_a_container() {
    let test = "podman_5_allow_option_restricts_which_clients_reach_a_container";
    let Some(engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.set_up_podman(node).await.unwrap();
    let network = "--network=shop:netnode.service=db,netnode.allow=web:80 api:81";
    run(machine, &["--detach", network], "httpd -f -h /etc").await.unwrap();
    let fetch = async |name| {
        let flags = ["--rm", "--network=shop", "--name", name];
        run(machine, &flags, "timeout 2 wget -qO- http://db/passwd || exit 1").await
    };
    until("web reaches the service", async || fetch("web").await).await.unwrap();
    fetch("api").await.unwrap_err();
    let error = run(machine, &["--network=shop:netnode.allow=web:80,api:81"], "true").await;
    assert!(format!("{:#}", error.unwrap_err()).contains("separate rules with spaces"));
}

#[tokio::test]
async fn podman_5_container_resolves_names_on_both_netnode_and_podman_networks() {
    let test = "podman_5_container_resolves_names_on_both_netnode_and_podman_networks";
    let Some(engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.set_up_podman(node).await.unwrap();
    podman(machine, "network create own").await.unwrap();
    for network in ["shop", "own"] {
        let flags = ["--detach", "--network", network, "--name", &format!("on-{network}")];
        run(machine, &flags, "sleep 3600").await.unwrap();
    }
    // musl queries all name servers in `resolv.conf` in parallel, so each server must resolve the names of both
    // networks.
    let script = "for server in $(sed -n 's/^nameserver//p' /etc/resolv.conf); do for name in on-shop on-own; do \
                  nslookup -type=a $name. $server | grep ^Name; done; done | wc -l";
    for (container, networks, added) in [
        ("both", "shop,own", None),
        ("first", "shop", Some("own")),
        ("second", "own", Some("shop")),
    ] {
        let flags = ["--detach", "--name", container, "--network", networks];
        run(machine, &flags, "sleep 3600").await.unwrap();
        if let Some(added) = added {
            podman(machine, &format!("network connect {added} {container}")).await.unwrap();
        }
        let resolves = async || {
            let count = machine.podman(&["exec", container, "sh", "-c", script]).await?;
            ensure!(count.trim() == "4", "{count}");
            Ok(())
        };
        until(&format!("{container} resolves both names at both servers"), resolves).await.unwrap();
    }
}

#[tokio::test]
async fn podman_5_dns_options_select_the_upstream_resolver() {
    let test = "podman_5_dns_options_select_the_upstream_resolver";
    let Some(engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.set_up_podman(node).await.unwrap();
    start_resolver(&machine.host.namespace, [127, 0, 0, 77]);
    start_resolver(&machine.host.namespace, [127, 0, 0, 78]);
    podman(machine, "network update --dns-add 127.0.0.78 shop").await.unwrap();
    // Put a resolver on the overlay, where only containers can reach it, because the host has no route there.
    let sandbox = engines.hosts.namespaces.make("resolver").unwrap();
    let request = AttachEndpoint {
        network: "shop".into(),
        name: "resolver".into(),
        netns: sandbox.display().to_string(),
        addresses: vec!["10.244.9.79".into()],
        ..AttachEndpoint::default()
    };
    node.client().attach_endpoint(&request).await.unwrap();
    start_resolver(&sandbox, [10, 244, 9, 79]);
    let script = "nslookup -type=a nas.example.";
    for (flag, expected) in [
        ("--label=netnode.egress=none", "192.0.2.78"),
        ("--dns=127.0.0.77", "192.0.2.77"),
        ("--dns=10.244.9.79", "192.0.2.79"),
    ] {
        let flags = ["--network=shop", flag, "--name", expected];
        let first = run(machine, &flags, script).await.unwrap();
        let second = podman(machine, &format!("start --attach {expected}")).await.unwrap();
        assert!(first.contains(expected) && second.contains(expected), "{first}{second}");
    }
    let notes = notes(node).await;
    assert!(
        notes.contains("label netnode.egress is ignored") && notes.lines().count() == 1,
        "{notes}"
    );
}
