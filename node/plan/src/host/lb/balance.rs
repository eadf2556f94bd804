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

/// Which of the traffic that a backend has already been given stays with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kept {
    /// Connections of TCP: a backend that does not answer now may do so again. Datagrams of UDP would go to it for ever.
    Connections,
    /// All of it.
    All,
}

impl Spread {
    /// Slots by weight, and the traffic that stays where it is. A backend that had slots `before` keeps as many of them as
    /// its weight allows.
    pub fn new(
        before: Option<&Self>,
        weights: &BTreeMap<IpAddr, u16>,
        keeps: BTreeMap<IpAddr, Kept>,
    ) -> Self {
        let before = before.map(|before| before.slots.as_slice()).unwrap_or_default();
        let weights = weights.iter().map(|(at, weight)| (*at, usize::from(*weight))).collect();
        Self { slots: slots::give(before, slots::counts(&weights)), keeps }
    }

    /// The backend of each slot. A new connection goes to a random slot; without any it is refused.
    pub fn slots(&self) -> &[IpAddr] {
        &self.slots
    }

    /// The number of slots of a backend.
    pub fn count(&self, to: IpAddr) -> usize {
        self.slots.iter().filter(|slot| **slot == to).count()
    }

    /// Whether a connection, or a flow of datagrams, to a backend stays.
    pub fn keeps(&self, to: IpAddr, is_connection: bool) -> bool {
        match self.keeps.get(&to) {
            Some(Kept::All) => true,
            Some(Kept::Connections) => is_connection,
            None => false,
        }
    }

    /// Whether some traffic that stayed before must end now.
    fn ends_of(&self, before: &Self) -> bool {
        before.keeps.iter().any(|(at, kept)| self.keeps.get(at).is_none_or(|now| now < kept))
    }
}

/// The virtual addresses of a network, with their backends.
#[derive(Clone, Default)]
pub struct Balance {
    spreads: CowMap<IpAddr, Spread>,
    /// How many addresses have so many slots. With 0 of them they have no backend.
    tiers: BTreeMap<(Family, usize), usize>,
}

impl PartialEq for Balance {
    fn eq(&self, other: &Self) -> bool {
        self.tiers == other.tiers && self.moved(other).is_empty()
    }
}

impl Eq for Balance {}

impl fmt::Debug for Balance {
    /// There may be thousands.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Balance({} addresses)", self.len())
    }
}

/// An address, its backends before, and its backends now.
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

    /// The numbers of slots that there are.
    pub fn tiers(&self) -> impl Iterator<Item = (Family, usize)> {
        self.tiers.keys().copied().filter(|(_, slots)| *slots > 0)
    }

    /// Gives an address these backends; `None` removes it.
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

    /// The addresses whose backends are not as they were `before`.
    pub fn moved<'a>(&'a self, before: &'a Self) -> Vec<Moved<'a>> {
        let changes = self.spreads.differences(&before.spreads).into_iter();
        changes.map(|(address, old, new)| (*address, old, new)).collect()
    }

    /// Whether some traffic that stayed `before` must end now: that of a backend that is gone, or of an address that came
    /// or went.
    pub fn ends_of(&self, before: &Self) -> bool {
        self.moved(before).iter().any(|(_, old, new)| match (old, new) {
            (Some(old), Some(new)) => new.ends_of(old),
            (old, new) => old.is_some() != new.is_some(),
        })
    }

    /// The addresses that were there `before`, and are no more.
    pub fn gone_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = IpAddr> {
        let gone = self.moved(before).into_iter().filter(|(_, _, new)| new.is_none());
        gone.map(|(address, ..)| address)
    }

    /// Whether traffic for an address that was given to a backend stays there. That of other addresses is left alone.
    pub fn keeps(&self, address: IpAddr, to: IpAddr, is_connection: bool) -> bool {
        self.get(address).is_none_or(|spread| spread.keeps(to, is_connection))
    }
}
