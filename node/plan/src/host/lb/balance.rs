//! The virtual addresses of one network, and the backends of each. Copies are cheap, and quickly compared.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{fmt, net::IpAddr};

use super::slots;
use crate::{cow_map::CowMap, records::Family};

/// The backends of one virtual address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    slots: Vec<IpAddr>,
    keeps: BTreeMap<IpAddr, Kept>,
}

/// Which of a backend's existing flows are kept in conntrack, and so continue to reach that backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kept {
    /// Only TCP connections are kept, because the unresponsive backend may recover. UDP flows are flushed, because they
    /// would otherwise keep going to that backend indefinitely.
    Connections,
    /// All flows.
    All,
}

impl Spread {
    /// Distributes the load balancing slots among the backends in proportion to their weights. Each backend keeps as
    /// many of its slots from `before` as its weight allows. `keeps` says which existing flows of each backend stay in
    /// conntrack.
    pub fn new(
        before: &[IpAddr],
        weights: &BTreeMap<IpAddr, u16>,
        keeps: BTreeMap<IpAddr, Kept>,
    ) -> Self {
        let weights = weights.iter().map(|(at, weight)| (*at, usize::from(*weight))).collect();
        Self { slots: slots::assign(before, slots::counts(&weights)), keeps }
    }

    /// The backend of each slot. A new connection goes to a random slot; without any it is refused.
    pub fn slots(&self) -> &[IpAddr] {
        &self.slots
    }

    /// The number of slots of a backend.
    pub fn count(&self, to: IpAddr) -> usize {
        self.slots.iter().filter(|slot| **slot == to).count()
    }

    /// Whether an existing connection or datagram flow to a backend is preserved.
    pub fn keeps(&self, to: IpAddr, is_connection: bool) -> bool {
        match self.keeps.get(&to) {
            Some(Kept::All) => true,
            Some(Kept::Connections) => is_connection,
            None => false,
        }
    }

    /// Whether the change from `before` requires a conntrack flush, because some backend keeps fewer of its existing
    /// flows.
    fn ends_of(&self, before: &Self) -> bool {
        before.keeps.iter().any(|(at, kept)| self.keeps.get(at).is_none_or(|now| now < kept))
    }
}

/// The virtual addresses of a network, with their backends.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Balance {
    spreads: CowMap<IpAddr, Spread>,
    /// For each address family and number of backend slots, how many virtual addresses have that number of slots. An
    /// address without backends has 0 slots.
    tiers: BTreeMap<(Family, usize), usize>,
}

impl fmt::Debug for Balance {
    /// Prints only the count, because there may be thousands of addresses.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Balance({} addresses)", self.len())
    }
}

/// A changed virtual address, with its old and new backends.
pub type Moved<'a> = (IpAddr, Option<&'a Spread>, Option<&'a Spread>);

impl Balance {
    /// Whether there is no virtual address.
    pub fn is_empty(&self) -> bool {
        self.tiers.is_empty()
    }

    /// The number of virtual addresses.
    pub fn len(&self) -> usize {
        self.tiers.values().sum()
    }

    /// The backends of an address.
    pub fn get(&self, address: IpAddr) -> Option<&Spread> {
        self.spreads.get(&address)
    }

    /// All addresses, with their backends.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &Spread)> {
        self.spreads.iter().map(|(address, spread)| (*address, spread))
    }

    /// Returns the distinct numbers of backend slots that the virtual addresses have, per address family, excluding 0.
    pub fn tiers(&self) -> impl Iterator<Item = (Family, usize)> {
        self.tiers.keys().copied().filter(|(_, slots)| *slots > 0)
    }

    /// Sets the backends of an address, or removes the address if `spread` is `None`.
    pub fn put(&mut self, address: IpAddr, spread: Option<Spread>) {
        let before = self.get(address);
        if before == spread.as_ref() {
            return;
        }
        let tier = |spread: &Spread| (Family::of(address), spread.slots.len());
        if let Some(tier) = before.map(&tier)
            && let Some(count) = self.tiers.get_mut(&tier)
        {
            *count -= 1;
            if *count == 0 {
                self.tiers.remove(&tier);
            }
        }
        match spread {
            Some(spread) => {
                *self.tiers.entry(tier(&spread)).or_default() += 1;
                self.spreads.insert(address, spread);
            }
            None => drop(self.spreads.remove(&address)),
        }
    }

    /// The addresses whose backends have changed since `before`.
    pub fn moved<'a>(&'a self, before: &'a Self) -> Vec<Moved<'a>> {
        let changes = self.spreads.differences(&before.spreads).into_iter();
        changes.map(|(address, old, new)| (*address, old, new)).collect()
    }

    /// Whether the change from `before` requires a conntrack flush, because a backend was removed or an
    /// address was added or removed.
    pub fn ends_of(&self, before: &Self) -> bool {
        self.moved(before).iter().any(|(_, old, new)| match (old, new) {
            (Some(old), Some(new)) => new.ends_of(old),
            (old, new) => old.is_some() != new.is_some(),
        })
    }

    /// The addresses that were removed since `before`.
    pub fn gone_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = IpAddr> {
        let gone = self.moved(before).into_iter().filter(|(_, _, new)| new.is_none());
        gone.map(|(address, ..)| address)
    }

    /// Whether an existing flow from `address` to the backend `to` is preserved. Always true if `address` is
    /// not balanced here.
    pub fn keeps(&self, address: IpAddr, to: IpAddr, is_connection: bool) -> bool {
        self.get(address).is_none_or(|spread| spread.keeps(to, is_connection))
    }
}
