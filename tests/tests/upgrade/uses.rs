//! Everyday operations on a cluster with mixed releases.

use std::{net::Ipv4Addr, path::PathBuf, time::Duration};

use anyhow::ensure;
use netdb_tests::{
    dns::Asker,
    endpoints::{addresses, create_overlay, move_here, plug},
    node::Node,
    ping::answers,
    wait::{until, until_in},
};
use netnode_api::{endpoints::AttachEndpoint, keys::Rotation, services::CreateService};

use crate::site::{FIXED_PREFIX, HOSTS, NETWORK, SERVICE, Site, v4};

/// Bytes of payload of a ping.
const PAYLOAD: usize = 56;

/// Rotates the cluster keys, then creates and removes containers, networks and services on the hosts `one` and `other`.
/// Checks that each host sees what the other has created.
pub(crate) async fn all(site: &Site, one: usize, other: usize, round: usize) {
    let rotate = ["keys", "rotate", "--wait"];
    site.cluster.nodes[one].netdbctl(&rotate).await.unwrap().succeeded().unwrap();
    containers(site, NETWORK, [one, other]).await;
    moves(site, [one, other], round).await;
    moves(site, [other, one], round).await;
    let [here, there] = [one, other].map(|place| &site.cluster.nodes[place]);
    for node in [here, there] {
        // Inspecting a network asks every peer how it uses the network. No peer may fail to answer, whichever release
        // it runs.
        let detail = node.client().network(NETWORK).await.unwrap();
        assert_eq!(detail.silent, [], "{}", node.name());
        let backends = node.client().service(SERVICE).await.unwrap().backends;
        assert_eq!(backends.map(|all| all.len()), Some(HOSTS), "{}", node.name());
        let name = format!("job-{round}-{one}-{}", node.name());
        create_overlay(std::slice::from_ref(node), &name).await.unwrap();
        known(site, &name).await;
        containers(site, &name, [one, other]).await;
        service(site, node, &name).await;
        until("nobody is on it any more", async || {
            Ok(there.client().remove_network(&name).await?)
        })
        .await
        .unwrap();
    }
}

/// For each release, a new host joins through a member that runs the other release, and then leaves.
pub(crate) async fn joins(site: &Site) {
    for is_new in [true, false] {
        let place = site.is_new.iter().position(|other| *other != is_new).unwrap();
        let by = &site.cluster.nodes[place];
        let mut node = site.newcomer(is_new);
        let token = by.client().token().await.unwrap();
        node.join(&token.text, &[by.address()]).await.unwrap();
        node.start().await.unwrap();
        node.wait_alive(HOSTS + 1).await.unwrap();
        until("it knows the networks", async || Ok(node.client().network(NETWORK).await?))
            .await
            .unwrap();
        on_nodes(site, NETWORK, [&node, by]).await;
        let epoch = by.client().keys().await.unwrap().keys[0].epoch;
        node.client().leave().await.unwrap();
        node.wait_end().await.unwrap();
        site.cluster.wait_whole().await.unwrap();
        for member in &site.cluster.nodes {
            until_in(
                Duration::from_mins(1),
                "hosts of both releases have a new token and a new key",
                async || {
                    let (now, keys) =
                        (member.client().token().await?, member.client().keys().await?);
                    ensure!(now.id != token.id && keys.rotation == Rotation::Idle, "{keys:?}");
                    ensure!(keys.keys.iter().all(|key| key.epoch > epoch), "{keys:?}");
                    Ok(())
                },
            )
            .await
            .unwrap();
        }
    }
}

async fn known(site: &Site, network: &str) {
    for node in &site.cluster.nodes {
        let what = format!("{} knows {network}", node.name());
        until(&what, async || Ok(node.client().network(network).await?)).await.unwrap();
    }
}

