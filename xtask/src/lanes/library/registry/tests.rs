//! A user's test of the registry example. The lane `library` compiles this file in an outside crate.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb::{
    Lifetime, NetDb,
    testing::{Cluster, for_each_seed},
};

type Shards = Arc<Mutex<BTreeSet<u8>>>;

#[test]
fn every_shard_has_one_owner_after_a_partition_has_healed() {
    for_each_seed(0..8, async |seed| {
        let cluster = Cluster::new(3, seed).await;
        // Register all replicas first, so that only the partition moves shards.
        for db in [0, 1, 2].map(|index| cluster.node(index)) {
            let table = db.attach("shop").await.unwrap().table("replicas", Lifetime::Owner);
            table.unwrap().typed().upsert(db.name().as_str(), &String::new()).await.unwrap();
        }
        cluster.converged().await;
        let workers = [0, 1, 2].map(|index| start_worker(cluster.node(index)));
        cluster.partition(&[seed as usize % 3]);
        tokio::time::sleep(Duration::from_secs(2 * seed)).await;
        cluster.heal();
        cluster.converged().await;
        let time = cluster.node(0).cluster_time().await.unwrap();
        for shard in 0..64 {
            let owners = workers.iter().filter(|owned| owned.lock().unwrap().contains(&shard));
            let owners = owners.count();
            assert!(owners == 1, "shard {shard} has {owners} owners at {time:?}");
        }
    });
}

/// Runs the registry on a node, and returns the shards that it works on.
fn start_worker(db: NetDb) -> Shards {
    let shards = Shards::default();
    let owned = Arc::clone(&shards);
    let assign = move |assigned: Vec<u8>| {
        let mut owned = owned.lock().unwrap();
        owned.clear();
        owned.extend(assigned);
    };
    tokio::spawn(async move { super::serve(&db, format!("http://{}", db.name()), assign).await });
    shards
}
