//! Planning for the IPsec driver, which protects encrypted overlays between each pair of hosts (RFC 4301).
//!
//! Encrypted overlays use a separate UDP port. Policies require transport mode ESP for all packets to that
//! port, regardless of address, and the packet filter drops packets without ESP. Cleartext is never sent or
//! accepted, even when keys are missing. Packets that local users send to that port are dropped, because they
//! can't use the tunnels' source ports.
//!
//! In each direction, the receiver generates the keys. The sender requests keys only from the receiver and
//! identifies the key in use, and the receiver deletes all others. Both ends therefore always share a key
//! even if messages are lost, and only the kernel has to keep state.

mod history;
mod message;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::IpAddr;

use netdb_gossip_core::identity::NodeId;

pub use history::{HEARSAY_S, History};
pub use message::{Answer, Key, MIN_SPI, Question};

use crate::{
    host::tunnels::Tunnels,
    records::{Family, PeerRecord},
    tables::Row,
};

/// The request ID that identifies our policies and security associations: "nn" in ASCII.
pub const REQUEST_ID: u32 = 0x6e6e;
/// The age in seconds at which IPsec keys are renewed. Jitter shortens it, so that hosts don't all renew at once. If
/// the receiving host is unreachable, the old key stays in use.
pub const RENEW_S: u64 = 60 * 60;
/// Seconds for which IPsec keys are kept for a host that is not listed as a peer, because its peer row may still be
/// propagating.
pub const GRACE_S: u64 = 60;
/// Seconds for which a new inbound key is kept even if a key request doesn't name it as in use. That request may be an
/// older one that arrived out of order.
const NEW_KEY_GRACE_S: u64 = 10;
/// Maximum number of keys, in use or new, that a receiver holds for one sender.
const MAX_KEYS: usize = 8;

/// Bytes that ESP adds around the encrypted part: 16 for its header and nonce, 16 to authenticate it (RFC 4303, RFC
/// 4106).
const ESP_FRAMING_LEN: u32 = 16 + 16;
/// Bytes of the ESP trailer. It is encrypted with the rest, which is padded to a multiple of four.
const ESP_TRAILER_LEN: u32 = 2;
/// Extra overhead in bytes of an encrypted overlay over a plain overlay, for an underlay MTU of 1,500.
pub const OVERHEAD: u32 = ESP_FRAMING_LEN + ESP_TRAILER_LEN;
/// Bytes of the headers in front of an inner IP packet that are encrypted with it: UDP, VXLAN, Ethernet.
const INNER_HEADERS_LEN: u32 = 8 + 8 + 14;

/// The desired IPsec state of a node that is on an encrypted overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The UDP port of the tunnels.
    pub port: u16,
    /// The local and remote addresses of this node's tunnels.
    pub tunnels: Tunnels,
    /// The other nodes on encrypted overlays.
    pub peers: Peers,
    /// Whether unused keys and policies may be removed. That is safe once the rows of all peers have arrived, and no
    /// other tunnel that may use them remains on this host.
    pub settled: bool,
}

/// Maps each (tunnel address, node) claim to whether the node is up. Nodes that are down are included, because a host
/// may keep forwarding while its daemon is down.
pub type Peers = BTreeMap<(IpAddr, NodeId), bool>;

/// The address at which each cluster member answers gossip. A node gets IPsec keys only for that address, so that it
/// can't get keys for another host.
pub type Members = BTreeMap<NodeId, IpAddr>;

/// The senders that a policy matches, identified by source port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Senders {
    /// Any source port.
    All,
    /// Tunnels, which use privileged source ports.
    Tunnels,
    /// All other senders, whose packets are dropped instead of encrypted.
    Others,
}

/// An IPsec policy, which selects packets to protect or drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Policy {
    /// The source ports to match.
    pub senders: Senders,
    /// True for outbound packets, false for inbound packets.
    pub out: bool,
    /// The IP version to match.
    pub family: Family,
    /// The UDP destination port to match.
    pub port: u16,
}

