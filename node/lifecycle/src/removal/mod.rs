//! Decides whether a network may be removed from the cluster. If the evidence is not enough, the network stays.
//!
//! The caller collects [`Evidence`], calls [`decide`], and repeats both after every wait, because a network can gain a
//! user at any time. A running host is asked for its endpoints, because its rows may be late. A host that is off or
//! doesn't respond is judged by its [`Traces`].
//!
//! | module | contents |
//! | --- | --- |
//! | `engines` | the container engines and commands that still need a network without having an endpoint on it |
//! | `traces` | whether an absent host may have endpoints |
//! | `refusal` | the reasons why a network stays, and their messages |

mod engines;
mod refusal;
#[cfg(test)]
mod tests;
mod traces;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};

use netnode_api::{
    networks::{Network, RemovalIntent, RemoveNetwork},
    values::Scope,
};

pub(crate) use self::engines::needs;
pub use self::{engines::Need, refusal::Refusal, traces::Traces};
use crate::{cluster::Cluster, docker::PROVISIONAL_PREFIX, ids::HostId};

/// One host's knowledge of a network's use.
#[derive(Clone, Debug)]
pub struct Evidence<'a> {
    /// The network.
    pub network: &'a Network,
    /// This host's replica, with at least the rows about this network.
    pub cluster: &'a Cluster,
    /// The other hosts that have not left or expired, and how far this host has got with asking them.
    pub hosts: BTreeMap<HostId, Contact>,
    /// This host if it has an endpoint on the network, and the running hosts whose rows show one. A row can be newer than
    /// its host's response. Endpoints that are removed together with their network don't count.
    pub endpoint_owners: BTreeSet<HostId>,
    /// The rows that outlast the endpoints of an absent host.
    pub traces: Traces,
    /// Whether WireGuard devices have access to the network.
    pub has_devices: bool,
    /// The names of the network's services.
    pub services: Vec<String>,
}

/// The state of the request for another host's endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The host counts as running, and has not been asked yet.
    Unasked,
    /// The host counts as down, or did not respond. The failure detector needs some seconds to notice a partition.
    Absent,
    /// The host has responded that it has no endpoint on the network.
    Idle,
    /// The host has responded that it has an endpoint on the network.
    InUse,
}

impl Contact {
    /// Combines the failure detector's current view of a host with the outcome of an earlier request, if there was one.
    pub fn of(is_running: bool, outcome: Option<Self>) -> Self {
        match outcome {
            Some(Self::InUse) => Self::InUse,
            _ if !is_running => Self::Absent,
            outcome => outcome.unwrap_or(Self::Unasked),
        }
    }
}

/// The caller's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Remove the network without any further wait.
    Remove {
        /// The absent hosts that may have endpoints, which only `force` allows.
        despite: Vec<HostId>,
    },
    /// Ask these hosts for their endpoints, and decide again with new evidence.
    Ask(Vec<HostId>),
    /// Keep the network.
    Refuse(Refusal),
}

/// Decides on a request to remove a network.
pub fn decide(evidence: &Evidence<'_>, request: RemoveNetwork) -> Verdict {
    let is_automatic = request.intent != RemovalIntent::Requested;
    // A provisional network only reserves a subnet for one host's Docker, so no container can start on it.
    let is_reservation = is_automatic && evidence.network.name.starts_with(PROVISIONAL_PREFIX);
    if is_reservation || evidence.network.scope() == Some(Scope::Local) {
        let removal = Verdict::Remove { despite: Vec::new() };
        return known_use(evidence, request).map_or(removal, Verdict::Refuse);
    }
    // A host that shuts down withdraws the rows of its endpoints, but its engine restarts the containers at boot.
    let with_engines: BTreeSet<_> = needs(evidence.cluster, evidence.network, request.intent)
        .filter_map(Need::into_host)
        .collect();
    let mut suspects = evidence.hosts_with(Contact::Absent);
    suspects.retain(|it| {
        with_engines.contains(it) || evidence.traces.may_have_endpoints(it, request.intent)
    });
    let is_doubtful = !suspects.is_empty() && !request.force;
    let refusal = engines::refusal(evidence, request.intent)
        .or_else(|| known_use(evidence, request))
        .or_else(|| is_doubtful.then(|| Refusal::AbsentHosts(suspects.clone())));
    let unasked = evidence.hosts_with(Contact::Unasked);
    match refusal {
        // A user gets the complete list of hosts. The plugin tries again and again, so it asks only if that can help.
        Some(refusal) if is_automatic || unasked.is_empty() => Verdict::Refuse(refusal),
        None if unasked.is_empty() => Verdict::Remove { despite: suspects },
        _ => Verdict::Ask(unasked),
    }
}

/// The first use that not even `force` overrides.
fn known_use(evidence: &Evidence<'_>, request: RemoveNetwork) -> Option<Refusal> {
    let mut users = evidence.endpoint_owners.clone();
    users.extend(evidence.hosts_with(Contact::InUse));
    if evidence.has_devices && !request.keep_devices {
        Some(Refusal::Devices)
    } else if !users.is_empty() {
        Some(Refusal::Endpoints(users.into_iter().collect()))
    } else {
        (!evidence.services.is_empty()).then(|| Refusal::Services(evidence.services.clone()))
    }
}

impl Evidence<'_> {
    fn hosts_with(&self, contact: Contact) -> Vec<HostId> {
        self.hosts.iter().filter(|it| *it.1 == contact).map(|it| it.0.clone()).collect()
    }
}
