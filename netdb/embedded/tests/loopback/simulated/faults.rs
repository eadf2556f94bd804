//! Lost disks, new nodes, pauses and cuts in `netdb::testing`. Sleeps in this file take simulated time.

use std::time::Duration;

use netdb::{
    Config, EventKind, Farewell, HealthProblem, Lifetime, MemberState, NetDb, NodeId, Settings,
    Stopped,
    testing::{Cluster, for_each_seed},
};
use tokio::time::{sleep, timeout};

use super::{converged_row_counts, seeds, table, tables};
use crate::{
    cluster::{WAIT_TIMEOUT, soon, until},
    memory::in_memory,
};

async fn state_of(db: &NetDb, id: NodeId) -> Option<MemberState> {
    db.members().await.unwrap().iter().find(|info| info.member.id == id).map(|info| info.state)
}

/// Writes the rows that [`assert_replaced`] expects.
async fn write_rows(old: &NetDb, peer: &NetDb) {
    let shop = old.attach("shop").await.unwrap();
    for lifetime in [Lifetime::Cluster, Lifetime::Owner] {
        shop.table("rows", lifetime).unwrap().upsert("apple", "40").await.unwrap();
    }
    peer.attach("shop").await.unwrap();
    soon("the rows", peer.wait_for_peers(1)).await.unwrap();
}

/// The observations that a real and a simulated replica must have in common after the loss of their state.
async fn assert_replaced((id, name): (NodeId, &str), new: &NetDb, peer: &NetDb) {
    assert_ne!(new.id(), id);
    assert_eq!((new.name().as_str(), new.cluster()), (name, peer.cluster()));
    assert!(new.network("shop").await.unwrap().is_none());
    let shop = new.attach("shop").await.unwrap();
    soon("the rows", new.wait_for_peers(1)).await.unwrap();
    assert_eq!(shop.table("rows", Lifetime::Cluster).unwrap().list("").await.unwrap().len(), 1);
    until("the retirement", async || state_of(peer, id).await == Some(MemberState::Left)).await;
    for db in [new, peer] {
        let owned = db.ensure_attached("shop").await.unwrap().table("rows", Lifetime::Owner);
        let owned = owned.unwrap();
        until("no old rows", async || owned.list("").await.unwrap().is_empty()).await;
        until("a healthy node", async || db.health().await.unwrap().is_empty()).await;
    }
}

#[tokio::test]
async fn a_real_replica_without_its_state_returns_as_a_new_member_with_the_old_name() {
    let open = async |config: Config, peers: &[String]| {
        NetDb::open_replica(config, &"secret".repeat(6), peers).await.unwrap()
    };
    let peer = open(in_memory(0), &[]).await;
    let peers = [peer.local_addr().to_string()];
    let old = open(in_memory(1), &peers).await;
    write_rows(&old, &peer).await;
    let (id, name, listen) = (old.id(), old.name().clone(), old.local_addr());
    drop(old);
    let is_free = || std::net::TcpListener::bind(listen).and(std::net::UdpSocket::bind(listen));
    until("a free port", async || is_free().is_ok()).await;
    let new = open(Config { listen, ..in_memory(1) }, &peers).await;
    assert_replaced((id, name.as_str()), &new, &peer).await;
}

#[test]
fn a_simulated_node_without_its_disk_returns_as_a_real_replica_does() {
    for_each_seed(seeds(), async |seed| {
        let mut cluster = Cluster::new(2, seed).await;
        let (old, peer) = (cluster.node(0), cluster.node(1));
        write_rows(&old, &peer).await;
        let new = cluster.restart_without_disk(0).await;
        assert_eq!(new.local_addr(), old.local_addr());
        assert_replaced((old.id(), "node-0"), &new, &peer).await;
        // The new volume survives a graceful stop.
        new.stop(Farewell::ShuttingDown).await.unwrap();
        assert_eq!(cluster.restart(0).await.id(), new.id());
        cluster.converged().await;
        cluster.node(0).leave().await.unwrap();
        cluster.restart_without_disk(0).await;
        cluster.converged().await;
    });
}

