//! Mirrors of tables, and watches as streams.

use futures_util::{FutureExt, StreamExt};
use netdb::{Farewell, Lifetime, Mirror, NetDb, Stopped, TypedEvent, TypedTable};

use crate::cluster::{Cluster, attach_all, short, soon, until};

async fn start<const N: usize>(lifetime: Lifetime) -> (Cluster, [TypedTable<u32>; N]) {
    let cluster = Cluster::start(N).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    (cluster, std::array::from_fn(|index| networks[index].table("t", lifetime).unwrap().typed()))
}

/// Waits only with `changed`, so that a missing notification fails the test.
async fn follow_until(mirror: &mut Mirror<u32>, holds: impl Fn(&Mirror<u32>) -> bool) {
    while !holds(mirror) {
        soon("a change of the mirror", mirror.changed()).await.unwrap();
    }
}

fn owners(mirror: &Mirror<u32>) -> String {
    (0..32).map(|shard| mirror.owner_of(format!("shard-{shard}")).unwrap()).collect()
}

#[tokio::test]
async fn owners_are_the_same_in_every_release_and_depend_only_on_row_keys() {
    // These owners were computed with `openssl mac SIPHASH`. Changing them would break rolling upgrades.
    const OWNERS: &str = "cccbacbbbccabcbcaaccbbcccbbacbcb";
    let (cluster, [here, there]) = start(Lifetime::Owner).await;
    let mut mirror = here.mirror().await.unwrap();
    assert_eq!(mirror.owner_of("shard-0"), None);
    for (table, key) in [(&here, "a"), (&here, "b"), (&there, "c")] {
        table.upsert(key, &1).await.unwrap();
    }
    follow_until(&mut mirror, |mirror| mirror.to_map().len() == 3).await;
    assert_eq!(owners(&mirror), OWNERS);

    cluster.nodes[1].stop(Farewell::ShuttingDown).await.unwrap();
    follow_until(&mut mirror, |mirror| mirror.get("c").is_none()).await;
    for (old, new) in OWNERS.chars().zip(owners(&mirror).chars()) {
        assert_eq!(old != new, old == 'c');
    }

    here.raw().upsert("c", "another node and a newer format").await.unwrap();
    here.upsert(b"\xff", &1).await.unwrap();
    follow_until(&mut mirror, |mirror| mirror.errors().len() == 2).await;
    assert_eq!(owners(&mirror), OWNERS);
    cluster.stop().await;
}

#[tokio::test]
async fn all_nodes_choose_the_same_decodable_row_of_a_key() {
    let (cluster, mut tables) = start::<2>(Lifetime::Owner).await;
    if cluster.nodes[0].id() > cluster.nodes[1].id() {
        tables.reverse();
    }
    let [low, high] = &tables;
    low.upsert("web", &1).await.unwrap();
    high.upsert("web", &2).await.unwrap();
    for table in &tables {
        let mut mirror = table.mirror().await.unwrap();
        follow_until(&mut mirror, |mirror| mirror.get_all("web") == [1, 2]).await;
        assert_eq!((mirror.get("web"), mirror.to_map()["web"]), (Some(1), 1));
    }

    let mut mirror = high.mirror().await.unwrap();
    low.raw().upsert("web", "not JSON").await.unwrap();
    follow_until(&mut mirror, |mirror| mirror.get("web") == Some(2)).await;
    assert!(mirror.errors()[0].to_string().contains(r#"row "web" of table t"#));
    low.delete("web").await.unwrap();
    follow_until(&mut mirror, |mirror| mirror.errors().is_empty()).await;
    assert_eq!(mirror.get_all("web"), [2]);
    cluster.stop().await;
}

#[test]
fn a_mirror_catches_up_after_its_task_was_stalled() {
    // The single-threaded runtime runs the mirror's task only during its `block_on`.
    let reader = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let node = tokio::runtime::Runtime::new().unwrap();
    let (cluster, [table]) = node.block_on(start(Lifetime::Owner));
    let write_all = async |value| {
        for key in 0..200 {
            table.upsert(key.to_string(), &value).await.unwrap();
        }
    };
    node.block_on(write_all(1));
    let mut mirror = reader.block_on(table.mirror()).unwrap();
    assert_eq!(mirror.changed().now_or_never(), None);
    node.block_on(write_all(2));
    node.block_on(write_all(3));
    node.block_on(table.delete("0")).unwrap();
    assert!(mirror.to_map().into_values().eq([1; 200]));
    reader.block_on(until("the last values", async || mirror.to_map().into_values().eq([3; 199])));
    assert_eq!(mirror.changed().now_or_never(), Some(Ok(())));
    node.block_on(cluster.stop());
}

#[tokio::test]
async fn the_mirror_of_a_stopped_node_keeps_its_values_and_assigns_no_owner() {
    for how in [Farewell::Restarting, Farewell::ShuttingDown, Farewell::Leaving] {
        let (cluster, [table]) = start(Lifetime::Cluster).await;
        table.upsert("limit", &7).await.unwrap();
        let mut mirror = table.mirror().await.unwrap();
        cluster.nodes[0].stop(how).await.unwrap();
        assert_eq!(mirror.owner_of("shard"), None);
        assert_eq!(soon("the end", mirror.changed()).await, Err(Stopped));
        assert_eq!(mirror.get("limit"), Some(7));
        assert_eq!(table.mirror().await.unwrap_err(), Stopped.into());
    }
}

#[tokio::test]
async fn dropping_the_last_clone_of_a_mirror_closes_its_watch() {
    async fn watches(node: &NetDb) -> usize {
        // Opening a watch makes the node remove the closed watches.
        let _probe = node.watch(netdb::Filter::default()).await.unwrap();
        node.stats().await.unwrap().watches - 1
    }
    let (cluster, [table]) = start(Lifetime::Owner).await;
    let mut clone = table.mirror().await.unwrap().clone();
    table.upsert("a", &1).await.unwrap();
    follow_until(&mut clone, |mirror| mirror.get("a").is_some()).await;
    assert_eq!(watches(&cluster.nodes[0]).await, 1);
    drop(clone);
    until("no open watch", async || watches(&cluster.nodes[0]).await == 0).await;
    cluster.stop().await;
}

#[tokio::test]
async fn importing_stream_ext_does_not_change_what_next_returns() {
    let (cluster, [table]) = start(Lifetime::Cluster).await;
    let mut raw = table.raw().watch().await.unwrap();
    let mut typed = Box::new(table.watch().await.unwrap());
    let mut events = Box::new(cluster.nodes[0].events().await.unwrap());
    for key in ["a", "b"] {
        table.upsert(key, &1).await.unwrap();
    }
    assert_eq!(short(&raw.next().await.unwrap()), ".");
    assert_eq!(short(&Box::new(&mut raw).next().await.unwrap()), "+a=1");
    let rest = cluster.nodes[0].catch_up(&mut [raw]).await.unwrap();
    assert!(rest.iter().map(short).eq(["+b=1"]));
    assert!(matches!(typed.next().await, Some(TypedEvent::SnapshotEnd)));
    cluster.stop().await;
    assert_eq!(soon("the end of the stream", typed.count()).await, 2);
    while soon("the end of the events", events.next()).await.is_ok() {}
}
