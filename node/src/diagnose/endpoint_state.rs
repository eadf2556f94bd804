//! Decides whether an endpoint works, for both the control API and `doctor`.

use netdb::Name;
use netnode_api::endpoints::EndpointState;
use netnode_plan::{
    host::planner,
    records::{Backend, NetworkId},
};

use super::Context;
use crate::endpoints::Endpoint;

impl Context {
    /// The endpoints of the container with this network namespace.
    pub(super) fn endpoints_in(&self, netns: &str) -> Vec<planner::Local> {
        self.endpoints.select(|_, it| it.netns == netns).into_iter().map(|it| it.local).collect()
    }

    /// This host's endpoints that are completely set up.
    pub(super) fn ready_endpoints(&self) -> Vec<planner::Local> {
        let all = self.endpoints.list().into_iter();
        all.filter(|it| it.state == planner::State::Ready).map(|it| it.local).collect()
    }

    /// Returns an endpoint's state including name conflicts, and whether the endpoint works.
    pub(crate) fn endpoint_condition(&self, endpoint: &Endpoint) -> (EndpointState, bool) {
        let (local, state) = (&endpoint.local, self.endpoint_state(endpoint));
        let works = matches!(state, EndpointState::Ready | EndpointState::Pending(_));
        let misspelt = local.backend.as_ref().and_then(|Backend { service, .. }| {
            let there = self.misspelt_service(service, local.network)?;
            Some(format!(
                "the endpoint uses the service name {service}, but the service is spelt {there}; \
                 attach the endpoint again with that spelling"
            ))
        });
        match (state, endpoint.namesake.clone().or(misspelt)) {
            (EndpointState::Ready, Some(with)) => (EndpointState::Conflict(with), works),
            (state, _) => (state, works),
        }
    }

    /// Converts an endpoint's state to its API type, including DNS server errors but ignoring name conflicts.
    pub(crate) fn endpoint_state(&self, endpoint: &Endpoint) -> EndpointState {
        match endpoint.state.clone() {
            planner::State::Ready => match self.dns.fault(&endpoint.local.netns) {
                Some(fault) => EndpointState::Error(fault),
                None => EndpointState::Ready,
            },
            planner::State::Pending(why) => EndpointState::Pending(why),
            planner::State::Conflict(why) => EndpointState::Conflict(why),
            planner::State::Error(why) => EndpointState::Error(why),
        }
    }

    /// Finds a service on `network` that matches `name` only when case is ignored. DNS would list the endpoint as
    /// a backend of that service, but the virtual IP would never forward to it.
    pub(crate) fn misspelt_service(&self, name: &Name, network: NetworkId) -> Option<Name> {
        let all = self.services.all();
        let (_, other) = all.called_like(name).find(|(_, it)| it.record.network == network)?;
        all.named(name).is_none().then(|| other.record.name.clone())
    }
}
