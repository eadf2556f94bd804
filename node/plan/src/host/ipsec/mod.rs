//! The pure half of the IPsec driver: protects the packets of encrypted overlays between two hosts (RFC 4301).
//!
//! Encrypted overlays have a UDP port of their own, inside of IPsec. Policies require ESP in transport mode for all
//! packets to that port, whatever their addresses, and the packet filter drops packets without it. Nothing leaves in
//! clear and nothing is accepted in clear, with keys or without. What users of this host send to that port is dropped:
//! their source ports are not those of tunnels.
//!
//! The receiver makes the keys for each direction. A sender asks only the receiver for them, and names the keys that
//! it already uses; the receiver forgets all others. So both ends have keys in common at every moment, whatever gets
//! lost, and nobody but the kernel has to remember anything.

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

/// Marks our policies and security associations among those of a host: "nn".
pub const REQUEST_ID: u32 = 0x6e6e;
/// Age at which keys are renewed, in seconds. It varies between hosts, so that they don't all renew at once. Keys
/// stay in use while their receiver can't be asked.
pub const RENEW_S: u64 = 60 * 60;
/// How long keys are kept that no row asks for, in seconds: the row may be on its way.
pub const GRACE_S: u64 = 60;
/// How long new keys are safe from the sender's next request, in seconds: requests may overtake each other.
const SETTLE_S: u64 = 10;
/// The most keys that one sender has at a receiver: those in use, and new ones.
const MAX_KEYS: usize = 8;

/// Bytes that ESP adds around the encrypted part: 16 for its header and nonce, 16 to authenticate it (RFC 4303, RFC
/// 4106).
const ESP: u32 = 16 + 16;
/// Bytes of the ESP trailer. It is encrypted with the rest, which is padded to a multiple of four.
const TRAILER: u32 = 2;
/// Bytes that a packet of an encrypted overlay has less room for than one of a plain overlay, with an underlay of 1,500.
pub const OVERHEAD: u32 = ESP + TRAILER;
/// Bytes of the headers in front of an inner IP packet that are encrypted with it: UDP, VXLAN, Ethernet.
const HEADERS: u32 = 8 + 8 + 14;

/// The wanted state while a node takes part in an encrypted overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The UDP port of the tunnels.
    pub port: u16,
    /// The ends of this node's tunnels.
    pub tunnels: Tunnels,
    /// The nodes that take part.
    pub peers: Peers,
    /// All of them have announced themselves, and no other tunnel is left here: what is not needed may be removed.
    pub settled: bool,
}

/// The tunnel addresses that nodes claim, and whether each node is up. A dead netnode is not a dead host.
pub type Peers = BTreeMap<(IpAddr, NodeId), bool>;

/// The addresses from which members answer: no node gets keys for another host's address.
pub type Members = BTreeMap<NodeId, IpAddr>;

/// Who sends the packets of a policy, as their source port tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Senders {
    /// Anybody.
    All,
    /// Tunnels, whose ports no user can have.
    Tunnels,
    /// Anybody else: their packets are dropped, not protected.
    Others,
}

/// Packets that have to be protected, or dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Policy {
    /// Who sends them.
    pub senders: Senders,
    /// Whether this host sends them, or else receives them.
    pub out: bool,
    /// Their IP version.
    pub family: Family,
    /// Their UDP destination port.
    pub port: u16,
}

/// A security association: keys for what one host sends to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Association {
    /// The sender.
    pub from: IpAddr,
    /// The receiver, which made the keys.
    pub to: IpAddr,
    /// The security parameters index (SPI), by which the receiver tells its associations apart.
    pub spi: u32,
}

/// The kernel's record of a security association.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Made {
    /// When it was added, in seconds of the host's clock.
    pub at_s: u64,
    /// Its place in the order of additions: a clock may stand still, or go back.
    pub nth: u32,
    /// Whether packets have used it.
    pub used: bool,
}

/// Our present policies and associations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Policies.
    pub policies: BTreeSet<Policy>,
    /// Associations.
    pub associations: BTreeMap<Association, Made>,
}

/// A step towards the wanted state.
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

