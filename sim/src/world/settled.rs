//! Starts a cluster in a converged ("settled") state: its nodes know each other from the beginning, as if they had
//! joined long ago.
//!
//! In a normal start every pair of nodes exchanges several packets. With a thousand nodes, simulating that takes longer
//! than simulating an hour of the converged cluster. Here every node starts alone instead. The first node is then given
//! the data of all others, and the others copy its memberships, attachments and rows of the cluster network, in memory
//! and on disk. The copies share memory until a node changes them. From then on the cluster behaves like one whose
//! nodes joined one by one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use netdb_core::{
    entry::{Entry, Writer},
    node::{CLUSTER_NETWORK, Node},
    view::Filter,
};
use netdb_gossip_core::gossip::Member;

use super::{World, script::SCRIPT};
use crate::broken::Outcome;

/// The time allowed for a node's first commit to become durable.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it takes after the start until nodes have nothing left to send, and their initial writes are old enough to
/// be included when nodes compare their rows.
const QUIET_AFTER: Duration = Duration::from_millis(1500);
/// The host that collects the state of all other hosts.
const FIRST_HOST: usize = 0;

/// The state that all nodes of a converged cluster have in common.
#[derive(Default)]
struct SharedState {
    members: Vec<Member>,
    rows: Vec<Arc<Entry>>,
    received: Vec<(Writer, u64)>,
}

impl World {
    /// Starts all hosts as an already converged cluster, each attached to one network, and waits until no
    /// check is pending. The report notes this shortcut.
    pub fn start_settled(&mut self, network: impl Fn(usize) -> String) -> Outcome {
        self.settled = true;
        self.begin_cluster(FIRST_HOST)?;
        let hosts = self.hosts.len();
        for host in 1..hosts {
            let adopted = self.admit_host(host, FIRST_HOST, Node::admit_alone)?;
            let adopted =
                adopted.map_err(|what| self.broken("join", format!("n{host}: {what}")))?;
            self.become_member(host, adopted.ops)?;
        }
        self.await_until("start", START_TIMEOUT, |world| {
            let sees_itself = |host: usize| {
                let node = world.node(host).zip(world.host(host));
                node.is_some_and(|(node, host)| node.states().any(|(id, _)| id == host.id))
            };
            let waited_for = (0..hosts).find(|host| !sees_itself(*host));
            waited_for.map(|host| format!("n{host} is not ready"))
        })?;
        for host in 0..hosts {
            self.attach(host, &network(host))?;
        }
        self.run_for(QUIET_AFTER)?;
        self.distribute_state()?;
        self.settle(Duration::from_mins(2)).map(|_| ())
    }

    /// Gives the first node the memberships and rows of all other nodes, and then copies its state to each of them.
    fn distribute_state(&mut self) -> Outcome {
        let known = self.shared_state()?;
        let name = self.name(CLUSTER_NETWORK)?;
        self.on(FIRST_HOST, |node, now| {
            node.learn(now, &known.members, &name, &known.rows, &known.received);
            // Call the node once more, because it persists its list of peers only on the next call.
            node.handle_timeout(now);
        })?;
        let common = self.fabric.common_of_disk(FIRST_HOST);
        let view = self.views.get(FIRST_HOST).cloned().flatten().unwrap_or_default();
        let Some(told) = self.hosts.get_mut(FIRST_HOST).and_then(|host| host.node.take()) else {
            return Ok(());
        };
        for host in (0..self.hosts.len()).filter(|host| *host != FIRST_HOST) {
            let took = self.on(host, |node, now| node.take_over(now, &told))?;
            if !took {
                return Err(
                    self.broken(SCRIPT, format!("n{FIRST_HOST} does not know n{host} as it is"))
                );
            }
            self.fabric.share_disk(host, &common);
            self.sightings.take_over(host, FIRST_HOST);
            if let Some(Some(shown)) = self.views.get_mut(host) {
                shown.take_over(&view);
            }
        }
        if let Some(host) = self.hosts.get_mut(FIRST_HOST) {
            host.node = Some(told);
        }
        Ok(())
    }

