//! The signed, grow-only set of evicted nodes.
//!
//! Each [`Eviction`] includes all earlier evictions that its signer knew, so the latest is usually
//! sufficient. It lists the remaining members and introduces a new *admission secret*, which only they
//! receive. Members use the secret to vouch for new nodes and to derive the join token. If an evicted node
//! admits another node before the eviction has propagated, that admission therefore becomes invalid.

use alloc::{collections::BTreeSet, vec::Vec};

use hkdf::Hkdf;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{
    authority::{Authority, AuthorityId},
    codec,
    identity::{ClusterId, NodeId, PublicIdentity},
};

/// Maximum number of evicted and remaining nodes in an eviction, so that it fits in a stream message.
pub const MAX_NAMED: usize = 60_000;
/// Maximum number of concurrent evictions, which arise when copies of the authority key are used
/// independently.
const MAX_CONCURRENT_EVICTIONS: usize = 16;
/// The size of the range of sequence numbers that is reserved per evicted node. An eviction that lists `n` nodes gets a
/// number of at least `n` times this value.
const NUMBERS_PER_EVICTED_NODE: u64 = 1 << 16;

/// A secret that only current members hold, and that is replaced at each eviction. Members derive from it the proof
/// that a new node was admitted.
pub type AdmissionSecret = [u8; 32];

/// An eviction, signed by the cluster's authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    authority: AuthorityId,
    /// The sequence number of this eviction. It exceeds the [depth](Evictions::depth) of all evictions that the signer
    /// knew, so that this eviction sorts after them.
    number: u64,
    /// All evicted nodes, including the nodes that earlier evictions removed, sorted by ID.
    out: Vec<NodeId>,
    /// The remaining members, sorted by ID.
    stay: Vec<NodeId>,
    /// Hash of the new admission secret, which only the remaining members receive and use to admit new nodes.
    secret: [u8; 32],
    #[serde(with = "serde_bytes")]
    signature: Vec<u8>,
}

/// All evictions known to a node, and the admission secret of the latest eviction.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evictions {
    /// The public key that is trusted to sign evictions, if the cluster was created without such a key. This is the
    /// first key that was configured on this node.
    authority: Option<AuthorityId>,
    /// The known evictions, sorted by sequence number. An eviction is left out if a later one evicts all of its nodes
    /// too.
    known: Vec<Eviction>,
    secret: Option<AdmissionSecret>,
}

impl Eviction {
    fn signed_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let fields = codec::encode(&(cluster, self.number, &self.out, &self.stay, self.secret));
        [b"netdb eviction v1", fields.as_slice()].concat()
    }

    fn is_valid(&self, cluster: ClusterId) -> bool {
        self.out.is_sorted()
            && self.stay.is_sorted()
            && self.out.len() + self.stay.len() <= MAX_NAMED
            && self.authority.has_signed(&self.signed_bytes(cluster), &self.signature)
    }

    /// Whether this eviction is newer than `earlier` and evicts all of its nodes.
    fn supersedes(&self, earlier: &Self) -> bool {
        self.number > earlier.number
            && earlier.out.iter().all(|node| self.out.binary_search(node).is_ok())
    }
}

impl Evictions {
    /// Whether no evictions are known.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Hash of the set, for comparing it with another node's; 0 for the empty one.
    pub fn hash(&self) -> u64 {
        hash(&self.known)
    }

    /// The *eviction depth*, a counter that increases as nodes are evicted. Each cluster key records the depth at its
    /// creation, and an evicted node may hold any key with a lower depth than the current one.
    pub fn depth(&self) -> u64 {
        let concurrent = self.known.len().saturating_sub(1) as u64;
        self.known.last().map_or(0, |latest| latest.number.saturating_add(concurrent))
    }

    /// All evicted nodes.
    pub fn out(&self) -> BTreeSet<NodeId> {
        self.known.iter().flat_map(|one| one.out.iter().copied()).collect()
    }

    /// Whether a node was evicted.
    pub fn is_out(&self, node: NodeId) -> bool {
        self.known.iter().any(|one| one.out.binary_search(&node).is_ok())
    }

    /// Whether the known evictions conflict: a concurrent eviction removed a node that the latest eviction did not.
    /// That node may then have received the latest admission secret, which only members may hold.
    pub fn are_split(&self) -> bool {
        let Some((latest, concurrent)) = self.known.split_last() else { return false };
        concurrent
            .iter()
            .flat_map(|one| &one.out)
            .any(|node| latest.out.binary_search(node).is_err())
    }

