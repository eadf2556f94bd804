//! Finds the MTU of the path to each host with padded probes, as in RFC 8899, without relying on ICMP errors.
//!
//! A probe is a ping inside the tunnel. Every release answers it, and the reply has the same size. Each round also has
//! a small probe. An unanswered probe counts as too large only if another probe of the same round was answered.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{net::Ipv4Addr, time::Duration};

use netdb_gossip_core::time::Time;

use super::{MIN_MTU, PeerPath};

/// How long each round of MTU probes waits for replies.
pub const MTU_ROUND: Duration = Duration::from_secs(1);
/// The interval between routine MTU checks. Each check probes the path to one host, so the cost doesn't grow with the
/// cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The number of probe rounds without a reply after which a probe size counts as too large. If no probe at all is
/// answered for this many rounds, the host counts as unresponsive.
const MAX_ROUNDS: u8 = 4;
const MAX_SEARCHES: usize = 4;
const SMALL_PROBE: u32 = 64;
/// WireGuard pads packets to a multiple of this size. Sizes that differ by such multiples get the same padding.
const STEP: u32 = 16;
/// The sizes to try, each as the number of `STEP`s below the link's MTU. The first twelve cover the common path MTUs.
const STEPS: [u32; 18] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 14, 18, 26, 36, 49];

/// The MTU searches of one host. Other hosts are identified by their cluster address.
#[derive(Debug)]
pub struct PathMtus {
    link_mtu: u32,
    /// The MTU of each path that is narrower than the link.
    limits: BTreeMap<Ipv4Addr, u32>,
    paths: BTreeMap<Ipv4Addr, PeerPath>,
    /// The hosts whose path MTU is being probed, or is waiting to be probed.
    searches: BTreeMap<Ipv4Addr, Search>,
    /// The time of the next routine MTU check, and the host that the previous routine check probed.
    routine: (Time, Ipv4Addr),
}

#[derive(Debug, Default)]
struct Search {
    /// The largest size that was answered.
    largest: u32,
    is_running: bool,
    /// Whether the current round has had a reply.
    is_answered: bool,
    answered_rounds: u8,
    silent_rounds: u8,
}

impl PathMtus {
    /// Creates the state from the per-host MTU limits that the previous run of the daemon left in the kernel.
    pub fn new(limits: BTreeMap<Ipv4Addr, u32>) -> Self {
        let routine = (Time(0) + CHECK_INTERVAL, Ipv4Addr::UNSPECIFIED);
        Self { link_mtu: 0, limits, paths: BTreeMap::new(), searches: BTreeMap::new(), routine }
    }

    /// Updates the MTU of the WireGuard link and the current path to each member. The MTU of a path that has changed is
    /// probed again.
    pub fn handle_paths(&mut self, link_mtu: u32, paths: BTreeMap<Ipv4Addr, PeerPath>) {
        let is_same = |before: &PeerPath, now: &PeerPath| match (before, now) {
            (PeerPath::By(one, _), PeerPath::By(other, _)) => one == other,
            _ => before == now,
        };
        for (host, path) in &paths {
            if link_mtu != self.link_mtu
                || self.paths.get(host).is_none_or(|before| !is_same(before, path))
            {
                self.searches.insert(*host, Search::default());
            }
        }
        self.searches.retain(|host, _| paths.get(host).is_some_and(|path| *path != PeerPath::None));
        self.limits.retain(|host, limit| *limit < link_mtu && paths.contains_key(host));
        (self.link_mtu, self.paths) = (link_mtu, paths);
    }

    /// Records the reply to a probe.
    pub fn handle_reply(&mut self, host: Ipv4Addr, size: u32) {
        if let Some(search) = self.searches.get_mut(&host).filter(|it| it.is_running) {
            (search.largest, search.is_answered) = (search.largest.max(size), true);
        }
    }

