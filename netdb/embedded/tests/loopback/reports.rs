//! Situations in which users of similar systems have reported faults with joins, restarts and leases.

use std::{ops::Range, time::Duration};

use netdb::{
    AttachError, Lifetime, NetDb, RowError, Table,
    testing::{Cluster, for_each_seed},
};
use tokio::time::{sleep, timeout};

const SEEDS: Range<u64> = 0..3;
const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(6);

async fn table(db: &NetDb, lifetime: Lifetime) -> Table {
    db.attach("app").await.unwrap().table("t", lifetime).unwrap()
}

async fn leases(db: &NetDb) -> Table {
    table(db, Lifetime::Owner).await.with_ttl(TTL).unwrap()
}

async fn count(db: &NetDb, lifetime: Lifetime) -> usize {
    table(db, lifetime).await.list("").await.unwrap().len()
}

/// Three nodes that each have a row of each lifetime.
async fn three(seed: u64) -> Cluster {
    let cluster = Cluster::new(3, seed).await;
    for db in (0..3).map(|index| cluster.node(index)) {
        for lifetime in [Lifetime::Cluster, Lifetime::Owner] {
            table(&db, lifetime).await.upsert(db.name().as_str(), "real").await.unwrap();
        }
    }
    cluster.converged().await;
    cluster
}

/// <https://github.com/grafana/dskit/issues/184>
#[test]
fn the_first_read_after_a_join_has_all_members_rows() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        let new = cluster.add_node().await;
        assert_eq!(count(&cluster.node(new), Lifetime::Owner).await, 3);
    });
}

/// <https://github.com/grafana/mimir/issues/1511>
#[test]
fn a_node_that_finds_no_peer_does_not_become_ready() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        cluster.partition(&[2]);
        let db = cluster.restart_without_disk(2).await;
        assert!(matches!(db.attach("app").await, Err(AttachError::NoPeer(_))));
    });
}

/// <https://github.com/hazelcast/hazelcast/issues/26317>
#[test]
fn nodes_that_start_together_keep_the_existing_rows() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        let new = [cluster.add_node().await, cluster.add_node().await].map(|it| cluster.node(it));
        let default = async |db| table(db, Lifetime::Cluster).await.create("node-0", "").await;
        let created = tokio::join!(default(&new[0]), default(&new[1]));
        assert_eq!(created, (Err(RowError::Exists), Err(RowError::Exists)));
    });
}

/// <https://github.com/hazelcast/hazelcast/issues/5388>
#[test]
fn a_node_that_is_killed_while_it_joins_costs_no_row() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        let new = cluster.add_node().await;
        let _ = timeout(Duration::from_millis(1 + seed * 7), cluster.node(new).attach("app")).await;
        cluster.kill(new).await;
        cluster.converged().await;
        assert_eq!(count(&cluster.node(0), Lifetime::Cluster).await, 3);
        assert_eq!(count(&cluster.restart(new).await, Lifetime::Cluster).await, 3);
    });
}

/// <https://github.com/elixir-horde/horde/issues/207>
#[test]
fn a_node_that_detaches_and_returns_does_not_take_its_old_job_again() {
    for_each_seed(SEEDS, async |seed| {
        let cluster = three(seed).await;
        leases(&cluster.node(0)).await.create("job", "").await.unwrap();
        cluster.node(0).attach("app").await.unwrap().detach().await.unwrap();
        cluster.converged().await;
        leases(&cluster.node(1)).await.create("job", "").await.unwrap();
        cluster.converged().await;
        assert_eq!(leases(&cluster.node(0)).await.create("job", "").await, Err(RowError::Exists));
    });
}

/// <https://github.com/etcd-io/etcd/issues/20273>
#[test]
fn restarts_of_other_nodes_do_not_prolong_a_lease() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        leases(&cluster.node(0)).await.create("job", "").await.unwrap();
        for index in [1, 2, 1, 2] {
            cluster.restart(index).await;
            sleep(TTL / 3).await;
        }
        leases(&cluster.node(1)).await.create("job", "").await.unwrap();
    });
}

/// <https://github.com/etcd-io/etcd/issues/8382>
#[test]
fn a_renewed_lease_lasts_while_another_node_is_replaced() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        let held = leases(&cluster.node(0)).await;
        held.create("job", "").await.unwrap();
        let rival = leases(&cluster.restart_without_disk(2).await).await;
        for _ in 0..10 {
            assert_eq!(rival.create("job", "").await, Err(RowError::Exists));
            held.upsert("job", "").await.unwrap();
            sleep(TTL / 3).await;
        }
    });
}

/// <https://github.com/hashicorp/consul/issues/1843>. A lease is not a lock, but its two holders can find that out.
#[test]
fn both_holders_of_a_lease_agree_on_one_after_a_partition() {
    for_each_seed(SEEDS, async |seed| {
        let cluster = three(seed).await;
        let first = table(&cluster.node(0), Lifetime::Owner).await;
        let second = table(&cluster.node(1), Lifetime::Owner).await;
        first.create("job", "").await.unwrap();
        cluster.partition(&[0]);
        cluster.converged().await;
        second.create("job", "").await.unwrap();
        cluster.heal();
        cluster.converged().await;
        let winner = async |it: &Table| it.get_one("job").await.unwrap().unwrap().owner();
        assert_eq!(first.get("job").await.unwrap().len(), 2);
        assert_eq!(winner(&first).await, winner(&second).await);
    });
}

/// <https://github.com/hseeberger/constructr/issues/42>
#[test]
fn the_lease_of_an_earlier_run_neither_blocks_nor_expires_the_new_one() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        leases(&cluster.node(0)).await.create("job", "old").await.unwrap();
        cluster.converged().await;
        let db = cluster.restart(0).await;
        table(&db, Lifetime::Owner).await.create("job", "new").await.unwrap();
        sleep(TTL * 3).await;
        let seen = leases(&cluster.node(1)).await.get_one("job").await.unwrap();
        assert_eq!(seen.unwrap().value(), b"new");
    });
}

/// <https://github.com/ipfs-cluster/ipfs-cluster/issues/673>
#[test]
fn a_node_restarts_while_a_peer_is_dead() {
    for_each_seed(SEEDS, async |seed| {
        let mut cluster = three(seed).await;
        cluster.kill(2).await;
        let db = cluster.restart(1).await;
        assert_eq!(timeout(SECOND * 15, count(&db, Lifetime::Cluster)).await, Ok(3));
    });
}
