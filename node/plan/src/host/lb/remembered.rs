//! Backends of other nodes from before a start: the kernel has them, and no row names them until those nodes are heard.
//!
//! Must never speak for a backend of this node, nor for one that a row describes.

use alloc::collections::{BTreeMap, BTreeSet};
use core::net::IpAddr;

use super::Kept;
use crate::records::Backend;

/// The backends of a network's virtual addresses, as a packet filter had them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// By virtual address: the number of slots of each backend.
    slots: BTreeMap<IpAddr, BTreeMap<IpAddr, usize>>,
    /// Addresses of this node's endpoints: it knows itself whether they serve.
    own: BTreeSet<IpAddr>,
    /// Their nodes don't answer.
    failed: bool,
}

impl Remembered {
    /// From virtual addresses, each with the backends of its slots. `own` are addresses of this node's endpoints from
    /// before the start, those that have ended among them.
    pub fn new(slots: impl IntoIterator<Item = (IpAddr, IpAddr)>, own: BTreeSet<IpAddr>) -> Self {
        let mut all: BTreeMap<IpAddr, BTreeMap<IpAddr, usize>> = BTreeMap::new();
        for (vip, to) in slots {
            *all.entry(vip).or_default().entry(to).or_default() += 1;
        }
        Self { slots: all, own, failed: false }
    }

    /// Whether there is any backend of another node.
    pub fn is_empty(&self) -> bool {
        self.slots.values().flat_map(BTreeMap::keys).all(|to| self.own.contains(to))
    }

    /// Their nodes don't answer: they get no new connections, as those of all nodes that failed.
    pub(super) fn fail(&mut self) {
        self.failed = true;
    }

    /// Adds the backends of a virtual address that no row describes, with the share that they had. If the client `stays_here`,
    /// they only keep what they have.
    pub(super) fn add(
        &self,
        (vip, stays_here): (IpAddr, bool),
        is_described: impl Fn(&IpAddr) -> bool,
        weights: &mut BTreeMap<IpAddr, u16>,
        keeps: &mut BTreeMap<IpAddr, Kept>,
    ) {
        let Some(slots) = self.slots.get(&vip) else { return };
        // The weight of one slot, taken from a backend whose weight is known.
        let known = slots.iter().find_map(|(to, count)| {
            Some(usize::from(*weights.get(to)?).checked_div(*count)?.max(1))
        });
        let unit = known.unwrap_or_else(|| usize::from(Backend::DEFAULT_WEIGHT));
        for (to, count) in slots {
            if self.own.contains(to) || is_described(to) {
                continue;
            }
            keeps.insert(*to, if self.failed { Kept::Connections } else { Kept::All });
            if !self.failed && !stays_here {
                let weight = u16::try_from(count.saturating_mul(unit)).unwrap_or(u16::MAX);
                weights.insert(*to, weight);
            }
        }
    }
}
