//! Tests which containers are refused because another host holds their service, and which must start nevertheless.

use std::{collections::BTreeMap, fs};

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};
use netnode_api::compose::Decision;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::{
    docker::wait_network,
    guides::{save, shell_in, wait_output},
    life::{cut_off, use_fast_detection},
    vendor_networks::{refused, run, start},
};

/// `db` answers with the name in `$ON`. Its data is below `/etc`, as Pi-hole's is.
const DB: &str = r#"  db:
    image: bb
    stop_signal: KILL
    restart: always
    command: sh -c 'echo ${ON:-} >/www/index.html; exec httpd -f -h /www'
    volumes: ["data:/etc/db"]
volumes: { data: {} }
"#;
const OWN_NETWORK: &str = "networks: { default: { driver: netnode, ipam: { driver: 'null' } } }";
const EXTERNAL: &str = "networks: { default: { name: front, external: true } }";
const HELD: &str = "already has its data on host";
const RUN: &str = "docker run -d --stop-signal KILL --network front";

fn file(network: &str, app: &str) -> String {
    format!("{network}\nservices:\n  app: {{ image: bb, stop_signal: KILL, {app} }}\n{DB}")
}

async fn start_with_front(test: &str) -> Option<Engines> {
    let engines = start(test).await?;
    shell_in(&engines.machines[0], ".", "netdbctl network create front").await.unwrap();
    for machine in &engines.machines {
        wait_network(machine, "front", true).await;
    }
    Some(engines)
}

/// Waits until twelve requests of a host's `app` reach exactly these hosts.
async fn wait_reached(host: &Machine, name: &str, hosts: &str) {
    let ask = format!(
        "for n in $(seq 12); do timeout 2 wget -qO- http://{name}/; done | sort -u | xargs"
    );
    wait_output(host, "shop", &format!("docker exec shop-app-1 sh -c '{ask}'"), hosts).await;
}

