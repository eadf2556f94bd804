//! Ending a node: for a restart, with its host, or for good.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{identity::Name, time::Now};

use super::{Farewell, Node, Phase, io::CLUSTER_NETWORK, timers::Timer};
use crate::records::{self, NodeStatus};

/// How long the farewell may take to reach the peers before the node leaves anyway.
pub(super) const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);

impl Node {
    /// Tells the peers how this node ends. Drain the outputs, wait (within a bound) until
    /// [`is_drained`](Self::is_drained), then stop calling.
    pub fn farewell(&mut self, now: Now, how: Farewell) {
        if self.is_starting() || self.is_leaving() {
            return;
        }
        let status = match how {
            Farewell::Restarting => NodeStatus::Restarting,
            Farewell::ShuttingDown => NodeStatus::ShuttingDown,
            Farewell::Leaving => NodeStatus::Left,
        };
        match how {
            Farewell::Restarting => {}
            Farewell::ShuttingDown => self.withdraw_rows(now),
            // Ends the admission first: peers then drop all rows of this node as "left the cluster". If
            // its attachments went first, watchers would be told that it only left its networks.
            Farewell::Leaving => self.give_up_admission(now),
        }
        self.publish_self(now, status);
        // The list of peers may have changed a moment ago.
        self.save_peers();
        if how == Farewell::Leaving {
            self.disk.remove_cluster();
        }
        self.flush_outbox(now);
        // Peers ignore a member that has left, so it leaves the membership only after the farewell has
        // arrived.
        let departs = (how != Farewell::Restarting).then(|| now.mono + FAREWELL_TIMEOUT);
        self.phase = Phase::Leaving { departs };
        self.timers.set(now.mono + FAREWELL_TIMEOUT, Timer::Depart);
    }

    /// Whether the farewell is complete: every frame was confirmed or given up.
    pub fn is_drained(&self) -> bool {
        self.phase == Phase::Leaving { departs: None } && self.is_silent()
    }

    fn is_silent(&self) -> bool {
        self.presences.iter().all(|(node, _)| self.gossip.queued(*node) == 0)
    }

    /// Leaves the membership once the farewell was confirmed, or when its time is over.
    pub(super) fn depart(&mut self, now: Now) {
        let Phase::Leaving { departs: Some(at) } = self.phase else { return };
        if now.mono >= at || self.is_silent() {
            self.phase = Phase::Leaving { departs: None };
            self.gossip.leave(now);
        }
    }

    /// Withdraws this node's attachments, so that its rows leave every view. The next start uses new
    /// attachment numbers: a peer that missed the farewell can't bring the old rows back then.
    fn withdraw_rows(&mut self, now: Now) {
        let names: Vec<Arc<Name>> = self.networks.keys().cloned().collect();
        for name in names.iter().filter(|name| name.as_str() != CLUSTER_NETWORK) {
            self.write_record(now, records::ATTACHMENTS, name.as_str().as_bytes(), None);
            if let Some(attachment) = self.own_attachments.get_mut(&**name) {
                attachment.number += 1;
                self.disk.put_attachment(name, *attachment);
            }
        }
    }

    /// Applies new timings and limits.
    pub fn reconfigure(&mut self, now: Now, config: crate::config::Config) {
        let names: Vec<Arc<Name>> = self.networks.keys().cloned().collect();
        for network in self.networks.values_mut() {
            network.replica.reconfigure(config.tombstone_life, config.max_tombstones);
        }
        let before = core::mem::replace(&mut self.config, config);
        if before.give_up_after != self.config.give_up_after && self.phase == Phase::Running {
            self.publish_lease(now);
        }
        for name in &names {
            self.schedule_purge(name);
        }
        self.timers.set(now.mono, Timer::Keys);
    }
}