    /// The nodes that every known eviction lists as remaining members.
    pub fn staying_in_all(&self) -> impl Iterator<Item = NodeId> {
        let first = self.known.first().into_iter().flat_map(|one| one.stay.iter().copied());
        first.filter(|node| self.known.iter().all(|one| one.stay.binary_search(node).is_ok()))
    }

    /// The public key that this node trusts to sign evictions, if the cluster was created without such a key.
    pub fn authority(&self) -> Option<AuthorityId> {
        self.authority
    }

    /// Whether evictions signed by `authority` are accepted, or would be accepted once the key is configured with
    /// [`hear_of`](Self::hear_of).
    pub fn obeys(&self, cluster: ClusterId, authority: AuthorityId) -> bool {
        if cluster.names_authority() {
            return authority.cluster() == cluster;
        }
        self.authority.is_none_or(|first| first == authority)
    }

    /// Whether all of the given evictions name the trusted authority.
    pub fn are_obeyed(&self, cluster: ClusterId, told: &[Eviction]) -> bool {
        let is_named = cluster.names_authority() || self.authority.is_some();
        told.iter().all(|one| is_named && self.obeys(cluster, one.authority))
    }

    /// Trusts `authority`, a public key that an administrator specified, to sign evictions. This has an effect only if
    /// the cluster was created without such a key and no key is trusted yet. Returns whether anything changed.
    pub fn hear_of(&mut self, cluster: ClusterId, authority: AuthorityId) -> bool {
        let is_first = !cluster.names_authority() && self.authority.is_none();
        if is_first {
            self.authority = Some(authority);
        }
        is_first
    }

    /// Signs an eviction of `nodes` that leaves `stay` as the members. `secret` must be new and random.
    pub fn sign(
        &self,
        cluster: ClusterId,
        authority: &Authority,
        nodes: &BTreeSet<NodeId>,
        stay: &BTreeSet<NodeId>,
        secret: &AdmissionSecret,
    ) -> Eviction {
        let out: BTreeSet<NodeId> = self.out().union(nodes).copied().collect();
        let mut eviction = Eviction {
            authority: authority.id(),
            number: self.next_number(out.len()),
            stay: stay.difference(&out).copied().collect(),
            out: out.into_iter().collect(),
            secret: Sha256::digest(secret).into(),
            signature: Vec::new(),
        };
        eviction.signature = authority.sign(&eviction.signed_bytes(cluster)).to_vec();
        eviction
    }

    /// Chooses the sequence number for a new eviction that lists `evicted` nodes in total.
    ///
    /// A cluster key is replaced only when the eviction depth rises above the depth at the key's creation. Other nodes
    /// may have a greater depth than the signer, because they know concurrent evictions that the signer missed. The new
    /// number must exceed their depth too, or they would keep a key that an evicted node holds.
    fn next_number(&self, evicted: usize) -> u64 {
        let step = MAX_CONCURRENT_EVICTIONS as u64;
        let above_concurrent = (self.depth() / step + 1).saturating_mul(step);
        above_concurrent.max(NUMBERS_PER_EVICTED_NODE.saturating_mul(evicted as u64))
    }

    /// Returns the evictions and the admission secret for sending to another member. They must never be sent
    /// to an evicted node.
    pub fn to_tell(&self) -> (Vec<Eviction>, Option<AdmissionSecret>) {
        (self.known.clone(), self.secret)
    }

    /// Merges another node's evictions, and returns whether anything changed. Evictions are ignored if the
    /// authority did not sign them, or if the latest admission secret is missing.
    pub fn merge(
        &mut self,
        cluster: ClusterId,
        told: Vec<Eviction>,
        secret: Option<AdmissionSecret>,
    ) -> bool {
        if !cluster.names_authority() && self.authority.is_none() {
            return false;
        }
        let mut all = self.known.clone();
        for one in told {
            let is_new = !all.contains(&one) && !all.iter().any(|known| known.supersedes(&one));
            if is_new && self.obeys(cluster, one.authority) && one.is_valid(cluster) {
                all.retain(|known| !one.supersedes(known));
                all.push(one);
            }
        }
        all.sort_by_key(|one| (one.number, one.secret));
        let belongs = |secret: &AdmissionSecret| {
            all.last().is_some_and(|latest| latest.secret == *Sha256::digest(secret))
        };
        let secret = [self.secret, secret].into_iter().flatten().find(belongs);
        if all == self.known || all.len() > MAX_CONCURRENT_EVICTIONS || secret.is_none() {
            return false;
        }
        (self.known, self.secret) = (all, secret);
        true
    }

