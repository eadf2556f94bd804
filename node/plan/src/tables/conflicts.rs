//! Resolves conflicting claims to exclusive resources, such as names, addresses and ports, for networks and
//! services. Also resolves ID prefixes.
//!
//! The oldest claimant wins. Every node reaches the same result from the same rows, in any order and without
//! communication. A loser keeps its other claims, and the conflict identifies the winner.

use alloc::{
    collections::BTreeSet,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt;

use netdb_gossip_core::identity::Name;

use crate::cow_map::CowMap;

/// The minimum length of an ID prefix.
pub const MIN_ID_DIGITS: usize = 4;

/// A claim to an exclusive resource.
pub trait Claim: Clone {
    /// Groups the claims that may conflict with each other.
    type Key: Clone + Ord;

    /// Returns the claim's key. Only claims with equal keys can conflict.
    fn place(&self) -> Self::Key;

    /// Whether two claims with equal keys conflict. Must be symmetric.
    fn clashes(&self, other: &Self) -> bool;
}

/// A claim that conflicts with an older claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict<C, I> {
    /// The losing claim.
    pub claim: C,
    /// The claimant that holds the winning claim.
    pub with: I,
}

/// An index of all claims. A claimant has an age of type `A` and an ID of type `I`. Clones share unchanged
/// data.
#[derive(Clone, Debug)]
pub(crate) struct Claims<C: Claim, A, I> {
    /// The claims for each key, oldest claimant first.
    by_key: CowMap<C::Key, Vec<ClaimEntry<C, A, I>>>,
}

#[derive(Clone, Debug)]
struct ClaimEntry<C, A, I> {
    age: A,
    id: I,
    claim: C,
    /// The ID of the object whose older claim wins against this claim, or `None` if this claim has no conflict.
    with: Option<I>,
}

impl<C: Claim, A, I> Default for Claims<C, A, I> {
    fn default() -> Self {
        Self { by_key: CowMap::default() }
    }
}

impl<C: Claim, A: Clone + Ord, I: Copy + Ord> Claims<C, A, I> {
    /// Replaces the resources that the object `id` claims. `before` lists its previous claims. `now` holds its age and
    /// its new claims, or is `None` to remove the object. Returns the other objects whose conflicts changed as a
    /// result.
    pub(crate) fn replace(&mut self, id: I, before: &[C], now: Option<(A, Vec<C>)>) -> BTreeSet<I> {
        let (age, now) = now.unzip();
        let now = now.unwrap_or_default();
        let by_key: BTreeSet<C::Key> = before.iter().chain(&now).map(Claim::place).collect();
        let mut changed = BTreeSet::new();
        for place in by_key {
            let entries = self.by_key.get(&place).map_or_default(Vec::as_slice);
            let mut entries: Vec<_> =
                entries.iter().filter(|entry| entry.id != id).cloned().collect();
            for claim in now.iter().filter(|claim| claim.place() == place).cloned() {
                entries.extend(age.clone().map(|age| ClaimEntry { age, id, claim, with: None }));
            }
            entries.sort_by(|one, other| (&one.age, one.id).cmp(&(&other.age, other.id)));
            // Recompute the conflicts only if a changed claim clashes with a claim of another object. Recomputing takes
            // quadratic time in the number of claims with the same key, and thousands of subnets share one key.
            let is_rival = |entry: &ClaimEntry<C, A, I>| {
                let mut own = before.iter().chain(&now).filter(|claim| claim.place() == place);
                entry.id != id && own.any(|claim| claim.clashes(&entry.claim))
            };
            if entries.iter().any(is_rival) {
                resolve_conflicts(&mut entries, &mut changed);
            }
            if entries.is_empty() {
                self.by_key.remove(&place);
            } else {
                self.by_key.insert(place, entries);
            }
        }
        changed.remove(&id);
        changed
    }