/// A security association, which holds the key for one direction between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Association {
    /// The sender's address.
    pub from: IpAddr,
    /// The address of the receiver, which generated the key.
    pub to: IpAddr,
    /// The security parameters index (SPI), by which the receiver tells its associations apart.
    pub spi: u32,
}

/// The kernel's record of a security association.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Made {
    /// The creation time, in seconds of the host's clock.
    pub at_s: u64,
    /// A sequence number that gives the order of creation, even if the clock stops or goes back.
    pub nth: u32,
    /// Whether any packet has used the association.
    pub used: bool,
}

/// Our IPsec state as read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The installed policies.
    pub policies: BTreeSet<Policy>,
    /// The installed security associations.
    pub associations: BTreeMap<Association, Made>,
}

/// A change to the kernel's IPsec state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpsecChange {
    /// Adds a policy.
    AddPolicy(Policy),
    /// Removes a policy.
    RemovePolicy(Policy),
    /// Adds an association, with its [`Made::nth`].
    Add(Association, Key, u32),
    /// Removes an association.
    Remove(Association),
}

/// The kernel changes to apply and the key requests to send.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Changes to this host's kernel.
    pub changes: Vec<IpsecChange>,
    /// Nodes to ask for keys, by address.
    pub ask: BTreeMap<IpAddr, NodeId>,
    /// The tunnel addresses of live peers with which this host can't yet exchange encrypted traffic, because a key is
    /// missing in at least one direction.
    pub apart: BTreeSet<IpAddr>,
}

/// The MTU of an encrypted overlay, given the MTU of a plain overlay on the same underlay.
pub fn mtu_of(plain: u32) -> u32 {
    let sealed = plain.saturating_add(INNER_HEADERS_LEN).saturating_sub(ESP_FRAMING_LEN) & !3;
    sealed.saturating_sub(INNER_HEADERS_LEN + ESP_TRAILER_LEN)
}

/// Collects the tunnel address and liveness of every other node from its peer row.
pub fn peers<'a>(
    node: NodeId,
    tunnels: &Tunnels,
    rows: impl IntoIterator<Item = Row<'a, PeerRecord>>,
) -> Peers {
    let others = rows.into_iter().filter(|row| row.owner != node);
    let claim = |row: Row<'a, PeerRecord>| {
        let at = tunnels.to(row.owner, &row.record.tunnels).filter(|at| *at != tunnels.local)?;
        Some(((at, row.owner), row.live))
    };
    others.filter_map(claim).collect()
}

/// Compares the desired state with the observed state. Once the changes are applied and all key requests are
/// answered, the next plan is empty.
pub fn plan(
    wanted: Option<&Wanted>,
    members: &Members,
    history: &History,
    seen: &Seen,
    now_s: u64,
) -> Plan {
    let policies = wanted.map_or_default(Wanted::policies);
    let mut plan = Plan::default();
    plan.changes.extend(policies.difference(&seen.policies).copied().map(IpsecChange::AddPolicy));
    if wanted.is_none_or(|wanted| wanted.settled) {
        let stale = seen.policies.difference(&policies).copied();
        plan.changes.extend(stale.map(IpsecChange::RemovePolicy));
        let is_wanted = |association: &Association| {
            wanted.is_some_and(|wanted| wanted.belongs_to_peer(association))
        };
        let stale = seen.associations.iter().filter(|(association, made)| {
            made.at_s.abs_diff(now_s) >= GRACE_S && !is_wanted(association)
        });
        plan.changes.extend(stale.map(|(association, _)| IpsecChange::Remove(*association)));
    }
    let Some(wanted @ Wanted { tunnels, peers, .. }) = wanted else { return plan };
    let is_there = |(at, node): &(IpAddr, NodeId)| members.get(node) == Some(at);
    for ((at, node), _) in peers.iter().filter(|(claim, live)| **live && is_there(claim)) {
        let local = tunnels.from(*at);
        if wanted.is_disputed(*node, *at, members) && history.first_owner(*at).is_none() {
            // Two live nodes claim this tunnel address, so its keys may have been exchanged with the wrong node. Remove
            // the keys when the loop reaches the first claimant.
            if plan.apart.insert(*at) {
                let both = seen.keys_between(local, *at).chain(seen.keys_between(*at, local));
                plan.changes.extend(both.map(|(association, _)| IpsecChange::Remove(*association)));
            }
            continue;
        }
        if history.is_owned_by_other(*at, *node) {
            continue;
        }
        plan.changes.extend(seen.superseded_key_removals(*at, local));
        let sent = seen.newest_key(local, *at);
        let lacks_keys = sent.is_none() || !seen.has_keys(*at, local);
        if lacks_keys {
            plan.apart.insert(*at);
        }
        let is_stale = |(of, made): (&Association, Made)| {
            of.needs_renewal(made, now_s) || history.is_shared_with_clone(of)
        };
        if (lacks_keys || sent.is_some_and(is_stale))
            && wanted.is_owner(*node, *at, members, history)
        {
            plan.ask.insert(*at, *node);
        }
    }
    plan
}

