//! Derives the dialling policy from two hosts' announcements: the candidate endpoints, which host dials
//! first, and the backoff.

use alloc::vec::Vec;
use core::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use netdb_gossip_core::{address::may_name, identity::NodeId};

use super::{
    address::{is_inside, is_public},
    announcement::Announcement,
};

/// Maximum number of endpoints in one attempt.
const MAX_ENDPOINTS: usize = 8;
/// The shortest pause between two hole punching attempts of hosts behind NAT. Once a Linux router has remapped a source
/// port, it reuses that mapping for new flows until the old flow has expired (30 s) and has been garbage-collected (up
/// to 60 s later).
const NAT_MAPPING_EXPIRY_S: u64 = 100;

/// The settings of this host that affect dialling.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long an endpoint may take to answer a handshake.
    pub handshake_timeout: Duration,
    /// This host's addresses in networks that it prefers to the internet (`advertise_further`).
    pub further: Vec<IpAddr>,
}

impl Default for Options {
    fn default() -> Self {
        Self { handshake_timeout: Duration::from_millis(900), further: Vec::new() }
    }
}

/// The inputs for deciding how this host dials one other host.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    /// The local and the remote node.
    pub(super) nodes: (NodeId, NodeId),
    pub(super) own: &'a Announcement,
    pub(super) other: &'a Announcement,
    /// The addresses that the other host's names resolve to.
    pub(super) named: &'a [SocketAddr],
    /// The other node is alive.
    pub(super) is_live: bool,
    /// The two hosts announce a common relay.
    pub(super) has_relay: bool,
    /// How long this host has been without a direct path to a public host.
    pub(super) isolated_for: Option<Duration>,
    pub(super) options: &'a Options,
}

