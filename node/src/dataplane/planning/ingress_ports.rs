//! Persists the ingress ports, to which other nodes forward mesh connections for this host's backends. A
//! restarted node must keep the same mapping, because other nodes use it until they receive an update.

use std::path::Path;

use netnode_api::doctor::Cause;
use netnode_plan::host::mesh::{IngressPorts, Target};
use serde::{Deserialize, Serialize};

use crate::runtime::{
    state_dir::StateEntry,
    {
        fallbacks::Fallback,
        state_file::{Recovery, StateFile},
    },
};

const STORE: Fallback = Fallback::note(
    Cause::Disk,
    "load or save the routing mesh's internal ports",
    "new ports are allocated when netnode starts, which interrupts connections between hosts",
);

#[derive(Default, Serialize, Deserialize)]
struct Content {
    /// The ingress port of each target, stored as a list because a struct cannot be a JSON key.
    ports: Vec<(Target, u16)>,
}

/// The file of ingress ports, and its last saved contents.
#[derive(Debug)]
pub(super) struct IngressPortStore {
    file: StateFile,
    saved: IngressPorts,
}

impl IngressPortStore {
    /// Loads the saved ports. If that fails, the planner allocates new ports.
    pub(super) fn load(state_dir: &Path) -> Self {
        let file = StateFile::new(state_dir, StateEntry::IngressPorts, Recovery::Rebuild);
        let content: Content = STORE.check(file.load()).unwrap_or_default();
        Self { file, saved: content.ports.into_iter().collect() }
    }

    pub(super) fn saved(&self) -> &IngressPorts {
        &self.saved
    }

    /// Saves the ports if any are new. Obsolete entries in the file are harmless, because they are no longer
    /// advertised.
    pub(super) fn save_if_new(&mut self, ports: &IngressPorts) {
        if ports.iter().all(|(target, port)| self.saved.get(target) == Some(port)) {
            return;
        }
        self.saved.clone_from(ports);
        let ports = ports.iter().map(|(target, port)| (*target, *port)).collect();
        STORE.check(self.file.save(&Content { ports }));
    }
}

#[cfg(test)]
mod tests {
    use netnode_plan::{host::firewall::Protocol, records::ServiceId};

    use super::*;

    #[test]
    fn ingress_ports_persist_across_restarts() {
        let folder = tempfile::tempdir().unwrap();
        let target = |port| Target {
            service: ServiceId([7; 16]),
            protocol: Protocol::Tcp,
            port,
            range: None,
        };
        let mut store = IngressPortStore::load(folder.path());
        assert_eq!(store.saved(), &IngressPorts::new());
        let both = [(target(80), 50_000), (target(81), 50_001)].into();
        store.save_if_new(&both);
        store.save_if_new(&[(target(80), 50_000)].into());
        assert_eq!(IngressPortStore::load(folder.path()).saved(), &both);
        std::fs::write(folder.path().join(StateEntry::IngressPorts), "{").unwrap();
        assert_eq!(IngressPortStore::load(folder.path()).saved(), &IngressPorts::new());
    }
}
