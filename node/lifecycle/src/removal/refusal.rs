//! The reasons why a network stays, and what the user can do about each.

use alloc::{borrow::ToOwned, format, string::String, vec::Vec};

use netnode_api::error::{Code, Problem};

use super::Need;
use crate::ids::HostId;

/// Why a network is not removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The Docker plugin has asked, but the network is not the plugin's to remove.
    Needed(Need),
    /// The Docker plugin has asked before this host has caught up with the other hosts.
    NotSynced,
    /// WireGuard devices have access to the network.
    Devices,
    /// These hosts have endpoints on the network.
    Endpoints(Vec<HostId>),
    /// The network has the services with these names.
    Services(Vec<String>),
    /// These hosts can't be asked, and may have endpoints on the network.
    AbsentHosts(Vec<HostId>),
}

impl Refusal {
    /// The error for the user. `network` must identify the network in a command.
    pub fn explain(&self, network: &str, name_of: impl Fn(&HostId) -> String) -> Problem {
        let names = |hosts: &[HostId]| hosts.iter().map(&name_of).collect::<Vec<_>>();
        let (why, hint) = match self {
            Self::Needed(need) => (
                describe(need, &name_of),
                format!("to remove the network anyway, run `netdbctl network rm {network}`"),
            ),
            Self::NotSynced => (
                "this host has not caught up with the other hosts yet".to_owned(),
                "try again in a moment".to_owned(),
            ),
            Self::Devices => (
                "it still has devices".to_owned(),
                "list the devices with `netdbctl device ls`, and remove them with `netdbctl device rm`".to_owned(),
            ),
            Self::Endpoints(hosts) => (
                format!("it still has endpoints on {}", names(hosts).join(", ")),
                "stop the containers first, or run `netdbctl endpoint detach NAME` on each endpoint's host"
                    .to_owned(),
            ),
            Self::Services(services) => (
                format!("it still has services: {}", services.join(", ")),
                "remove the services first with `netdbctl service rm`".to_owned(),
            ),
            Self::AbsentHosts(hosts) => explain_absence(network, &names(hosts)),
        };
        Problem::new(Code::Conflict, format!("cannot remove network {network}: {why}"))
            .with_hint(hint)
    }
}

fn describe(need: &Need, name_of: impl Fn(&HostId) -> String) -> String {
    match need {
        Need::Manual => "Docker did not create it".to_owned(),
        Need::Kept => "it was marked with `netdbctl network keep`".to_owned(),
        Need::Docker(host) => format!("Docker on {} uses it", name_of(host)),
        Need::Project(host) => format!("{} takes part in its Compose project", name_of(host)),
        Need::Podman(host) => format!("Podman on {} has used it", name_of(host)),
    }
}

fn explain_absence(network: &str, hosts: &[String]) -> (String, String) {
    let subject = if hosts.len() == 1 { "the host is" } else { "the hosts are" };
    let hint = format!(
        "try again when {subject} back. To remove the network now and disconnect any containers that still use it, run \
         `netdbctl network rm --force {network}`. If {subject} permanently down, run `netdbctl ipam reclaim {}`",
        hosts.join(" ")
    );
    (format!("it may have endpoints on {}, which cannot be reached", hosts.join(", ")), hint)
}
