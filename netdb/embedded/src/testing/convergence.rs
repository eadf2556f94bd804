//! Decides whether the nodes of a simulated cluster agree. It must never change a node.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::node::Node;
use tokio::time::{Instant, sleep};

use super::{Cluster, TICK};
use crate::{MemberState, Name, NetDb, NetworkInfo, NodeId, delay::MAX_DELAY};

/// How much simulated time the nodes get to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between comparisons.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What one node knows about the cluster.
struct View {
    states: BTreeMap<NodeId, MemberState>,
    networks: BTreeMap<Name, NetworkInfo>,
    /// A network with rows from before a restart, which only some nodes show.
    replacing: Option<Name>,
}

impl Cluster {
    /// Waits until the running nodes on each side of the partitions hold the same rows, list each other as alive, and
    /// have detected that all other nodes are gone. Watches have then received the resulting events. After a restart, this
    /// includes the wait for [`mark_complete`](crate::Network::mark_complete) or its timeout.
    ///
    /// A [paused](Self::pause) node counts as gone. Two nodes with a [cut](Self::cut) between them are not compared
    /// with each other, because their state depends on the paths through other nodes.
    ///
    /// # Panics
    /// Panics with the remaining difference after ten simulated minutes.
    pub async fn converged(&self) {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        while let Some(difference) = self.difference_after_events().await {
            assert!(Instant::now() < deadline, "{self:?} did not converge: {difference}");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn difference_after_events(&self) -> Option<String> {
        if let Some(difference) = self.difference().await {
            return Some(difference);
        }
        // Paused time advances only when the tasks that read watches are idle. A row may expire meanwhile.
        sleep(MAX_DELAY + TICK).await;
        self.difference().await
    }

    async fn difference(&self) -> Option<String> {
        let mut views = Vec::new();
        for host in &self.hosts {
            let view = host.db.call(|driver| View::of(&driver.node));
            views.push((&host.db, if host.process.is_paused() { None } else { view.await.ok() }));
        }
        for (db, view) in &views {
            let Some(view) = view else { continue };
            if let Some(network) = &view.replacing {
                return Some(format!("{} has rows from before a restart in {network}", db.name()));
            }
            let mut former = view
                .states
                .iter()
                .filter(|(id, _)| self.hosts.iter().all(|host| host.db.id() != **id));
            if let Some((id, _)) = former.find(|(_, state)| !is_gone(**state)) {
                return Some(format!("{} has not detected that {id} was replaced", db.name()));
            }
            for (peer, peer_view) in &views {
                let (here, there) = (db.local_addr(), peer.local_addr());
                let peer_view = peer_view.as_ref().filter(|_| !self.network.separates(here, there));
                let is_cut =
                    !self.network.connects(here, there) || !self.network.connects(there, here);
                if peer_view.is_some() && is_cut {
                    continue;
                }
                if let Some(difference) = view.difference(peer, peer_view) {
                    return Some(format!("{} {difference}", db.name()));
                }
            }
        }
        None
    }
}

impl View {
    fn of(node: &Node) -> Self {
        let networks: BTreeMap<_, _> =
            node.networks().into_iter().map(|info| (info.name.clone(), info)).collect();
        let replacing = networks.keys().find(|name| node.has_rows_to_replace(name)).cloned();
        Self { states: node.states().collect(), networks, replacing }
    }

    /// Compares this view with that of `peer`, which is `None` if the peer is stopped or unreachable.
    fn difference(&self, peer: &NetDb, peer_view: Option<&Self>) -> Option<String> {
        let name = peer.name();
        match (self.states.get(&peer.id()), peer_view) {
            (state, None) if state.is_none_or(|state| is_gone(*state)) => None,
            (_, None) => Some(format!("has not detected that {name} is gone")),
            (Some(MemberState::Alive), Some(other)) => self.networks.values().find_map(|own| {
                let differs = other.networks.get(&own.name)?.hash != own.hash || !own.synced;
                differs.then(|| format!("is not in sync with {name} in network {}", own.name))
            }),
            (_, Some(_)) => Some(format!("does not list {name} as alive")),
        }
    }
}

fn is_gone(state: MemberState) -> bool {
    matches!(state, MemberState::Failed | MemberState::Left)
}
