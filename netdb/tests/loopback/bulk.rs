//! Many concurrent writes, which are sent in bulk.

use futures_util::{StreamExt, stream};
use netdb::{Farewell, Lifetime, Table};

use crate::cluster::{BOTH, Cluster, attach_all, soon, until, until_value};

const ROWS: usize = 1_000;

async fn load(table: &Table) {
    let writes = stream::iter(0..ROWS).map(|row| table.upsert(format!("row-{row}"), [1; 100]));
    let loaded = writes.buffer_unordered(256).for_each(async |written| {
        written.unwrap();
    });
    soon("the load", loaded).await;
}

async fn until_loaded(table: &Table) {
    until("all rows", async || table.list("row-").await.unwrap().len() == ROWS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_backlog_is_sent_on_streams() {
    let cluster = Cluster::start(2).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    for lifetime in BOTH {
        let [writer, reader] = [0, 1].map(|index| networks[index].table("t", lifetime).unwrap());
        let mut singles = 0;
        // A busy machine can make the link look too slow. Single writes measure its round trip again.
        until("a load is pushed on a stream", async || {
            let before = cluster.nodes[0].stats().await.unwrap();
            load(&writer).await;
            for _ in 0..20 {
                singles += 1;
                writer.upsert("single", singles.to_string()).await.unwrap();
                until_value(&reader, "single", Some(&singles.to_string())).await;
            }
            let after = cluster.nodes[0].stats().await.unwrap();
            let streamed = after.transport.message_bytes_sent - before.transport.message_bytes_sent;
            streamed > ROWS as u64 * 50 && after.node.chunks_served == before.node.chunks_served
        })
        .await;
        until_loaded(&reader).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_ends_while_a_peer_stops() {
    let mut cluster = Cluster::start(3).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    let table = |index: usize| networks[index].table("t", Lifetime::Owner).unwrap();
    let (writer, stopping) = (table(0), cluster.nodes.pop().unwrap());
    tokio::join!(load(&writer), stopping.stop(Farewell::Restarting)).1.unwrap();
    until_loaded(&table(1)).await;
    cluster.stop().await;
}
