//! The state machine that maintains the paths from this host to all other hosts.
//!
//! Call [`Peers::handle_tick`] every [`TICK`], and the other `handle_*` functions when their inputs change.
//! After each call, drain [`Peers::poll_output`] and perform the outputs in order, then publish
//! [`Peers::own`] if it has changed.

use alloc::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::{
    mem,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    address::{Addresses, is_inside, is_public},
    announcement::{Announcement, MAX_MTU},
    device::{DesiredPeer, Device, DeviceChange, Key},
    link::{Link, Outgoing, State},
    message::Message,
    pair::{Options, Pair},
    relays::{self, FULL_MESH_LIMIT, Relays},
};

/// The interval for polling the kernel's counters.
pub const TICK: Duration = Duration::from_millis(500);
/// The time between two calls of [`Peers::handle_sent`].
pub const SENT_PERIOD: Duration = Duration::from_secs(2);
/// Seconds between keepalives on a direct path. Routers forget a flow after 30 s at the earliest (RFC 4787 asks for 120 s).
const KEEPALIVE_S: u16 = 25;
/// Maximum number of hosts that are dialled concurrently.
const MAX_CONCURRENT_DIALS: usize = 8;
/// Maximum number of hosts that are notified of a lost path in one tick.
const MAX_LOSS_REPORTS_PER_TICK: usize = 16;
/// Maximum interval between reconciliations of the kernel's peers, which another process may have changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// A peer counts as busy, and therefore needs a direct path, once traffic was sent to it in this many consecutive
/// sampling periods, or `BUSY_PACKETS` packets were sent in one period.
const BUSY_PERIODS: u8 = 3;
const BUSY_PACKETS: u64 = 100;
/// How long a direct path to a peer stays needed after the peer last had significant traffic.
const BUSY_DURATION: Duration = Duration::from_mins(1);

/// Another member with a WireGuard link.
#[derive(Clone, Debug)]
pub struct Member {
    /// The member's latest announcement.
    pub announcement: Arc<Announcement>,
    /// Whether the node is alive. A suspected node counts as alive.
    pub is_live: bool,
    /// The addresses that the member's host names resolve to.
    pub named: Vec<SocketAddr>,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Change the kernel's peers.
    Change(DeviceChange),
    /// Send a message to a link address.
    Send(Ipv4Addr, Vec<u8>),
    /// Send a datagram from a new UDP port, and call [`Peers::handle_refused`] if the answer is "port unreachable".
    Probe(SocketAddr),
}

/// The current path to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerPath {
    /// A direct path, with the peer's endpoint if it is known.
    Direct(Option<SocketAddr>),
    /// A path through the specified relay, with the reason why it is not direct.
    By(NodeId, Detour),
    /// There is no path: the host does not respond, or the two hosts share no relay.
    None,
}

/// The reason why a path is relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detour {
    /// The path is idle. In a large cluster, hosts behind NAT keep direct paths only while they exchange
    /// traffic.
    Idle,
    /// A direct path is being tried.
    Trying,
    /// No endpoint answered. They are tried again later.
    Failed,
}

#[derive(Debug)]
struct Host {
    member: Member,
    key: Key,
    addresses: Addresses,
    link: Link,
    /// Whether a direct path to the host is needed.
    is_wanted: bool,
    /// The total number of packets sent to the host, and the number of consecutive periods with traffic.
    sent: (u64, u8),
    busy_until: Time,
}

/// Selects and maintains this host's WireGuard paths to all other members.
#[derive(Debug)]
pub struct Peers {
    node: NodeId,
    own: Announcement,
    options: Options,
    hosts: BTreeMap<NodeId, Host>,
    by_address: BTreeMap<Addresses, NodeId>,
    /// All hosts, sorted by their suitability as a relay, best first.
    ranked: Vec<NodeId>,
    relays: Relays,
    /// The time since which there has been no direct path to a public host.
    isolated_since: Option<Time>,
    /// The kernel's peers as read at the last tick, with later changes applied.
    device: Device,
    /// The deadline for the next periodic reconciliation.
    next_reconcile: Time,
    outputs: VecDeque<Output>,
}

impl Peers {
    /// Starts from the kernel's current peers. Direct paths that predate the start stay in use.
    pub fn new(own: Announcement, device: Device, options: Options) -> Self {
        Self {
            node: own.node(),
            own,
            options,
            hosts: BTreeMap::new(),
            by_address: BTreeMap::new(),
            ranked: Vec::new(),
            relays: Relays::default(),
            isolated_since: None,
            device,
            next_reconcile: Time(0),
            outputs: VecDeque::new(),
        }
    }

