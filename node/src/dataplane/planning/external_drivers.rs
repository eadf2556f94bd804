//! Tracks external network drivers, which are separate processes, and the endpoint states that they report.

use std::collections::{BTreeMap, BTreeSet};

use netnode_plan::{host::planner::State, records::EndpointId};

/// The registered drivers and their reports. Reports outlive a registration, because endpoints stay attached
/// while their driver restarts.
#[derive(Clone, Debug, Default)]
pub(super) struct ExternalDrivers {
    pub(super) registered: BTreeSet<String>,
    pub(super) states: BTreeMap<EndpointId, State>,
}

impl ExternalDrivers {
    /// Returns the reported state of an endpoint, or the reason why `driver` has not reported yet.
    pub(super) fn state_of(&self, id: EndpointId, driver: &str) -> State {
        match self.states.get(&id) {
            Some(state) => state.clone(),
            None if self.registered.contains(driver) => State::Pending(format!(
                "waiting for external driver {driver} to attach the endpoint"
            )),
            None => State::Pending(format!("external driver {driver} is not running on this host")),
        }
    }
}
