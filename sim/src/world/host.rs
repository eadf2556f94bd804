//! A simulated host, which takes the place of the I/O layer around a real node.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
};

use netdb_core::node::{Node, Setup, StartError, WatchId};
use netdb_gossip_core::{
    gossip::Agreement,
    identity::{Generation, Identity, Name, NodeId, PublicIdentity},
    packet::Agreed,
    time::Now,
};
use netnode_plan::numbers::ring::Ring;
use siphasher::sip128::SipHasher13;

use super::{
    content::Content,
    ipam::Ipam,
    options::{Cryptography, Options},
    sabotage::Sabotage,
};

/// A cheap substitute for key agreement. Both sides derive the same value, which need not be secret here.
fn fake_agreement(own: PublicIdentity) -> Agreement {
    Box::new(move |other| {
        let mut agreed = Agreed::default();
        let pairs = own.exchange.iter().zip(&other.exchange);
        agreed.iter_mut().zip(pairs).for_each(|(to, (one, other))| *to = one ^ other);
        Some(agreed)
    })
}

/// A cheap substitute for a signature. It is forgeable, but simulated attackers only sign with their own
/// keys.
fn fake_signature(keys: &PublicIdentity, message: &[u8]) -> [u8; 64] {
    let key = keys.sign.first_chunk().copied().unwrap_or_default();
    let hash = SipHasher13::new_with_key(&key).hash(message).as_bytes();
    std::array::from_fn(|at| hash.get(at).copied().unwrap_or_default())
}

/// A simulated host: its identity, and its node while that runs.
pub struct Host {
    /// The host's index in the world.
    pub index: usize,
    /// The node's name.
    pub name: Name,
    /// The node's ID.
    pub id: NodeId,
    /// The public keys.
    pub public: PublicIdentity,
    /// The node's gossip address.
    pub addr: SocketAddr,
    /// The networks that the scenario has attached this host to.
    pub attached: BTreeSet<Name>,
    /// Whether the host is a cluster member, even if its node is down.
    pub member: bool,
    /// The highest generation (a number that increases at every start) that this host's node has had.
    pub generation: Generation,
    /// A snapshot of the disk, which the scenario can restore.
    pub copy: Option<Content>,
    pub(crate) node: Option<Node>,
    /// Whether the node has withdrawn its `Owner` rows, and runs only until its peers have acknowledged that.
    pub(crate) has_withdrawn: bool,
    pub(crate) watch: Option<WatchId>,
    /// The numbers (such as addresses) allocated on this host, which survive a restart.
    pub given: BTreeSet<u128>,
    pub(crate) ipam: Option<Box<Ipam>>,
    sees_failed: bool,
    pub(crate) sabotage: Option<Sabotage>,
    /// Recently received packets, which a malicious host records for replay.
    pub(crate) recorded_packets: VecDeque<Vec<u8>>,
    identity: Identity,
    starts: u64,
}

impl Host {
    pub(crate) fn new(options: &Options, index: usize, name: Name, addr: SocketAddr) -> Self {
        let mut entropy = options.seed.stream("identity", index as u64).into_rng();
        let identity = Identity::generate(&mut entropy);
        Self {
            index,
            name,
            id: identity.node_id(),
            public: identity.public(),
            addr,
            attached: BTreeSet::new(),
            member: false,
            generation: Generation(0),
            copy: None,
            node: None,
            has_withdrawn: false,
            watch: None,
            given: BTreeSet::new(),
            ipam: None,
            sees_failed: options.all_see_failed || index % 2 == 1,
            sabotage: None,
            recorded_packets: VecDeque::new(),
            identity,
            starts: 0,
        }
    }

    /// Gives the host a new identity, as if the machine had been replaced.
    pub(crate) fn renew_identity(&mut self, options: &Options, serial: u64) {
        self.identity = Identity::generate(&mut options.seed.stream("machine", serial).into_rng());
        (self.id, self.public) = (self.identity.node_id(), self.identity.public());
    }

    /// The secret keys.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The running node.
    pub fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// The allocator's view of which host owns each range of the address pool; `None` while the allocator is not
    /// running.
    pub fn ring(&self) -> Option<&Ring> {
        self.ipam.as_ref()?.ring()
    }

    /// Whether this host's table watcher also reports rows whose owner has been declared failed.
    pub fn sees_failed(&self) -> bool {
        self.sees_failed
    }

    /// Starts the node from its disk.
    pub(crate) fn start(
        &mut self,
        options: &Options,
        disk: &Content,
        now: Now,
    ) -> Result<(), StartError> {
        let process = ((self.index as u64) << 32) | self.starts;
        self.starts += 1;
        let setup = Setup {
            config: options.config.clone(),
            identity: self.identity.clone(),
            name: self.name.clone(),
            addr: self.addr,
            seed: options.seed.stream("decisions", process).any(),
            entropy: Box::new(options.seed.stream("entropy", process).into_rng()),
            disk: disk.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
        };
        let mut node = Node::start(setup, now)?;
        if options.cryptography == Cryptography::Fake {
            node.set_agreement(fake_agreement(self.public));
            node.set_signature(fake_signature);
        }
        (self.node, self.has_withdrawn) = (Some(node), false);
        self.watch = None;
        self.record_generation();
        Ok(())
    }

    /// Updates `self.generation`, the highest generation seen so far, from the running node.
    pub(crate) fn record_generation(&mut self) {
        let now = self.node.as_ref().map(|node| node.info().member.generation);
        self.generation = self.generation.max(now.unwrap_or_default());
    }
}
