//! Tracks the members with which this host may still exchange clear text while the cluster switches to WireGuard.
//!
//! A removal reaches the data plane only after an attempt to save it, so that a restart can't bring clear text back.

use std::{collections::BTreeSet, mem};

use netdb::NodeId;
use tokio::sync::watch;

/// A handle to the set. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct ClearPeers {
    wanted: watch::Sender<BTreeSet<NodeId>>,
    /// The latest value of `wanted` that the state writer has handled.
    saved: watch::Sender<BTreeSet<NodeId>>,
    /// The value in the state file.
    on_disk: watch::Sender<BTreeSet<NodeId>>,
}

impl ClearPeers {
    pub(super) fn new(stored: &BTreeSet<NodeId>) -> Self {
        let [wanted, saved, on_disk] = [(); 3].map(|()| watch::Sender::new(stored.clone()));
        Self { wanted, saved, on_disk }
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.wanted.borrow().contains(&node)
    }

    /// Allows clear text with exactly these members.
    pub(super) fn reset(&self, members: BTreeSet<NodeId>) {
        self.wanted.send_if_modified(|current| mem::replace(current, members) != *current);
    }

    /// Ends clear text with the members that fail the test.
    pub(super) fn retain(&self, keeps: impl Fn(NodeId) -> bool) {
        self.wanted.send_if_modified(|all| all.extract_if(.., |node| !keeps(*node)).count() > 0);
    }

    /// The set that the data plane must use.
    pub(super) fn applied(&self) -> BTreeSet<NodeId> {
        let saved = self.saved.borrow().clone();
        &saved | &*self.wanted.borrow()
    }

    /// Subscribes to the set that must be saved.
    pub(super) fn to_save(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.wanted.subscribe()
    }

    /// Records an attempt to save the set. A failed attempt counts too, because the other host has already stopped
    /// accepting clear text.
    pub(super) fn mark_saved(&self, saved: BTreeSet<NodeId>) {
        self.saved.send_if_modified(|current| mem::replace(current, saved) != *current);
    }

    /// Records that the state file has this set.
    pub(super) fn mark_on_disk(&self, set: BTreeSet<NodeId>) {
        self.on_disk.send_replace(set);
    }

    /// Whether all of the members would still have their old path after a restart.
    pub(super) fn survives_restart(&self) -> bool {
        self.wanted.borrow().is_subset(&self.on_disk.borrow())
    }

    /// Subscribes to the attempts that change [`Self::applied`].
    pub(super) fn saves(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.saved.subscribe()
    }
}
