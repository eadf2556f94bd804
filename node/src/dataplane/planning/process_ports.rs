//! Tracks published service ports that a host process used first. The list is saved, because netnode may
//! start before that process.
//!
//! Such a port is forwarded to the service while the process is stopped, but is never reserved, so the
//! process can restart at any time and receive its traffic again. An entry is dropped when no service
//! publishes the port. Within a range, only the ports that processes used are tracked: any other port may
//! briefly serve as a client's source port, which must not disable the range.

use std::{collections::BTreeSet, path::Path};

use netnode_api::doctor::Cause;
use netnode_kernel::listening_ports;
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

#[derive(Debug, Default, Serialize, Deserialize)]
struct Content {
    ports: BTreeSet<Published>,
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

    /// Returns the tracked ports for `doctor`, except for Docker's ports, which the Docker plugin reports
    /// itself.
    pub(super) fn without_docker_ports(&self) -> BTreeSet<Published> {
        self.all() - &self.docker_ports
    }

    /// Sets the service ports that Docker currently publishes, and stops tracking the ports that Docker has withdrawn.
    /// The change is applied and saved by the next [`Self::update`].
    pub(super) fn set_docker_ports(&mut self, ports: BTreeSet<Published>) {
        for withdrawn in self.docker_ports.difference(&ports) {
            self.is_unsaved |= self.content.ports.remove(withdrawn);
        }
        self.docker_ports = ports;
    }

    /// Adds the ports that were found in use, and drops any recorded port that no service publishes.
    pub(super) fn update(&mut self, busy: &Busy, services: &Services) {
        let in_use = busy.iter().filter(|(_, why)| **why != Hindrance::NoAddress { is_free: true });
        let (ranges, mut known): (Vec<_>, Vec<_>) =
            in_use.map(|(port, _)| port.clone()).partition(|port| port.front.is_range());
        known.extend(self.all().iter().chain(&self.docker_ports).cloned());
        known.extend(ranges.iter().flat_map(|range| used_ports(range).take(MAX_PORTS_PER_RANGE)));
        if known.is_empty() && !self.is_unsaved {
            return;
        }
        let published = services.iter().flat_map(|(_, listed)| &listed.record.ports);
        let mut ports = BTreeSet::new();
        for port in published.map(|port| Published::from(*port)) {
            let inside = known.iter().filter(|known| known.clashes(&port));
            ports.extend(
                inside.filter_map(|known| port.single(known.front.port)).take(MAX_PORTS_PER_RANGE),
            );
        }
        if ports != self.content.ports || self.is_unsaved {
            self.content = Content { ports };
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
