//! A node's internal state, for finding out why it does something.
//!
//! Must never change anything, nor return more than [`MAX_SHOWN`] items of a list.

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    gossip::LinkInfo,
    identity::{Name, NodeId},
    relay::{self, Span},
    time::Now,
};

use super::{Node, network::Network, timers::Timer};
use crate::entry::{Entry, Lifetime, Writer};

/// The most writers, set-aside entries and timers returned; their total number is returned as well.
pub const MAX_SHOWN: usize = 1000;

/// The internal state of a node.
#[derive(Clone, Debug)]
pub struct Insides {
    /// Writes that have not been sent yet.
    pub outgoing: Outgoing,
    /// The most bytes that may be queued for one peer.
    pub queue_bytes: usize,
    /// The next timers, earliest first.
    pub timers: Vec<Due>,
    /// The number of timers, without those of membership and links.
    pub timer_count: usize,
    /// Time until the node has to be called again.
    pub next_deadline: Option<Duration>,
    /// The attached networks.
    pub networks: Vec<NetworkInsides>,
    /// The link to each member.
    pub links: Vec<(NodeId, LinkInfo)>,
}

/// Writes that have not been sent yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outgoing {
    /// Those that leave with the next packets.
    pub waiting: usize,
    /// Those that wait until the attachments of other nodes are known.
    pub early: usize,
    /// The most that may wait.
    pub limit: usize,
}

/// A timer.
#[derive(Clone, Debug)]
pub struct Due {
    /// Its purpose.
    pub what: &'static str,
    /// The network it is for, if any.
    pub network: Option<Name>,
    /// Time until it is due; zero if it is overdue.
    pub within: Duration,
}

/// The internal state of one network.
#[derive(Clone, Debug)]
pub struct NetworkInsides {
    /// Its name.
    pub name: Name,
    /// Whether this copy is in sync.
    pub synced: bool,
    /// Number of this node's attachment.
    pub attachment: u32,
    /// Writes of this node in its present generation.
    pub written: u64,
    /// Hash over the received writes.
    pub received: u64,
    /// Hash over the held rows.
    pub held: u64,
    /// The progress of each writer.
    pub writers: Vec<WriterInsides>,
    /// The number of writers.
    pub writer_count: usize,
    /// Retired writers.
    pub retired: usize,
    /// Writes stamped too far ahead, the nearest first.
    pub aside: Vec<Arc<Entry>>,
    /// The number of such writes.
    pub aside_count: usize,
    /// The peers to which this node sends its own writes.
    pub children: Vec<Child>,
    /// Time until the next comparison with a peer, and the interval between comparisons.
    pub compare: (Duration, Duration),
    /// The running pull, if any.
    pub pull: Option<PullInsides>,
    /// The peer that will be asked for missing writes, and when.
    pub gap: Option<(NodeId, Duration)>,
}

/// The progress of one writer.
#[derive(Clone, Copy, Debug)]
pub struct WriterInsides {
    /// The writer.
    pub writer: Writer,
    /// Everything through this sequence was received.
    pub contiguous: u64,
    /// The first gap: sequences after the first number and through the second.
    pub gap: Option<(u64, u64)>,
    /// Tombstones up to this sequence may have been purged.
    pub purged: u64,
}

/// A peer that gets this node's writes directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Child {
    /// The peer.
    pub node: NodeId,
    /// How many others it forwards them to.
    pub passes_on_to: usize,
    /// Whether it is responsive. Only such a peer is chosen to forward writes, if there is one.
    pub trusted: bool,
}

/// A running pull of rows from a peer.
#[derive(Clone, Copy, Debug)]
pub struct PullInsides {
    /// The peer.
    pub from: NodeId,
    /// Whether everything was requested.
    pub all: bool,
    /// Time until it is given up if no chunk arrives.
    pub patience: Duration,
}