/// Moves a container to another host, keeping its name and address.
async fn moves(site: &Site, [from, to]: [usize; 2], round: usize) {
    let [old, new] = [from, to].map(|place| &site.cluster.nodes[place]);
    let name = format!("moves-{}", old.name());
    let [before, after] = ["before", "after"].map(|when| format!("{name}-{when}"));
    let [before, after] = [before, after].map(|name| site.hosts.namespaces.make(&name).unwrap());
    // Use a new address for each move, because a released address is quarantined.
    let address = format!("{FIXED_PREFIX}.{}", round * 40 + from * HOSTS + to);
    let wanted = AttachEndpoint {
        network: NETWORK.into(),
        name: name.clone(),
        addresses: vec![address.clone()],
        netns: before.display().to_string(),
        ..AttachEndpoint::default()
    };
    let had = old.client().attach_endpoint(&wanted).await.unwrap().addresses;
    // A host can take over an endpoint only after it has received the endpoint's row.
    let fixed: Ipv4Addr = address.parse().unwrap();
    Asker::within(&site.clients[to]).unwrap().wait(&name, |found| found == [fixed]).unwrap();
    let moved = move_here(new, NETWORK, &name, &after).await.unwrap();
    assert_eq!(moved.addresses, had);
    for client in &site.clients {
        let answers = answers(client, fixed.into(), PAYLOAD).unwrap();
        assert!(answers, "{name} at {address} on {}", new.name());
    }
    // Wait until the old host has released the endpoint before removing it. That host learns of the move only from the
    // row that the new host has published.
    until("its first host has given it up", async || {
        let left = old.client().endpoints().await?;
        ensure!(left.iter().all(|endpoint| endpoint.name != name), "{left:?}");
        Ok(())
    })
    .await
    .unwrap();
    new.client().detach_endpoint(NETWORK, &name).await.unwrap();
    for sandbox in [before, after] {
        site.hosts.namespaces.remove(&sandbox).unwrap();
    }
}

async fn containers(site: &Site, network: &str, places: [usize; 2]) {
    on_nodes(site, network, places.map(|place| &site.cluster.nodes[place])).await;
}

/// Starts a container on each of the two nodes, and checks that they resolve and reach each other.
async fn on_nodes(site: &Site, network: &str, nodes: [&Node; 2]) {
    let mut plugged: Vec<(&Node, String, PathBuf, _)> = Vec::new();
    for node in nodes {
        let name = format!("{network}-{}", node.name());
        let sandbox = site.hosts.namespaces.make(&name).unwrap();
        let plugged_in = plug(node, network, &name, &sandbox).await;
        let endpoint = match plugged_in {
            Ok(endpoint) => endpoint,
            Err(why) => {
                let inside = node.netdbctl(&["debug", "--network", "_cluster"]).await.unwrap();
                panic!("{why:#}\n{}\n{}", inside.stdout, node.tail());
            }
        };
        plugged.push((node, name, sandbox, addresses(&endpoint).unwrap()));
    }
    for (node, _, from, _) in &plugged {
        let mut asker = Asker::within(from).unwrap();
        for (_, name, _, to) in &plugged {
            let is = v4(to.iter().copied());
            asker.wait(name, move |found| found == [is]).unwrap();
            for address in to {
                assert!(answers(from, *address, PAYLOAD).unwrap(), "{} to {name}", node.name());
            }
        }
    }
    for (node, name, sandbox, _) in plugged {
        node.client().detach_endpoint(network, &name).await.unwrap();
        site.hosts.namespaces.remove(&sandbox).unwrap();
    }
}

/// Creates a service, and waits until every host knows it.
async fn service(site: &Site, on: &Node, network: &str) {
    let name = format!("{network}-service");
    let wanted = CreateService {
        name: name.clone(),
        network: network.to_owned(),
        ..CreateService::default()
    };
    let created = on.client().create_service(&wanted).await.unwrap();
    for node in &site.cluster.nodes {
        let what = format!("{} knows {name}", node.name());
        let found = until(&what, async || Ok(node.client().service(&name).await?)).await.unwrap();
        assert_eq!(found.service.vips, created.vips);
    }
    on.client().remove_service(&name).await.unwrap();
}