    /// The announcement to publish. The caller sets the serial.
    pub fn own(&self) -> &Announcement {
        &self.own
    }

    /// Modifies this host's announcement. If the addresses or port change, all hosts without a direct path
    /// are dialled again.
    pub fn update_own(&mut self, now: Time, change: impl FnOnce(&mut Announcement)) {
        let before = self.own.clone();
        change(&mut self.own);
        if before.local != self.own.local {
            // This host's local addresses have changed, so forget the external endpoints at which peers have observed
            // it.
            self.hosts.values_mut().for_each(|host| host.link.observed = None);
        }
        if dial_parameters(&before) != dial_parameters(&self.own) {
            self.hosts.values_mut().for_each(|host| host.link.dial.restart(now));
        }
    }

    /// Replaces the other members. If two members have the same addresses, the member that was known first
    /// keeps them.
    pub fn handle_members(&mut self, now: Time, mut members: BTreeMap<NodeId, Member>) {
        members.remove(&self.node);
        self.hosts.retain(|node, host| {
            let (old, Some(new)) = (&host.member, members.get(node)) else { return false };
            if dial_parameters(&old.announcement) != dial_parameters(&new.announcement)
                || old.named != new.named
            {
                host.link.dial.restart(now);
            }
            let stays = old.announcement.draw == new.announcement.draw;
            if let Some(new) = stays.then(|| members.remove(node)).flatten() {
                host.member = new;
            }
            stays
        });
        self.by_address.retain(|_, node| self.hosts.contains_key(node));
        for (node, member) in members {
            self.add_host(now, node, member);
        }
        self.ranked = self.hosts.keys().copied().collect();
        let rank =
            |node: &NodeId| Some(relays::rank(*node, &self.hosts.get(node)?.member.announcement));
        self.ranked.sort_by_cached_key(rank);
        self.reconcile(now);
    }

    fn add_host(&mut self, now: Time, node: NodeId, member: Member) {
        let (key, addresses) = (member.announcement.key(), member.announcement.addresses());
        if addresses == self.own.addresses() {
            // The new member has the same WireGuard addresses as this host. The node with the higher ID must pick new
            // addresses. If that is this host, it does so immediately, while it can still reach the hosts that
            // associate the old addresses with it.
            let is_free = |addresses| !self.by_address.contains_key(&addresses);
            if node > self.node || !self.own.redraw(is_free) {
                return;
            }
        }
        if *self.by_address.entry(addresses).or_insert(node) != node {
            return;
        }
        let peer = self.device.0.get(&key);
        let is_used = peer.is_some_and(|peer| peer.keepalive > 0 && peer.endpoint.is_some());
        let (link, sent) = (Link::new(now, is_used), (0, 0));
        let host = Host { member, key, addresses, link, is_wanted: false, sent, busy_until: now };
        self.hosts.insert(node, host);
    }

    /// Whether the caller must supply packet counts to [`Self::handle_sent`]. A small cluster keeps all
    /// direct paths regardless of traffic.
    pub fn needs_sent(&self) -> bool {
        self.hosts.len() >= FULL_MESH_LIMIT
    }

    /// Updates the cumulative packet counts per cluster address. Pass `None` if counting is unavailable,
    /// which marks all hosts as busy.
    pub fn handle_sent(&mut self, now: Time, sent: Option<&BTreeMap<Ipv4Addr, u64>>) {
        for host in self.hosts.values_mut() {
            let (before, periods) = host.sent;
            let count = sent.and_then(|sent| sent.get(&host.addresses.cluster())).map_or(0, |n| *n);
            let more = count.saturating_sub(before);
            host.sent = (count, if more > 0 { periods.saturating_add(1) } else { 0 });
            if sent.is_none() || host.sent.1 >= BUSY_PERIODS || more >= BUSY_PACKETS {
                host.busy_until = now + BUSY_DURATION;
            }
        }
    }

