//! Transfers the ranges of a reinstalled host to its new node. `netnode join --replace` records the old node
//! in a file, so that the takeover continues across restarts.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use netdb::{MemberInfo, NetDb, NodeId, Stopped};
use netnode_api::doctor::Cause;
use netnode_plan::numbers::ring::{Heir, TakeoverError};
use tokio::time::sleep;

use super::{Ipam, ReclaimError};
use crate::runtime::{
    state_dir::StateEntry,
    {fallbacks::Fallback, state_file::remove_file, tasks},
};

const TAKE_OVER: Fallback = Fallback::note(
    Cause::Down,
    "take over the address ranges of a replaced host",
    "netnode keeps trying",
);

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The takeover counts as complete only after this many consecutive polls find no address ranges left on the old node.
/// One poll is not enough, because networks and their ranges are replicated gradually after startup.
const REQUIRED_IDLE_POLLS: u32 = 5;

/// Records which node this node replaces.
pub(crate) fn record(state_dir: &Path, old: &str) -> io::Result<()> {
    let mut file = fs::File::create(state_dir.join(StateEntry::Replaces))?;
    file.write_all(old.as_bytes())?;
    file.sync_all()?;
    fs::File::open(state_dir)?.sync_all()
}

/// Deletes the file that names the node to replace, in case it is left over from another cluster or an interrupted
/// join.
pub(crate) fn clear(state_dir: &Path) -> io::Result<()> {
    remove_file(&state_dir.join(StateEntry::Replaces))?;
    fs::File::open(state_dir)?.sync_all()
}

/// Resumes the recorded takeover, if any, in the background.
pub(crate) fn resume(db: &NetDb, ipam: &Ipam, state_dir: &Path) {
    let path = state_dir.join(StateEntry::Replaces);
    if let Ok(old) = fs::read_to_string(&path) {
        let task = Replacement { db: db.clone(), ipam: ipam.clone(), path, node: None };
        tasks::restartable("the takeover of address ranges", (task, old), |(it, old)| {
            Box::pin(it.run(old.trim()))
        });
    }
}

struct Replacement {
    db: NetDb,
    ipam: Ipam,
    path: PathBuf,
    /// The ID of the old node. It is cached because the node may leave the member list before the takeover
    /// completes.
    node: Option<NodeId>,
}

impl Replacement {
    /// Runs until all address ranges of the node `old` have been taken over, or this node stops.
    async fn run(&mut self, old: &str) {
        let mut idle_polls = 0;
        loop {
            match self.step(old).await {
                Ok(found_nothing) => idle_polls = if found_nothing { idle_polls + 1 } else { 0 },
                Err(Stopped) => return,
            }
            if idle_polls >= REQUIRED_IDLE_POLLS {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        if let Some(node) = self.node
            && self.ipam.mark_lost(&[node]).await.is_err()
        {
            return;
        }
        tracing::info!(%old, "finished taking over the address ranges of the replaced host");
        if let Err(error) = fs::remove_file(&self.path) {
            // A leftover file is harmless, because the next start finds no ranges to take over.
            tracing::warn!("failed to remove {}: {error}", self.path.display());
        }
    }

    /// Advances the takeover, and returns whether no known ranges remain.
    async fn step(&mut self, old: &str) -> Result<bool, Stopped> {
        let node = match self.find(old).await? {
            Ok(node) => *self.node.insert(node),
            Err(why) => {
                TAKE_OVER.fail(format!("{old}: {why}"));
                return Ok(false);
            }
        };
        let lost = match self.ipam.preview_reclaim(&[node]).await {
            // Shortly after startup, this node has not synchronised with the cluster yet. That is not a failure, so
            // just try again at the next poll.
            Err(ReclaimError::Takeover(TakeoverError::NotSynced)) => return Ok(false),
            Err(ReclaimError::Stopped(stopped)) => return Err(stopped),
            previewed => TAKE_OVER.check(previewed.map_err(|error| format!("{old}: {error}"))),
        };
        let Some(lost) = lost else { return Ok(false) };
        if !lost.is_empty() {
            // Ignore a refusal here. The next poll calls `preview_reclaim`, which reports the same error.
            let _ = self.ipam.reclaim(&[node], Heir::Me).await;
            tracing::info!("taking over {} address ranges from host {old}", lost.len());
            return Ok(false);
        }
        Ok(!self.ipam.pending_takeovers().await?.iter().any(|range| range.from == node))
    }

    /// Finds the old node among the members, or else among the lost nodes.
    async fn find(&self, old: &str) -> Result<Result<NodeId, String>, Stopped> {
        if let Some(node) = self.node {
            return Ok(Ok(node));
        }
        let found = find(&self.db.members().await?, self.db.id(), old);
        if found.is_ok() {
            return Ok(found);
        }
        let lost = self.ipam.lost.borrow();
        let mut lost = lost.iter().filter(|(_, name)| *name == old).map(|(node, _)| *node);
        let forgotten = lost.next().filter(|_| lost.next().is_none());
        Ok(forgotten.map_or(found, Ok))
    }
}

/// Finds a node by ID, name or ID prefix. The search skips `me`, because the new node may have the old node's
/// name.
fn find(members: &[MemberInfo], me: NodeId, text: &str) -> Result<NodeId, String> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    let others = || members.iter().filter(|info| info.member.id != me);
    let named = others().filter(|info| info.name.as_ref().is_some_and(|n| n.as_str() == text));
    let mut found: Vec<NodeId> = named.map(|info| info.member.id).collect();
    if found.is_empty() && !text.is_empty() {
        let starts = others().filter(|info| info.member.id.to_string().starts_with(text));
        found = starts.map(|info| info.member.id).collect();
    }
    match found.as_slice() {
        [only] => Ok(*only),
        [] => Err("no other host has that name or ID".to_owned()),
        several => Err(format!("{} hosts match; specify the full host ID", several.len())),
    }
}
