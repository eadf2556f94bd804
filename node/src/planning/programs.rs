//! Programs that serve as network drivers on this host, and the states that they report.

use std::collections::{BTreeMap, BTreeSet};

use netnode_plan::{host::planner::State, records::EndpointId};

/// What the programs have told. It outlives a program: what it has plugged in stays, while it restarts.
#[derive(Clone, Debug, Default)]
pub(super) struct Programs {
    pub(super) serving: BTreeSet<String>,
    pub(super) states: BTreeMap<EndpointId, State>,
}

impl Programs {
    /// The state of an endpoint of a driver.
    pub(super) fn state_of(&self, id: EndpointId, driver: &str) -> State {
        match self.states.get(&id) {
            Some(state) => state.clone(),
            None if self.serving.contains(driver) => State::Pending(format!(
                "waiting for external driver {driver} to attach the endpoint"
            )),
            None => State::Pending(format!("external driver {driver} is not running on this host")),
        }
    }
}
