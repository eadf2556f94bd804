//! Transfers ranges between nodes: reclaims them from hosts that are permanently down, and hands over this
//! node's ranges before it leaves.

use std::time::Duration;

use netdb::{CLUSTER_NETWORK, Lifetime, MemberInfo, MemberState, Network, NodeId, Stopped};
use netnode_plan::{
    numbers::{
        allocator::Takeover,
        ring::{Heir, TakeoverError},
    },
    records::{DEPARTING, DEPARTING_KEY},
};
use tokio::time::{Instant, sleep};

use super::{Ipam, task::departing_nodes};

/// How long a leaving node waits for other nodes to accept its address ranges. It is the timeout of `netdbctl leave`,
/// minus the time needed for the remaining steps of leaving.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum time that a leaving node stays, so that its announcement reaches the other nodes.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(300);
/// Maximum time that a leaving node keeps running to decline address ranges that other nodes have offered to it. Older
/// releases don't withdraw such offers by themselves.
const DECLINE_TIMEOUT: Duration = Duration::from_secs(2);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a node's address ranges cannot be reclaimed. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReclaimError {
    /// The node is reachable, or may soon be reachable again.
    #[error(
        "host {node} is {state}; you can reclaim address ranges only from a host that is permanently down"
    )]
    NotDown { node: NodeId, state: &'static str },
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The result of transferring a leaving node's address ranges to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Handover {
    /// The number of ranges that other nodes accepted.
    pub(crate) taken: usize,
    /// The number of ranges that no node accepted in time.
    pub(crate) left: usize,
    /// Whether any other node remains in the cluster.
    pub(crate) others: bool,
}

impl Ipam {
    /// Returns the ranges that [`Self::reclaim`] would transfer, without changing anything.
    pub(crate) async fn preview_reclaim(
        &self,
        down: &[NodeId],
    ) -> Result<Vec<Takeover>, ReclaimError> {
        self.check_down(down).await?;
        let nodes = down.to_vec();
        Ok(self.ask(move |task| task.allocator.lost_with(&nodes)).await??)
    }

    /// Chooses a new owner for every address range of the `down` nodes, which are treated as having left from now on.
    /// The new owners take the ranges over once all remaining nodes have been reachable for some time.
    pub(crate) async fn reclaim(&self, down: &[NodeId], heir: Heir) -> Result<(), ReclaimError> {
        self.check_down(down).await?;
        let nodes = down.to_vec();
        self.ask(move |task| task.allocator.reclaim(task.now(), &nodes, heir)).await??;
        Ok(self.mark_lost(down).await?)
    }

    /// The members that must be reachable before the ranges of the `lost` nodes can be taken over.
    pub(crate) async fn takeover_blockers(
        &self,
        lost: Vec<NodeId>,
    ) -> Result<Vec<NodeId>, Stopped> {
        self.ask(move |task| task.allocator.awaited_for(&lost)).await
    }

    /// Ranges that have a successor but have not been taken over yet.
    pub(crate) async fn pending_takeovers(&self) -> Result<Vec<Takeover>, Stopped> {
        self.ask(|task| task.allocator.inherited()).await
    }

    /// Fails if any node in `down` is alive, suspected or restarting, because such a node may return. The allocator's
    /// own check isn't enough, because it considers only whether a node is reachable at this moment.
    async fn check_down(&self, down: &[NodeId]) -> Result<(), ReclaimError> {
        for MemberInfo { member, state, .. } in self.db.members().await? {
            let state = match state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "not responding, but is not confirmed to be down yet",
                MemberState::Restarting => "restarting",
                MemberState::Failed | MemberState::Left => continue,
            };
            if down.contains(&member.id) {
                return Err(ReclaimError::NotDown { node: member.id, state });
            }
        }
        Ok(())
    }

    /// Stops allocating, and hands all ranges over to live nodes that are not leaving.
    pub(crate) async fn hand_over(&self) -> Result<Handover, Stopped> {
        let begun = Instant::now();
        let network = self.db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        self.announce_departure(&network).await;
        let (held, _) = self.leave().await?;
        loop {
            let (left, is_promised) = self.leave().await?;
            let others = self.remaining_members(&network).await?;
            // Give up if no reachable node could accept the ranges.
            let has_no_successor = others.iter().all(|state| *state == MemberState::Failed);
            // Stay a little longer, because other leaving nodes may have offered their ranges to this node before they
            // saw its announcement. They must be told to choose another successor.
            let passed = begun.elapsed();
            let waits = passed < ANNOUNCEMENT_DELAY || (is_promised && passed < DECLINE_TIMEOUT);
            if has_no_successor || (left == 0 && !waits) || passed >= HANDOVER_TIMEOUT {
                let (taken, others) = (held.saturating_sub(left), !others.is_empty());
                return Ok(Handover { taken, left, others });
            }
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    }

    /// Announces that this node is about to leave.
    async fn announce_departure(&self, network: &Network) {
        let Ok(table) = network.table(DEPARTING, Lifetime::Owner) else { return };
        if let Err(error) = table.upsert(DEPARTING_KEY, b"").await {
            // Continue anyway. Other leaving nodes learn that this node is leaving when they send it a request.
            tracing::warn!("failed to notify the other hosts that this host is leaving: {error}");
        }
    }

    async fn remaining_members(&self, network: &Network) -> Result<Vec<MemberState>, Stopped> {
        let (me, departing) = (self.db.id(), departing_nodes(network).await?);
        let members = self.db.members().await?.into_iter();
        let others = members.filter(|info| {
            let node = info.member.id;
            node != me && info.state != MemberState::Left && !departing.contains(&node)
        });
        Ok(others.map(|info| info.state).collect())
    }

    /// Advances the transfer of this node's address ranges to other nodes. Returns the number of ranges that it still
    /// owns, and whether other nodes have outstanding offers of ranges to this node.
    async fn leave(&self) -> Result<(usize, bool), Stopped> {
        self.ask(|task| {
            let left = task.allocator.leave(task.now());
            (left, task.allocator.is_promised_ranges())
        })
        .await
    }
}
