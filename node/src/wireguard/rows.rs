//! Watches the `wireguard` table and the member list, and publishes a combined view for the other WireGuard
//! tasks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt;
use netdb::{Event, EventKind, EventsError, MemberState, NetDb, NodeId, Stopped, Table, Watch};
use netnode_plan::wireguard::{Directory, SWITCH_KEY};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::store::Stored;
use crate::Failure;

/// The member poll interval while a row belongs to a non-member. Polling is needed because an admission
/// causes no event.
const AGAIN: Duration = Duration::from_millis(500);
/// The normal member poll interval.
const PERIOD: Duration = Duration::from_secs(30);
/// How long a node's row may precede its admission.
const AHEAD: Duration = Duration::from_mins(1);
/// The time after which a non-member's row is deleted.
const STALE: Duration = Duration::from_mins(10);
/// Changes within this time are handled as one batch.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// A snapshot of the cluster's WireGuard state.
#[derive(Clone, Debug)]
pub(super) struct ClusterView {
    /// The announcements, this node's included.
    pub(super) directory: Directory,
    /// The admitted nodes. Updated only while there are announcements.
    pub(super) members: BTreeMap<NodeId, MemberState>,
    /// Whether WireGuard is switched on, or `None` if the switch row does not exist.
    pub(super) switch: Option<bool>,
    /// The current value of this node's row.
    pub(super) own_row: Option<Arc<[u8]>>,
}

struct Follower {
    db: NetDb,
    table: Table,
    known: ClusterView,
    /// The non-members that have a row, each with the time when it was first seen.
    strangers: BTreeMap<NodeId, Instant>,
}

/// Spawns the task. The initial view already contains all locally stored rows.
pub(super) async fn start(
    db: &NetDb,
    table: &Table,
    stored: &Stored,
) -> Result<watch::Receiver<Arc<ClusterView>>, Failure> {
    let mut directory = Directory::new(db.cluster());
    for row in &stored.rows {
        // Ignore announcements from another cluster, which a copied file may contain.
        let _ = directory.insert(&row.0);
    }
    let known = ClusterView { directory, members: BTreeMap::new(), switch: None, own_row: None };
    let mut follower =
        Follower { db: db.clone(), table: table.clone(), known, strangers: BTreeMap::new() };
    let mut rows = table.watch().await.map_err(Failure::new)?;
    while let Some(event) =
        rows.next().await.filter(|event| !matches!(event.kind, EventKind::SnapshotEnd))
    {
        follower.handle_row(&event);
    }
    follower.look().await.map_err(Failure::new)?;
    let (tell, told) = watch::channel(Arc::new(follower.known.clone()));
    tokio::spawn(follower.run(rows, tell));
    Ok(told)
}

impl Follower {
    async fn run(mut self, mut rows: Watch, tell: watch::Sender<Arc<ClusterView>>) -> Option<()> {
        let mut events = self.db.events().await.ok()?;
        loop {
            let is_new = |since: &Instant| since.elapsed() < AHEAD;
            let pause = if self.strangers.values().any(is_new) { AGAIN } else { PERIOD };
            tokio::select! {
                row = rows.next() => self.handle_row(&row?),
                event = events.next(), if self.is_used() => {
                    if let Err(EventsError::Stopped(_)) = event {
                        return None;
                    }
                }
                () = sleep(pause), if self.is_used() => {}
            }
            sleep(DEBOUNCE).await;
            while let Some(row) = rows.next().now_or_never() {
                self.handle_row(&row?);
            }
            while let Some(Ok(_)) = events.next().now_or_never() {}
            self.look().await.ok()?;
            tell.send_replace(Arc::new(self.known.clone()));
        }
    }

    fn is_used(&self) -> bool {
        self.known.directory.iter().next().is_some()
    }

    fn handle_row(&mut self, event: &Event) {
        let Some(key) = event.kind.entry().map(|entry| &*entry.row.key) else { return };
        let value = event.kind.standing().and_then(|standing| standing.value.as_deref());
        if key == SWITCH_KEY {
            self.known.switch = value.map(|value| value != [0]);
            return;
        }
        if key == self.db.id().0 {
            self.known.own_row = value.map(Arc::from);
        }
        if let Some(Err(error)) = value.map(|value| self.known.directory.insert(value)) {
            tracing::warn!("ignoring an invalid row in the wireguard table: {error}");
        }
    }

    /// Refreshes the member list, and deletes stale rows of non-members.
    async fn look(&mut self) -> Result<(), Stopped> {
        if !self.is_used() {
            return Ok(());
        }
        let (roster, members) = (self.db.roster().await?, self.db.members().await?);
        let states: BTreeMap<_, _> =
            members.iter().map(|info| (info.member.id, info.state)).collect();
        let admitted = roster.nodes.iter().filter(|(_, entry)| !entry.has_left);
        let state = |node| states.get(node).copied().unwrap_or(MemberState::Failed);
        self.known.members = admitted.map(|(node, _)| (*node, state(node))).collect();
        let ClusterView { directory, members, .. } = &mut self.known;
        let strangers =
            directory.iter().map(|(node, _)| node).filter(|node| !members.contains_key(node));
        let since = |node| (node, self.strangers.get(&node).copied().unwrap_or_else(Instant::now));
        self.strangers = strangers.map(since).collect();
        let is_first = members.iter().find(|(_, state)| **state == MemberState::Alive);
        let is_first = is_first.is_some_and(|(node, _)| *node == self.db.id());
        for (node, _) in self.strangers.iter().filter(|(_, since)| since.elapsed() > STALE) {
            directory.remove(*node);
            if is_first {
                let (table, key) = (self.table.clone(), node.0);
                // Delete in the background to avoid waiting for the disk. The row may already be gone.
                tokio::spawn(async move { drop(table.delete(key).await) });
            }
        }
        Ok(())
    }
}