    /// Collects each node's membership and own writes, including the admissions written by the first node.
    fn shared_state(&self) -> Outcome<SharedState> {
        let network = self.name(CLUSTER_NETWORK)?;
        let filter = Filter { network: Some(network.clone()), ..Filter::default() };
        let mut known = SharedState::default();
        let mut tables = BTreeMap::new();
        for host in &self.hosts {
            let Some(node) = host.node() else {
                return Err(self.broken(SCRIPT, format!("n{} does not run", host.index)));
            };
            known.members.push(*node.gossip().me());
            let own = |writer: &Writer| writer.node == host.id;
            for (_, row) in node.rows(&filter) {
                if own(&row.entry.dot.writer) {
                    known.rows.push(with_shared_name(&mut tables, &row.entry));
                }
            }
            known.received.extend(node.received(&network).into_iter().filter(|(w, _)| own(w)));
        }
        Ok(known)
    }
}

/// Copies a write, with the table's name shared between all copies.
fn with_shared_name(tables: &mut BTreeMap<Arc<str>, Arc<str>>, entry: &Entry) -> Arc<Entry> {
    let table = tables.entry(Arc::clone(&entry.row.table));
    let table = Arc::clone(table.or_insert_with(|| Arc::clone(&entry.row.table)));
    let mut copy = entry.clone();
    copy.row.table = table;
    Arc::new(copy)
}

#[cfg(test)]
mod tests {
    use netdb_core::node::MemberState;
    use netdb_gossip_core::{identity::NodeId, time::Time};

    use super::*;
    use crate::world::{Disk, Options, Stop};

    const HOSTS: usize = 12;
    const SPAN: Duration = Duration::from_secs(20);

    fn network(host: usize) -> String {
        format!("net-{}", host % 2)
    }

    fn cold() -> World {
        let mut world = World::new(Options::lan(7, HOSTS));
        world.start().unwrap();
        (0..HOSTS).for_each(|host| world.attach(host, &network(host)).unwrap());
        world.settle(Duration::from_secs(30)).unwrap();
        world
    }

    fn settled() -> World {
        let mut world = World::new(Options::lan(7, HOSTS));
        world.start_settled(network).unwrap();
        world
    }

    /// Returns the state of a host that the test compares: each network's row count, peers and received writes, and the
    /// state of each member.
    fn known(world: &World, host: usize) -> impl PartialEq + std::fmt::Debug {
        let node = world.node(host).unwrap();
        let networks = node.networks().into_iter().map(|info| {
            let received = node.received(&info.name);
            // Compare row hashes only between hosts of the same simulation. The hashes include timestamps, which differ
            // between the two simulations in this test.
            let mut of_first = world.node(host % 2).unwrap().networks().into_iter();
            let agrees = of_first.any(|its| (&its.name, its.hash) == (&info.name, info.hash));
            assert!(agrees, "n{host} differs in {}", info.name);
            (info.name, info.synced, info.entries, info.peers, received)
        });
        (networks.collect::<Vec<_>>(), node.states().collect::<Vec<_>>())
    }

    fn is_failed(seen: &(NodeId, MemberState)) -> bool {
        seen.1 == MemberState::Failed
    }

    fn sent(world: &mut World) -> u64 {
        let before = world.bytes_sent();
        world.run_for(SPAN).unwrap();
        world.bytes_sent() - before
    }

    #[test]
    fn a_cluster_started_as_converged_equals_one_that_joined_node_by_node() {
        let (mut cold, mut settled) = (cold(), settled());
        assert!(settled.settled && !cold.settled);
        for host in 0..HOSTS {
            assert_eq!(known(&settled, host), known(&cold, host), "n{host}");
        }
        assert!(settled.bytes_sent() < cold.bytes_sent() / 4, "{}", settled.bytes_sent());
        cold.run_for(SPAN).unwrap();
        settled.run_for(SPAN).unwrap();
        let (one, other) = (sent(&mut settled), sent(&mut cold));
        assert!(one.abs_diff(other) < other / 10, "at rest {one} bytes are sent, and {other}");
        for world in [&mut cold, &mut settled] {
            // Continue from the same virtual time in both worlds, because a starting node derives its generation from
            // the clock.
            world.run_until(Time(0) + SPAN * 4).unwrap();
            world.stop(3, Stop::Kill).unwrap();
            world.run_for(SPAN).unwrap();
            assert_eq!(world.node(0).unwrap().states().filter(is_failed).count(), 1);
            world.restart(3, Disk::Kept).unwrap();
            world.settle(SPAN).unwrap();
        }
        for host in 0..HOSTS {
            assert_eq!(known(&settled, host), known(&cold, host), "n{host} after a kill");
        }
    }
}