#[test]
fn rows_are_lost_with_the_last_disk_that_has_them() {
    for_each_seed(seeds(), async |seed| {
        let mut cluster = Cluster::new(3, seed).await;
        tables(&cluster, Lifetime::Cluster).await[0].upsert("shared", "").await.unwrap();
        cluster.converged().await;
        cluster.partition(&[0]);
        table(&cluster, 0, Lifetime::Cluster).await.upsert("private", "").await.unwrap();
        let db = cluster.restart_without_disk(0).await;
        assert!(db.health().await.unwrap().contains(&HealthProblem::Alone));
        assert!(timeout(WAIT_TIMEOUT, db.wait_for_peers(1)).await.is_err());
        cluster.heal();
        let after = tables(&cluster, Lifetime::Cluster).await;
        assert_eq!(converged_row_counts(&cluster, &after).await, [1; 3]);
        for index in 0..3 {
            cluster.kill(index).await;
        }
        for index in 0..3 {
            cluster.restart_without_disk(index).await;
        }
        let after = tables(&cluster, Lifetime::Cluster).await;
        assert_eq!(converged_row_counts(&cluster, &after).await, [0; 3]);
    });
}

#[test]
fn an_added_node_joins_without_the_founder_and_fetches_the_rows() {
    for_each_seed(seeds(), async |seed| {
        let mut cluster = Cluster::new(2, seed).await;
        table(&cluster, 1, Lifetime::Cluster).await.upsert("apple", "40").await.unwrap();
        cluster.kill(0).await;
        assert_eq!(cluster.add_node().await, 2);
        assert_eq!(cluster.node(2).name().as_str(), "node-2");
        cluster.restart(0).await;
        let tables = tables(&cluster, Lifetime::Cluster).await;
        assert_eq!(converged_row_counts(&cluster, &tables).await, [1; 3]);
    });
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the cluster is full")]
async fn a_full_cluster_refuses_an_added_node() {
    let settings = Settings { max_members: 2, ..Settings::lan() };
    Cluster::with_settings(2, 0, settings).await.add_node().await;
}

#[test]
fn a_paused_node_does_nothing_until_it_resumes() {
    for_each_seed(seeds(), async |seed| {
        let mut cluster = Cluster::new(3, seed).await;
        let (db, tables) = (cluster.node(0), tables(&cluster, Lifetime::Owner).await);
        let expiring = tables[0].with_ttl(Duration::from_secs(20)).unwrap();
        expiring.upsert("session", "").await.unwrap();
        tables[0].upsert("worker", "").await.unwrap();
        assert_eq!(converged_row_counts(&cluster, &tables).await, [2; 3]);
        let mut watch = tables[0].watch().await.unwrap();
        while watch.next().await.unwrap().kind.entry().is_some() {}
        let (time, stats) = (db.cluster_time().await.unwrap(), db.stats().await.unwrap());

        cluster.pause(0);
        let caller = db.clone();
        let call = tokio::spawn(async move { caller.stats().await.unwrap() });
        tables[1].upsert("meanwhile", "").await.unwrap();
        assert_eq!(converged_row_counts(&cluster, &tables[1..]).await, [1, 1]);
        assert!(timeout(WAIT_TIMEOUT, watch.next()).await.is_err());
        assert!(!call.is_finished());

        cluster.resume(0).await;
        let sent = call.await.unwrap().transport.packets_sent - stats.transport.packets_sent;
        assert!(sent < 20, "the node sent {sent} packets");
        assert!(db.cluster_time().await.unwrap() > time + WAIT_TIMEOUT);
        assert_eq!(converged_row_counts(&cluster, &tables).await, [2; 3]);
        assert!(tables[1].get("session").await.unwrap().is_empty());

        cluster.pause(0);
        let call = tokio::spawn(async move { db.members().await });
        cluster.restart(0).await;
        assert_eq!(call.await.unwrap().unwrap_err(), Stopped);
        cluster.converged().await;
    });
}

#[test]
fn a_cut_between_two_nodes_lets_writes_pass_in_one_direction() {
    for_each_seed(seeds(), async |seed| {
        let cluster = Cluster::new(2, seed).await;
        let mut tables = Vec::new();
        for index in 0..2 {
            tables.push(table(&cluster, index, Lifetime::Cluster).await);
        }
        cluster.converged().await;
        cluster.cut(0, 1);
        tables[0].upsert("dropped", "").await.unwrap();
        tables[1].upsert("delivered", "").await.unwrap();
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(tables[0].list("").await.unwrap().len(), 2);
        assert_eq!(tables[1].list("").await.unwrap().len(), 1);
        for (observer, peer) in [(0, 1), (1, 0)] {
            let state = state_of(&cluster.node(observer), cluster.node(peer).id()).await;
            assert_eq!(state, Some(MemberState::Failed));
        }
        cluster.heal();
        assert_eq!(converged_row_counts(&cluster, &tables).await, [2, 2]);
    });
}

#[test]
fn a_third_node_carries_rows_around_a_cut() {
    for_each_seed(seeds(), async |seed| {
        let cluster = Cluster::new(3, seed).await;
        let tables = tables(&cluster, Lifetime::Owner).await;
        cluster.converged().await;
        cluster.cut(0, 1);
        for table in &tables {
            table.upsert("large", [0; 5000]).await.unwrap();
        }
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(converged_row_counts(&cluster, &tables).await, [3; 3]);
    });
}

#[test]
fn a_node_that_hears_nothing_does_not_make_healthy_nodes_hide_each_others_rows() {
    for_each_seed(seeds(), async |seed| {
        let cluster = Cluster::new(3, seed).await;
        let tables = tables(&cluster, Lifetime::Owner).await;
        tables[1].upsert("worker", "").await.unwrap();
        cluster.converged().await;
        let mut watch = tables[2].watch().await.unwrap();
        cluster.pause(0);
        sleep(Duration::from_secs(20)).await;
        cluster.resume(0).await;
        cluster.converged().await;
        cluster.cut(1, 0);
        cluster.cut(2, 0);
        sleep(Duration::from_secs(30)).await;
        cluster.heal();
        cluster.converged().await;
        while let Ok(event) = timeout(Duration::from_secs(1), watch.next()).await {
            let event = event.unwrap();
            assert!(!matches!(event.kind, EventKind::Deleted { .. }), "{event:?}");
        }
    });
}

#[test]
fn a_deletion_wins_when_two_groups_that_have_never_met_merge() {
    for_each_seed(seeds(), async |seed| {
        let settings = Settings { tombstone_life: Duration::from_secs(5), ..Settings::lan() };
        let mut cluster = Cluster::with_settings(4, seed, settings).await;
        cluster.partition(&[0, 1]);
        for index in 0..4 {
            cluster.kill(index).await;
        }
        for index in 0..4 {
            cluster.restart_without_disk(index).await.start_alone().await.unwrap();
        }
        let mut tables = Vec::new();
        for index in 0..4 {
            tables.push(table(&cluster, index, Lifetime::Cluster).await);
        }
        tables[2].upsert("apple", "40").await.unwrap();
        sleep(Duration::from_secs(5)).await;
        tables[0].upsert("apple", "50").await.unwrap();
        tables[0].delete("apple").await.unwrap();
        sleep(Duration::from_secs(200)).await;
        cluster.heal();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(converged_row_counts(&cluster, &tables).await, [0; 4]);
        sleep(Duration::from_secs(200)).await;
        let networks = cluster.node(0).networks().await.unwrap();
        assert_eq!(networks.iter().find(|it| it.name.as_str() == "shop").unwrap().tombstones, 0);
    });
}

#[test]
fn a_node_whose_size_limit_is_too_low_reports_that_until_the_limit_is_raised() {
    for_each_seed(seeds(), async |seed| {
        let cluster = Cluster::new(2, seed).await;
        let rows = table(&cluster, 0, Lifetime::Cluster).await;
        for number in 0..100 {
            rows.upsert(format!("row-{number}"), "").await.unwrap();
        }
        let db = cluster.node(1);
        db.reload(Settings { max_entries: 20, ..Settings::lan() }).await.unwrap();
        let shop = db.attach("shop").await.unwrap();
        for _ in 0..30 {
            sleep(Duration::from_secs(10)).await;
            assert_eq!(db.health().await.unwrap(), [HealthProblem::TooLarge(shop.name().clone())]);
        }
        db.reload(Settings::lan()).await.unwrap();
        timeout(Duration::from_secs(60), shop.wait_synced()).await.unwrap().unwrap();
        assert_eq!(db.health().await.unwrap(), []);
    });
}
