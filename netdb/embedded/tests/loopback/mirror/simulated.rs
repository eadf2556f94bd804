//! Mirrors and event streams in a simulated cluster: late events, catching up, and memory. Sleeps in this file take
//! simulated time.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{FutureExt, StreamExt, future::join_all, stream};
use netdb::{
    Farewell, Lifetime, NodeEvent, Stopped, TypedTable,
    testing::{Cluster, for_each_seed},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

use crate::cluster::{short, soon};

async fn start<T: Serialize + DeserializeOwned>(seed: u64) -> (Cluster, TypedTable<T>) {
    let cluster = Cluster::new(1, seed).await;
    let table = cluster.node(0).attach("chat").await.unwrap().table("t", Lifetime::Owner);
    (cluster, table.unwrap().typed())
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

/// Whether a mirror, a watch and the node's events are late, each for the first change after it was opened.
async fn late_readers(seed: u64) -> [bool; 3] {
    let (cluster, table) = start::<u32>(seed).await;
    let mirror = table.mirror().await.unwrap();
    let mut watch = table.raw().watch().await.unwrap();
    assert_eq!(short(&watch.next().now_or_never().unwrap().unwrap()), ".");
    table.upsert("k", &1).await.unwrap();
    let (is_stale, early) = (mirror.get("k").is_none(), watch.next().now_or_never());
    let is_watch_late = early.is_none();
    // The cancelled call must not have lost the event.
    let event = if let Some(event) = early { event } else { watch.next().await };
    assert_eq!(short(&event.unwrap()), "+k=1");

    let mut events = cluster.node(0).events().await.unwrap();
    cluster.node(0).attach("other").await.unwrap().wait_synced().await.unwrap();
    let is_synced = |event| matches!(event, Ok(NodeEvent::Synced(_)));
    let is_event_late = !std::iter::from_fn(|| events.next().now_or_never()).any(is_synced);
    while is_event_late && !is_synced(soon("the late event", events.next()).await) {}
    [is_stale, is_watch_late, is_event_late]
}

#[test]
fn the_seed_decides_whether_mirrors_watches_and_events_are_late() {
    let run = || (0..40).map(|seed| runtime().block_on(late_readers(seed))).collect::<Vec<_>>();
    let outcomes = run();
    // Attaching waits for the disk, which hides the shortest delays of the node's events.
    for (reader, least) in [20, 20, 10].into_iter().enumerate() {
        let late = outcomes.iter().filter(|outcome| outcome[reader]).count();
        assert!((least..40).contains(&late), "reader {reader} was late with {late} of 40 seeds");
    }
    assert!(outcomes.iter().any(|[mirror, watch, _]| mirror != watch));
    assert_eq!(outcomes, run());
}

#[test]
fn late_events_keep_their_order_and_survive_a_stop() {
    for_each_seed(0..5, async |seed| {
        let (cluster, table) = start::<u32>(seed).await;
        let (watch, mut mirror) =
            (table.raw().watch().await.unwrap(), table.mirror().await.unwrap());
        let mut caught_up = [table.raw().watch().await.unwrap()];
        let mut taken = Vec::new();
        for key in 0..20 {
            table.upsert(key.to_string(), &key).await.unwrap();
            taken.extend(std::iter::from_fn(|| caught_up[0].next().now_or_never()?));
        }
        taken.extend(cluster.node(0).catch_up(&mut caught_up).await.unwrap());
        cluster.kill(0).await;
        let expected: Vec<_> = (0..20).map(|key| format!("+{key}={key}")).collect();
        assert_eq!(watch.skip(1).map(|event| short(&event)).collect::<Vec<_>>().await, expected);
        assert_eq!(taken.iter().skip(1).map(short).collect::<Vec<_>>(), expected);
        while mirror.changed().await.is_ok() {}
        assert_eq!(mirror.len(), 20);
    });
}

#[test]
fn a_converged_cluster_has_delivered_a_burst_of_late_events() {
    for_each_seed(0..5, async |seed| {
        let (cluster, table) = start::<u32>(seed).await;
        let mirror = table.mirror().await.unwrap();
        join_all((0..1000).map(|key: u32| table.upsert(key.to_string(), &1))).await;
        cluster.converged().await;
        assert_eq!(mirror.len(), 1000);
    });
}

#[test]
fn a_mirror_that_has_caught_up_contains_own_writes_while_its_watch_overflows() {
    for_each_seed(0..3, async |seed| {
        let (cluster, table) = start::<u32>(seed).await;
        let (mirror, busy) = (table.mirror().await.unwrap(), table.clone());
        // This writer is never idle, so simulated time stands still and no late event becomes due.
        let writer = tokio::spawn(async move {
            for round in 0..=u32::MAX {
                join_all((0..200).map(|key| busy.upsert(format!("busy/{key}"), &round))).await;
            }
        });
        for value in 0..5 {
            while cluster.node(0).stats().await.unwrap().queues.watches == 0 {}
            table.upsert("own", &value).await.unwrap();
            assert_ne!(mirror.get("own"), Some(value));
            mirror.caught_up().await.unwrap();
            assert_eq!(mirror.get("own"), Some(value));
        }
        writer.abort();
        table.delete("own").await.unwrap();
        mirror.caught_up().await.unwrap();
        assert_eq!(mirror.get("own"), None);
    });
}

#[test]
fn cancelling_caught_up_at_any_point_loses_no_change() {
    for_each_seed(0..3, async |seed| {
        let (cluster, table) = start::<u32>(seed).await;
        let mirror = table.mirror().await.unwrap();
        for polls in 0..8 {
            join_all((0..150).map(|key: u32| table.upsert(key.to_string(), &polls))).await;
            let mut call = Box::pin(mirror.caught_up());
            for _ in 0..polls {
                if (&mut call).now_or_never().is_some() {
                    break;
                }
                tokio::task::yield_now().await;
            }
            drop(call);
            cluster.converged().await;
            assert!(mirror.to_map().into_values().eq([polls; 150]));
        }
    });
}

#[test]
fn caught_up_neither_causes_nor_consumes_a_change_notification() {
    for_each_seed(0..3, async |seed| {
        let (_cluster, table) = start::<u32>(seed).await;
        let mut mirror = table.mirror().await.unwrap();
        // The second write has the same value, so the watch gets no event for it.
        for expected in [Some(Ok(())), None] {
            table.upsert("k", &1).await.unwrap();
            // More callers than the mirror's queue holds.
            let results = join_all((0..200).map(|_| mirror.caught_up())).await;
            assert!(results.iter().all(Result::is_ok));
            tokio::task::yield_now().await;
            assert_eq!(mirror.changed().now_or_never(), expected);
        }
    });
}

#[test]
fn caught_up_fails_when_the_node_is_stopped_or_killed() {
    for_each_seed(0..4, async |seed| {
        let (cluster, table) = start::<u32>(seed).await;
        let mirror = table.mirror().await.unwrap();
        table.upsert("k", &1).await.unwrap();
        let mut waiting = Box::pin(mirror.caught_up());
        if seed % 2 == 0 {
            assert_eq!((&mut waiting).now_or_never(), None);
            cluster.kill(0).await;
        } else {
            cluster.node(0).stop(Farewell::Restarting).await.unwrap();
        }
        assert_eq!(soon("the error", waiting).await, Err(Stopped));
        assert_eq!(mirror.caught_up().await, Err(Stopped));
    });
}

#[test]
fn callers_of_caught_up_resume_in_the_same_order_with_the_same_seed() {
    let run = async |seed| {
        let (_cluster, table) = start::<u32>(seed).await;
        let (mirror, start) = (table.mirror().await.unwrap(), Instant::now());
        let tasks = (0..20).map(|task: u32| {
            let (table, mirror) = (table.clone(), mirror.clone());
            tokio::spawn(async move {
                sleep(Duration::from_millis((task % 3).into())).await;
                table.upsert(format!("first/{task}"), &task).await.unwrap();
                let seen = mirror.len();
                mirror.caught_up().await.unwrap();
                let receipt = table.upsert(format!("second/{task}"), &task).await.unwrap();
                (seen, receipt.version().sequence, start.elapsed())
            })
        });
        join_all(tasks).await.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    };
    let traces: BTreeSet<_> = (0..5).map(|_| runtime().block_on(run(1))).collect();
    assert_eq!(traces.len(), 1);
}

#[derive(Clone, Serialize, Deserialize)]
struct Session {
    user: String,
    device: String,
    since: u64,
}

#[test]
fn a_mirror_takes_at_most_300_bytes_per_row_and_a_prefix_read_copies_only_its_rows() {
    const ROWS: u64 = 3000;
    // The allocator counts per thread, and this runtime runs the node and the mirror on the test's thread.
    let runtime = runtime();
    let (_cluster, table) = runtime.block_on(async {
        let (cluster, table) = start::<Session>(1).await;
        let write = async |id| {
            let session = Session { user: format!("user-{id}"), device: "web".into(), since: id };
            table.upsert(format!("room-{}/{id}", id % 100), &session).await.unwrap();
        };
        stream::iter(0..ROWS).for_each_concurrent(500, write).await;
        // Let the node settle, so that only the mirror allocates or frees memory during the measurement.
        sleep(Duration::from_secs(120)).await;
        (cluster, table)
    });
    let (mut sessions, mut undecodable) = (None, None);
    let bytes_per_row = |work: &mut dyn FnMut()| {
        u64::try_from(allocation_counter::measure(work).bytes_current).unwrap() / ROWS
    };
    let decoded = bytes_per_row(&mut || sessions = runtime.block_on(table.mirror()).ok());
    assert!((100..=300).contains(&decoded), "{decoded} bytes per row");
    let numbers = table.raw().typed::<u32>();
    let errors = bytes_per_row(&mut || undecodable = runtime.block_on(numbers.mirror()).ok());
    assert!((100..=300).contains(&errors), "{errors} bytes per undecodable row");
    assert_eq!(undecodable.unwrap().errors().len() as u64, ROWS);

    let sessions = sessions.unwrap();
    let allocations = |read: &dyn Fn()| allocation_counter::measure(read).count_total;
    assert_eq!(allocations(&|| assert_eq!(sessions.len() as u64, ROWS)), 0);
    // Each copied row has three strings.
    assert!(allocations(&|| assert_eq!(sessions.list("room-7/").len(), 30)) <= 4 * 30);
    assert!(allocations(&|| assert_eq!(sessions.iter_prefix("").take(5).count(), 5)) <= 4 * 5);
}