    /// Whether the node with these keys is a member. Either the latest eviction lists the node as remaining, or
    /// `voucher` proves that a member admitted the node after that eviction.
    pub fn admits(&self, identity: &PublicIdentity, voucher: Option<[u8; 32]>) -> bool {
        let Some(latest) = self.known.last() else { return true };
        let node = identity.node_id();
        let stays = latest.stay.binary_search(&node).is_ok();
        !self.is_out(node) && (stays || voucher.is_some() && voucher == self.voucher(identity))
    }

    /// The proof that a member admitted `identity`; `None` before the first eviction.
    pub fn voucher(&self, identity: &PublicIdentity) -> Option<[u8; 32]> {
        let keys = [identity.sign, identity.exchange].concat();
        self.derive(b"netdb admission v1", &keys)
    }

    /// Derives the join token's secret from the admission secret and from `kept`, the value stored in the token's table
    /// row. Before the first eviction there is no admission secret, and `kept` is returned unchanged.
    pub fn token_secret(&self, kept: [u8; 16]) -> [u8; 16] {
        self.derive(b"netdb token v1", &kept).unwrap_or(kept)
    }

    fn derive<const N: usize>(&self, info: &[u8], input: &[u8]) -> Option<[u8; N]> {
        let mut derived = [0; N];
        // HKDF refuses only outputs over 8,160 bytes.
        Hkdf::<Sha256>::new(Some(&self.secret?), input).expand(info, &mut derived).ok()?;
        Some(derived)
    }
}

/// Hash of a set of evictions, as [`Evictions::hash`].
pub fn hash(known: &[Eviction]) -> u64 {
    // An eviction is identified by its `secret` field, the hash of a random value. XOR the first eight bytes of that
    // field over all evictions.
    let first =
        |one: &Eviction| one.secret.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    known.iter().fold(0, |sum, one| sum ^ first(one))
}

impl core::fmt::Debug for Eviction {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "Eviction({} of {:?}, {} stay)", self.number, self.out, self.stay.len())
    }
}

impl core::fmt::Debug for Evictions {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_list().entries(&self.known).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand_chacha::ChaCha20Rng;

    use super::*;
    use crate::identity::Identity;

    fn authority(seed: u8) -> Authority {
        Authority::from_bytes(&[seed; 32])
    }

    fn identity(seed: u8) -> PublicIdentity {
        Identity::generate(&mut ChaCha20Rng::from_seed([seed; 32])).public()
    }

    fn nodes(seeds: &[u8]) -> BTreeSet<NodeId> {
        seeds.iter().map(|seed| identity(*seed).node_id()).collect()
    }

    /// Makes `by` sign an eviction of the nodes in `out`, in a cluster whose members are nodes 1 to 5.
    fn evict(by: &mut Evictions, cluster: ClusterId, out: &[u8], secret: u8) -> Eviction {
        let (stay, secret) = (nodes(&[1, 2, 3, 4, 5]), [secret; 32]);
        let eviction = by.sign(cluster, &authority(1), &nodes(out), &stay, &secret);
        by.merge(cluster, [eviction.clone()].into(), Some(secret));
        eviction
    }

    fn merged(one: &Evictions, other: &Evictions, cluster: ClusterId) -> Evictions {
        let (mut one, (told, secret)) = (one.clone(), other.to_tell());
        one.merge(cluster, told, secret);
        one
    }

    #[test]
    fn after_an_eviction_a_node_must_be_listed_as_remaining_or_prove_a_later_admission() {
        let cluster = authority(1).id().cluster();
        let mut here = Evictions::default();
        assert!(here.admits(&identity(9), None) && here.voucher(&identity(9)).is_none());
        assert_eq!(here.token_secret([4; 16]), [4; 16]);
        evict(&mut here, cluster, &[3], 1);
        assert!(here.admits(&identity(1), None) && !here.admits(&identity(3), None));
        assert!(!here.admits(&identity(9), None), "it joined elsewhere meanwhile");
        let voucher = here.voucher(&identity(9));
        assert!(here.admits(&identity(9), voucher) && !here.admits(&identity(8), voucher));
        let token = here.token_secret([4; 16]);
        assert_ne!(token, [4; 16]);
        evict(&mut here, cluster, &[4], 2);
        assert!(!here.admits(&identity(9), voucher), "the secret is a new one");
        assert!(!here.admits(&identity(3), here.voucher(&identity(3))), "out for good");
        assert_ne!(here.token_secret([4; 16]), token);
        assert_eq!((here.known.len(), here.out()), (1, nodes(&[3, 4])));
    }

