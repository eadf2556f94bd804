//! The settings of a world.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use netdb_core::config::Config;

use super::{
    link::{Latency, Link, Topology},
    port::Rate,
};
use crate::seed::Seed;

/// The signatures and key agreement that simulated nodes use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cryptography {
    /// Cheap substitutes.
    Fake,
    /// The real algorithms. A run behaves exactly as with `Fake`.
    Real,
}

/// The settings of a run; a scenario may change them before the world is created.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all randomness is derived.
    pub seed: Seed,
    /// The number of hosts.
    pub nodes: usize,
    /// The link between any two hosts in the same zone.
    pub link: Link,
    /// Typical one-way latencies between zones, in microseconds, by row and column; hosts are assigned
    /// to the zones in turn. Empty if there is only one zone.
    pub between: Vec<Vec<u64>>,
    /// The bandwidth and queue size of every host's network port.
    pub rate: Rate,
    /// Every node's settings.
    pub config: Config,
    /// The maximum number of nodes that get a table watcher, whose events are checked. For all other nodes, the checks
    /// only compare the rows that they list.
    pub watched: usize,
    /// If true, all watchers include the rows of failed nodes, as netnode's network drivers do. Otherwise only every
    /// second watcher includes them.
    pub all_see_failed: bool,
    /// Whether the scenario injects no faults and no packet loss. If so, any node that suspects another of having
    /// failed violates an invariant.
    pub calm: bool,
    /// The signatures and key agreement of the nodes.
    pub cryptography: Cryptography,
    /// Whether the founder starts from a disk with unsigned rows, which it migrates.
    pub is_upgraded: bool,
    /// The virtual seconds so far, for progress output on another thread.
    pub seconds: Arc<AtomicU64>,
}

impl Options {
    /// A LAN of `nodes` hosts: 1 ms ± 0.2 ms one way, gigabit ports, no faults.
    pub fn lan(seed: u64, nodes: usize) -> Self {
        Self {
            seed: Seed(seed),
            nodes,
            link: Link::with_delay(Duration::from_millis(1)),
            between: Vec::new(),
            rate: Rate::GIGABIT,
            config: Config::lan(),
            watched: 256,
            all_see_failed: false,
            calm: false,
            cryptography: Cryptography::Fake,
            is_upgraded: false,
            seconds: Arc::default(),
        }
    }

    /// Three zones of one region: 0.25 ms within, 1 to 2 ms between them.
    pub fn multi_zone(seed: u64, nodes: usize) -> Self {
        let link = Link::with_delay(Duration::from_micros(250));
        let between = [[0, 1_000, 1_600], [1_000, 0, 2_000], [1_600, 2_000, 0]];
        Self { link, between: between.map(Vec::from).to_vec(), ..Self::lan(seed, nodes) }
    }

    /// Five regions: two in North America, Europe, East Asia and Australia, with latencies from the
    /// length of real cables; links of 100 Mbit/s and the settings for a WAN.
    pub fn wan(seed: u64, nodes: usize) -> Self {
        let ms = [
            [0, 32, 42, 80, 100],
            [32, 0, 70, 55, 75],
            [42, 70, 0, 115, 130],
            [80, 55, 115, 0, 55],
            [100, 75, 130, 55, 0],
        ];
        let between = ms.map(|row| row.map(|ms| ms * 1_000).to_vec()).to_vec();
        let rate = Rate { bits_per_second: Some(100_000_000), ..Rate::GIGABIT };
        Self { between, rate, config: Config::wan(), ..Self::multi_zone(seed, nodes) }
    }

    /// The links between all hosts.
    pub(crate) fn topology(&self) -> Topology {
        let mut topology = Topology::uniform(self.link.clone());
        if self.between.is_empty() {
            return topology;
        }
        let zone = |n: usize| u16::try_from(n % self.between.len()).unwrap_or(0);
        topology.zones = (0..self.nodes).map(zone).collect();
        for (from, row) in self.between.iter().enumerate() {
            for (to, typical) in row.iter().enumerate().filter(|(to, _)| *to != from) {
                let latency = Latency::long_tail(Duration::from_micros(*typical));
                let link = Link { latency, ..self.link.clone() };
                topology.between.insert((zone(from), zone(to)), link);
            }
        }
        topology
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::world::World;

    #[test]
    fn wan_and_multi_zone_topologies_have_the_expected_round_trip_times() {
        let wan = Options::wan(1, 12).topology();
        assert_eq!(wan.between.len(), 20);
        assert_eq!(wan.round_trip(0, 2), Duration::from_millis(84));
        assert_eq!(wan.round_trip(3, 8), Duration::from_micros(500), "one zone");
        let zones = Options::multi_zone(1, 12).topology();
        assert_eq!(zones.round_trip(1, 2), Duration::from_millis(4));
        assert!(Options::lan(1, 12).topology().between.is_empty());
    }

    #[test]
    fn simulated_seconds_are_published_in_a_shared_counter() {
        let options = Options::lan(1, 4);
        let seconds = Arc::clone(&options.seconds);
        let mut world = World::new(options);
        world.run_for(Duration::from_millis(2_500)).unwrap();
        assert_eq!(seconds.load(Ordering::Relaxed), 2);
    }
}
