//! Tests the host names of containers that are attached by process ID.

use anyhow::ensure;
use netdb_tests::{endpoints::create_overlay, engines::Engines, wait::until};

use crate::beside::plug;

async fn a_containers_hostname_resolves_only_in_that_container(engines: Engines) {
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    create_overlay(&engines.cluster.nodes, "web").await.unwrap();
    let mut addresses = Vec::new();
    for (name, flags) in [
        ("kafka", &["--hostname", "Kafka-1.example.net", "--cap-add", "SYS_ADMIN"][..]),
        ("twin", &["--hostname", "kafka"]),
        ("shares", &["--uts", "host"]),
    ] {
        machine.container(name, &[&["--network", "none"], flags].concat(), &[]).await.unwrap();
        plug(node, machine, "web", name, &[]).await;
        let address = node.client().endpoint(name).await.unwrap().addresses.remove(0);
        addresses.push(address.split('/').next().unwrap().to_owned());
    }
    for (name, address) in ["kafka", "twin"].into_iter().zip(&addresses) {
        assert_eq!(machine.docker(&["exec", name, "hostname", "-i"]).await.unwrap(), *address);
    }
    let told = async |to: &str, name: &str| {
        let name = format!("{name}.netnode.internal");
        let words = ["dns", "query", "--as", to, &name];
        let answer = node.netdbctl(&words).await.unwrap().stdout;
        addresses.iter().map(|address| answer.contains(address)).collect::<Vec<_>>()
    };
    assert_eq!(told("kafka", "kafka-1").await, [true, false, false]);
    // A container's host name is invisible to other containers. `twin`, whose host name is `kafka`, can still resolve
    // the container named `kafka`.
    assert_eq!(told("shares", "kafka").await, [true, false, false]);
    assert_eq!(told("shares", "kafka-1").await, [false; 3]);
    assert_eq!(told("twin", "kafka.web").await, [true, false, false]);
    let host = machine.run(&["hostname"]).await.unwrap();
    assert_eq!(told("shares", &host).await, [false; 3]);

    machine.docker(&["exec", "kafka", "hostname", "renamed"]).await.unwrap();
    let follows = async || {
        ensure!(told("kafka", "renamed").await[0], "it is unknown");
        Ok(())
    };
    until("it finds its new name", follows).await.unwrap();
}

on_old_and_new_docker!(a_containers_hostname_resolves_only_in_that_container, 1);
