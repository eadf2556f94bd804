//! Describes the services that compete for a name on a sandbox's networks, for diagnostics.

use alloc::{string::String, vec::Vec};

/// The services that claim a name on a sandbox's networks, and the outcome for that sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contest {
    /// The services in the lookup order of their networks, and on each network in order of precedence.
    pub contenders: Vec<Contender>,
    /// Whether the name leads only to the sandbox's own Compose project.
    pub is_own: bool,
    /// Whether some contenders are excluded even while the answering services are stopped.
    pub is_restricted: bool,
}

/// A service that claims a name on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contender {
    /// The name that leads to the service on each of its containers' networks.
    pub full_name: String,
    /// The name of the service on this network.
    pub service: String,
    /// The name of the network.
    pub network: String,
    /// The service's Compose project.
    pub project: Option<String>,
    /// Whether the service is known to keep data on its hosts.
    pub has_data: bool,
    /// Whether the service has a backend on a host that has not failed.
    pub is_running: bool,
    /// Whether the name leads to this service.
    pub answers: bool,
}

impl Contest {
    /// The services to which the name leads.
    pub fn winners(&self) -> impl Iterator<Item = &Contender> {
        self.contenders.iter().filter(|it| it.answers)
    }

    /// Whether the answer can depend on the client's project.
    pub fn has_rivals(&self) -> bool {
        self.is_restricted || has_rivals(&self.contenders)
    }
}

/// Whether a Compose project competes with a service outside it.
pub(super) fn has_rivals(all: &[Contender]) -> bool {
    let first = all.iter().find(|it| it.project.is_some());
    first.is_some_and(|first| {
        all.iter().any(|it| it.project != first.project && it.full_name != first.full_name)
    })
}