impl Wanted {
    /// Whether IPsec keys for the tunnel address `at` may be exchanged with `node`. The node must respond at that
    /// address, and must be either its first owner or the only live peer that claims it. A second claimant may be
    /// trying to intercept traffic.
    pub fn is_owner(&self, node: NodeId, at: IpAddr, members: &Members, history: &History) -> bool {
        at != self.tunnels.local
            && members.get(&node) == Some(&at)
            && !history.is_owned_by_other(at, node)
            && (history.first_owner(at) == Some(node) || !self.is_disputed(node, at, members))
    }

    /// Whether another live node claims the same address and responds there.
    fn is_disputed(&self, node: NodeId, at: IpAddr, members: &Members) -> bool {
        self.claimants(at)
            .any(|(other, live)| live && *other != node && members.get(other) == Some(&at))
    }

    /// The nodes that claim a tunnel address, and whether each is up.
    fn claimants(&self, at: IpAddr) -> impl Iterator<Item = (&NodeId, bool)> {
        let all = (at, NodeId([0; 16]))..=(at, NodeId([u8::MAX; 16]));
        self.peers.range(all).map(|((_, node), live)| (node, *live))
    }

    fn policies(&self) -> BTreeSet<Policy> {
        let (family, port) = (Family::of(self.tunnels.local), self.port);
        let policy = |senders, out| Policy { senders, out, family, port };
        // The third policy blocks outbound packets to the tunnel port that don't come from a tunnel's source ports.
        // Without it, VXLAN packets forged by a local user would leave in cleartext if the packet filter were flushed.
        [(Senders::All, false), (Senders::Tunnels, true), (Senders::Others, true)]
            .map(|(senders, out)| policy(senders, out))
            .into()
    }

    fn belongs_to_peer(&self, association: &Association) -> bool {
        let Association { from, to, .. } = *association;
        let leads =
            |own, other| own == self.tunnels.from(other) && self.claimants(other).next().is_some();
        leads(from, to) || leads(to, from)
    }
}

impl Association {
    /// Whether the key is due for renewal. A creation time that lies far in the future also counts, so that setting the
    /// clock back can't postpone renewal indefinitely.
    fn needs_renewal(&self, made: Made, now_s: u64) -> bool {
        made.at_s.abs_diff(now_s) >= RENEW_S - u64::from(self.spi) % (RENEW_S / 4)
    }
}

impl Seen {
    /// Applies changes as the kernel would at time `now_s`.
    pub fn apply(&mut self, changes: &[IpsecChange], now_s: u64) {
        for change in changes {
            match change {
                IpsecChange::AddPolicy(policy) => drop(self.policies.insert(*policy)),
                IpsecChange::RemovePolicy(policy) => drop(self.policies.remove(policy)),
                IpsecChange::Add(association, _, nth) => {
                    let made = Made { at_s: now_s, nth: *nth, used: false };
                    self.associations.insert(*association, made);
                }
                IpsecChange::Remove(association) => {
                    self.associations.remove(association);
                }
            }
        }
    }

