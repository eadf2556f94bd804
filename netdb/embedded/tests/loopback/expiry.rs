//! Expiry of `Owner` rows. Tests with a single node advance tokio's clock instead of waiting.

use std::time::Duration;

use futures_util::future::try_join_all;
use netdb::{Lifetime, Network, Table, TtlError};
use tokio::task::unconstrained;

use crate::cluster::{Cluster, attach_all, next, short, soon, text, until, until_value};

/// A TTL that is longer than any test runs in real time, so rows expire only when a test advances the clock.
const TTL: Duration = Duration::from_secs(1_000);
const SHORTEST_TTL: Duration = Duration::from_nanos(1);

async fn start() -> (Cluster, Network, Table) {
    let cluster = Cluster::start(1).await;
    let network = cluster.nodes[0].attach("web").await.unwrap();
    let table = network.table("t", Lifetime::Owner).unwrap();
    (cluster, network, table)
}

async fn advance(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

/// Returns the keys that remain after all due rows have expired. It writes a marker row with the shortest TTL and waits
/// for that row to expire, which happens after all earlier deletions.
async fn remaining(table: &Table) -> Vec<String> {
    table.with_ttl(SHORTEST_TTL).unwrap().create("~marker", "").await.unwrap();
    until_value(table, "~marker", None).await;
    table.list("").await.unwrap().iter().map(|row| text(row.key())).collect()
}

#[tokio::test]
async fn the_latest_successful_write_decides_when_a_row_expires() {
    let (cluster, network, table) = start().await;
    let expiring = table.with_ttl(TTL).unwrap();
    for key in ["expired", "longest", "plain", "recreated", "renewed"] {
        expiring.create(key, "1").await.unwrap();
    }
    advance(TTL / 2).await;
    assert_eq!(remaining(&table).await.len(), 5);
    table.create("expired", "2").await.unwrap_err();
    expiring.compare_and_set("expired", None, "2").await.unwrap_err();
    for (name, lifetime) in [("t", Lifetime::Cluster), ("other", Lifetime::Owner)] {
        network.table(name, lifetime).unwrap().create("expired", "2").await.unwrap();
    }
    table.with_ttl(Duration::MAX).unwrap().update("longest", "1").await.unwrap();
    network.table("t", Lifetime::Owner).unwrap().update("plain", "1").await.unwrap();
    expiring.delete("recreated").await.unwrap();
    table.create("recreated", "1").await.unwrap();
    expiring.update("renewed", "1").await.unwrap();

    advance(TTL / 2).await;
    assert_eq!(remaining(&table).await, ["longest", "plain", "recreated", "renewed"]);
    advance(TTL / 2).await;
    assert_eq!(remaining(&table).await, ["longest", "plain", "recreated"]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_row_does_not_expire_while_its_renewal_is_queued() {
    let (cluster, _, table) = start().await;
    let (brief, long) = (table.with_ttl(SHORTEST_TTL).unwrap(), table.with_ttl(TTL).unwrap());
    // The runtime has one thread, so all writes are submitted before the node runs. Each large value uses up one burst
    // of the write backlog, which keeps the renewals queued.
    let load = vec![0; 5_000];
    let mut writes = vec![(&brief, "plain", &[][..]), (&brief, "renewed", &[])];
    writes.extend([(&table, "load", load.as_slice()); 20]);
    writes.extend([(&table, "plain", &[][..]), (&long, "renewed", &[])]);
    for key in ["load", "plain", "renewed"] {
        table.create(key, "").await.unwrap();
    }
    let updates = writes.into_iter().map(|(table, key, value)| table.update(key, value));
    soon("the updates", unconstrained(try_join_all(updates))).await.unwrap();
    assert_eq!(remaining(&table).await, ["load", "plain", "renewed"]);
    cluster.stop().await;
}

#[tokio::test]
async fn detaching_from_a_network_cancels_the_ttls_of_its_rows() {
    let (cluster, network, table) = start().await;
    let expiring = table.with_ttl(TTL).unwrap();
    expiring.create("old", "1").await.unwrap();
    network.detach().await.unwrap();
    cluster.nodes[0].attach("web").await.unwrap();
    table.create("old", "2").await.unwrap();
    expiring.create("new", "2").await.unwrap();
    advance(TTL).await;
    assert_eq!(remaining(&table).await, ["old"]);
    cluster.stop().await;
}

#[tokio::test]
async fn a_ttl_must_be_positive_and_needs_an_owner_table() {
    let (cluster, network, table) = start().await;
    assert_eq!(table.with_ttl(Duration::ZERO).unwrap_err(), TtlError::Zero);
    let shared = network.table("t", Lifetime::Cluster).unwrap();
    assert_eq!(shared.with_ttl(TTL).unwrap_err(), TtlError::ClusterTable);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_rows_are_removed_on_a_peer_but_the_peers_own_row_with_the_same_key_stays() {
    const ROWS: usize = 2_000;
    let cluster = Cluster::start(2).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    let [here, there] = [0, 1].map(|index| networks[index].table("t", Lifetime::Owner).unwrap());
    let load = async |ttl| {
        let table = here.with_ttl(ttl).unwrap();
        let writes = (0..ROWS).map(|row| table.upsert(row.to_string(), "here"));
        soon("the load", try_join_all(writes)).await.unwrap();
    };
    there.create("1", "there").await.unwrap();
    load(TTL).await;
    until("all rows", async || there.list("").await.unwrap().len() == ROWS + 1).await;
    let mut watch = there.watch_prefix("0").await.unwrap();
    assert_eq!(short(&next(&mut watch).await), "+0=here");
    assert_eq!(short(&next(&mut watch).await), ".");

    load(Duration::from_millis(20)).await;
    assert!(short(&next(&mut watch).await).starts_with("-0=here"));
    for table in [&here, &there] {
        until("one row", async || table.list("").await.unwrap().len() == 1).await;
        until_value(table, "1", Some("there")).await;
    }
    cluster.stop().await;
}