/// Waits until a node knows that a service has started on this many hosts.
async fn wait_recorded(node: &Node, service: &str, hosts: usize) {
    until(&format!("{service} has {hosts} instances"), async || {
        let all = node.client().projects().await?.instances;
        let count = all.iter().filter(|it| it.record.service == service && it.record.is_lasting);
        ensure!(count.count() == hosts, "{all:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_second_database_is_refused_until_the_volume_is_gone_or_its_host_is_promoted() {
    let test = "a_second_database_is_refused_until_the_volume_is_gone_or_its_host_is_promoted";
    let Some(mut engines) = start(test).await else { return };
    use_fast_detection(&mut engines).await;
    let ([a, b], nodes) = (&mut engines.machines[..], &engines.cluster.nodes) else { panic!() };
    save([a, b], "shop/compose.yml", &file(OWN_NETWORK, ""));
    run(a, "ON=a docker compose up -d db").await;
    wait_recorded(&nodes[1], "db", 1).await;
    // The last `down` removes the network, so the next `up` creates one with another ID.
    run(a, "docker compose down").await;
    wait_network(b, "shop_default", false).await;
    let refusal = refused(b, "ON=b docker compose up -d db", HELD).await;
    for word in [nodes[0].name(), "compose place", "promote db", "`:ro`", "netnode.volumes"] {
        assert!(refusal.contains(word), "{refusal}");
    }

    // The refused container blocks neither the holder nor a one-off container.
    run(b, "docker compose up -d app").await;
    wait_network(a, "shop_default", true).await;
    run(a, "ON=a docker compose up -d --scale db=2 db && docker rm -f shop-db-2").await;
    wait_reached(b, "db", "a").await;
    let ask = "for n in $(seq 20); do wget -qO- http://db/ 2>/dev/null && break; sleep 0.5; done";
    let one_off = format!("docker compose --progress quiet run --rm -T db sh -c '{ask}'");
    assert_eq!(run(b, &one_off).await, "a");
    refused(a, "netdbctl leave --yes", "has the data of service db of project shop").await;

    cut_off(a, nodes).await;
    b.end("dockerd", Signal::SIGTERM).await.unwrap();
    b.start_docker(&[]).await.unwrap();
    refused(b, "docker start shop-db-1", HELD).await;
    run(b, "netdbctl compose promote db && ON=b docker compose up -d").await;
    // The old holder returns, and restarts its container as after a reboot.
    a.end("dockerd", Signal::SIGTERM).await.unwrap();
    run(a, "ip link set eth0 up").await;
    wait_recorded(&nodes[0], "db", 2).await;
    a.start_docker(&[]).await.unwrap();
    wait_output(a, ".", "docker ps --format '{{.Names}}'", "shop-db-1").await;
    run(a, "docker compose up -d app").await;
    wait_reached(a, "db", "b").await;

    run(a, "docker compose rm -sf db").await;
    wait_recorded(&nodes[1], "db", 1).await;
    run(b, "docker compose rm -sf db && docker volume rm shop_data").await;
    wait_recorded(&nodes[0], "db", 0).await;
    run(a, "ON=a docker compose up -d db").await;
}

#[tokio::test]
async fn unrelated_stacks_stay_apart_on_an_external_network_and_only_shared_data_is_refused() {
    let test = "unrelated_stacks_stay_apart_on_an_external_network_and_only_shared_data_is_refused";
    let Some(engines) = start_with_front(test).await else { return };
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    save([a, b], "shop/compose.yml", &file(EXTERNAL, ""));
    run(a, "ON=a docker compose up -d").await;
    run(b, "ON=b docker compose up -d").await;
    wait_reached(a, &format!("shop_db-{}", nodes[1].name()), "b").await;
    for name in ["db", "shop_db", "shop-db-1"] {
        wait_reached(a, name, "a").await;
        wait_reached(b, name, "b").await;
    }
    check_label(a, b).await;

    run(a, &format!("{RUN} --name vault -v vault:/data bb")).await;
    wait_recorded(&nodes[1], "vault", 1).await;
    refused(b, &format!("{RUN} --rm --name vault -v /data bb"), "promote --container vault").await;
    for flags in [
        "-v own:/data:ro --tmpfs /tmp -v /run/docker.sock:/s",
        "-v own:/data -l netnode.volumes=per-host",
    ] {
        run(b, &format!("{RUN} --name vault {flags} bb && docker rm -f vault")).await;
    }
    // A container that has run on another network is still a second container.
    run(b, "docker run --name vault -v own:/data bb true && docker network connect front vault")
        .await;
    refused(b, "docker start vault", HELD).await;
    run(b, "netdbctl compose promote --container vault && docker start vault").await;
    let name = format!("netdbctl ps | grep -c 'vault[.]{}'", nodes[0].name());
    wait_output(a, ".", &name, "1").await;
}

/// A value of `netnode.service` stays with its first project until `promote`.
async fn check_label(a: &Machine, b: &Machine) {
    let web = format!("{EXTERNAL}\nservices:\n{DB}")
        .replace("    volumes: [\"data:/etc/db\"]", "    labels: { netnode.service: wiki }");
    save([a, b], "shop/wiki/compose.yml", &web);
    run(a, "cd wiki && ON=a docker compose up -d").await;
    wait_reached(b, "wiki", "a").await;
    refused(b, "cd wiki && ON=b docker compose up -d", "belongs to project wiki on host").await;
    run(b, "cd wiki && netdbctl compose promote db && ON=b docker compose up -d").await;
    wait_reached(b, "wiki", "b").await;
}

#[tokio::test]
async fn what_ran_on_two_hosts_before_the_upgrade_stays_on_both_until_the_user_chooses() {
    let test = "what_ran_on_two_hosts_before_the_upgrade_stays_on_both_until_the_user_chooses";
    let Some(mut engines) = start_with_front(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    // The labels give the containers the identity and the freedom that release 0.5.0 gave them.
    let labels = "restart: always, labels: { netnode.replicated: 'true' }";
    save([a, b], "shop/compose.yml", &file(EXTERNAL, labels));
    run(a, "ON=a docker compose up -d").await;
    wait_recorded(&engines.cluster.nodes[1], "db", 1).await;
    run(b, "netdbctl compose -p shop allow-copies db && ON=b docker compose up -d").await;
    let fault = "netdbctl doctor | tr -s '\\n ' ' ' | grep -c 'fault container: service db of project shop has a separate'";
    for is_rollback in [true, false] {
        wait_recorded(&engines.cluster.nodes[0], "db", 2).await;
        return_to_earlier_release(&mut engines, is_rollback).await;
        wait_output(&engines.machines[0], ".", fault, "1").await;
    }

    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", &file(EXTERNAL, ""));
    run(b, "docker compose down && ON=b docker compose up -d").await;
    wait_reached(b, "db", "a b").await;
    run(a, "netdbctl compose promote db").await;
    wait_reached(b, "db", "a").await;
}

/// Leaves the rows that release 0.5.0 would, and starts both hosts again. A rollback keeps the record of the upgrade.
async fn return_to_earlier_release(engines: &mut Engines, is_rollback: bool) {
    let Engines { machines, cluster, .. } = engines;
    for machine in &mut *machines {
        machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    }
    for node in &mut cluster.nodes {
        node.terminate().await.unwrap();
        let path = node.state_dir().join("docker.json");
        let mut state: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        state.as_object_mut().unwrap().retain(|key, _| is_rollback || key != "inherited");
        fs::write(path, state.to_string()).unwrap();
        node.start().await.unwrap();
        for own in node.client().projects().await.unwrap().instances.iter().filter(|it| it.is_self)
        {
            node.client().erase(&own.host_id, &Decision::from(&own.record)).await.unwrap();
            node.client().erase(&own.host_id, &own.record).await.unwrap();
            let data = own.record.networks.iter().map(|id| (id, json!({ "volume": "/etc/db" })));
            let usage = serde_json::to_vec(&data.collect::<BTreeMap<_, _>>()).ok();
            let client = node.client();
            client.set_host_row("docker-services", "shop_db", &own.host_id, usage).await.unwrap();
        }
    }
    for node in &cluster.nodes {
        wait_recorded(node, "db", 0).await;
    }
    for machine in machines {
        machine.start_docker(&[]).await.unwrap();
    }
}

#[tokio::test]
async fn a_stack_is_not_converted_while_a_host_that_started_first_holds_its_database() {
    let test = "a_stack_is_not_converted_while_a_host_that_started_first_holds_its_database";
    let Some(engines) = start(test).await else { return };
    let ([a, b], nodes) = (&engines.machines[..], &engines.cluster.nodes) else { panic!() };
    save([a, b], "shop/compose.yml", &file("", ""));
    run(a, "ON=a docker compose up -d db").await;
    run(b, "netdbctl compose && ON=b docker compose up -d db").await;
    wait_recorded(&nodes[0], "db", 1).await;
    let refusal = refused(a, "netdbctl compose", "place --drop db").await;
    assert!(refusal.contains("promote db") && !refusal.contains("network rm"), "{refusal}");
    run(a, "netdbctl compose promote db && docker compose down && netdbctl compose").await;
    run(a, "ON=a docker compose up -d").await;
    wait_reached(a, "db", "a").await;
}
