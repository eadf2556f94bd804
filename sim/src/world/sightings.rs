//! How often each node declared another one failed, and alive again afterwards.

use std::collections::BTreeMap;

use netdb_core::node::MemberState;

/// Counts how often nodes have declared other nodes failed or recovered, keyed by (observing node, observed node).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sightings {
    /// Times that a node declared another one failed after it had seen it alive or suspected it.
    pub failed: BTreeMap<(usize, usize), u64>,
    /// Times that a node saw another one alive after it had declared it failed.
    pub returned: BTreeMap<(usize, usize), u64>,
    /// Whether each node last saw each other node as alive or as failed, indexed by observing node and then by observed
    /// node.
    last_state: Vec<Vec<Option<bool>>>,
}

impl Sightings {
    /// Records a member's new state as seen by a node. Returns whether the member has returned after a failure.
    pub(crate) fn record(&mut self, observer: usize, subject: usize, state: MemberState) -> bool {
        let alive = match state {
            MemberState::Alive => true,
            MemberState::Failed => false,
            _ => return false,
        };
        let changes = if alive { &mut self.returned } else { &mut self.failed };
        let seen = slot(&mut self.last_state, observer).and_then(|of| slot(of, subject));
        let has_changed = seen.and_then(|seen| seen.replace(alive)) == Some(!alive);
        if has_changed {
            *changes.entry((observer, subject)).or_default() += 1;
        }
        has_changed && alive
    }

    /// Copies the last member states seen by `other` to `observer`, without counting them as changes.
    pub(crate) fn take_over(&mut self, observer: usize, other: usize) {
        let seen = slot(&mut self.last_state, other).map(|seen| seen.clone());
        if let Some((last_state, seen)) = slot(&mut self.last_state, observer).zip(seen) {
            *last_state = seen;
        }
    }
}

/// Returns the element at `index`, growing the list if necessary.
fn slot<T: Clone + Default>(list: &mut Vec<T>, index: usize) -> Option<&mut T> {
    if list.len() <= index {
        list.resize(index + 1, T::default());
    }
    list.get_mut(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_observed_node_failure_and_recovery_is_counted_once() {
        let mut sightings = Sightings::default();
        let states = [
            MemberState::Failed,
            MemberState::Alive,
            MemberState::Suspect,
            MemberState::Failed,
            MemberState::Failed,
            MemberState::Alive,
        ];
        for state in states {
            sightings.record(1, 2, state);
        }
        let one = BTreeMap::from([((1, 2), 1)]);
        assert_eq!(sightings.failed, one, "who was never met can't be removed");
        assert_eq!(sightings.returned, BTreeMap::from([((1, 2), 2)]));
    }
}
