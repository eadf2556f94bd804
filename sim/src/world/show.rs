//! Queries about a world, for checks and scenarios.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    sync::Arc,
};

use netdb_core::{
    entry::{Entry, RowKey},
    node::{CLUSTER_NETWORK, NetworkInfo, Node},
    view::{Filter, Row},
};
use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::Time,
};

use super::{Host, Options, Sabotage, Sightings, World, check::replay::View};

/// The maximum number of hosts that are described when an invariant breaks.
const MAX_HOSTS: usize = 30;
/// The maximum number of members that a host's description lists by name for each unusual membership state.
const MAX_NAMES: usize = 10;

impl World {
    /// The settings of the world.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The current virtual time, unaffected by any host's clock error.
    pub fn now(&self) -> Time {
        self.fabric.now()
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The host with this index.
    pub fn host(&self, host: usize) -> Option<&Host> {
        self.hosts.get(host)
    }

    /// A host's running node.
    pub fn node(&self, host: usize) -> Option<&Node> {
        self.hosts.get(host).and_then(Host::node)
    }

    /// The index of the host with this node ID.
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_id.get(&node).copied()
    }

    /// Hosts whose node runs and is not paused.
    pub fn running(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.is_running(*host)).collect()
    }

    /// Whether a host's node runs and is not paused.
    pub fn is_running(&self, host: usize) -> bool {
        self.node(host).is_some() && !self.fabric.is_paused(host)
    }

    /// Whether a host is running and no fault is disrupting the network.
    pub fn is_healthy(&self, host: usize) -> bool {
        self.is_running(host) && !self.is_torn()
    }

    /// Whether the scenario is declared fault-free (`Options::calm`), and no fault has been injected so far.
    pub fn is_calm(&self) -> bool {
        self.options.calm && self.is_undisturbed()
    }

    /// Whether there was no fault so far, and links have no loss.
    pub fn is_undisturbed(&self) -> bool {
        !self.has_had_fault && self.options.link.loss == 0
    }

    /// The time of the last fault or start that could affect failure detection for a host.
    pub fn disturbed(&self, host: usize) -> Time {
        self.disturbed.get(host).copied().unwrap_or_default().max(self.all_disturbed_at)
    }

    /// The networks that the script has attached hosts to.
    pub fn networks(&self) -> BTreeSet<Name> {
        self.hosts.iter().flat_map(|host| host.attached.iter().cloned()).collect()
    }

    /// Running hosts that the script has attached to a network.
    pub fn attached(&self, network: &Name) -> Vec<usize> {
        let takes_part =
            |host: &Host| network.as_str() == CLUSTER_NETWORK || host.attached.contains(network);
        let hosts =
            self.hosts.iter().filter(|host| self.is_running(host.index) && takes_part(host));
        hosts.map(|host| host.index).collect()
    }

    /// A node's information about a network.
    pub fn network_info(&self, host: usize, network: &Name) -> Option<NetworkInfo> {
        self.node(host)?.network(network)
    }

    /// The visible rows of a network on one host.
    pub fn rows_of(&self, host: usize, network: &Name) -> BTreeMap<RowKey, Arc<Entry>> {
        let filter = Filter { network: Some(network.clone()), ..Filter::default() };
        self.select(host, &filter)
    }

    /// The rows of a network on one host, including the rows of failed nodes.
    pub fn held_rows(&self, host: usize, network: &Name) -> BTreeMap<RowKey, Arc<Entry>> {
        let network = Some(network.clone());
        self.select(host, &Filter { network, include_failed: true, ..Filter::default() })
    }

    fn select(&self, host: usize, filter: &Filter) -> BTreeMap<RowKey, Arc<Entry>> {
        let rows = self.list(host, filter).into_iter();
        rows.map(|(_, row)| (row.entry.row.clone(), row.entry)).collect()
    }

    /// The rows that a host lists.
    pub fn list(&self, host: usize, filter: &Filter) -> Vec<(Arc<Name>, Row)> {
        let Some(entry) = self.hosts.get(host) else { return Vec::new() };
        let mut rows = entry.node().map_or_default(|node| node.rows(filter));
        if let Some(Sabotage::DropsRow(prefix)) = &entry.sabotage {
            rows.retain(|(_, row)| !row.entry.row.key.starts_with(prefix));
        }
        rows
    }

    /// Whether two nodes point to the same in-memory copy of a network's data, which guarantees that they list the same
    /// rows.
    pub fn shares_view(&self, one: usize, other: usize, network: &Name) -> bool {
        let honest = |host| self.host(host).filter(|host| host.sabotage.is_none())?.node();
        honest(one).zip(honest(other)).is_some_and(|(one, other)| one.shares_view(other, network))
    }

    /// The rows that the host's watcher has reconstructed from its events; `None` if the host has no watcher.
    pub fn view(&self, host: usize) -> Option<&View> {
        self.views.get(host).and_then(Option::as_ref)
    }

    /// Queries a host's node directly for the rows of `network`, with the same filter as the host's watcher uses.
    pub fn watched_rows(&self, host: usize, network: &Name) -> Vec<(Arc<Name>, Row)> {
        let include_failed = self.hosts.get(host).is_some_and(Host::sees_failed);
        let network = Some(network.clone());
        self.list(host, &Filter { network, include_failed, ..Filter::default() })
    }

    /// How often nodes declared each other failed, and alive again.
    pub fn sightings(&self) -> &Sightings {
        &self.sightings
    }

    /// How often nodes have sent the payload that was passed to `World::tap`.
    pub fn tapped(&self) -> u64 {
        self.wiretap.found()
    }

    /// Whether a node has unacknowledged messages for another one.
    pub fn queues_for(&self, host: usize, peer: usize) -> bool {
        let queued =
            self.node(host).zip(self.host(peer)).map(|(node, peer)| node.gossip().queued(peer.id));
        queued.is_some_and(|queued| queued > 0)
    }

    /// The bytes that all hosts have sent.
    pub fn bytes_sent(&self) -> u64 {
        (0..self.hosts.len()).map(|host| self.fabric.traffic(host).bytes()).sum()
    }

    /// Describes every host in a line, to help find the cause of a broken invariant. In a large world
    /// unusual hosts come first, and the rest are only counted.
    pub fn describe(&self) -> Vec<String> {
        let mut hosts: Vec<(String, String)> =
            self.hosts.iter().map(|host| self.describe_host(host)).collect();
        let mut alike: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, state) in &hosts {
            *alike.entry(state).or_default() += 1;
        }
        let usual = most_frequent(&alike).map_or_default(|state| (*state).to_owned());
        hosts.sort_by_key(|(_, state)| *state == usual);
        let left = hosts.split_off(hosts.len().min(MAX_HOSTS));
        let differ = left.iter().filter(|(_, state)| *state != usual).count();
        let lines = hosts.into_iter().map(|(who, state)| format!("{who} · {state}"));
        let more = (!left.is_empty())
            .then(|| format!("and {} more, of which {differ} are not as most are", left.len()));
        lines.chain(more).collect()
    }

    /// A host's name and its state; hosts in the same state have the same text.
    fn describe_host(&self, host: &Host) -> (String, String) {
        let index = host.index;
        let Some(node) = host.node() else {
            return (format!("n{index} {:?}", host.id), "does not run".to_owned());
        };
        let gossip = node.gossip();
        let keyring = gossip.keyring();
        let keys: Vec<String> =
            keyring.iter().map(|key| format!("{}@{}", key.id(), key.epoch())).collect();
        let dropped: Vec<String> = gossip
            .stats()
            .drops
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(reason, count)| format!("{} {count}", reason.name()))
            .collect();
        let networks: Vec<String> = node
            .networks()
            .iter()
            .map(|info| {
                let synced = if info.synced { "" } else { " not in sync" };
                format!(
                    "{} {} rows {:016x} aside {}{synced}",
                    info.name, info.entries, info.hash, info.aside
                )
            })
            .collect();
        let generation = node.info().member.generation.0;
        let mut who = format!("n{index} {:?} generation {generation}", host.id);
        if let Some((each, waiting)) = self.fabric.slowness(index) {
            let _ = write!(who, " · slow, {each:?} for each thing, {waiting} waiting");
        }
        if !dropped.is_empty() {
            let _ = write!(who, " · dropped {}", dropped.join(", "));
        }
        let state = format!(
            "sees {} · seals with {} of {} · {:?} · holds {}",
            self.describe_members(node),
            keyring.primary().id(),
            keys.join(", "),
            node.keys().rotation,
            networks.join(", "),
        );
        (who, state)
    }

    /// Counts the members that a node sees in each state, and names members that are not in the most common state.
    fn describe_members(&self, node: &Node) -> String {
        let mut states: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (id, state) in node.states() {
            let who = self.index_of(id).unwrap_or(usize::MAX);
            states.entry(format!("{state:?}")).or_default().push(who);
        }
        let counts = states.iter().map(|(state, who)| (state, who.len())).collect();
        let usual = most_frequent(&counts).copied();
        let described = states.iter().map(|(state, who)| {
            let count = who.len();
            if Some(state) == usual {
                return format!("{count} {state}");
            }
            let names: Vec<String> =
                who.iter().take(MAX_NAMES).map(|who| format!("n{who}")).collect();
            let more = if count > MAX_NAMES { " …" } else { "" };
            format!("{count} {state} ({}{more})", names.join(" "))
        });
        described.collect::<Vec<_>>().join(", ")
    }
}