    #[test]
    fn evictions_without_a_valid_signature_from_the_cluster_authority_are_rejected() {
        let cluster = authority(1).id().cluster();
        let (secret, stay) = ([7; 32], nodes(&[2]));
        let sign = |key, cluster| {
            Evictions::default().sign(cluster, &authority(key), &nodes(&[1]), &stay, &secret)
        };
        let mut here = Evictions::default();
        let mut forged = sign(1, cluster);
        forged.out = nodes(&[2]).into_iter().collect();
        for bad in [sign(2, cluster), sign(1, ClusterId([1; 16])), forged] {
            assert!(!here.merge(cluster, [bad].into(), Some(secret)));
        }
        assert!(!here.merge(cluster, [sign(1, cluster)].into(), Some([8; 32])), "another secret");
        assert!(here.merge(cluster, [sign(1, cluster)].into(), Some(secret)));
    }

    #[test]
    fn a_cluster_created_without_an_eviction_signing_key_trusts_the_first_key_configured() {
        let cluster = ClusterId([1; 16]);
        let (secret, stay) = ([7; 32], nodes(&[2]));
        let mut here = Evictions::default();
        assert!(
            here.hear_of(cluster, authority(2).id()) && !here.hear_of(cluster, authority(1).id())
        );
        let sign = |key| here.sign(cluster, &authority(key), &nodes(&[1]), &stay, &secret);
        let (first, second) = (sign(2), sign(1));
        assert!(!here.merge(cluster, [second].into(), Some(secret)));
        assert!(here.merge(cluster, [first.clone()].into(), Some(secret)));
        let mut other = Evictions::default();
        assert!(!other.merge(cluster, [first].into(), Some(secret)), "any member can sign one");
        assert_eq!(other.authority(), None);
        let mut new = Evictions::default();
        assert!(!new.hear_of(authority(1).id().cluster(), authority(2).id()));
    }

    #[test]
    fn a_new_eviction_forces_a_key_rotation_even_if_its_signer_missed_a_concurrent_eviction() {
        let cluster = authority(1).id().cluster();
        let (mut here, mut there) = (Evictions::default(), Evictions::default());
        evict(&mut here, cluster, &[5], 1);
        evict(&mut there, cluster, &[5], 2);
        // Suppose that node 1 receives a cluster key that was created after the two evictions were merged. Evicting
        // node 1 must raise the eviction depth above that of the merged set, so that the key is replaced.
        let there = merged(&there, &here, cluster);
        evict(&mut here, cluster, &[1], 3);
        assert!(merged(&there, &here, cluster).depth() > there.depth());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        /// Evictions that were signed on different sides of a partition converge in any merge order. Whenever the set
        /// of evicted nodes grows, the eviction depth must grow too, at the latest once a new eviction has combined the
        /// conflicting evictions.
        #[test]
        fn merging_eviction_sets_is_commutative_associative_and_idempotent(
            steps in prop::collection::vec((0..3usize, 1..6u8, prop::option::of(0..3usize)), 1..8),
        ) {
            let cluster = authority(1).id().cluster();
            let mut sides = [Evictions::default(), Evictions::default(), Evictions::default()];
            for (secret, (side, out, meets)) in (1..).zip(steps) {
                let before = sides[side].depth();
                evict(&mut sides[side], cluster, &[out], secret);
                prop_assert!(sides[side].depth() > before);
                if let Some(other) = meets {
                    let both = merged(&sides[side], &sides[other], cluster);
                    let mut combined = both.clone();
                    if both.are_split() {
                        evict(&mut combined, cluster, &[], 0);
                    }
                    for earlier in [&sides[side], &sides[other]] {
                        let has_grown = combined.out() != earlier.out();
                        prop_assert!(combined.depth() >= earlier.depth() + u64::from(has_grown));
                    }
                    sides[side] = both;
                }
            }
            let [a, b, c] = &sides;
            let one = merged(&merged(a, b, cluster), c, cluster);
            let other = merged(&merged(c, b, cluster), a, cluster);
            prop_assert_eq!(&one, &other);
            prop_assert_eq!(one.hash(), other.hash());
            prop_assert_eq!(&merged(&one, a, cluster), &one);
        }
    }
}
