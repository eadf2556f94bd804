//! The invariants, one per file, and when they are checked.
//!
//! A check is called for every watch event, for every membership change, once per virtual second, and when
//! the world is *at rest* (no check is pending). A violated safety property returns an error; a liveness
//! property is [`pending`](Check::pending) until it holds. A check never changes the world.

pub mod acknowledged;
pub mod agreement;
pub mod balances;
pub mod bounds;
pub mod convergence;
pub mod detection;
pub mod dots;
pub mod keyring;
pub mod membership;
pub mod names;
pub mod numbers;
mod planner;
pub mod replay;
pub mod resurrection;
mod rows;

use std::{panic::resume_unwind, thread};

use netdb_core::{node::MemberState, view::Event};
use netdb_gossip_core::identity::{Name, NodeId};

use crate::world::{LARGE, World};

/// The result of a check: an error says what is wrong.
pub type Verdict = Result<(), String>;

/// One invariant.
pub trait Check: Send + Sync {
    /// The name under which violations are reported.
    fn name(&self) -> &'static str;

    /// A host's node starts, for the first time or again.
    fn started(&mut self, _host: usize) {}

    /// Called when a host attaches to a network or detaches from it, which discards its state for that
    /// network.
    fn attached(&mut self, _host: usize, _network: &Name) {}

    /// A watched view changed.
    fn event(&mut self, _host: usize, _event: &Event) -> Verdict {
        Ok(())
    }

    /// A node reported a new state of a member.
    fn member(
        &mut self,
        _world: &World,
        _host: usize,
        _node: NodeId,
        _state: MemberState,
    ) -> Verdict {
        Ok(())
    }

    /// A virtual second has passed.
    fn tick(&mut self, _world: &World) -> Verdict {
        Ok(())
    }

    /// A condition that does not hold yet, but must once faults have stopped.
    fn pending(&self, _world: &World) -> Option<String> {
        None
    }

    /// The world is at rest: no check is pending any more.
    fn at_rest(&mut self, _world: &World) -> Verdict {
        Ok(())
    }
}

/// The first result of `look` over these hosts, in their order. In a large world two threads share the
/// work: `look` changes nothing, so the answer is the same.
fn find<T: Send>(hosts: &[usize], look: impl Fn(usize) -> Option<T> + Sync) -> Option<T> {
    let all = |hosts: &[usize]| hosts.iter().find_map(|host| look(*host));
    if hosts.len() < LARGE {
        return all(hosts);
    }
    let (first, second) = hosts.split_at(hosts.len() / 2);
    thread::scope(|scope| {
        let second = scope.spawn(|| all(second));
        let found = all(first);
        let other = second.join().unwrap_or_else(|panic| resume_unwind(panic));
        found.or(other)
    })
}

/// All invariants.
pub fn standard() -> Vec<Box<dyn Check>> {
    vec![
        Box::new(dots::Dots::default()),
        Box::new(resurrection::Resurrection::default()),
        Box::new(membership::Membership::default()),
        Box::new(detection::Detection::default()),
        Box::new(keyring::Keyring),
        Box::new(convergence::Convergence),
        Box::new(agreement::Agreement),
        Box::new(acknowledged::Acknowledged::default()),
        Box::new(replay::ReplayEqualsRows),
        Box::new(numbers::Tiling),
        Box::new(bounds::Bounds::default()),
        Box::new(names::Names::default()),
        Box::new(balances::Balances::default()),
    ]
}
