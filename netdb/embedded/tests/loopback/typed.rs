//! Typed rows: invalid values, changing types, and their use with expiry and compare-and-set.

use std::{collections::BTreeMap, time::Duration};

use netdb::{DeleteReason, Lifetime, MAX_VALUE, RowError, TypedEvent, TypedRow, TypedTable};
use serde::{Deserialize, Serialize};

use crate::cluster::{BOTH, Cluster, attach_all, soon, value};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Branch(Box<Tree>),
}

#[tokio::test]
async fn undecodable_rows_neither_end_a_watch_nor_hide_other_rows() {
    let cluster = Cluster::start(2).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    let [here, there] = [0, 1].map(|index| networks[index].table("t", Lifetime::Cluster).unwrap());
    let trees = here.typed::<Tree>();
    let mut watch = trees.watch().await.unwrap();
    let mut next = async || soon("an event", watch.next()).await.unwrap();
    assert!(matches!(next().await, TypedEvent::SnapshotEnd));
    let deep = r#"{"Branch":"#.repeat(MAX_VALUE / 10);
    let long = format!("\"{}\"", r"é\n\u001b".repeat(6_000));
    let invalid = [b"", &b"\"\xff\""[..], b"7", br#""Leaf" x"#, deep.as_bytes(), long.as_bytes()];
    for (index, bytes) in invalid.iter().enumerate() {
        there.create(format!("bad\n{index}"), bytes).await.unwrap();
        let TypedEvent::Created { new } = next().await else { panic!("expected a new row") };
        let message = new.value().unwrap_err().to_string();
        assert!(message.contains(&format!(r#"row "bad\n{index}" of table t"#)), "{message}");
        assert!(message.len() < 500 && !message.contains(char::is_control), "{message}");
    }

    there.typed().update("bad\n3", &Tree::Leaf).await.unwrap();
    let TypedEvent::Updated { old, new } = next().await else { panic!("expected an update") };
    assert_eq!((old.value().ok(), new.value()), (None, Ok(Tree::Leaf)));
    let rows = trees.list("").await.unwrap();
    let valid: Vec<_> = rows.iter().map(|row| row.value().is_ok()).collect();
    assert_eq!(valid, [false, false, false, true, false, false]);
    trees.compare_and_delete(rows[0].key(), rows[0].version()).await.unwrap();
    assert!(matches!(next().await, TypedEvent::Deleted { old, .. } if old.key() == b"bad\n0"));
    cluster.stop().await;
}

#[tokio::test]
async fn old_and_new_versions_of_a_value_type_can_read_each_others_rows() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        port: u16,
        #[serde(flatten)]
        unknown: serde_json::Map<String, serde_json::Value>,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        weight: Option<u8>,
        port: u16,
    }
    let cluster = Cluster::start(1).await;
    let table = cluster.nodes[0].attach("web").await.unwrap().table("t", Lifetime::Owner).unwrap();
    let (old, new) = (table.typed::<Old>(), table.typed::<New>());
    old.create("k", &Old { port: 80, unknown: serde_json::Map::new() }).await.unwrap();
    assert_eq!(value(&table, "k").await.unwrap(), r#"{"port":80}"#);
    assert_eq!(new.get("k").await.unwrap()[0].value(), Ok(New { weight: None, port: 80 }));
    new.upsert("k", &New { weight: Some(2), port: 80 }).await.unwrap();
    let read = old.get("k").await.unwrap()[0].value().unwrap();
    old.update("k", &Old { port: 81, ..read }).await.unwrap();
    assert_eq!(new.get("k").await.unwrap()[0].value(), Ok(New { weight: Some(2), port: 81 }));
    cluster.stop().await;
}

#[tokio::test]
async fn a_value_that_readers_could_not_decode_is_not_written() {
    let cluster = Cluster::start(1).await;
    let table = cluster.nodes[0].attach("web").await.unwrap().table("t", Lifetime::Owner).unwrap();
    let deep = (0..128).fold(Tree::Leaf, |tree, _| Tree::Branch(Box::new(tree)));
    for result in [
        table.typed().upsert("k", &f64::NAN).await,
        table.typed().upsert("k", &BTreeMap::from([((1, 2), 3)])).await,
        table.typed().upsert("k", &deep).await,
    ] {
        assert!(matches!(result, Err(RowError::Encode(_))), "{result:?}");
    }
    assert_eq!(value(&table, "k").await, None);
    cluster.stop().await;
}

async fn increment(counters: TypedTable<u32>) {
    loop {
        let row = counters.get_one("k").await.unwrap();
        let version = row.as_ref().map(TypedRow::version);
        let count = row.map_or(0, |row| row.value().unwrap());
        match counters.compare_and_set("k", version, &(count + 1)).await {
            Ok(_) => return,
            Err(error) => assert_eq!(error, RowError::Conflict),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_compare_and_set_increments_are_not_lost_and_typed_rows_can_expire() {
    let cluster = Cluster::start(1).await;
    let network = cluster.nodes[0].attach("web").await.unwrap();
    let counters = |lifetime| network.table("t", lifetime).unwrap().typed::<u32>();
    for lifetime in BOTH {
        let tasks: tokio::task::JoinSet<_> =
            (0..50).map(|_| increment(counters(lifetime))).collect();
        soon("the increments", tasks.join_all()).await;
        assert_eq!(counters(lifetime).get("k").await.unwrap()[0].value(), Ok(50));
    }
    let expiring = counters(Lifetime::Owner).with_ttl(Duration::from_millis(1)).unwrap();
    let mut watch = expiring.watch().await.unwrap();
    increment(expiring).await;
    let reason = loop {
        if let TypedEvent::Deleted { reason, .. } = soon("an event", watch.next()).await.unwrap() {
            break reason;
        }
    };
    assert_eq!(reason, DeleteReason::Deleted);
    cluster.stop().await;
}