    /// Ends the current round, and returns the destination and size of each probe of the next round.
    pub fn next_round(&mut self, now: Time) -> Vec<(Ipv4Addr, u32)> {
        let (link_mtu, limits) = (self.link_mtu, &mut self.limits);
        self.searches.retain(|host, search| {
            if core::mem::take(&mut search.is_answered) {
                search.answered_rounds += 1;
            } else {
                search.silent_rounds += u8::from(search.is_running);
            }
            if search.largest >= link_mtu {
                limits.remove(host);
            } else if search.answered_rounds < MAX_ROUNDS {
                return search.silent_rounds < MAX_ROUNDS;
            } else if search.largest >= MIN_MTU {
                // Record a limit only if a probe of at least `MIN_MTU` was answered. If only the small probe was
                // answered, the cause may be a firewall that limits the size of pings.
                limits.insert(*host, search.largest);
            }
            false
        });
        if self.routine.0 <= now {
            let usable = || {
                self.paths
                    .iter()
                    .filter(|(_, path)| **path != PeerPath::None)
                    .map(|(host, _)| *host)
            };
            let host = usable().find(|host| *host > self.routine.1).or_else(|| usable().next());
            self.routine = (now + CHECK_INTERVAL, host.unwrap_or(Ipv4Addr::UNSPECIFIED));
            host.map(|host| self.searches.entry(host).or_default());
        }
        let mut running = self.searches.values().filter(|it| it.is_running).count();
        let mut probes = Vec::new();
        for (host, search) in &mut self.searches {
            if !search.is_running && running < MAX_SEARCHES {
                (search.is_running, running) = (true, running + 1);
            }
            let sizes = STEPS.map(|steps| link_mtu.saturating_sub(steps * STEP)).into_iter();
            // Most paths are unchanged, so at first probe only the link's MTU and the path's previous limit.
            let is_likely = |size: &u32| *size == link_mtu || self.limits.get(host) == Some(size);
            let sizes = sizes.filter(|size| *size > search.largest && *size >= MIN_MTU);
            let sizes = sizes.filter(|size| search.answered_rounds > 0 || is_likely(size));
            probes.extend(
                sizes.chain([SMALL_PROBE]).filter(|_| search.is_running).map(|size| (*host, size)),
            );
        }
        probes
    }

    /// The time at which [`Self::next_round`] has work to do, if no search is in progress.
    pub fn idle_until(&self) -> Option<Time> {
        self.searches.is_empty().then_some(self.routine.0)
    }

    /// The MTU of each path that is narrower than the link.
    pub fn limits(&self) -> &BTreeMap<Ipv4Addr, u32> {
        &self.limits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: Ipv4Addr = Ipv4Addr::new(244, 0, 0, 1);
    const OTHER: Ipv4Addr = Ipv4Addr::new(244, 0, 0, 2);

    /// Runs for a minute, in which only the probes to `HOME` that `passes` accepts are answered. Returns the bytes sent.
    fn run(mtus: &mut PathMtus, minute: u64, mut passes: impl FnMut(u32) -> bool) -> u32 {
        let mut sent = 0;
        for second in minute * 60..(minute + 1) * 60 {
            for (host, size) in mtus.next_round(Time(0) + Duration::from_secs(second)) {
                sent += size;
                if host != HOME || passes(size) {
                    mtus.handle_reply(host, size);
                }
            }
        }
        sent
    }

    fn started() -> PathMtus {
        let mut mtus = PathMtus::new(BTreeMap::new());
        mtus.handle_paths(1420, [HOME, OTHER].map(|host| (host, PeerPath::Direct(None))).into());
        mtus
    }

    #[test]
    fn mtu_is_lowered_only_for_the_affected_path_and_raised_when_it_recovers() {
        let mut mtus = started();
        for (minute, (path, expected)) in
            (0..).zip([(1412, Some(1404)), (1200, Some(1196)), (1372, Some(1372)), (1420, None)])
        {
            run(&mut mtus, minute, |size| size <= path);
            assert_eq!(
                *mtus.limits(),
                expected.map(|mtu| (HOME, mtu)).into_iter().collect(),
                "{path}"
            );
        }
        assert!(run(&mut mtus, 4, |_| true) < 5000, "an idle host sends too much");
    }

    #[test]
    fn random_packet_loss_and_firewalls_that_drop_pings_do_not_lower_the_path_mtu() {
        let (mut mtus, mut count) = (started(), 0);
        run(&mut mtus, 0, |_| false);
        run(&mut mtus, 1, |size| size < 100);
        run(&mut mtus, 2, |_| {
            count += 1;
            count > 3
        });
        assert_eq!(*mtus.limits(), BTreeMap::new());
    }
}
