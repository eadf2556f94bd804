//! Delays the shutdown of an in-memory node until a peer has received the node's `Cluster` writes.
//!
//! An ordinary shutdown only waits for packets in flight. A node with a state directory delivers the remaining writes
//! after its next start, but an in-memory node would lose them.

use std::time::Duration;

use netdb_core::{
    entry::{Lifetime, Writer},
    node::{CLUSTER_NETWORK, Node},
    wire::inspect::{Answer, Question},
};
use netdb_gossip_core::identity::{Name, NodeId};
use rand::seq::IteratorRandom;
use tokio::time::{sleep, timeout};

use crate::{db::NetDb, entropy, reply::Stopped};

/// How long a stopping in-memory node waits in total for peers to confirm its writes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for one peer's response before choosing a peer again.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between queries.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The latest write of one of this node's `Cluster` writers.
struct LastWrite {
    network: Name,
    writer: Writer,
    sequence: u64,
}

impl NetDb {
    pub(crate) async fn hand_over_writes(&self) {
        let handover = async {
            for last in self.call(|driver| last_writes(&driver.node)).await? {
                while !self.is_handed_over(&last).await? {
                    sleep(RETRY_INTERVAL).await;
                }
            }
            Ok::<_, Stopped>(())
        };
        if timeout(HANDOVER_TIMEOUT, handover).await.is_err() {
            tracing::warn!("no peer confirmed the latest writes before the stop; they may be lost");
        }
    }

    /// Whether a randomly chosen peer has received all of this node's writes up to `last`. Also true if the network is
    /// known to have no peers.
    async fn is_handed_over(&self, last: &LastWrite) -> Result<bool, Stopped> {
        let name = last.network.clone();
        let (peers, is_synced) = self
            .call(move |driver| (driver.node.peers(&name), driver.node.is_synced(&name)))
            .await?;
        let peer =
            peers.into_iter().filter(|peer| *peer != self.id()).choose(&mut entropy::system());
        match peer {
            Some(peer) => Ok(self.has_received(peer, last).await),
            None => Ok(is_synced),
        }
    }

    async fn has_received(&self, peer: NodeId, last: &LastWrite) -> bool {
        // The response lists the writers that sort after `after`. Attachment numbers start at 1, so using 0 makes the
        // list start at this node's writer.
        let after = Some(Writer { attachment: 0, ..last.writer });
        let question = Question::Writers { network: last.network.clone(), cutoff: u64::MAX, after };
        let answer = self.call_with_reply(move |driver, reply| driver.ask(peer, question, reply));
        let Ok(Ok(Ok(Answer::Writers { writers, .. }))) = timeout(QUERY_TIMEOUT, answer).await
        else {
            return false;
        };
        writers.iter().any(|sum| sum.writer == last.writer && sum.contiguous >= last.sequence)
    }
}

fn last_writes(node: &Node) -> Vec<LastWrite> {
    let id = node.gossip().me().id;
    let mut writes = Vec::new();
    for info in node.networks().iter().filter(|info| info.name.as_str() != CLUSTER_NETWORK) {
        for (writer, sequence) in node.received(&info.name) {
            if writer.node == id && writer.lifetime == Lifetime::Cluster && sequence > 0 {
                writes.push(LastWrite { network: info.name.clone(), writer, sequence });
            }
        }
    }
    writes
}
