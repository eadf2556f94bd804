//! Tests decentralised allocation in real daemons. The tests use subnets as a stand-in for all allocated resources,
//! because allocating a subnet needs no container.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use netdb_tests::{
    cluster::Cluster,
    node::{FAST_DETECTION, Node},
    wait::until,
};
use netnode_api::{
    ipam::Reclaim,
    networks::{CreateNetwork, Network},
    node::MemberState,
    services::CreateService,
};
use nix::sys::signal::Signal;
use tokio::task::JoinSet;

/// The number of subnets in the test's small pool.
const SUBNETS: usize = 8;
const SMALL: &[&str] =
    &["--subnet-pool", "10.213.77.0/25/28", "--takeover-after", "1s", "--address-rest", "1s"];

fn overlay(name: &str) -> CreateNetwork {
    CreateNetwork { name: name.into(), driver: "overlay".into(), ..CreateNetwork::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn networks_and_services_can_be_created_while_the_clusters_first_node_is_down() {
    let mut cluster = Cluster::start(3, &[]).await.unwrap();
    cluster.nodes[0].client().create_network(&overlay("shop")).await.unwrap();
    for node in &cluster.nodes[1..] {
        until("it can give subnets, VNIs and addresses", async || has_some_of_each(node).await)
            .await
            .unwrap();
    }
    cluster.nodes[0].kill().unwrap();
    for node in &cluster.nodes[1..] {
        node.client().create_network(&overlay(&format!("of-{}", node.name()))).await.unwrap();
        let (name, network) = (format!("web-{}", node.name()), "shop".into());
        let service = CreateService { name, network, ..CreateService::default() };
        node.client().create_service(&service).await.unwrap();
    }
}

async fn has_some_of_each(node: &Node) -> anyhow::Result<()> {
    let usage = node.client().ipam_usage(None).await?;
    ensure!(usage.spaces.len() >= 4, "{} spaces", usage.spaces.len());
    for space in &usage.spaces {
        let own = space.nodes.iter().find(|of| of.node.name.as_deref() == Some(node.name()));
        let free = own.and_then(|own| own.free.as_deref());
        ensure!(free.is_some_and(|free| free != "0"), "nothing of {}", space.space);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_restarted_without_peers_does_not_allocate_subnets_that_they_took_over() {
    let mut cluster = Cluster::start(3, &[SMALL, FAST_DETECTION].concat()).await.unwrap();
    cluster.nodes[0].kill().unwrap();
    let second = &cluster.nodes[1];
    until("it is down", async || {
        ensure!(second.state_of("n1").await? == Some(MemberState::Failed), "not yet");
        Ok(())
    })
    .await
    .unwrap();
    let down = Reclaim { nodes: vec!["n1".into()], ..Reclaim::default() };
    until("others may take over", async || Ok(second.client().reclaim(&down).await?))
        .await
        .unwrap();
    // The other nodes exhaust the pool.
    let mut given = BTreeSet::new();
    until("all subnets are in use", async || {
        let name = format!("net-{}", given.len());
        let network = second.client().create_network(&overlay(&name)).await?;
        ensure!(given.insert(subnet(&network).context("a subnet")?), "{network:?} is given twice");
        ensure!(given.len() == SUBNETS, "{} are in use", given.len());
        Ok(())
    })
    .await
    .unwrap();
    let [first, others @ ..] = &mut cluster.nodes[..] else { panic!("three nodes were started") };
    // Freeze the other nodes: connections to them are accepted, but never answered.
    for other in others.iter() {
        other.signal(Signal::SIGSTOP).unwrap();
    }
    first.start().await.unwrap();
    until("it is cut off", async || {
        for other in others.iter() {
            let state = first.state_of(other.name()).await?;
            // Also accept a peer that the node doesn't list at all, which happens if the node was killed before it had
            // saved its member list.
            let gone = state.is_none_or(|state| state == MemberState::Failed);
            ensure!(gone, "{} is {state:?}", other.name());
        }
        Ok(())
    })
    .await
    .unwrap();
    // Send many requests, so that some are pending when the other nodes return and some arrive just afterwards.
    let mut asking = JoinSet::new();
    for n in 0..20 {
        let client = first.client().clone();
        asking.spawn(async move {
            for _ in 0..3 {
                if let Ok(network) = client.create_network(&overlay(&format!("late-{n}"))).await {
                    return Some(network);
                }
            }
            None
        });
    }
    for other in others.iter() {
        other.signal(Signal::SIGCONT).unwrap();
    }
    while let Some(network) = asking.join_next().await {
        assert_eq!(network.unwrap(), None, "its subnet is in use");
    }
    cluster.wait_whole().await.unwrap();
}

fn subnet(network: &Network) -> Option<String> {
    network.subnets.first().map(|subnet| subnet.subnet.clone())
}