/// The steps to take, and the nodes to ask.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Steps on this host.
    pub changes: Vec<IpsecChange>,
    /// Nodes to ask for keys, by address.
    pub ask: BTreeMap<IpAddr, NodeId>,
    /// Addresses of nodes that are up, where keys are missing in one direction or both.
    pub apart: BTreeSet<IpAddr>,
}

/// The MTU inside of an encrypted overlay, where a plain one would have this.
pub fn mtu_of(plain: u32) -> u32 {
    let sealed = plain.saturating_add(HEADERS).saturating_sub(ESP) & !3;
    sealed.saturating_sub(HEADERS + TRAILER)
}

/// The other nodes, with the addresses where the tunnels to them end.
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

/// Compares the wanted state with the present one. After these steps, and once all nodes that are asked have
/// answered, another comparison gives none.
pub fn plan(
    wanted: Option<&Wanted>,
    members: &Members,
    history: &History,
    seen: &Seen,
    now_s: u64,
) -> Plan {
    let policies = wanted.map(Wanted::policies).unwrap_or_default();
    let mut plan = Plan::default();
    plan.changes.extend(policies.difference(&seen.policies).copied().map(IpsecChange::AddPolicy));
    if wanted.is_none_or(|wanted| wanted.settled) {
        let stale = seen.policies.difference(&policies).copied();
        plan.changes.extend(stale.map(IpsecChange::RemovePolicy));
        let is_wanted = |association: &Association| {
            wanted.is_some_and(|wanted| wanted.is_with_a_peer(association))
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
            // Once for each address: the keys may be shared with the wrong one of the two.
            if plan.apart.insert(*at) {
                let both = seen.between(local, *at).chain(seen.between(*at, local));
                plan.changes.extend(both.map(|(association, _)| IpsecChange::Remove(*association)));
            }
            continue;
        }
        if history.is_anothers(*at, *node) {
            continue;
        }
        plan.changes.extend(seen.superseded(*at, local));
        let sent = seen.latest(local, *at);
        let is_apart = sent.is_none() || !seen.has_keys(*at, local);
        if is_apart {
            plan.apart.insert(*at);
        }
        let is_stale =
            |(of, made): (&Association, Made)| of.is_old(made, now_s) || history.is_copied(of);
        if (is_apart || sent.is_some_and(is_stale)) && wanted.is_owner(*node, *at, members, history)
        {
            plan.ask.insert(*at, *node);
        }
    }
    plan
}

impl Wanted {
    /// Whether a member may have keys for an address, as sender or receiver: it answers there, and had the address first
    /// or is the only live node of encrypted overlays there. Of two, one may want to read what is meant for the other.
    pub fn is_owner(&self, node: NodeId, at: IpAddr, members: &Members, history: &History) -> bool {
        at != self.tunnels.local
            && members.get(&node) == Some(&at)
            && !history.is_anothers(at, node)
            && (history.first_owner(at) == Some(node) || !self.is_disputed(node, at, members))
    }

    /// Whether another live node claims the address of this one, and answers there.
    fn is_disputed(&self, node: NodeId, at: IpAddr, members: &Members) -> bool {
        self.claims(at)
            .any(|(other, live)| live && *other != node && members.get(other) == Some(&at))
    }

    /// The nodes that claim a tunnel address, and whether each is up.
    fn claims(&self, at: IpAddr) -> impl Iterator<Item = (&NodeId, bool)> {
        let all = (at, NodeId([0; 16]))..=(at, NodeId([u8::MAX; 16]));
        self.peers.range(all).map(|((_, node), live)| (node, *live))
    }

    fn policies(&self) -> BTreeSet<Policy> {
        let (family, port) = (Family::of(self.tunnels.local), self.port);
        let policy = |senders, out| Policy { senders, out, family, port };
        // Without the last one, frames that a user forged would leave in clear if the packet filter was flushed.
        [(Senders::All, false), (Senders::Tunnels, true), (Senders::Others, true)]
            .map(|(senders, out)| policy(senders, out))
            .into()
    }

    fn is_with_a_peer(&self, association: &Association) -> bool {
        let Association { from, to, .. } = *association;
        let leads =
            |own, other| own == self.tunnels.from(other) && self.claims(other).next().is_some();
        leads(from, to) || leads(to, from)
    }
}

