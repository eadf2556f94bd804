//! Checks the limits on queues, tombstones, quarantined writes, datagram sizes and idle traffic.

use std::collections::{BTreeMap, BTreeSet};

use netdb_core::replica::MAX_ASIDE;

use super::{Check, Verdict};
use crate::{
    seed::MILLION,
    world::{Options, World},
};

/// The maximum number of bytes per second that a node may send, on average, once everything is at rest and
/// nothing is lost.
pub const QUIET_BYTES_PER_SECOND: u64 = 2_500;

/// The maximum number of differences that a node may find while idle traffic is measured. Each difference brings the
/// next comparison forward, and a few nodes that keep doing so barely raise the average traffic of a large cluster.
pub const QUIET_DIFFERENCES: u64 = 20;

/// The idle traffic limit, adjusted for loss. Lost packets cause retransmissions and repeated requests, so
/// traffic grows faster than the loss rate: 20 % loss doubles the limit.
pub fn quiet_limit(options: &Options) -> u64 {
    let loss = u64::from(options.link.loss.min(MILLION));
    QUIET_BYTES_PER_SECOND + QUIET_BYTES_PER_SECOND * 5 * loss / u64::from(MILLION)
}

/// Checks one host each second, in turn, and all hosts at rest.
#[derive(Default)]
pub struct Bounds {
    host_cursor: usize,
    /// Each host's count of ignored packets when the last disruption ended. Packets ignored up to then are not a
    /// violation.
    excused: BTreeMap<usize, u64>,
    /// The hosts that were slow or cut off at the last check.
    disrupted: BTreeSet<usize>,
}

impl Bounds {
    /// Checks that honest hosts stay below the rate limit for keyring exchanges. An exchange counts until its
    /// reply is processed, so a host may reach the limit while it is overloaded or partly cut off.
    fn check_ignored_packets(&mut self, world: &World) -> Verdict {
        let disrupted: BTreeSet<usize> =
            (0..world.hosts().len()).filter(|host| world.is_slow_or_cut_off(*host)).collect();
        let has_liars = world.has_liars();
        for host in 0..world.hosts().len() {
            let ignored = world.node(host).map_or(0, |node| node.stats().unproven_ignored);
            let excused = self.excused.entry(host).or_default();
            if has_liars || disrupted.contains(&host) || self.disrupted.contains(&host) {
                *excused = ignored;
            } else if ignored > *excused {
                return Err(format!(
                    "n{host} ignored {ignored} genuine packets under unknown keys"
                ));
            }
        }
        self.disrupted = disrupted;
        Ok(())
    }
}

impl Check for Bounds {
    fn name(&self) -> &'static str {
        "bounds"
    }

    fn started(&mut self, host: usize) {
        self.excused.remove(&host);
    }

    fn tick(&mut self, world: &World) -> Verdict {
        self.check_ignored_packets(world)?;
        let running = world.running();
        self.host_cursor = self.host_cursor.wrapping_add(1);
        let Some(host) = running.get(self.host_cursor % running.len().max(1)) else {
            return Ok(());
        };
        check_host(world, *host)
    }

    fn at_rest(&mut self, world: &World) -> Verdict {
        self.check_ignored_packets(world)?;
        world.running().into_iter().try_for_each(|host| check_host(world, host))
    }
}

fn check_host(world: &World, index: usize) -> Verdict {
    let Some(node) = world.host(index).and_then(|host| host.node()) else { return Ok(()) };
    let config = &world.options().config;
    let limit = config.gossip.queue_bytes;
    if let Some((peer, queued)) = node.gossip().queues().find(|(_, queued)| *queued > limit) {
        return Err(format!("n{index} queues {queued} bytes for {peer:?}, limit {limit}"));
    }
    for network in node.networks() {
        if network.aside > MAX_ASIDE {
            return Err(format!(
                "n{index} keeps {} writes aside in {}, limit {MAX_ASIDE}",
                network.aside, network.name
            ));
        }
        // The configured limits apply to each node's own writes, so a node may store up to that limit times the number
        // of nodes.
        let rows = config.max_entries.saturating_mul(world.hosts().len());
        let bytes = config.max_bytes.saturating_mul(world.hosts().len());
        if network.entries > rows || network.bytes > bytes {
            let (rows, bytes, name) = (network.entries, network.bytes, &network.name);
            return Err(format!("n{index} holds {rows} rows of {bytes} bytes in {name}"));
        }
        if network.tombstones > config.max_tombstones {
            let (count, limit) = (network.tombstones, config.max_tombstones);
            return Err(format!(
                "n{index} keeps {count} tombstones in {}, limit {limit}",
                network.name
            ));
        }
    }
    Ok(())
}