    /// Runs the timers, given the current state of the kernel's peers.
    pub fn handle_tick(&mut self, now: Time, device: Device) {
        self.device = device;
        let (mut waiting, mut dialled, mut loss_reports) = (Vec::new(), 0, 0);
        let is_small = !self.needs_sent();
        let mut has_changes = self.next_reconcile <= now || self.device.0.len() != self.hosts.len();
        let isolated_for = self.isolated_since.map(|since| now.since(since));
        let (own, options, relays) = (&self.own, &self.options, &self.relays);
        let context = PairContext { node: self.node, own, options, relays, isolated_for };
        for (rank, node) in self.ranked.iter().enumerate() {
            let Some(host) = self.hosts.get_mut(node) else { continue };
            let (pair, before) = (context.pair(*node, &host.member), host.link.state);
            host.is_wanted = is_small || now < host.busy_until || context.needs_direct_path(&pair);
            if let Some(peer) = self.device.0.get(&host.key) {
                host.link.handle_peer(now, peer);
            }
            host.link.handle_tick(now, &pair, host.is_wanted);
            loss_reports += usize::from(
                loss_reports < MAX_LOSS_REPORTS_PER_TICK && host.link.report_loss(now, &pair),
            );
            has_changes |= host.link.state != before || host.link.reset.is_some();
            dialled += usize::from(host.link.dial.is_dialling());
            let since = host.link.dial.waiting_since(now, &pair, host.is_wanted);
            waiting
                .extend(since.filter(|_| host.link.may_dial()).map(|since| (since, rank, *node)));
        }
        waiting.sort_unstable();
        for (.., node) in waiting.into_iter().take(MAX_CONCURRENT_DIALS.saturating_sub(dialled)) {
            let Some(host) = self.hosts.get_mut(&node) else { continue };
            host.link.start_dialling(now, &context.pair(node, &host.member));
            has_changes = true;
        }
        if has_changes { self.reconcile(now) } else { self.flush_outboxes() }
    }

    /// Handles a message from a link address.
    pub fn handle_message(&mut self, now: Time, from: Ipv4Addr, bytes: &[u8]) {
        let sender = Addresses::with(from).filter(|addresses| addresses.link() == from);
        let sender = sender.and_then(|addresses| self.by_address.get(&addresses));
        let (Some(&sender), Some(message)) = (sender, Message::decode(bytes)) else { return };
        let about = match message {
            Message::Direct(_) => sender,
            Message::To(node, _) | Message::From(node, _) => node,
        };
        let Some(host) = self.hosts.get_mut(&about) else { return };
        let (before, observed, to) = (host.link.state, host.link.observed, host.addresses.link());
        match message {
            Message::Direct(message) => host.link.handle_direct(now, message, host.is_wanted),
            Message::From(_, message) => host.link.handle_relayed(now, message),
            Message::To(_, message) if self.own.forwards && before == State::Up => {
                self.outputs.push_back(Output::Send(to, Message::From(sender, message).encode()));
            }
            Message::To(..) => {}
        }
        let (outbox, has_changed) = (mem::take(&mut host.link.outbox), host.link.state != before);
        if host.link.observed != observed {
            self.next_reconcile = now;
        }
        if has_changed {
            self.reconcile(now);
        }
        // Reply through the relay that delivered the message, because the other host may have lost its path to the
        // preferred relay.
        self.outputs.extend(
            outbox.into_iter().filter_map(|outgoing| to_output(outgoing, (about, to), Some(from))),
        );
    }

    /// Handles a "port unreachable" response to an [`Output::Probe`].
    pub fn handle_refused(&mut self, at: SocketAddr) {
        self.hosts.values_mut().for_each(|host| host.link.dial.handle_refused(at));
    }

    /// Returns the next output, or `None` when all outputs are drained.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The current path to every other host.
    pub fn paths(&self) -> impl Iterator<Item = (NodeId, PeerPath)> {
        self.hosts.iter().map(|(node, host)| (*node, self.path_to(*node, host)))
    }

    /// The smallest MTU of this host's public relays, above which packets to them would be fragmented. `None`
    /// while the cluster has public hosts but none is reachable.
    pub fn mtu_of_relays(&self) -> Option<u32> {
        let relays = self
            .own
            .relays
            .iter()
            .filter_map(|node| Some(&self.hosts.get(node)?.member.announcement));
        let has_public = self.hosts.values().any(|host| host.member.announcement.is_public);
        let least = relays.filter(|relay| relay.is_public).map(|relay| relay.mtu).min();
        least.or((!has_public).then_some(MAX_MTU))
    }

    /// Whether the direct path to a public host works.
    pub fn reaches_public(&self) -> bool {
        self.relays.has_public
    }

