//! Tracks *lost* nodes, which an administrator has declared permanently down. While unreachable, they are
//! treated as having left, so no node waits for them.
//!
//! A reachable node must never count as lost. A node that returns deletes its own row.

use std::collections::BTreeMap;

use netdb::{MemberInfo, MemberState, NetDb, NodeId, Stopped, Table, Watch};
use netnode_api::doctor::Cause;
use netnode_plan::records::LOST;
use tokio::sync::watch;

use super::{Ipam, StartError};
use crate::{
    cluster::tables::{cluster_table, text_by_node},
    runtime::{fallbacks::Fallback, tasks},
};

const MARK: Fallback = Fallback::note(
    Cause::Down,
    "mark a host as permanently down",
    "the other hosts keep waiting for it. Run `netdbctl ipam reclaim` again",
);

/// The IDs and last known names of the nodes that were declared permanently down.
pub(super) type LostNodes = BTreeMap<NodeId, String>;

/// Spawns a task that tracks which nodes are declared permanently down.
pub(super) async fn follow(db: &NetDb) -> Result<watch::Receiver<LostNodes>, StartError> {
    let table = cluster_table(db, LOST).await?;
    let (rows, (sender, lost)) = (table.watch().await?, watch::channel(read(&table).await?));
    let known = lost.borrow().keys().copied().collect();
    db.set_lost(known).await?;
    tasks::restartable(
        "the lost host monitor",
        (db.clone(), table, rows, sender),
        |(db, table, rows, sender)| Box::pin(track(db, table, rows, sender)),
    );
    Ok(lost)
}

impl Ipam {
    /// Declares `nodes` permanently down, except for nodes that have returned or left.
    pub(super) async fn mark_lost(&self, nodes: &[NodeId]) -> Result<(), Stopped> {
        let table = cluster_table(&self.db, LOST).await?;
        let roster = self.db.roster().await?;
        // Delete the rows of nodes that are no longer in the roster, so that they do not accumulate.
        for node in read(&table).await?.keys().filter(|node| !roster.nodes.contains_key(node)) {
            // The next call tries again.
            let _ = table.delete(node.0).await;
        }
        // A node that joined but never ran appears only in the admission records.
        let mut down: BTreeMap<_, _> = self.db.admitted().await?.into_iter().collect();
        for MemberInfo { member, name, state, .. } in self.db.members().await? {
            match name.filter(|_| state == MemberState::Failed) {
                Some(name) => down.insert(member.id, name),
                // Only failed members are marked as permanently down. A member that is running again must not be
                // marked, and a member that has left needs no mark, because no node waits for it.
                None => down.remove(&member.id),
            };
        }
        for (node, name) in down.into_iter().filter(|(node, _)| nodes.contains(node)) {
            MARK.check(table.upsert(node.0, name.as_str().as_bytes()).await);
        }
        Ok(())
    }
}

async fn read(table: &Table) -> Result<LostNodes, Stopped> {
    Ok(text_by_node(table).await?.into_iter().collect())
}

async fn track(db: &NetDb, table: &Table, rows: &mut Watch, sender: &watch::Sender<LostNodes>) {
    loop {
        let Ok(lost) = read(table).await else { return };
        if lost.contains_key(&db.id()) {
            // This node has returned, so delete its row. Otherwise it would count as permanently down the next time it
            // fails. A refused delete is retried after the next change.
            let _ = table.delete(db.id().0).await;
        }
        if db.set_lost(lost.keys().copied().collect()).await.is_err() {
            return;
        }
        sender.send_if_modified(|current| std::mem::replace(current, lost) != *current);
        if rows.next().await.is_none() {
            return;
        }
    }
}
