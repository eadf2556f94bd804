//! The part of an endpoint's record that makes it a backend of a service: weight, health and administrative
//! state.

use netdb_gossip_core::identity::Name;
use netnode_values::{BackendState, Health, HealthDetail};
use serde::{Deserialize, Serialize};

/// The largest weight of a backend.
pub const MAX_WEIGHT: u16 = 256;

/// An endpoint's membership of a service as a backend. It refers to the service by name rather than by ID, so endpoints
/// may be started before the service is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The service's name.
    pub service: Name,
    /// This backend's name within the service.
    pub task: Name,
    /// The relative share of new connections, from 0 (none) to [`MAX_WEIGHT`].
    pub weight: u16,
    /// The result of the health checks.
    pub health: Health,
    /// The administrative state, which an operator sets.
    pub state: BackendState,
}

impl Backend {
    /// The weight of a backend if none is set.
    pub const DEFAULT_WEIGHT: u16 = 1;

    /// A backend that is ready and healthy.
    pub fn new(service: Name, task: Name) -> Self {
        let (health, state) = (Health::Healthy, BackendState::Ready);
        Self { service, task, weight: Self::DEFAULT_WEIGHT, health, state }
    }

    /// Whether the backend accepts new connections.
    pub fn takes_new(&self) -> bool {
        let Self { weight, health, state, .. } = self;
        *weight > 0 && *health == Health::Healthy && *state == BackendState::Ready
    }

    /// What the Docker plugin knows about the backend, if it is unhealthy.
    pub fn health_detail(&self) -> Option<HealthDetail> {
        HealthDetail::of(self.task.as_str(), self.health)
    }

    /// Whether the backend accepts new connections from containers although it is unhealthy, provided that its service
    /// has no other backend. Published ports never use such a backend.
    pub fn is_last_resort(&self) -> bool {
        self.health_detail() == Some(HealthDetail::OnlyContainer)
            && self.weight > 0
            && self.state == BackendState::Ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ready_healthy_backends_with_a_weight_accept_connections() {
        let name = |text| Name::new(text).unwrap();
        let ready = Backend::new(name("web"), name("web.1"));
        assert!(ready.takes_new());
        assert!(!Backend { weight: 0, ..ready.clone() }.takes_new());
        assert!(!Backend { health: Health::Unhealthy, ..ready.clone() }.takes_new());
        for state in [BackendState::Draining, BackendState::Disabled] {
            assert!(!Backend { state, ..ready.clone() }.takes_new());
        }
    }
}
