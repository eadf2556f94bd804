//! Tests a running Compose project that moves from Docker's bridge to a network that the cluster already has.
//!
//! When a network's definition changes, Compose 2.40 stops and disconnects the containers, removes the network, and
//! creates the new network. It reconnects the containers only if its own request created the network. If netnode adds
//! the network to Docker in between, the containers start without a network. The test makes Compose's requests itself,
//! so that netnode always gets the time to react.

use netdb_tests::engines::Machine;

use crate::{
    docker::{wait_network, wait_ping},
    guides::{save, shell_in},
    vendor_networks::start,
};

const ON_BRIDGE: &str = "services: { web: { image: bb, stop_signal: KILL } }\n";
const NETWORK: &str = r#"networks: { default: { driver: netnode, ipam: { driver: "null" } } }"#;

#[tokio::test]
async fn a_network_is_not_mirrored_while_compose_replaces_its_bridge() {
    let test = "a_network_is_not_mirrored_while_compose_replaces_its_bridge";
    let Some(engines) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, b], "shop/compose.yml", ON_BRIDGE);
    run(b, "docker compose up -d").await;
    save([a, b], "shop/compose.yml", &format!("{ON_BRIDGE}{NETWORK}"));
    run(a, "docker compose up -d").await;
    wait_reconciled(a, b, "before").await;

    run(b, "docker compose stop && docker network disconnect -f shop_default shop-web-1").await;
    run(b, "docker network rm shop_default").await;
    // The first round may have listed Docker's networks before the bridge was removed.
    wait_reconciled(a, b, "after").await;
    wait_reconciled(a, b, "later").await;
    let driver = "docker network ls -f name=shop_default --format '{{.Driver}}'";
    assert_eq!(run(b, driver).await, "", "Compose would not reconnect the container");

    run(b, "docker compose up -d --force-recreate").await;
    assert_eq!(run(b, driver).await, "netnode");
    let address =
        "docker inspect -f '{{.NetworkSettings.Networks.shop_default.IPAddress}}' shop-web-1";
    wait_ping(b, "shop-web-1", &run(a, address).await).await;
}

/// Waits until the second host has reconciled its Docker networks, which it shows by mirroring a new network.
async fn wait_reconciled(first: &Machine, second: &Machine, network: &str) {
    run(first, &format!("netdbctl network create {network}")).await;
    wait_network(second, network, true).await;
}

async fn run(host: &Machine, command: &str) -> String {
    shell_in(host, "shop", command).await.unwrap()
}
