//! Tests small edits to a Compose file that are applied one host at a time, and unrelated Compose files in folders with
//! the same name.

use std::{collections::BTreeSet, fs};

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};
use netnode_api::{doctor::Cause, networks::REPLACES_LABEL, services::CreateService};

use crate::{
    docker::findings,
    docker_labels::{wait_note, wait_port},
};

const FILE: &str = r#"
services:
  web:
    image: ${IMAGE:-bb}
    command: sh -c 'echo $$MARK > /www/index.html; exec httpd -f -h /www -p 80'
    environment: { MARK: "$MARK" }
    labels: { netnode.publish: "${PORTS:-8080:80}", netnode.service: "${SERVICE:-shop_web}" }
    networks: ["${NETWORK:-front}"]
    stop_signal: SIGKILL
  client: { container_name: client, image: bb, networks: [front, back], stop_signal: SIGKILL }
networks:
  front: { driver: netnode, ipam: { driver: "null" } }
  back: { driver: netnode, ipam: { driver: "null" } }
"#;

async fn up(machine: &Machine, mark: &str, edits: &[(&str, &str)]) {
    let variables = [edits, &[("MARK", mark)]].concat();
    machine.compose(&[FILE], &variables, &["up", "--detach"]).await.unwrap();
}

/// Waits until requests from the container `client` to `name` are answered by exactly the servers in `by`, and no
/// request fails.
pub(crate) async fn wait_served(from: &Machine, name: &str, by: &[&str]) {
    let ask =
        format!("for n in $(seq 12); do timeout 1 wget -qO- http://{name}/ || echo none; done");
    let wanted: BTreeSet<&str> = by.iter().copied().collect();
    until(&format!("{wanted:?} serve {name}"), async || {
        let told = from.docker(&["exec", "client", "sh", "-c", &ask]).await?;
        let told: BTreeSet<&str> = told.lines().collect();
        ensure!(told == wanted, "{told:?} answer");
        Ok(())
    })
    .await
    .unwrap();
}

on_old_and_new_docker!(compose_edits_take_effect_immediately_or_are_reported, 2);
async fn compose_edits_take_effect_immediately_or_are_reported(engines: Engines) {
    let ([a, b], [n1, n2]) = (&engines.machines[..], &engines.cluster.nodes[..]) else { panic!() };
    let client = n1.client();
    up(a, "1", &[]).await;
    wait_port(b, 8080, "1").await;
    // Rename the service, and also make it request a port that another service already publishes.
    let (name, network, ports) =
        ("mail".into(), "shop_back".into(), vec!["25:25".parse().unwrap()]);
    client
        .create_service(&CreateService { name, network, ports, ..Default::default() })
        .await
        .unwrap();
    let mut edits = vec![("PORTS", "25:80, 8080:80"), ("SERVICE", "site")];
    up(a, "2", &edits).await;
    wait_served(a, "web", &["2"]).await;
    wait_port(b, 8080, "2").await;
    wait_note(
        n2,
        "service",
        "site: port 25:80/tcp is not published: service mail already uses it",
        true,
    )
    .await;
    client.remove_service("mail").await.unwrap();
    wait_port(b, 25, "2").await;
    wait_note(n2, "service", "is not published", false).await;
    wait_note(n2, "service", "is not open", false).await;
    // Move the service to another network while only one host runs it.
    edits.push(("NETWORK", "back"));
    up(a, "3", &edits).await;
    wait_port(b, 8080, "3").await;
    let moved = client.service("site").await.unwrap().service;
    assert_eq!(moved.network_name.as_deref(), Some("shop_back"));
    // Start an unrelated stack with the same project name and a different image, which must be reported.
    b.docker(&["tag", "bb", "other"]).await.unwrap();
    up(b, "3", &[&edits[..], &[("IMAGE", "other")]].concat()).await;
    wait_note(n1, "service", "run different images: bb on n1, other on n2", true).await;
    assert!(findings(n2, Cause::Container).await.concat().contains("`name:`"));
    // Move the service back to the first network, one host at a time.
    edits.pop();
    up(a, "4", &edits).await;
    wait_served(b, "web.shop_front", &["4"]).await;
    wait_port(a, 8080, "3").await;
    up(b, "4", &edits).await;
    wait_port(b, 8080, "4").await;
    wait_served(a, "web.shop_front", &["4"]).await;
    wait_note(n1, "service", "note:", false).await;
}

on_old_and_new_docker!(a_service_keeps_its_port_while_its_host_is_off, 2);
async fn a_service_keeps_its_port_while_its_host_is_off(mut engines: Engines) {
    let ([a, b], [n1, n2]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    up(b, "1", &[]).await;
    wait_port(a, 8080, "1").await;
    a.compose(&[FILE], &[("MARK", "1")], &["up", "--detach", "client"]).await.unwrap();
    // A host that shuts down stops its containers first.
    b.compose(&[FILE], &[("MARK", "1")], &["stop"]).await.unwrap();
    n2.terminate().await.unwrap();
    up(a, "2", &[("SERVICE", "other")]).await;
    wait_note(n1, "service", "reserved while n2 is unreachable", true).await;
    n1.client().remove_service("shop_web").await.unwrap();
    wait_port(a, 8080, "2").await;
}

on_old_and_new_docker!(a_device_follows_its_network_through_changed_options, 1);
/// This test adds its WireGuard client device by writing directly to netnode's state file, because adding one through
/// the API requires a kernel with WireGuard.
async fn a_device_follows_its_network_through_changed_options(mut engines: Engines) {
    let ([a], [node]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else { panic!() };
    up(a, "1", &[]).await;
    let before = node.client().network("shop_front").await.unwrap().network;
    node.terminate().await.unwrap();
    let key = format!("{}=", "E".repeat(43));
    let gateway = serde_json::json!({
        "network": u128::from_str_radix(&before.id, 16).unwrap().to_be_bytes(), "network_name": before.name, "private_key": key, "port": 7950,
        "devices": { "phone": { "public_key": key, "address": "198.19.0.9" } },
    });
    let stored = serde_json::json!({ "version": 1, "gateways": [gateway] }).to_string();
    fs::write(node.state_dir().join("devices.json"), stored).unwrap();
    node.start().await.unwrap();

    let internal = "networks: { front: { driver: netnode, ipam: { driver: 'null' }, internal: true, driver_opts: { mtu: '1300' } } }";
    for (files, is_internal) in [(&[FILE, internal][..], true), (&[FILE], false)] {
        let variables = [("MARK", "2"), ("PORTS", "")];
        a.compose(&[FILE], &variables, &["down"]).await.unwrap();
        a.compose(files, &variables, &["up", "--detach"]).await.unwrap();
        wait_served(a, "web", &["2"]).await;
        let now = node.client().network("shop_front").await.unwrap().network;
        assert_eq!((now.internal, now.options.contains_key("mtu")), (is_internal, is_internal));
        assert_eq!(now.subnets[0].subnet, before.subnets[0].subnet);
        assert_eq!(now.labels[REPLACES_LABEL], before.id);
    }
}