impl Pair<'_> {
    /// Whether the hosts can use a relay to agree on which of them dials next.
    pub(super) fn can_coordinate(&self) -> bool {
        self.is_live && self.has_relay
    }

    fn is_dialable(&self) -> bool {
        self.other.is_public || !self.named.is_empty()
    }

    /// Whether hole punching to the remote host must wait, because that host may be behind NAT and has not yet
    /// announced its public address.
    pub(super) fn is_router_unknown(&self) -> bool {
        self.own.is_behind_nat() && self.other.observed.is_empty() && !self.is_dialable()
    }

    /// Whether this host dials first in a round.
    pub(super) fn dials_first(&self, round: u8) -> bool {
        if self.is_dialable() == self.own.is_public {
            (self.nodes.0 < self.nodes.1) == round.is_multiple_of(2)
        } else {
            self.is_dialable()
        }
    }

    /// The other host's router, if a hole has to be punched through it.
    pub(super) fn router(&self) -> Option<SocketAddr> {
        let Self { own, other, .. } = self;
        let is_other_site = !self.is_dialable() && !own.is_public && !own.shares_router(other);
        other.observed.iter().copied().find(|at| is_other_site && self.may_dial(*at))
    }

    /// The remote host's endpoints to prefer over all others. These are its addresses in a private network that this
    /// host's `advertise_further` setting names, and its LAN addresses if it is a public host behind the same router.
    pub(super) fn preferred_endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let is_in_lan = self.other.is_public && self.own.shares_router(self.other);
        let is_preferred = move |at: &&IpAddr| {
            is_in_lan && !is_public(**at)
                || self.options.further.iter().any(|own| is_same_site(*own, **at))
        };
        let local = self.other.local.iter().filter(is_preferred);
        local.map(|at| SocketAddr::new(*at, self.other.port)).filter(|at| self.may_dial(*at))
    }

    /// The LAN's broadcast address, as a last-resort endpoint for the WireGuard handshake when no relay can report the
    /// remote host's address. Only the host with the right key answers the handshake.
    fn broadcast_endpoint(&self) -> Option<SocketAddr> {
        let is_in_lan = |host: &Announcement| {
            !host.is_public && host.local.iter().any(|at| at.is_ipv4() && !is_public(*at))
        };
        let is_lost = self.isolated_for.is_some() && !self.can_coordinate();
        (is_lost && is_in_lan(self.own) && is_in_lan(self.other))
            .then(|| (Ipv4Addr::BROADCAST, self.other.port).into())
    }

    /// The endpoints to try, most promising first. `last` is the endpoint that worked before.
    pub(super) fn endpoints(&self, last: Option<SocketAddr>) -> Vec<SocketAddr> {
        /// How long an isolated host waits for a relay before it dials other hosts' NAT addresses without agreeing on
        /// who dials first.
        const RELAY_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
        let Self { own, other, .. } = self;
        let is_other_site = !own.shares_router(other) && !other.observed.is_empty();
        let is_far = |at: &SocketAddr| !is_public(at.ip()) && (is_other_site || other.is_public);
        let local = other.local.iter().map(|at| SocketAddr::new(*at, other.port));
        let (far, near): (Vec<_>, Vec<_>) = local.partition(is_far);
        let is_alone = self.isolated_for.is_some_and(|span| span >= RELAY_WAIT_TIMEOUT);
        let dials_router = self.can_coordinate() || self.is_dialable() || is_alone;
        // Try the remote host's public IP address with its listening port too, and not only with the port that a relay
        // observed. Its router may have remapped the port towards the relay, but still preserve or forward it for this
        // host.
        let observed = other.observed.iter().filter(|_| dials_router);
        let observed = observed.flat_map(|at| [*at, SocketAddr::new(at.ip(), other.port)]);
        let named = self.named.iter().copied();
        let mut all = Vec::new();
        let known = last.into_iter().chain(self.preferred_endpoints()).chain(named);
        for at in known.chain(near).chain(observed).chain(far) {
            if self.may_dial(at) && !all.contains(&at) {
                all.push(at);
            }
        }
        all.truncate(MAX_ENDPOINTS);
        all.extend(self.broadcast_endpoint());
        all
    }

    fn may_dial(&self, at: SocketAddr) -> bool {
        let has_version = |own: &&IpAddr| own.is_ipv4() == at.is_ipv4();
        let is_own = self.own.local.contains(&at.ip()) && self.own.port == at.port();
        let own = self.own.local.iter().find(has_version);
        own.is_some_and(|own| may_name(*own, at.ip()))
            && !is_own
            && !is_inside(at.ip())
            && at.port() != 0
    }

    /// The time until the next attempt. `is_outage` is whether the path was lost recently, and no relay has taken over.
    pub(super) fn backoff(&self, round: u8, is_outage: bool) -> Duration {
        let has_open_end = self.is_dialable() || self.own.is_public;
        let has_nat = (self.own.is_behind_nat() || self.other.is_behind_nat())
            && !self.own.shares_router(self.other);
        let (first, most) = match (self.can_coordinate(), self.isolated_for.is_some()) {
            // Dialling has ended the session, so no traffic flows after the outage until the next attempt.
            _ if is_outage && !has_nat => (1, 1),
            (true, _) if has_open_end => (2, 300),
            // Two stateful firewalls let the hosts through if each dials before the other's entry expires, in 30 s.
            _ if !has_nat && !has_open_end => (2, 16),
            // Start at a quarter of the minimum delay, `least`, so that the doubling takes effect only after four
            // attempts. Early failures mean little, because a single lost packet makes an attempt fail.
            (true, _) => (NAT_MAPPING_EXPIRY_S / 4, 600),
            (false, true) if self.is_dialable() => (1, 1),
            (false, true) => (2, 16),
            (false, false) if self.is_dialable() => (2, 16),
            (false, false) => (2, 120),
        };
        let awaits_expiry = self.can_coordinate() && has_nat && !has_open_end;
        let least = if awaits_expiry { NAT_MAPPING_EXPIRY_S } else { 1 };
        // Delay one of the two hosts by a second, because simultaneous handshakes both fail.
        let ([own, ..], [other, ..]) = (self.nodes.0.0, self.nodes.1.0);
        let is_late = (self.nodes.0 < self.nodes.1) == (own ^ other ^ round).is_multiple_of(2);
        let jitter = Duration::from_millis(u64::from(is_late) * 1_000);
        let backoff = Duration::from_secs((first << round.min(8)).clamp(least, most));
        // A failed attempt to reach one host can change the router's port mapping towards another host. Per-pair jitter
        // keeps such attempts from disturbing each other indefinitely.
        let share = if least == NAT_MAPPING_EXPIRY_S && round >= 3 { own ^ other } else { 0 };
        backoff + jitter + backoff * u32::from(share) / 1024
    }
}

/// Whether two addresses are likely to be in the same private network. This assumes a /16 for IPv4 and a /48 for IPv6,
/// because hosts don't announce their prefix lengths.
fn is_same_site(own: IpAddr, other: IpAddr) -> bool {
    IpNet::new(own, if own.is_ipv4() { 16 } else { 48 }).is_ok_and(|site| site.contains(&other))
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::{ClusterId, Identity};

    use super::*;
    use crate::wireguard::Keys;

    #[test]
    fn hosts_without_nat_between_them_dial_before_a_firewall_forgets_the_last_attempt() {
        let host = |number, observed: &str| {
            let identity = Identity::from_bytes(&[number; Identity::LEN]);
            let mut host = Keys::new(ClusterId([7; 16]), &identity).announcement(5, 7941);
            host.observed.extend(observed.parse::<SocketAddr>());
            host
        };
        let longest = |observed: [&str; 2], is_live| {
            let (own, other) = (&host(1, observed[0]), &host(2, observed[1]));
            let (nodes, options) = ((own.node(), other.node()), &Options::default());
            let (named, has_relay, isolated_for) = (&[], true, None);
            let pair = Pair { nodes, own, other, named, is_live, has_relay, isolated_for, options };
            pair.backoff(u8::MAX, false).as_secs()
        };
        for is_live in [false, true] {
            assert!(longest(["", ""], is_live) < 30);
            assert!(longest(["198.51.100.1:1", "198.51.100.1:2"], is_live) < 30);
            assert!(longest(["198.51.100.1:1", "198.51.100.2:1"], is_live) > 100);
        }
    }
}
