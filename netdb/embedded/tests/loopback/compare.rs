//! Compare-and-set and compare-and-delete.

use futures_util::future::join_all;
use netdb::{Farewell, Lifetime, Receipt, RowError};

use crate::cluster::{BOTH, Cluster, attach_all, name, soon, until_value, value};

const CONFLICT: Result<Receipt, RowError> = Err(RowError::Conflict);

#[tokio::test]
async fn a_conditional_write_succeeds_only_with_the_rows_current_version() {
    let cluster = Cluster::start(1).await;
    for lifetime in BOTH {
        let network = cluster.nodes[0].attach("web").await.unwrap();
        let table = network.table("t", lifetime).unwrap();
        let first = table.compare_and_set("k", None, "1").await.unwrap().version();
        assert_eq!(table.compare_and_set("k", None, "2").await, CONFLICT);
        let tombstone = table.compare_and_delete("k", first).await.unwrap().version();
        assert_eq!(table.compare_and_delete("k", first).await, CONFLICT);
        assert_eq!(table.compare_and_set("k", Some(tombstone), "2").await, CONFLICT);

        let recreated = table.compare_and_set("k", None, "1").await.unwrap().version();
        assert_eq!(table.compare_and_set("k", Some(first), "2").await, CONFLICT);
        assert_eq!(table.compare_and_delete("k", first).await, CONFLICT);
        assert_eq!(table.get_one("k").await.unwrap().unwrap().version(), recreated);

        network.detach().await.unwrap();
        let detached = RowError::NotAttached(name("web"));
        assert_eq!(table.compare_and_delete("k", recreated).await, Err(detached));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn exactly_one_of_many_queued_conditional_writes_to_a_row_succeeds() {
    let cluster = Cluster::start(2).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    for lifetime in BOTH {
        let table = |index: usize| networks[index].table("t", lifetime).unwrap();
        // The large value uses up the write backlog's token bucket, so the following writes are queued.
        let version = Some(table(0).create("k", vec![0; 10_000]).await.unwrap().version());
        let write =
            async |index: usize| table(0).compare_and_set("k", version, index.to_string()).await;
        let results = soon("the writes", join_all((0..500).map(write))).await;
        assert_eq!(results.iter().filter(|result| **result == CONFLICT).count(), 499);
        let winner = results.iter().position(Result::is_ok).unwrap();
        until_value(&table(1), "k", Some(&winner.to_string())).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn conditions_see_the_rows_that_reads_see() {
    let cluster = Cluster::start(2).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    for lifetime in BOTH {
        let [here, there] = [0, 1].map(|index| networks[index].table("t", lifetime).unwrap());
        let theirs = there.create("key", "1").await.unwrap().version();
        until_value(&here, "key", Some("1")).await;
        assert_eq!(here.get_one("key").await.unwrap().unwrap().version(), theirs);
        assert!(here.get_one("k").await.unwrap().is_none());
        assert_eq!(here.update("k", "2").await, Err(RowError::NotFound));
        assert_eq!(here.create("key", "2").await, Err(RowError::Exists));
        assert_eq!(here.compare_and_set("key", None, "2").await, CONFLICT);
        if lifetime == Lifetime::Cluster {
            here.own().compare_and_set("key", Some(theirs), "2").await.unwrap();
            continue;
        }
        for result in [
            here.compare_and_set("key", Some(theirs), "2").await,
            here.compare_and_delete("key", theirs).await,
            here.update("key", "2").await,
            here.delete("key").await,
        ] {
            assert_eq!(result, Err(RowError::OtherOwner));
        }
        assert_eq!(here.delete_if_present("key").await, Err(RowError::OtherOwner));

        let own = here.own();
        assert!(own.list("").await.unwrap().is_empty());
        assert_eq!(own.delete_if_present("key").await, Ok(None));
        let mine = own.compare_and_set("key", None, "2").await.unwrap().version();
        assert_eq!(own.get_one("key").await.unwrap().unwrap().version(), mine);
        assert_eq!(here.get("key").await.unwrap().len(), 2);
        here.compare_and_delete("key", mine).await.unwrap();
    }
    cluster.stop().await;
}

#[tokio::test]
async fn the_version_of_a_cluster_row_survives_a_restart() {
    let mut cluster = Cluster::start(1).await;
    let mut version = None;
    for run in ["1", "2"] {
        let network = cluster.nodes[0].ensure_attached("web").await.unwrap();
        let table = network.table("t", Lifetime::Cluster).unwrap();
        version = Some(table.compare_and_set("k", version, run).await.unwrap().version());
        assert_eq!(value(&table, "k").await.unwrap(), run);
        cluster.restart(0, Farewell::Restarting).await;
    }
    cluster.stop().await;
}
