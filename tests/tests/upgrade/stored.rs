//! The current binaries read the state of each released version intact: networks, services, policies, rows and
//! rotated keys.
//!
//! Each archive holds the state directories `h1` and `h2`, and the output of that version's `netdbctl` for
//! them.

pub(crate) mod docker;

use std::{fs, net::SocketAddr, path::Path, process::Command};

use anyhow::ensure;
use netdb_tests::{
    binaries::Binaries,
    directory::NodeDirectory,
    hosts::Hosts,
    namespaces::{by_hand, set_apart},
    node::Node,
    rows::Table,
    skips::left_out,
    wait::until,
};
use netnode_api::{
    keys::Rotation, networks::Network, policies::Policy, rows::Row, services::Service,
};
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;

/// The addresses of the archived nodes.
const ADDRESSES: [&str; 2] = ["10.77.9.1:7940", "10.77.9.2:7940"];
/// The archived state still holds the previous key, and both keys exceed the maximum key age. These flags retire the
/// previous key quickly and prevent a new rotation.
const FLAGS: &[&str] = &["--key-retire-after", "1s", "--key-rotation", "never"];
/// The number of key rotations in the archived state.
const ROTATIONS: u64 = 1;

#[test]
fn state_written_by_release_2d38d57_loads_completely() {
    opens_whole(
        "state_written_by_release_2d38d57_loads_completely",
        include_bytes!("state-2d38d57.tar.gz"),
    );
}

#[test]
fn state_written_by_release_ede4904_loads_completely() {
    opens_whole(
        "state_written_by_release_ede4904_loads_completely",
        include_bytes!("state-ede4904.tar.gz"),
    );
}

#[test]
fn state_written_by_release_ede4904_at_protocol_3_loads_completely() {
    let state = include_bytes!("state-ede4904-protocol-3.tar.gz");
    opens_whole("state_written_by_release_ede4904_at_protocol_3_loads_completely", state);
}

#[test]
fn state_written_by_release_220cd37_loads_completely() {
    opens_whole(
        "state_written_by_release_220cd37_loads_completely",
        include_bytes!("state-220cd37.tar.gz"),
    );
}

#[test]
fn state_written_by_release_9c27499b_loads_completely() {
    opens_whole(
        "state_written_by_release_9c27499b_loads_completely",
        include_bytes!("state-9c27499b.tar.gz"),
    );
}

#[test]
fn state_written_by_release_6393c241_loads_completely() {
    opens_whole(
        "state_written_by_release_6393c241_loads_completely",
        include_bytes!("state-6393c241.tar.gz"),
    );
}

#[test]
fn state_written_by_release_838be38c_loads_completely() {
    opens_whole(
        "state_written_by_release_838be38c_loads_completely",
        include_bytes!("state-838be38c.tar.gz"),
    );
}

#[test]
fn state_written_by_release_e7588381_loads_completely() {
    opens_whole(
        "state_written_by_release_e7588381_loads_completely",
        include_bytes!("state-e7588381.tar.gz"),
    );
}

fn opens_whole(test: &str, state: &[u8]) {
    if let Err(why) = set_apart() {
        return left_out(test, &why);
    }
    let folder = NodeDirectory::new().unwrap();
    unpack(folder.path(), state);
    let hosts = Hosts::new(2).unwrap();
    Runtime::new().unwrap().block_on(async {
        let mut nodes = Vec::new();
        for ((host, address), name) in hosts.hosts.iter().zip(ADDRESSES).zip(["h1", "h2"]) {
            let address: SocketAddr = address.parse().unwrap();
            let add = format!("ip address add {}/24 dev eth0", address.ip());
            by_hand(&host.namespace, &add).unwrap();
            let binaries = Binaries::find().unwrap();
            let node = Node::new(binaries, folder.path(), name, address, FLAGS);
            nodes.push(node.on(host.clone()));
        }
        for node in &mut nodes {
            node.start().await.unwrap();
        }
        for node in &nodes {
            node.wait_alive(nodes.len()).await.unwrap();
            is_whole(node, folder.path()).await;
        }
        // Each host also has local networks, and the archive lists only the first host's networks, so compare only that
        // host.
        let networks = nodes[0].client().networks().await.unwrap();
        assert_eq!(networks, said::<Network>(folder.path(), "networks.json"));
    });
}

/// Checks that `node` has the same cluster-wide state as the old release reported. `said_by_old` is the directory with
/// that release's `netdbctl` output.
async fn is_whole(node: &Node, said_by_old: &Path) {
    let rows = node.client().rows(&Table::cluster("conf", "flags").query()).await.unwrap();
    let same = |row: &Row| (row.key.clone(), row.value.clone(), row.dot.clone(), row.stamp_us);
    let rows: Vec<_> = rows.collect().await.unwrap().iter().map(same).collect();
    let before: Vec<Row> = said(said_by_old, "conf.json");
    assert_eq!(rows, before.iter().map(same).collect::<Vec<_>>());
    // Compare only the persistent fields, because the archived service's containers don't exist here.
    let lasting = |service: Service| {
        let Service { id, name, network, mode, vips, ports, labels, created_us, .. } = service;
        (id, name, network, mode, vips, ports, labels, created_us)
    };
    let services = node.client().services().await.unwrap().into_iter().map(lasting);
    let before = said::<Service>(said_by_old, "services.json").into_iter().map(lasting);
    assert_eq!(services.collect::<Vec<_>>(), before.collect::<Vec<_>>());
    if said_by_old.join("policies.json").exists() {
        let mut policies = node.client().policies(None).await.unwrap().policies;
        // The container `web` was running when the state was archived but doesn't exist here, so ignore the note about
        // it.
        for policy in &mut policies {
            // The archived output of release 0.2.0 has no `status` field, so check the status separately and clear it
            // before comparing.
            assert_eq!(std::mem::take(&mut policy.status), Policy::UNUSED);
            policy
                .notes
                .retain(|it| it != "web matches no running container or service on the network");
        }
        let mut before = said::<Policy>(said_by_old, "policies.json");
        for policy in &mut before {
            policy.status.clear();
        }
        assert_eq!(policies, before);
    }
    until("it has the changed key alone", async || {
        let keys = node.client().keys().await?;
        let epochs: Vec<u64> = keys.keys.iter().map(|key| key.epoch).collect();
        ensure!(epochs == [1 + ROTATIONS] && keys.rotation == Rotation::Idle, "{keys:?}");
        Ok(())
    })
    .await
    .unwrap();
}

fn said<T: DeserializeOwned>(folder: &Path, file: &str) -> Vec<T> {
    serde_json::from_slice(&fs::read(folder.join(file)).unwrap()).unwrap()
}

fn unpack(folder: &Path, state: &[u8]) {
    let archive = folder.join("state.tar.gz");
    fs::write(&archive, state).unwrap();
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder).status();
    assert!(unpacked.unwrap().success());
}
