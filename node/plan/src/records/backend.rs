//! The part of an endpoint's record that makes it a backend of a service: weight, health and administrative
//! state.

use core::{fmt, str::FromStr};

use netdb_gossip_core::identity::Name;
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
}

/// The health of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Health {
    /// The backend responds.
    Healthy,
    /// The backend does not respond, or has not responded yet.
    Unhealthy,
}

/// The state of a backend, as an operator sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BackendState {
    /// The backend is in service.
    Ready,
    /// The backend keeps its existing connections, but receives no new connections.
    Draining,
    /// The backend receives no new connections, and existing connections may be cut off.
    Disabled,
}

/// The text could not be parsed as a [`Health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected healthy or unhealthy")]
pub struct ParseHealthError;

/// The text could not be parsed as a [`BackendState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected ready, draining or disabled")]
pub struct ParseBackendStateError;

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        })
    }
}

impl FromStr for Health {
    type Err = ParseHealthError;

    fn from_str(text: &str) -> Result<Self, ParseHealthError> {
        match text {
            "healthy" => Ok(Self::Healthy),
            "unhealthy" => Ok(Self::Unhealthy),
            _ => Err(ParseHealthError),
        }
    }
}

impl fmt::Display for BackendState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
        })
    }
}

impl FromStr for BackendState {
    type Err = ParseBackendStateError;

    fn from_str(text: &str) -> Result<Self, ParseBackendStateError> {
        match text {
            "ready" => Ok(Self::Ready),
            "draining" => Ok(Self::Draining),
            "disabled" => Ok(Self::Disabled),
            _ => Err(ParseBackendStateError),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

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

    #[test]
    fn enum_values_round_trip_through_text() {
        for health in [Health::Healthy, Health::Unhealthy] {
            assert_eq!(health.to_string().parse(), Ok(health));
        }
        for state in [BackendState::Ready, BackendState::Draining, BackendState::Disabled] {
            assert_eq!(state.to_string().parse(), Ok(state));
        }
        assert_eq!("sick".parse::<Health>(), Err(ParseHealthError));
        assert_eq!("down".parse::<BackendState>(), Err(ParseBackendStateError));
    }
}