    /// The oldest claimant that holds this resource or a conflicting resource.
    pub(crate) fn holder(&self, claim: &C) -> Option<I> {
        holder(self.by_key.get(&claim.place())?, claim, None)
    }

    /// All claimants with the same key as `claim`, oldest first, whether or not they conflict with it.
    pub(crate) fn claimants_with_same_key(
        &self,
        claim: &C,
    ) -> impl Iterator<Item = I> + use<'_, C, A, I> {
        self.by_key.get(&claim.place()).into_iter().flatten().map(|entry| entry.id)
    }

    /// The conflicts that claimant `id` would have with these claims.
    pub(crate) fn conflicts(&self, id: Option<I>, claims: Vec<C>) -> Vec<Conflict<C, I>> {
        let conflict = |claim: C| {
            let with = holder(self.by_key.get(&claim.place())?, &claim, id)?;
            Some(Conflict { claim, with })
        };
        claims.into_iter().filter_map(conflict).collect()
    }

    /// The IDs of all objects that have a claim whose key is `place` or greater, including claims that lost a conflict.
    pub(crate) fn claimants_from(&self, place: &C::Key) -> BTreeSet<I> {
        self.by_key
            .from_key(place)
            .flat_map(|(_, entries)| entries.iter().map(|entry| entry.id))
            .collect()
    }
}

/// Lowercases a name, because DNS compares names case-insensitively (RFC 4343).
pub fn lower_case(name: &Name) -> Name {
    Name::new(&name.as_str().to_ascii_lowercase()).unwrap_or_else(|_| name.clone())
}

/// Recomputes the conflicts among the claims of one key, and adds the affected claimants to `changed`.
fn resolve_conflicts<C: Claim, A, I: Copy + Ord>(
    entries: &mut [ClaimEntry<C, A, I>],
    changed: &mut BTreeSet<I>,
) {
    for at in 0..entries.len() {
        let (older, [this, ..]) = entries.split_at_mut(at) else { return };
        // Two claims of the same claimant don't exclude each other.
        let with = holder(older, &this.claim, Some(this.id));
        if with != this.with {
            this.with = with;
            changed.insert(this.id);
        }
    }
}

/// The oldest claimant, other than `except`, that holds a conflicting claim.
fn holder<C: Claim, A, I: Copy + Ord>(
    entries: &[ClaimEntry<C, A, I>],
    claim: &C,
    except: Option<I>,
) -> Option<I> {
    let mut held = entries.iter().filter(|entry| entry.with.is_none() && Some(entry.id) != except);
    held.find(|entry| entry.claim.clashes(claim)).map(|entry| entry.id)
}

/// A name or ID prefix did not match exactly one object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FindError {
    /// There is no such name or ID.
    #[error("no {kind} found with name or ID {text}")]
    Unknown {
        /// The kind of object, such as "network" or "service".
        kind: &'static str,
        /// The name or ID that was looked up.
        text: String,
    },
    /// Several IDs start with the prefix.
    #[error("ID prefix {text} is ambiguous ({count} matches); specify more characters")]
    Ambiguous {
        /// The kind of object, such as "network" or "service".
        kind: &'static str,
        /// The prefix that was looked up.
        text: String,
        /// The number of matching IDs.
        count: usize,
    },
}

impl FindError {
    /// The kind of object that was looked up.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Unknown { kind, .. } | Self::Ambiguous { kind, .. } => kind,
        }
    }
}

