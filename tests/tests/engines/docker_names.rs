//! Docker containers resolve the names that only netnode knows, also with `userns-remap` and on old kernels.

use std::{fs, process::Command};

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};
use netnode_api::endpoints::AttachEndpoint;

use crate::docker::CREATE;

/// Starts Docker with `userns-remap`.
async fn start_remapped_docker(machine: &mut Machine) {
    let ids = machine.folder().join("subordinate-ids");
    fs::write(&ids, "nobody:300000:65536\nnogroup:300000:65536\n").unwrap();
    for file in ["/etc/subuid", "/etc/subgid"] {
        machine.run(&["mount", "--bind", ids.to_str().unwrap(), file]).await.unwrap();
    }
    // dockerd gives a containerd of its own only 15 s to start, which is too short for an emulated machine.
    let (mut containerd, socket) = (Command::new("containerd"), "/run/containerd.sock");
    containerd.args(["--address", socket, "--root"]).arg(machine.folder().join("containerd"));
    machine.start("containerd", &mut containerd).unwrap();
    until("containerd listens", async || machine.run(&["test", "-S", socket]).await).await.unwrap();
    let flags = ["--containerd", socket, "--userns-remap", "nobody:nogroup"];
    machine.start_docker(&flags).await.unwrap();
}

async fn wait_resolved(machine: &Machine, container: &str, name: &str, address: &str) {
    let resolves = async || {
        let response = machine.docker(&["exec", container, "nslookup", "-type=a", name]).await?;
        ensure!(response.contains(address), "{response}");
        Ok(())
    };
    until(&format!("{container} resolves {name}"), resolves).await.unwrap();
}

#[tokio::test]
async fn names_resolve_with_and_without_a_user_namespace() {
    let test = "names_resolve_with_and_without_a_user_namespace";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (machine, node) = (&mut engines.machines[0], &mut engines.cluster.nodes[0]);
    start_remapped_docker(machine).await;
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let containers = [("remapped", &[][..]), ("plain", &["--userns", "host"])];
    for (name, flags) in containers {
        machine.container(name, &[&["--network", "shop"], flags].concat(), &[]).await.unwrap();
    }
    // Attach an endpoint that this Docker doesn't know, to stand in for a container on another host.
    let netns = engines.hosts.namespaces.make("db").unwrap().display().to_string();
    let (network, name) = ("shop".to_owned(), "db".to_owned());
    let request = AttachEndpoint { network, name, netns, ..AttachEndpoint::default() };
    let db = node.client().attach_endpoint(&request).await.unwrap().addresses.remove(0);
    for (name, _) in containers {
        wait_resolved(machine, name, "db.", db.split('/').next().unwrap()).await;
        assert_eq!(node.client().endpoint(name).await.unwrap().degraded, [""; 0]);
    }
    // Docker's resolver takes over while netnode is down.
    let plain = node.client().endpoint("plain").await.unwrap().addresses.remove(0);
    node.kill().unwrap();
    for (name, _) in containers {
        wait_resolved(machine, name, "plain.", plain.split('/').next().unwrap()).await;
    }
}