impl Node {
    /// The node's internal state.
    pub fn insides(&self, now: Now) -> Insides {
        let timers = self.timers.iter().take(MAX_SHOWN).map(|(at, timer)| {
            let (what, network) = describe(timer);
            Due { what, network, within: at.since(now.mono) }
        });
        let link = |id: NodeId| Some((id, self.gossip.link(id)?));
        Insides {
            outgoing: self.outbox.shown(),
            queue_bytes: self.config.gossip.queue_bytes,
            timers: timers.collect(),
            timer_count: self.timers.iter().count(),
            next_deadline: self.poll_timeout().map(|at| at.since(now.mono)),
            networks: self.networks.values().map(|n| self.network_insides(now, n)).collect(),
            links: self.gossip.members().filter_map(|(member, _)| link(member.id)).collect(),
        }
    }

    fn network_insides(&self, now: Now, network: &Network) -> NetworkInsides {
        let replica = &network.replica;
        let digest = replica.digest();
        let shown = |(writer, progress): (&Writer, &crate::digest::Progress)| WriterInsides {
            writer: *writer,
            contiguous: progress.contiguous(),
            gap: progress.first_gap(),
            purged: progress.purged(),
        };
        let pull = |pull: &super::network::PullState| PullInsides {
            from: pull.from,
            all: pull.all,
            patience: pull.deadline.since(now.mono),
        };
        NetworkInsides {
            name: (*network.name).clone(),
            synced: self.is_in_sync(network),
            attachment: network.attachment,
            written: network.written(Lifetime::Owner) + network.written(Lifetime::Cluster),
            received: digest.hash(),
            held: replica.hash(),
            writers: digest.writers().take(MAX_SHOWN).map(shown).collect(),
            writer_count: digest.writers().count(),
            retired: digest.retired().count(),
            aside: replica.aside().take(MAX_SHOWN).cloned().collect(),
            aside_count: replica.aside().count(),
            children: self.children(&network.name),
            compare: (network.schedule.at.since(now.mono), network.schedule.interval),
            pull: network.pull.as_ref().map(pull),
            gap: network.gap.map(|(at, from)| (from, at.since(now.mono))),
        }
    }

    /// The peers to which a write of this node would be sent now.
    fn children(&self, name: &Name) -> Vec<Child> {
        let mut members = self.peers(name);
        members.retain(|node| *node != self.id);
        let trusted = |node| self.is_trusted(node);
        let span = Span::all_but(self.id);
        let hops = relay::split(span, &members, self.id, self.config.fanout, trusted);
        let child = |hop: relay::Hop| {
            let covers = |node: &&NodeId| hop.rest.is_some_and(|rest| rest.contains(**node));
            let others = members.iter().filter(|node| **node != hop.to).filter(covers);
            Child { node: hop.to, passes_on_to: others.count(), trusted: trusted(hop.to) }
        };
        hops.into_iter().map(child).collect()
    }
}

fn describe(timer: &Timer) -> (&'static str, Option<Name>) {
    let of = |name: &Arc<Name>| Some((**name).clone());
    match timer {
        Timer::Compare(name) => ("compare with a peer", of(name)),
        Timer::Gap(name) => ("request missing writes", of(name)),
        Timer::Pull(name) => ("cancel a stalled pull", of(name)),
        Timer::Replace(name) => ("drop rows of an older generation", of(name)),
        Timer::Purge(name) => ("purge tombstones", of(name)),
        Timer::Release(name) => ("apply a write with a future timestamp", of(name)),
        Timer::Audit(name) => ("verify rows against their owner's checksum", of(name)),
        Timer::Hold => ("stop waiting for a restarting host", None),
        Timer::Keys => ("check the keyring", None),
        Timer::Versions => ("check for a higher protocol version", None),
        Timer::Boot => ("stop waiting for stored peers", None),
        Timer::Peers => ("save the peers", None),
        Timer::Requests => ("time out requests", None),
        Timer::Housekeeping => ("retire writers", None),
        Timer::Flush => ("send queued writes", None),
        Timer::Depart => ("announce that this host is leaving", None),
        Timer::Duplicate => ("check for a duplicate host ID", None),
        Timer::Claims => ("check conflicting claims", None),
        Timer::Dismissed => ("close streams to removed hosts", None),
        Timer::Generation => ("start the next generation", None),
        Timer::Roll => ("restore erased admissions", None),
        Timer::Evictions => ("announce evictions", None),
    }
}
