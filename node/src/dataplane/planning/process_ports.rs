//! Tracks published service ports that a host process used first. The list is saved, because netnode may
//! start before that process.
//!
//! Such a port is withheld from the service even while the process is stopped, until the user claims it or no service
//! publishes it. Within a range, only the ports that processes used are withheld: any other port may briefly serve as a
//! client's source port, which must not disable the range.
//!
//! Two kinds of ports are forwarded while nothing listens, but are never reserved, so that their process can return:
//! those that Docker publishes for a container of the same service, and those that release 0.5.0 was already forwarding.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use netnode_api::doctor::Cause;
use netnode_kernel::{listening_ports, server_ports};
use netnode_plan::{
    host::{
        planner::{Busy, Hindrance},
        publish::Published,
    },
    records::Protocol,
    tables::services::Services,
};
use serde::{Deserialize, Serialize};

use super::ports::used_ports;
use crate::runtime::{
    state_dir::StateEntry,
    {
        fallbacks::Fallback,
        state_file::{Recovery, StateFile},
    },
};

const STORE: Fallback = Fallback::note(
    Cause::Disk,
    "load or save the list of ports that host processes use",
    "after a restart, services may take the ports of stopped processes",
);

/// Maximum number of ports within one published range that are remembered as belonging to host processes. If a process
/// later listens on a port beyond this limit, that port is still forwarded to the service.
const MAX_PORTS_PER_RANGE: usize = 64;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Content {
    ports: BTreeSet<Published>,
    /// The ports among `ports` that are never forwarded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    withheld: BTreeSet<Published>,
}

/// The persistent set of published ports that belong to host processes.
#[derive(Debug)]
pub(super) struct ProcessPorts {
    file: StateFile,
    content: Content,
    /// The service ports that Docker also publishes for a container of the same service.
    docker_ports: BTreeSet<Published>,
    /// Whether there are unsaved changes, which the next update writes.
    is_unsaved: bool,
}

impl ProcessPorts {
    pub(super) fn load(state_dir: &Path) -> Self {
        let file = StateFile::new(state_dir, StateEntry::ProgramPorts, Recovery::Rebuild);
        let content = STORE.check(file.load()).unwrap_or_default();
        Self { file, content, docker_ports: BTreeSet::new(), is_unsaved: false }
    }

    pub(super) fn all(&self) -> &BTreeSet<Published> {
        &self.content.ports
    }

    pub(super) fn withheld(&self) -> impl Iterator<Item = &Published> {
        self.content.withheld.difference(&self.docker_ports)
    }

    /// Stops tracking these ports. The next [`Self::update`] saves the change.
    pub(super) fn forget(&mut self, claimed: &BTreeSet<Published>) {
        self.content.ports.retain(|it| !claimed.contains(it));
        self.content.withheld.retain(|it| !claimed.contains(it));
        self.is_unsaved = true;
    }

    /// Returns the tracked ports for `doctor`, except for Docker's ports, which the Docker plugin reports
    /// itself.
    pub(super) fn without_docker_ports(&self) -> BTreeSet<Published> {
        self.all() - &self.docker_ports
    }

    /// Sets the service ports that Docker currently publishes, and stops tracking the ports that Docker has withdrawn.
    /// The change is applied and saved by the next [`Self::update`].
    pub(super) fn set_docker_ports(&mut self, ports: BTreeSet<Published>) {
        for withdrawn in self.docker_ports.difference(&ports) {
            self.is_unsaved |=
                self.content.ports.remove(withdrawn) | self.content.withheld.remove(withdrawn);
        }
        self.docker_ports = ports;
    }

    /// Adds the ports that were found in use, and drops any recorded port that no service publishes.
    pub(super) fn update(&mut self, busy: &Busy, services: &Services) {
        let in_use = busy.iter().filter(|(_, why)| {
            matches!(why, Hindrance::InUse(_) | Hindrance::NoAddress { is_free: false })
        });
        let (ranges, mut found): (Vec<_>, Vec<_>) =
            in_use.map(|(port, _)| port.clone()).partition(|port| port.front.is_range());
        found.extend(ranges.iter().flat_map(|range| used_ports(range).take(MAX_PORTS_PER_RANGE)));
        let known: Vec<_> = found.iter().chain(self.all()).chain(&self.docker_ports).collect();
        if known.is_empty() && !self.is_unsaved {
            return;
        }
        // An outgoing connection also makes its port unavailable, but only a server owns its port.
        let is_new = |it: &&Published| {
            !self.content.withheld.contains(it) && !self.docker_ports.contains(it)
        };
        let mut servers = BTreeMap::new();
        let owned = found.iter().filter(is_new).filter(|Published { front, .. }| {
            let all =
                servers.entry(front.protocol).or_insert_with(|| server_ports(front.protocol, true));
            all.contains(&front.port)
        });
        let owned: Vec<_> = owned.chain(self.withheld()).collect();
        let content =
            Content { ports: published(&known, services), withheld: published(&owned, services) };
        if content != self.content || self.is_unsaved {
            self.content = content;
            self.is_unsaved = STORE.check(self.file.save(&self.content)).is_none();
        }
    }

    /// Returns the tracked ports that were free and now have a listener.
    pub(super) fn with_new_listener(&self, busy: &Busy) -> Vec<Published> {
        let mut found = Vec::new();
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let free = self.all().iter().filter(|port| !busy.contains_key(port));
            let mut free = free.filter(|port| port.front.protocol == protocol).peekable();
            if free.peek().is_some() {
                let listening = listening_ports(protocol);
                found.extend(free.filter(|port| listening.contains(&port.front.port)).cloned());
            }
        }
        found
    }
}

/// The single ports of services that overlap the `known` ports.
fn published(known: &[&Published], services: &Services) -> BTreeSet<Published> {
    let all = services.iter().flat_map(|(_, listed)| &listed.record.ports);
    let mut ports = BTreeSet::new();
    for port in all.map(|port| Published::from(*port)) {
        let inside = known.iter().filter(|known| known.clashes(&port));
        let inside: BTreeSet<_> =
            inside.filter_map(|known| port.single(known.front.port)).collect();
        ports.extend(inside.into_iter().take(MAX_PORTS_PER_RANGE));
    }
    ports
}