/// The most frequent entry.
fn most_frequent<T: Ord>(counts: &BTreeMap<T, usize>) -> Option<&T> {
    counts.iter().max_by_key(|(_, count)| **count).map(|(what, _)| what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::Stop;

    #[test]
    fn the_state_dump_of_a_large_cluster_is_truncated_and_lists_unusual_hosts_first() {
        let mut world = World::new(Options::lan(3, MAX_HOSTS + 5));
        world.start_settled(|_| "net".to_owned()).unwrap();
        let lines = world.describe();
        assert_eq!(lines.len(), MAX_HOSTS + 1);
        assert!(lines.iter().all(|line| line.len() < 400), "{lines:#?}");
        assert_eq!(lines.last().unwrap(), "and 5 more, of which 0 are not as most are");
        world.slow_down(2, std::time::Duration::from_millis(20));
        assert!(world.describe()[2].contains("slow, 20ms for each thing"), "{lines:#?}");
        world.stop(MAX_HOSTS + 3, Stop::Kill).unwrap();
        let lines = world.describe();
        assert!(lines[0].ends_with("does not run"), "{lines:#?}");
        world.run_for(std::time::Duration::from_secs(20)).unwrap();
        assert!(
            world.describe()[1].contains("34 Alive, 1 Failed (n33)"),
            "{:#?}",
            world.describe()
        );
    }
}