    fn path_to(&self, node: NodeId, host: &Host) -> PeerPath {
        let detour = match (host.is_wanted, host.link.dial.has_failed()) {
            (false, _) => Detour::Idle,
            (true, false) => Detour::Trying,
            (true, true) => Detour::Failed,
        };
        match (host.link.state, self.relay_to(node, host)) {
            (State::Up, _) => PeerPath::Direct(host.link.endpoint()),
            (State::Relayed, Some(relay)) if host.member.is_live => PeerPath::By(relay, detour),
            _ => PeerPath::None,
        }
    }

    /// Whether other hosts have observed this host at different ports, which indicates a symmetric NAT.
    pub fn has_varying_port(&self) -> bool {
        let seen: Vec<SocketAddr> = self.observations().map(|(at, _)| at).collect();
        let differs = |own: &SocketAddr| seen.iter().any(|at| at.ip() == own.ip() && at != own);
        self.own.observed.iter().any(differs)
    }

    /// Whether this host should switch to its [spare port](Addresses::spare_port), because its router has
    /// remapped the current port or forwards it to a public host.
    pub fn needs_spare_port(&self) -> bool {
        let is_taken = || self.shared_router_endpoints().any(|at| at.port() == self.own.port);
        !self.own.is_public
            && (self.own.observed.iter().any(|at| at.port() != self.own.port) || is_taken())
    }

    /// The external endpoints of the public hosts that are behind the same router as this host. Such a host is
    /// recognised because it sees this host at a private address, so it can't report this host's external address.
    fn shared_router_endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let is_neighbour = |Host { member, link, .. }: &&Host| {
            let is_near = link.observed.is_some_and(|at| !is_public(at.ip()));
            link.state == State::Up && member.announcement.is_public && is_near
        };
        let neighbours = self.hosts.values().filter(is_neighbour).filter(|_| !self.own.is_public);
        let outside = neighbours.flat_map(|host| &host.member.announcement.observed);
        outside.copied().filter(|at| is_public(at.ip()))
    }

    /// The source endpoints from which other hosts see this host's packets arrive, each with whether the observing host
    /// is public. Observations from better relays come first.
    fn observations(&self) -> impl Iterator<Item = (SocketAddr, bool)> {
        let hosts = self.ranked.iter().filter_map(|node| self.hosts.get(node));
        let up = hosts.filter(|host| host.link.state == State::Up);
        let all =
            up.filter_map(|host| Some((host.link.observed?, host.member.announcement.is_public)));
        all.filter(|(at, _)| !is_inside(at.ip()))
    }

    /// Recomputes the relays and this host's observed endpoints, and emits the resulting kernel changes and
    /// messages.
    fn reconcile(&mut self, now: Time) {
        let hosts = self.ranked.iter().filter_map(|node| {
            let Host { member, link, .. } = self.hosts.get(node)?;
            let (announcement, is_up) = (&*member.announcement, link.state == State::Up);
            Some(relays::Host { node: *node, announcement, is_up, is_live: member.is_live })
        });
        self.relays = Relays::choose(&hosts.collect::<Vec<_>>());
        let has_public_path =
            self.relays.has_public || self.own.is_public && !self.relays.preferred.is_empty();
        self.isolated_since = (!has_public_path).then(|| self.isolated_since.unwrap_or(now));
        // Once the cluster is large, distribute relayed peers over several relays. This stays enabled if the cluster
        // shrinks, so that pairs of hosts keep their relays. After a restart, the flag is recovered from other hosts'
        // announcements.
        self.own.spreads |= self.hosts.len() >= FULL_MESH_LIMIT
            || self.hosts.values().any(|host| host.member.announcement.spreads);
        self.own.relays.clone_from(&self.relays.preferred);
        self.own.more_relays.clone_from(&self.relays.more);
        let observed =
            [true, false].into_iter().filter_map(|is_v4| self.observed_endpoint(is_v4)).collect();
        self.update_own(now, |own| own.observed = observed);
        self.next_reconcile = now + RECONCILE_INTERVAL;
        let wanted = self.desired_peers();
        for change in self.device.changes(&wanted) {
            self.device.apply(&change);
            self.outputs.push_back(Output::Change(change));
        }
        self.flush_outboxes();
    }

    /// This host's endpoint after NAT, for one IP version. The previous value is kept while no public host
    /// observes this host.
    fn observed_endpoint(&self, is_v4: bool) -> Option<SocketAddr> {
        let all = || self.observations().filter(|(at, _)| at.is_ipv4() == is_v4);
        let translated = || all().map(|(at, _)| at).filter(|at| !self.own.local.contains(&at.ip()));
        let guessed = || {
            let router = self.shared_router_endpoints().find(|at| at.is_ipv4() == is_v4)?;
            Some(SocketAddr::new(router.ip(), self.own.port))
        };
        let public = translated().find(|at| is_public(at.ip())).or_else(guessed);
        let translated = public.or_else(|| translated().next());
        let last = self.own.observed.iter().copied().find(|at| at.is_ipv4() == is_v4);
        let last = last.filter(|at| !self.own.local.contains(&at.ip()));
        translated.or_else(|| last.filter(|_| !all().any(|(_, is_public)| is_public)))
    }

    fn desired_peers(&mut self) -> BTreeMap<Key, DesiredPeer> {
        let mut wanted: BTreeMap<Key, DesiredPeer> = BTreeMap::new();
        for host in self.hosts.values_mut() {
            let keepalive = if host.link.state == State::Relayed { 0 } else { KEEPALIVE_S };
            let (allowed, reset) = (Vec::from([host.addresses.link()]), host.link.take_reset());
            wanted.insert(host.key, DesiredPeer { keepalive, allowed, reset });
        }
        for (node, host) in &self.hosts {
            let relay = self.relay(*node, host).filter(|_| host.link.state == State::Relayed);
            if let Some(peer) = wanted.get_mut(&relay.unwrap_or(host).key) {
                peer.allowed.push(host.addresses.cluster());
            }
        }
        wanted
    }

    fn relay(&self, node: NodeId, host: &Host) -> Option<&Host> {
        self.hosts.get(&self.relay_to(node, host)?)
    }

    fn relay_to(&self, node: NodeId, host: &Host) -> Option<NodeId> {
        self.relays.between((self.node, &self.own), (node, &host.member.announcement))
    }

    fn flush_outboxes(&mut self) {
        let talking = self.hosts.iter_mut().filter(|(_, host)| !host.link.outbox.is_empty());
        let outbox: Vec<_> =
            talking.map(|(node, host)| (*node, mem::take(&mut host.link.outbox))).collect();
        for (node, outbox) in outbox {
            let Some(host) = self.hosts.get(&node) else { continue };
            let relay = self.relay(node, host).map(|relay| relay.addresses.link());
            let to = (node, host.addresses.link());
            self.outputs
                .extend(outbox.into_iter().filter_map(|outgoing| to_output(outgoing, to, relay)));
        }
    }
}

