//! Tests two nodes that run from copies of one state directory. Every node must warn, and only the copy may be excluded
//! from the cluster.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::ensure;
use netdb_tests::{cluster::Cluster, node::Node, wait::until};

use crate::SHORT_KEY_LIFE;

#[tokio::test(flavor = "multi_thread")]
async fn every_node_warns_about_a_copied_state_directory() {
    let mut cluster = Cluster::start(2, SHORT_KEY_LIFE).await.unwrap();
    cluster.nodes[1].terminate().await.unwrap();
    let mut copy = cluster.prepare_as("copy").unwrap();
    copy_all(cluster.nodes[1].state_dir(), copy.state_dir());
    cluster.nodes[1].start().await.unwrap();
    cluster.wait_whole().await.unwrap();
    copy.start().await.unwrap();
    wait_warned(&copy, "This machine is excluded", &cluster.nodes[1]).await;
    wait_warned(&cluster.nodes[0], "The copy is excluded from the cluster", &copy).await;
    wait_warned(&cluster.nodes[1], "The copy is excluded from the cluster", &copy).await;
    cluster.wait_whole().await.unwrap();
    assert!(
        cluster.nodes[1].log().contains("is running twice")
            && copy.log().contains("is running twice")
    );
}

/// Waits until `node` has a warning that contains `words` and the address of `other`.
async fn wait_warned(node: &Node, words: &str, other: &Node) {
    let address = other.address().to_string();
    until("it is said", async || {
        let warnings = node.client().status().await?.warnings;
        let told = warnings.iter().any(|one| one.contains(words) && one.contains(&address));
        ensure!(told, "{warnings:?}");
        Ok(())
    })
    .await
    .unwrap();
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    fs::set_permissions(to, fs::metadata(from).unwrap().permissions()).unwrap();
    assert_eq!(fs::metadata(to).unwrap().permissions().mode() & 0o077, 0);
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}
