//! Remote backends recovered from the kernel after a restart. They stay in use until the rows of their nodes
//! arrive.
//!
//! Recovered state must never override a local backend, or a backend that has a row.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::IpAddr;

use super::Kept;
use crate::records::Backend;

/// The backends of a network's virtual addresses, as read from the packet filter at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// The slot count of each backend, by virtual address. It is 0 if the backend only has open connections.
    slots: BTreeMap<IpAddr, BTreeMap<IpAddr, usize>>,
    /// The backend of each slot, by virtual address. It is cleared once the first rows have arrived or are overdue.
    order: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// The remote backends whose rows have not arrived. The current state of all other backends is known.
    awaited: BTreeSet<IpAddr>,
}

impl Remembered {
    /// Takes one (virtual address, backend) pair per slot, in the order of the slots, and the pairs that have TCP
    /// connections. A backend that is draining, unhealthy or on a failed node has connections but no slot. `own` holds the
    /// addresses of local endpoints before the restart, including those that have since terminated.
    pub fn new(
        slots: impl IntoIterator<Item = (IpAddr, IpAddr)>,
        connected: impl IntoIterator<Item = (IpAddr, IpAddr)>,
        own: &BTreeSet<IpAddr>,
    ) -> Self {
        let mut all: BTreeMap<IpAddr, BTreeMap<IpAddr, usize>> = BTreeMap::new();
        let mut order: BTreeMap<IpAddr, Vec<IpAddr>> = BTreeMap::new();
        for (vip, to) in slots {
            order.entry(vip).or_default().push(to);
            *all.entry(vip).or_default().entry(to).or_default() += 1;
        }
        for (vip, to) in connected {
            all.entry(vip).or_default().entry(to).or_default();
        }
        let remote = all.values().flat_map(BTreeMap::keys).filter(|to| !own.contains(to));
        Self { awaited: remote.copied().collect(), slots: all, order }
    }

    /// Whether nothing was recovered. Discarded backends count, because their services may not be rebalanced yet.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The kernel's slots of a virtual address, while the first rows are arriving. Each backend must get these slots back,
    /// whichever row arrives first, or a restart would rewrite them in every container.
    pub(super) fn slots_of(&self, vip: IpAddr) -> Option<&[IpAddr]> {
        self.order.get(&vip).map(Vec::as_slice)
    }

    /// Discards a backend whose row has arrived, so that the removal of that row ends its connections.
    pub(super) fn discard(&mut self, backend: IpAddr) {
        self.awaited.remove(&backend);
    }

    /// Discards the backends that still get new connections.
    pub(super) fn discard_serving(&mut self) {
        self.order.clear();
        for (backend, _) in self.slots.values().flatten().filter(|(_, count)| **count > 0) {
            self.awaited.remove(backend);
        }
    }

    /// Treats the backends' nodes as failed, so that they get no new connections.
    pub(super) fn mark_failed(&mut self) {
        self.order.clear();
        self.slots.values_mut().flat_map(BTreeMap::values_mut).for_each(|count| *count = 0);
    }

    /// Adds to `weights` and `keeps` the backends of `vip` that were recovered from the kernel and whose rows have not
    /// arrived yet. Each gets its previous share of new connections. If `is_local_only` is set, they keep their
    /// existing flows but get no new connections.
    pub(super) fn add_backends(
        &self,
        (vip, is_local_only): (IpAddr, bool),
        weights: &mut BTreeMap<IpAddr, u16>,
        keeps: &mut BTreeMap<IpAddr, Kept>,
    ) {
        let Some(slots) = self.slots.get(&vip) else { return };
        // The kernel stores only slot counts. To convert them to weights, compute the weight per slot from any backend
        // whose current weight is known.
        let known = slots.iter().find_map(|(to, count)| {
            Some(usize::from(*weights.get(to)?).checked_div(*count)?.max(1))
        });
        let unit = known.unwrap_or_else(|| usize::from(Backend::DEFAULT_WEIGHT));
        for (to, count) in slots.iter().filter(|(to, _)| self.awaited.contains(to)) {
            let is_serving = *count > 0;
            keeps.insert(*to, if is_serving { Kept::All } else { Kept::Connections });
            if is_serving && !is_local_only {
                let weight = u16::try_from(count.saturating_mul(unit)).unwrap_or(u16::MAX);
                weights.insert(*to, weight);
            }
        }
    }
}