/// Builds the output for a queued message. Returns `None` if the message needs a relay and there is none.
fn to_output(
    outgoing: Outgoing,
    (node, link): (NodeId, Ipv4Addr),
    relay: Option<Ipv4Addr>,
) -> Option<Output> {
    Some(match outgoing {
        Outgoing::Direct(message) => Output::Send(link, Message::Direct(message).encode()),
        Outgoing::Relayed(message) => Output::Send(relay?, Message::To(node, message).encode()),
        Outgoing::Probe(at) => Output::Probe(at),
    })
}

/// The fields of an announcement that determine how its host is dialled.
fn dial_parameters(host: &Announcement) -> impl PartialEq + '_ {
    (host.port, &host.local, &host.observed, host.is_public)
}

/// This host's state that is needed to build a `Pair`, which holds the inputs for dialling one other host.
struct PairContext<'a> {
    node: NodeId,
    own: &'a Announcement,
    options: &'a Options,
    relays: &'a Relays,
    isolated_for: Option<Duration>,
}

impl<'a> PairContext<'a> {
    fn pair(&self, node: NodeId, member: &'a Member) -> Pair<'a> {
        let Member { announcement: other, is_live, named } = member;
        Pair {
            nodes: (self.node, node),
            own: self.own,
            other,
            named,
            is_live: *is_live,
            has_relay: self.relays.between((self.node, self.own), (node, other)).is_some(),
            isolated_for: self.isolated_for,
            options: self.options,
        }
    }

    /// Whether to keep a direct path to this peer even without container traffic, in a cluster that is too large for a
    /// full mesh.
    fn needs_direct_path(&self, pair: &Pair<'_>) -> bool {
        let Pair { nodes: (_, node), own, other, .. } = pair;
        let is_relay = self.relays.wanted.contains(node) || other.lists_relay(self.node);
        // Hosts behind the same router, or two hosts without NAT, keep a direct path, so that gossip within a site or
        // data centre doesn't depend on a single relay.
        let is_near = own.shares_router(other) || !own.is_behind_nat() && !other.is_behind_nat();
        let is_stranded = !pair.has_relay && !own.relays.is_empty();
        is_relay || pair.is_live && (is_stranded || is_near && pair.has_relay)
    }
}
