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

use super::store::StoredState;
use crate::runtime::fallbacks::INVALID_ROW;
use crate::{Failure, runtime::tasks};

/// The member poll interval while a row belongs to a non-member. Polling is needed because an admission
/// causes no event.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The normal member poll interval.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How long the member list is polled quickly after the announcement of a non-member arrives, in case that node is
/// about to be admitted.
const ADMISSION_GRACE: Duration = Duration::from_mins(1);
/// The time after which a non-member's row is deleted.
const STALE_ROW_AGE: Duration = Duration::from_mins(10);
/// Changes within this time are handled as one batch.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// A snapshot of the cluster's WireGuard state.
#[derive(Clone, Debug)]
pub(super) struct ClusterView {
    /// The WireGuard announcements of all nodes, including this node.
    pub(super) directory: Directory,
    /// The admitted nodes. Updated only while there are announcements.
    pub(super) members: BTreeMap<NodeId, MemberState>,
    /// The cluster-wide WireGuard on/off setting, or `None` if the table has no row for it.
    pub(super) switch: Option<bool>,
    /// The current value of this node's row.
    pub(super) own_row: Option<Arc<[u8]>>,
}

struct ViewTask {
    db: NetDb,
    table: Table,
    view: ClusterView,
    /// The non-members that have a row, each with the time when it was first seen.
    non_members: BTreeMap<NodeId, Instant>,
}

/// Spawns the task. The initial view already contains all locally stored rows.
pub(super) async fn start(
    db: &NetDb,
    table: &Table,
    stored: &StoredState,
) -> Result<watch::Receiver<Arc<ClusterView>>, Failure> {
    let mut directory = Directory::new(db.cluster());
    for row in &stored.rows {
        // Ignore announcements from another cluster, which a copied file may contain.
        let _ = directory.insert(&row.0);
    }
    let view = ClusterView { directory, members: BTreeMap::new(), switch: None, own_row: None };
    let mut task =
        ViewTask { db: db.clone(), table: table.clone(), view, non_members: BTreeMap::new() };
    let mut rows = table.watch().await.map_err(Failure::new)?;
    while let Some(event) =
        rows.next().await.filter(|event| !matches!(event.kind, EventKind::SnapshotEnd))
    {
        task.handle_row(&event);
    }
    task.refresh_members().await.map_err(Failure::new)?;
    let (sender, receiver) = watch::channel(Arc::new(task.view.clone()));
    tasks::restartable("the WireGuard table reader", (task, rows, sender), |(it, rows, sender)| {
        Box::pin(it.run(rows, sender))
    });
    Ok(receiver)
}

impl ViewTask {
    async fn run(
        &mut self,
        rows: &mut Watch,
        sender: &watch::Sender<Arc<ClusterView>>,
    ) -> Option<()> {
        let mut events = self.db.events().await.ok()?;
        loop {
            let is_new = |since: &Instant| since.elapsed() < ADMISSION_GRACE;
            let pause = if self.non_members.values().any(is_new) {
                FAST_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };
            tokio::select! {
                row = rows.next() => self.handle_row(&row?),
                event = events.next(), if self.has_announcements() => {
                    if let Err(EventsError::Stopped(_)) = event {
                        return None;
                    }
                }
                () = sleep(pause), if self.has_announcements() => {}
            }
            sleep(DEBOUNCE).await;
            while let Some(row) = rows.next().now_or_never() {
                self.handle_row(&row?);
            }
            while let Some(Ok(_)) = events.next().now_or_never() {}
            self.refresh_members().await.ok()?;
            sender.send_replace(Arc::new(self.view.clone()));
        }
    }

    fn has_announcements(&self) -> bool {
        self.view.directory.iter().next().is_some()
    }

    fn handle_row(&mut self, event: &Event) {
        let Some(key) = event.kind.entry().map(|entry| &*entry.row.key) else { return };
        let value = event.kind.standing().and_then(|standing| standing.value.as_deref());
        if key == SWITCH_KEY {
            self.view.switch = value.map(|value| value != [0]);
            return;
        }
        if key == self.db.id().0 {
            self.view.own_row = value.map(Arc::from);
        }
        if let Some(Err(error)) = value.map(|value| self.view.directory.insert(value)) {
            INVALID_ROW.fail(format!("{error} (table wireguard)"));
        }
    }

    /// Refreshes the member list, and deletes stale rows of non-members.
    async fn refresh_members(&mut self) -> Result<(), Stopped> {
        if !self.has_announcements() {
            return Ok(());
        }
        let (roster, members) = (self.db.roster().await?, self.db.members().await?);
        let states: BTreeMap<_, _> =
            members.iter().map(|info| (info.member.id, info.state)).collect();
        let admitted = roster.nodes.iter().filter(|(_, entry)| !entry.has_left);
        let state = |node| states.get(node).copied().unwrap_or(MemberState::Failed);
        self.view.members = admitted.map(|(node, _)| (*node, state(node))).collect();
        let ClusterView { directory, members, .. } = &mut self.view;
        let non_members =
            directory.iter().map(|(node, _)| node).filter(|node| !members.contains_key(node));
        let since =
            |node| (node, self.non_members.get(&node).copied().unwrap_or_else(Instant::now));
        self.non_members = non_members.map(since).collect();
        let is_first = members.iter().find(|(_, state)| **state == MemberState::Alive);
        let is_first = is_first.is_some_and(|(node, _)| *node == self.db.id());
        for (node, _) in
            self.non_members.iter().filter(|(_, since)| since.elapsed() > STALE_ROW_AGE)
        {
            directory.remove(*node);
            if is_first {
                let (table, key) = (self.table.clone(), node.0);
                // Delete in the background to avoid waiting for the disk. The row may already be gone.
                tasks::job("the removal of a stale row", async move { table.delete(key).await });
            }
        }
        Ok(())
    }
}
