//! Ranges that go to other nodes: those of hosts that are down for good, and this node's own before it
//! leaves.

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

use super::{Ipam, task::departing};

/// How long a node that leaves waits for others to take its ranges: as long as its client waits, less the time that
/// leaving itself takes.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long it stays at least, if others are there: by then they have heard that it leaves.
const HEARD: Duration = Duration::from_millis(300);
/// How long it stays at most to decline ranges that it is promised. Older releases don't take them back.
const DECLINED: Duration = Duration::from_secs(2);
/// How often it looks whether they have.
const LOOK: Duration = Duration::from_millis(50);

/// The reason why ranges are not taken over. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReclaimError {
    /// The node answers, or may answer in a moment.
    #[error(
        "host {node} is {state}; you can reclaim address ranges only from a host that is permanently down"
    )]
    NotDown { node: NodeId, state: &'static str },
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The result of handing over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Handover {
    /// Ranges that others took.
    pub(crate) taken: usize,
    /// Ranges that no node took in time.
    pub(crate) left: usize,
    /// Whether there is another node in the cluster at all.
    pub(crate) others: bool,
}

impl Ipam {
    /// What would be taken over if these nodes were called down for good.
    pub(crate) async fn lost_with(&self, down: &[NodeId]) -> Result<Vec<Takeover>, ReclaimError> {
        self.check_down(down).await?;
        let nodes = down.to_vec();
        Ok(self.ask(move |task| task.allocator.lost_with(&nodes)).await??)
    }

    /// Names heirs for all ranges of these nodes, which are down for good. The heirs take them once all other nodes
    /// have been here for a while. From now on the lost nodes count as nodes that left.
    pub(crate) async fn reclaim(&self, down: &[NodeId], heir: Heir) -> Result<(), ReclaimError> {
        self.check_down(down).await?;
        let nodes = down.to_vec();
        self.ask(move |task| task.allocator.reclaim(task.now(), &nodes, heir)).await??;
        Ok(self.call_lost(down).await?)
    }

    /// The members that heirs of these nodes wait for.
    pub(crate) async fn awaited_for(&self, lost: Vec<NodeId>) -> Result<Vec<NodeId>, Stopped> {
        self.ask(move |task| task.allocator.awaited_for(&lost)).await
    }

    /// Ranges that wait for their heirs.
    pub(crate) async fn inherited(&self) -> Result<Vec<Takeover>, Stopped> {
        self.ask(|task| task.allocator.inherited()).await
    }

    /// A ring only looks whether a node answers now; one that restarts or is late comes back.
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

    /// Gives nothing more, and hands all ranges over to live nodes that stay.
    pub(crate) async fn hand_over(&self) -> Result<Handover, Stopped> {
        let begun = Instant::now();
        let network = self.db.network(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        self.announce(&network).await;
        let (held, _) = self.leave().await?;
        loop {
            let (left, is_promised) = self.leave().await?;
            let others = self.others_that_stay(&network).await?;
            // No node is here that could take them.
            let hopeless = others.iter().all(|state| *state == MemberState::Failed);
            // Nodes that had not heard yet may have chosen this one for theirs, and have to choose another.
            let passed = begun.elapsed();
            let waits = passed < HEARD || (is_promised && passed < DECLINED);
            if hopeless || (left == 0 && !waits) || passed >= PATIENCE {
                let (taken, others) = (held.saturating_sub(left), !others.is_empty());
                return Ok(Handover { taken, left, others });
            }
            sleep(LOOK).await;
        }
    }

    /// Tells the others that this node is about to leave.
    async fn announce(&self, network: &Network) {
        let Ok(table) = network.table(DEPARTING, Lifetime::Owner) else { return };
        if let Err(error) = table.upsert(DEPARTING_KEY, b"").await {
            // Then others that leave as well hear it when they ask.
            tracing::warn!("failed to notify the other hosts that this host is leaving: {error}");
        }
    }

    async fn others_that_stay(&self, network: &Network) -> Result<Vec<MemberState>, Stopped> {
        let (me, departing) = (self.db.id(), departing(network).await?);
        let members = self.db.members().await?.into_iter();
        let others = members.filter(|info| {
            let node = info.member.id;
            node != me && info.state != MemberState::Left && !departing.contains(&node)
        });
        Ok(others.map(|info| info.state).collect())
    }

    /// How many ranges this node still has, and whether others promise it some.
    async fn leave(&self) -> Result<(usize, bool), Stopped> {
        self.ask(|task| {
            let left = task.allocator.leave(task.now());
            (left, task.allocator.is_promised_ranges())
        })
        .await
    }
}
