//! Five nodes join and converge.

use std::collections::BTreeMap;

use netdb_tests::{agreement::wait_agreed_on, cluster::Cluster, node::Node, rows::Table};
use netnode_api::rows::RowQuery;

use crate::SHORT_KEY_LIFE;

const NODES: usize = 5;
const ROWS: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_replicate_the_rows_of_every_node() {
    let cluster = Cluster::start(NODES, SHORT_KEY_LIFE).await.unwrap();
    cluster.attach("web", &[0, 1, 2, 3, 4]).await.unwrap();
    let (mine, ours) = (Table::owner("web", "mine"), Table::cluster("web", "ours"));
    for node in &cluster.nodes {
        let own = (0..ROWS).map(|n| (format!("k{n}"), node.name().to_owned()));
        assert_eq!(mine.load(node.client(), own).await.unwrap(), ROWS);
        ours.put(node.client(), node.name(), "here").await.unwrap();
    }
    let nodes: Vec<&Node> = cluster.nodes.iter().collect();
    wait_agreed_on(&nodes, "web", NODES * (ROWS + 1)).await.unwrap();
    let names: BTreeMap<String, String> =
        nodes.iter().map(|node| (node.name().to_owned(), "here".to_owned())).collect();
    for node in &nodes {
        assert_eq!(ours.read(node.client()).await.unwrap(), names);
        // All five nodes wrote this key, and each owner has a separate row for it.
        let query = RowQuery { key: Some("k7".to_owned()), ..mine.query() };
        let rows = node.client().rows(&query).await.unwrap().collect().await.unwrap();
        let owners: Vec<_> = rows.iter().filter_map(|row| row.owner_name.as_deref()).collect();
        assert_eq!(owners.len(), NODES, "{owners:?}");
        assert_eq!(node.client().peers("web").await.unwrap().len(), NODES);
    }
    let members = cluster.nodes[4].netdbctl(&["members"]).await.unwrap().succeeded().unwrap();
    assert_eq!(members.stdout.matches("alive").count(), NODES, "{}", members.stdout);
}

#[tokio::test(flavor = "multi_thread")]
async fn join_with_the_replace_flag_fails_if_the_named_host_is_up_or_unknown() {
    let mut cluster = Cluster::start(2, SHORT_KEY_LIFE).await.unwrap();
    let node = cluster.prepare().unwrap();
    let (token, peer) = (cluster.token(), cluster.nodes[0].address().to_string());
    for old in ["nosuch", "n2"] {
        let refused = node.netnode(&["join", "--replace", old, token, &peer]).await.unwrap();
        let refused = refused.failed_with(1).unwrap();
        let told = format!("no host named {old} is down; the cluster's hosts are n1 (up), n2 (up)");
        assert!(refused.stderr.contains(&told), "{}", refused.describe());
    }
    // Swapped arguments must be rejected, because resolving the token as a host name would leak it to a DNS server.
    let swapped = node.netnode(&["join", &peer, token]).await.unwrap().failed_with(2).unwrap();
    assert!(
        swapped.stderr.contains("found a join token; run `netnode join ADDRESS`"),
        "{}",
        swapped.describe()
    );
    assert!(!swapped.stderr.contains(token), "{}", swapped.describe());
    assert!(!node.state_dir().exists(), "nothing was written");
}
