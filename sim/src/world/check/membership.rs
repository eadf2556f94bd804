//! Failure detection is sound and complete: in the end every node sees exactly the live nodes as alive.
//! Without faults no node is ever suspected.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use netdb_core::node::MemberState;
use netdb_gossip_core::identity::NodeId;

use super::{Check, Verdict};
use crate::world::World;

/// Compares the members that every node sees with the nodes that really run.
#[derive(Default)]
pub struct Membership {
    /// For each host, which nodes it has seen alive since it started.
    seen_alive: BTreeMap<usize, Vec<bool>>,
    /// The host that failed the previous check. The next check starts there, because checking a host is
    /// expensive.
    last_pending_host: AtomicUsize,
}

impl Check for Membership {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn started(&mut self, host: usize) {
        self.seen_alive.remove(&host);
    }

    fn member(&mut self, world: &World, host: usize, node: NodeId, state: MemberState) -> Verdict {
        let Some(subject) = world.index_of(node) else { return Ok(()) };
        let seen_alive =
            self.seen_alive.entry(host).or_insert_with(|| vec![false; world.hosts().len()]);
        let Some(seen_alive) = seen_alive.get_mut(subject) else { return Ok(()) };
        *seen_alive |= state == MemberState::Alive;
        // Only count a node that this host has already seen alive. A newly admitted node is reported as failed until
        // first contact, which is not a false positive.
        let accused = *seen_alive && matches!(state, MemberState::Suspect | MemberState::Failed);
        if accused && world.is_calm() && world.is_healthy(host) && world.is_healthy(subject) {
            return Err(format!(
                "n{host} says that n{subject} is {state:?}, and nothing is wrong with it"
            ));
        }
        Ok(())
    }

    fn pending(&self, world: &World) -> Option<String> {
        let live = world.running();
        let first = self.last_pending_host.load(Relaxed);
        let start = live.partition_point(|host| *host < first);
        let (before, after) = live.split_at(start);
        after.iter().chain(before).find_map(|host| {
            let wrong = find_view_error(world, *host, live.len());
            if wrong.is_some() {
                self.last_pending_host.store(*host, Relaxed);
            }
            wrong
        })
    }
}

fn find_view_error(world: &World, host: usize, live: usize) -> Option<String> {
    let node = world.host(host)?.node()?;
    let mut alive = 0;
    for (member, state) in node.states() {
        let subject = world.index_of(member);
        let runs = subject.is_some_and(|subject| world.is_running(subject));
        match (runs, state) {
            (true, MemberState::Alive) => alive += 1,
            (true, state) => {
                return Some(format!("n{host} sees n{} as {state:?}", subject.unwrap_or(0)));
            }
            (false, MemberState::Alive | MemberState::Suspect) => {
                let name =
                    subject.map_or_else(|| "a stranger".into(), |subject| format!("n{subject}"));
                return Some(format!("n{host} sees {name}, which does not run, as {state:?}"));
            }
            (false, _) => {}
        }
    }
    (alive != live).then(|| format!("n{host} sees {alive} of {live} nodes alive"))
}