    /// Returns the change that installs a security association with the next sequence number.
    pub fn add(&self, new: Association, key: Key) -> IpsecChange {
        let last = self.associations.values().map(|made| made.nth).max();
        // Sequence numbers start at 1, because the kernel treats 0 as unset.
        IpsecChange::Add(new, key, last.unwrap_or(0).saturating_add(1))
    }

    /// Builds the key request from `local` to the node at `other`.
    pub fn question(&self, local: IpAddr, other: IpAddr) -> Question {
        Question {
            from: local,
            uses: self.newest_key(local, other).map(|(association, _)| association.spi),
            knows: self.keys_between(other, local).map(|(of, _)| of.spi).take(MAX_KEYS).collect(),
        }
    }

    /// Whether this host, at address `local`, may generate another inbound key for the requester. The number of keys
    /// per requester is limited, so a node that repeats its request must wait until its earlier keys are deleted.
    pub fn has_room(&self, local: IpAddr, question: &Question, now_s: u64) -> bool {
        let kept = self.keys_between(question.from, local).count();
        kept.saturating_sub(self.forgotten(local, question, now_s).len()) < MAX_KEYS
    }

    /// Lists the inbound keys that the requester doesn't use, for `local` to remove when it serves the request.
    pub fn forgotten(&self, local: IpAddr, question: &Question, now_s: u64) -> Vec<IpsecChange> {
        let unused = self.keys_between(question.from, local).filter(|(association, made)| {
            Some(association.spi) != question.uses && made.at_s.abs_diff(now_s) >= NEW_KEY_GRACE_S
        });
        unused.map(|(association, _)| IpsecChange::Remove(*association)).collect()
    }

    /// Lists the outbound keys to remove because the requester no longer has them, after a reboot or a
    /// removal on its host.
    pub fn useless(&self, local: IpAddr, question: &Question) -> Vec<IpsecChange> {
        let sent = self.keys_between(local, question.from).map(|(association, _)| *association);
        sent.filter(|sent| !question.knows.contains(&sent.spi)).map(IpsecChange::Remove).collect()
    }

    /// Returns the changes that remove all outbound keys of the given local addresses.
    pub fn without_sending(&self, own: &[IpAddr]) -> Vec<IpsecChange> {
        let sent = self.associations.keys().filter(|association| own.contains(&association.from));
        sent.copied().map(IpsecChange::Remove).collect()
    }

    /// Whether one host has keys to send to another.
    pub fn has_keys(&self, from: IpAddr, to: IpAddr) -> bool {
        self.keys_between(from, to).next().is_some()
    }

    /// Returns the changes that install a new outbound key and then remove the old keys.
    pub fn renewed(&self, local: IpAddr, other: IpAddr, answer: Answer) -> Vec<IpsecChange> {
        let new = Association { from: local, to: other, spi: answer.spi };
        let old = self.keys_between(local, other).map(|(association, _)| *association);
        let old = old.filter(|association| *association != new).map(IpsecChange::Remove);
        core::iter::once(self.add(new, answer.key)).chain(old).collect()
    }

    /// Returns the changes that remove older inbound keys once the sender has used the newest key. If the newest key is
    /// then lost, no old key remains to hide the loss.
    fn superseded_key_removals(&self, from: IpAddr, to: IpAddr) -> Vec<IpsecChange> {
        let latest = self.newest_key(from, to).filter(|(_, latest)| latest.used);
        let is_older = |made: Made| latest.is_some_and(|(_, latest)| made.nth < latest.nth);
        let older = self.keys_between(from, to).filter(|(_, made)| is_older(*made));
        older.map(|(association, _)| IpsecChange::Remove(*association)).collect()
    }

    /// The newest security association from `from` to `to`.
    fn newest_key(&self, from: IpAddr, to: IpAddr) -> Option<(&Association, Made)> {
        self.keys_between(from, to).max_by_key(|(_, made)| made.nth)
    }

    fn keys_between(&self, from: IpAddr, to: IpAddr) -> impl Iterator<Item = (&Association, Made)> {
        let first = |spi| Association { from, to, spi };
        let range = self.associations.range(first(0)..=first(u32::MAX));
        range.map(|(association, made)| (association, *made))
    }
}
