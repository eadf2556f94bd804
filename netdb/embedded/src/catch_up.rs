//! Waits until a node has peers and holds their rows.
//!
//! A node that founded its cluster counts as in sync, even right after it has merged with another group. This module
//! therefore compares the node's rows with those of its peers, and must never rely on membership alone.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::{
    node::{CLUSTER_NETWORK, MAX_NETWORKS, NetworkInfo, RequestFailure},
    wire::inspect::{Answer, MAX_LISTED, Question},
};
use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Wall,
};
use tokio::time::{sleep, timeout};

use crate::{
    NetDb, Stopped,
    driver::{AskError, Driver, NEWCOMER_TOPIC, is_live},
};

/// The delay between comparisons.
pub(crate) const CATCH_UP_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for one peer's response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The peers whose rows count in a comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witnesses {
    Any,
    /// Only the peers that have attached successfully before, or that were declared the first node.
    Established,
}

/// The hashes of a node's rows, and of the writes that it has received, up to a cutoff time.
#[derive(Clone, Copy)]
struct Hashes {
    held: u64,
    received: u64,
}

impl Hashes {
    /// Either match is enough. The first hash differs if writes to one row arrive in different orders around the
    /// cutoff, and the second differs while only one node has retired a writer.
    fn matches(self, other: Self) -> bool {
        self.held == other.held || self.received == other.received
    }
}

impl NetDb {
    /// Waits until `count` other nodes are alive, and this node holds the rows that they held at the time of the call.
    ///
    /// Attach your networks first. Unlike
    /// [`wait_synced`](crate::Network::wait_synced), it doesn't return on a node that is alone, so it must not delay
    /// the start of the other replicas. Nodes that are still unreachable may hold further rows.
    ///
    /// This method is cancel-safe and has no timeout. [`NetDb::health`] explains why peers are missing.
    pub async fn wait_for_peers(&self, count: usize) -> Result<(), Stopped> {
        let since = self.cluster_time().await?;
        while count > 0 && !self.has_caught_up(count, Witnesses::Any, since).await? {
            sleep(CATCH_UP_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether each network matches `count` peers, or all of its peers if fewer are attached. If so, a replica stops
    /// reporting that it is alone.
    pub(crate) async fn has_caught_up(
        &self,
        count: usize,
        witnesses: Witnesses,
        since: Wall,
    ) -> Result<bool, Stopped> {
        let mut peers = self.members().await?;
        peers.retain(|info| is_live(info) && info.member.id != self.id());
        if peers.len() < count {
            return Ok(false);
        }
        let mut agreeing = BTreeMap::<Name, usize>::new();
        for peer in peers {
            if witnesses == Witnesses::Established && !self.is_established(peer.member.id).await {
                continue;
            }
            // Ignore later writes that may be in transit, or a busy network would never match.
            let settled = self.call(|driver| driver.node.settled_before(driver.now())).await?;
            let cutoff = settled.max(since.0);
            let theirs = self.synced_hashes(peer.member.id, cutoff).await;
            for (network, own) in self.synced_hashes(self.id(), cutoff).await {
                if theirs.get(&network).is_some_and(|theirs| theirs.matches(own)) {
                    *agreeing.entry(network).or_default() += 1;
                }
            }
            let is_complete = |info: &NetworkInfo| {
                let matched = agreeing.get(&info.name).copied().unwrap_or(0);
                matched >= count || (matched >= info.peers && info.name.as_str() != CLUSTER_NETWORK)
            };
            if self.networks().await?.iter().all(is_complete) {
                self.call(Driver::mark_caught_up).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn is_established(&self, peer: NodeId) -> bool {
        let response = self.ask(peer, NEWCOMER_TOPIC, []).await;
        response == Err(AskError::Unanswered(RequestFailure::Refused))
    }

    /// The hashes of the networks that are in sync on `node`. Networks are missing if the node doesn't respond.
    async fn synced_hashes(&self, node: NodeId, cutoff: u64) -> BTreeMap<Name, Hashes> {
        let (mut hashes, mut after) = (BTreeMap::new(), None);
        for _ in 0..=MAX_NETWORKS / MAX_LISTED {
            let question = Question::Networks { only: None, cutoff, after };
            let ask = self.call_with_reply(move |driver, reply| driver.ask(node, question, reply));
            let answer = timeout(QUERY_TIMEOUT, ask).await;
            let Ok(Ok(Ok(Answer::Networks { networks, more }))) = answer else { break };
            after = networks.last().map(|sum| sum.network.clone());
            let synced = networks.into_iter().filter(|sum| sum.synced);
            hashes.extend(synced.map(|sum| {
                (sum.network, Hashes { held: sum.settled_held, received: sum.settled_received })
            }));
            if !more {
                break;
            }
        }
        hashes
    }
}
