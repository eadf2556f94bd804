//! Decides which backends are eligible for new connections, and which existing flows each backend keeps.

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::NodeId;
use netnode_values::HealthDetail;

use super::Kept;
use crate::records::{Backend, BackendState, Health};

/// The reason why a backend gets no new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Idle {
    /// The backend only finishes its existing connections.
    #[strum(to_string = "it is draining")]
    Draining,
    /// The backend was disabled.
    #[strum(to_string = "it is disabled")]
    Disabled,
    /// The backend's health check fails.
    #[strum(to_string = "it is unhealthy")]
    Unhealthy,
    /// The backend's container is paused.
    #[strum(to_string = "it is paused")]
    Paused,
    /// The backend's weight is 0.
    #[strum(to_string = "its weight is 0")]
    NoWeight,
    /// The backend's node has failed.
    #[strum(to_string = "its host is down")]
    Failed,
    /// The backend's node is suspected to have failed, and backends on other nodes are available instead.
    #[strum(to_string = "its host is not responding, and other backends are available")]
    Suspected,
    /// The backend is on another node, while the service prefers local backends and the client's node has one.
    #[strum(to_string = "the service prefers backends on the client's host")]
    Elsewhere,
    /// The backend has no address of the required family.
    #[strum(to_string = "it has no address of this IP version")]
    NoAddress,
}

impl Idle {
    /// The reason why a backend is ineligible, considering only its own state and whether its node has
    /// failed.
    pub fn of(backend: &Backend, has_failed: bool) -> Option<Self> {
        intrinsic_idle_reason(
            if has_failed { OwnerState::Failed } else { OwnerState::Alive },
            backend,
        )
    }
}

/// The facts about a service's backends as a whole that affect whether an individual backend gets new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Whether an eligible backend is on a node that is not suspected.
    has_unsuspected_backend: bool,
    /// This node, if the service prefers local backends and has one here.
    local: Option<NodeId>,
    /// The number of backends, whatever their state.
    backends: usize,
}

impl Choice {
    /// Summarises the backends of a service. Pass this node as `here` if the service prefers local backends, and `None`
    /// otherwise.
    pub(super) fn from_backends<'a>(
        all: impl Iterator<Item = (NodeId, OwnerState, &'a Backend)>,
        here: Option<NodeId>,
    ) -> Self {
        let mut choice = Self::default();
        for (node, state, backend) in all {
            choice.backends += 1;
            if intrinsic_idle_reason(state, backend).is_none() && state != OwnerState::Suspect {
                choice.has_unsuspected_backend = true;
                choice.local = choice.local.or(here.filter(|here| *here == node));
            }
        }
        choice
    }

    /// Whether clients on this node use only local backends.
    pub(super) fn is_local_only(self) -> bool {
        self.local.is_some()
    }

    /// The reason why a backend gets no new connections, or `None` if it is eligible.
    pub(super) fn idle_reason(
        self,
        node: NodeId,
        state: OwnerState,
        backend: &Backend,
    ) -> Option<Idle> {
        // The backend's host may not know about a new replica yet, so count the backends here too.
        if self.backends == 1 && backend.is_last_resort() && state != OwnerState::Failed {
            return None;
        }
        intrinsic_idle_reason(state, backend).or_else(|| match state {
            OwnerState::Suspect if self.has_unsuspected_backend => Some(Idle::Suspected),
            _ if self.local.is_some_and(|local| local != node) => Some(Idle::Elsewhere),
            _ => None,
        })
    }
}

/// The reason why a backend is ineligible regardless of the other backends.
fn intrinsic_idle_reason(state: OwnerState, backend: &Backend) -> Option<Idle> {
    match (backend.state, backend.health) {
        (BackendState::Disabled, _) => Some(Idle::Disabled),
        (BackendState::Draining, _) => Some(Idle::Draining),
        _ if state == OwnerState::Failed => Some(Idle::Failed),
        _ if backend.health_detail() == Some(HealthDetail::Paused) => Some(Idle::Paused),
        (_, Health::Unhealthy) => Some(Idle::Unhealthy),
        _ => (backend.weight == 0).then_some(Idle::NoWeight),
    }
}

/// Returns which of a backend's existing flows stay in conntrack. Only a disabled backend loses all of its flows,
/// because an unhealthy backend, or a backend on a failed node, may recover.
pub fn kept(state: OwnerState, backend: &Backend) -> Option<Kept> {
    match (backend.state, backend.health) {
        (BackendState::Disabled, _) => None,
        _ if state == OwnerState::Failed => Some(Kept::Connections),
        (_, Health::Unhealthy) => Some(Kept::Connections),
        _ => Some(Kept::All),
    }
}