impl Association {
    /// A clock that was set back makes keys old, too.
    fn is_old(&self, made: Made, now_s: u64) -> bool {
        made.at_s.abs_diff(now_s) >= RENEW_S - u64::from(self.spi) % (RENEW_S / 4)
    }
}

impl Seen {
    /// Applies steps as the kernel does, at this second of the host's clock.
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

    /// The step that adds a new association.
    pub fn add(&self, new: Association, key: Key) -> IpsecChange {
        let last = self.associations.values().map(|made| made.nth).max();
        // The kernel takes 0 for none.
        IpsecChange::Add(new, key, last.unwrap_or(0).saturating_add(1))
    }

    /// The request of `local` to the node at another address.
    pub fn question(&self, local: IpAddr, other: IpAddr) -> Question {
        Question {
            from: local,
            uses: self.latest(local, other).map(|(association, _)| association.spi),
            knows: self.between(other, local).map(|(of, _)| of.spi).take(MAX_KEYS).collect(),
        }
    }

    /// Whether `local` may make keys for the sender of a request. One that asks again and again has to wait until its
    /// first keys are forgotten.
    pub fn has_room(&self, local: IpAddr, question: &Question, now_s: u64) -> bool {
        let kept = self.between(question.from, local).count();
        kept.saturating_sub(self.forgotten(local, question, now_s).len()) < MAX_KEYS
    }

    /// The keys that `local` forgets when it makes new ones for the sender of a request: all that the sender doesn't
    /// use.
    pub fn forgotten(&self, local: IpAddr, question: &Question, now_s: u64) -> Vec<IpsecChange> {
        let unused = self.between(question.from, local).filter(|(association, made)| {
            Some(association.spi) != question.uses && made.at_s.abs_diff(now_s) >= SETTLE_S
        });
        unused.map(|(association, _)| IpsecChange::Remove(*association)).collect()
    }

    /// The keys with which `local` can no longer send to the asking node, since that doesn't know them: its host was
    /// restarted, or they were removed there.
    pub fn useless(&self, local: IpAddr, question: &Question) -> Vec<IpsecChange> {
        let sent = self.between(local, question.from).map(|(association, _)| *association);
        sent.filter(|sent| !question.knows.contains(&sent.spi)).map(IpsecChange::Remove).collect()
    }

    /// The steps after which these addresses of this host send nothing.
    pub fn without_sending(&self, own: &[IpAddr]) -> Vec<IpsecChange> {
        let sent = self.associations.keys().filter(|association| own.contains(&association.from));
        sent.copied().map(IpsecChange::Remove).collect()
    }

    /// Whether one host has keys to send to another.
    pub fn has_keys(&self, from: IpAddr, to: IpAddr) -> bool {
        self.between(from, to).next().is_some()
    }

    /// The steps of `local` when it gets new keys to send with: the old ones go once these are there.
    pub fn renewed(&self, local: IpAddr, other: IpAddr, answer: Answer) -> Vec<IpsecChange> {
        let new = Association { from: local, to: other, spi: answer.spi };
        let old = self.between(local, other).map(|(association, _)| *association);
        let old = old.filter(|association| *association != new).map(IpsecChange::Remove);
        core::iter::once(self.add(new, answer.key)).chain(old).collect()
    }

    /// A receiver's keys from before the sender began to use its latest ones. They are removed, so that a loss of the
    /// latest keys is noticed.
    fn superseded(&self, from: IpAddr, to: IpAddr) -> Vec<IpsecChange> {
        let latest = self.latest(from, to).filter(|(_, latest)| latest.used);
        let is_older = |made: Made| latest.is_some_and(|(_, latest)| made.nth < latest.nth);
        let older = self.between(from, to).filter(|(_, made)| is_older(*made));
        older.map(|(association, _)| IpsecChange::Remove(*association)).collect()
    }

    /// The association that was added last.
    fn latest(&self, from: IpAddr, to: IpAddr) -> Option<(&Association, Made)> {
        self.between(from, to).max_by_key(|(_, made)| made.nth)
    }

    fn between(&self, from: IpAddr, to: IpAddr) -> impl Iterator<Item = (&Association, Made)> {
        let first = |spi| Association { from, to, spi };
        let range = self.associations.range(first(0)..=first(u32::MAX));
        range.map(|(association, made)| (association, *made))
    }
}
