//! Which backends get new connections.

use core::fmt;

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::NodeId;

use super::Kept;
use crate::records::{Backend, BackendState, Health};

/// The reason why a backend gets no new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Idle {
    /// It only finishes what it has begun.
    Draining,
    /// It was switched off.
    Disabled,
    /// Its health check fails.
    Unhealthy,
    /// Its weight is 0.
    NoWeight,
    /// Its node failed.
    Failed,
    /// Its node may have failed, and there are backends on other nodes.
    Suspected,
    /// The service prefers backends of the client's own node, and there are some.
    Elsewhere,
    /// It has no address of that family.
    NoAddress,
}

impl Idle {
    /// The reason that lies in a backend itself, or in the failure of its node.
    pub fn of(backend: &Backend, has_failed: bool) -> Option<Self> {
        own(if has_failed { OwnerState::Failed } else { OwnerState::Alive }, backend)
    }
}

impl fmt::Display for Idle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Draining => "it is draining",
            Self::Disabled => "it is disabled",
            Self::Unhealthy => "it is unhealthy",
            Self::NoWeight => "its weight is 0",
            Self::Failed => "its host is down",
            Self::Suspected => "its host is not responding, and other backends are available",
            Self::Elsewhere => "the service prefers backends on the client's host",
            Self::NoAddress => "it has no address of this IP version",
        })
    }
}

/// What one node has to know of all backends of a service to choose among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Some backend is on a node that is not suspected.
    sound: bool,
    /// The service prefers backends of the node itself, and there are some.
    local: Option<NodeId>,
}

impl Choice {
    /// Looks at all backends of a service. `here` is the node that chooses, if the service prefers backends there.
    pub(super) fn among<'a>(
        all: impl Iterator<Item = (NodeId, OwnerState, &'a Backend)>,
        here: Option<NodeId>,
    ) -> Self {
        let mut choice = Self::default();
        for (node, state, backend) in all {
            if own(state, backend).is_none() && state != OwnerState::Suspect {
                choice.sound = true;
                choice.local = choice.local.or(here.filter(|here| *here == node));
            }
        }
        choice
    }

    /// Whether clients on this node get its own backends only.
    pub(super) fn stays_here(self) -> bool {
        self.local.is_some()
    }

    /// The reason why one of them gets no new connections; `None` if it does.
    pub(super) fn idle(self, node: NodeId, state: OwnerState, backend: &Backend) -> Option<Idle> {
        own(state, backend).or_else(|| match state {
            OwnerState::Suspect if self.sound => Some(Idle::Suspected),
            _ if self.local.is_some_and(|local| local != node) => Some(Idle::Elsewhere),
            _ => None,
        })
    }
}

/// The reason that lies in the backend and its node, whatever others there are.
fn own(state: OwnerState, backend: &Backend) -> Option<Idle> {
    match (backend.state, backend.health) {
        (BackendState::Disabled, _) => Some(Idle::Disabled),
        (BackendState::Draining, _) => Some(Idle::Draining),
        _ if state == OwnerState::Failed => Some(Idle::Failed),
        (_, Health::Unhealthy) => Some(Idle::Unhealthy),
        _ => (backend.weight == 0).then_some(Idle::NoWeight),
    }
}

/// Which of its connections a backend keeps. Only one that was switched off loses all: a node that failed and a backend
/// that does not answer may be back.
pub fn kept(state: OwnerState, backend: &Backend) -> Option<Kept> {
    match (backend.state, backend.health) {
        (BackendState::Disabled, _) => None,
        _ if state == OwnerState::Failed => Some(Kept::Connections),
        (_, Health::Unhealthy) => Some(Kept::Connections),
        _ => Some(Kept::All),
    }
}
