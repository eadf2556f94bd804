//! Many concurrent writes, which are sent in bulk.

use futures_util::{StreamExt, stream};
use netdb::{Farewell, Lifetime, Table};

use crate::cluster::{BOTH, Cluster, attach_all, soon, until};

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
async fn many_queued_writes_are_sent_in_bulk_on_streams_instead_of_in_packets() {
    let cluster = Cluster::start(2).await;
    let mut attempts = 0;
    for lifetime in BOTH {
        // If a busy machine stalls a stream, the network correctly falls back to packets for a minute. Each attempt
        // therefore uses a new network.
        until("a load is pushed on a stream", async || {
            attempts += 1;
            let networks = attach_all(&cluster.nodes, &format!("web-{attempts}")).await;
            let table = |index: usize| networks[index].table("t", lifetime).unwrap();
            let before = cluster.nodes[0].stats().await.unwrap();
            load(&table(0)).await;
            until_loaded(&table(1)).await;
            let after = cluster.nodes[0].stats().await.unwrap();
            let streamed = after.transport.message_bytes_sent - before.transport.message_bytes_sent;
            streamed > ROWS as u64 * 50 && after.node.chunks_served == before.node.chunks_served
        })
        .await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_load_completes_while_a_peer_stops() {
    let mut cluster = Cluster::start(3).await;
    let networks = attach_all(&cluster.nodes, "web").await;
    let table = |index: usize| networks[index].table("t", Lifetime::Owner).unwrap();
    let (writer, stopping) = (table(0), cluster.nodes.pop().unwrap());
    tokio::join!(load(&writer), stopping.stop(Farewell::Restarting)).1.unwrap();
    until_loaded(&table(1)).await;
    cluster.stop().await;
}