/// Finds the only ID that starts with `text`, which must have at least [`MIN_ID_DIGITS`] digits.
///
/// # Errors
/// No ID matches, or the prefix is ambiguous.
pub fn find_id<I: Copy + fmt::Display>(
    kind: &'static str,
    ids: impl IntoIterator<Item = I>,
    text: &str,
) -> Result<I, FindError> {
    let is_start = |id: &I| text.len() >= MIN_ID_DIGITS && id.to_string().starts_with(text);
    let mut matching = ids.into_iter().filter(is_start);
    let text = text.to_string();
    match (matching.next(), matching.count()) {
        (Some(id), 0) => Ok(id),
        (None, _) => Err(FindError::Unknown { kind, text }),
        (Some(_), others) => Err(FindError::Ambiguous { kind, text, count: others + 1 }),
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A claim for tests, made of a key and a number. Among claims with the same key, the number 0 is a wildcard that
    /// conflicts with every number.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct TestClaim(u8, u8);

    impl Claim for TestClaim {
        type Key = u8;

        fn place(&self) -> u8 {
            self.0
        }

        fn clashes(&self, other: &Self) -> bool {
            self.1 == other.1 || self.1 == 0 || other.1 == 0
        }
    }

    #[test]
    fn resource_claim_that_lost_a_conflict_does_not_block_newer_claims() {
        let mut all = Claims::default();
        // Claim `b` conflicts with both `a` and `c`, which don't conflict with each other.
        for (age, id, claim) in
            [(2, 'b', TestClaim(7, 0)), (3, 'c', TestClaim(7, 2)), (1, 'a', TestClaim(7, 1))]
        {
            all.replace(id, &[], Some((age, [claim].into())));
        }
        let conflict = Conflict { claim: TestClaim(7, 0), with: 'a' };
        assert_eq!(all.conflicts(Some('b'), [TestClaim(7, 0)].into()), [conflict]);
        assert_eq!(all.holder(&TestClaim(7, 2)), Some('c'));
        assert_eq!((all.holder(&TestClaim(7, 3)), all.holder(&TestClaim(8, 0))), (None, None));
        // Once `a` is removed, `b` wins and `c` loses.
        assert_eq!(all.replace('a', &[TestClaim(7, 1)], None), ['b', 'c'].into());
        assert_eq!(all.holder(&TestClaim(7, 2)), Some('b'));
    }

    #[test]
    fn extending_an_old_claim_to_a_resource_held_by_a_newer_object_is_reported_as_a_conflict() {
        let mut all = Claims::default();
        all.replace('a', &[], Some((1, [TestClaim(7, 1)].into())));
        all.replace('b', &[], Some((2, [TestClaim(7, 2)].into())));
        let conflict = Conflict { claim: TestClaim(7, 0), with: 'b' };
        assert_eq!(all.conflicts(Some('a'), [TestClaim(7, 0)].into()), [conflict]);
    }

    proptest! {
        #[test]
        fn oldest_claim_to_an_exclusive_resource_always_wins(
            steps in proptest::collection::vec((0_u8..9, 0_u8..4, 0_u8..2, 0_u8..3, any::<bool>()), 1..30),
        ) {
            let (mut all, mut rows) = (Claims::default(), BTreeMap::<u8, (u8, Vec<TestClaim>)>::new());
            for (id, age, place, entry, stays) in steps {
                let (_, before) = rows.remove(&id).unwrap_or_default();
                let now = stays.then(|| (age, Vec::from([TestClaim(place, entry)])));
                all.replace(id, &before, now.clone());
                rows.extend(now.map(|now| (id, now)));
            }
            let with = |id: &u8| {
                let claims = rows.get(id).map_or_default(|(_, claims)| claims.clone());
                all.conflicts(Some(*id), claims).first().map(|conflict| conflict.with)
            };
            for (id, (age, claims)) in &rows {
                if let Some(with) = with(id) {
                    let (older, held) = &rows[&with];
                    prop_assert!((older, &with) < (age, id));
                    prop_assert!(held[0].place() == claims[0].place() && held[0].clashes(&claims[0]));
                }
                for (other, (_, entries)) in rows.iter().filter(|(other, _)| *other != id) {
                    let clash = entries[0].0 == claims[0].0 && entries[0].clashes(&claims[0]);
                    prop_assert!(!clash || with(id).is_some() || with(other).is_some());
                }
            }
        }
    }
}
