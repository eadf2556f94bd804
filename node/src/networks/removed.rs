//! Remembers the names of removed networks, for the containers and policy rules that the networks leave behind.
//!
//! The name of a network that has rules is also stored on disk, so that the rules can be preserved for the next network
//! with that name after a restart. The name is stored while the network still exists, because a starting node can
//! receive the removal before the daemon reads the tables.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
};

use netdb::Name;
use netnode_api::doctor::Cause;
use netnode_plan::{records::NetworkId, tables::catalog::Catalog};
use netnode_runtime::{
    fallbacks::Fallback,
    lock,
    state_dir::StateEntry,
    state_file::{Recovery, StateFile},
};
use serde::{Deserialize, Serialize};

/// Maximum number of names. At the limit, an arbitrary name is evicted.
const MAX_NAMES: usize = 1024;

const SAVE: Fallback = Fallback::note(
    Cause::Disk,
    "save the names of the networks that have policy rules",
    "if you recreate a network, check its rules with `netdbctl policy ls`",
);

#[derive(Default, Serialize, Deserialize)]
struct Content {
    names: Vec<(NetworkId, Name)>,
}

/// The names of removed networks. Clones share the names.
#[derive(Clone, Debug)]
pub(super) struct RemovedNames {
    names: Arc<Mutex<BTreeMap<NetworkId, Name>>>,
    file: Arc<StateFile>,
}

impl RemovedNames {
    pub(super) fn load(state_dir: &Path) -> Self {
        let file =
            Arc::new(StateFile::new(state_dir, StateEntry::RemovedNetworks, Recovery::Rebuild));
        let Content { names } = file.load_or_default();
        Self { names: Arc::new(Mutex::new(names.into_iter().collect())), file }
    }

    /// Records a removal.
    pub(super) fn insert(&self, network: NetworkId, name: Name) {
        let mut names = lock(&self.names);
        if names.len() >= MAX_NAMES {
            names.pop_first();
        }
        names.insert(network, name);
    }

    /// Stores the names of the existing and removed networks that have rules, unless the file is up to date.
    pub(super) fn store(&self, catalog: &Catalog) {
        let mut all = lock(&self.names).clone();
        all.extend(catalog.iter().map(|(id, it)| (id, it.record.name.clone())));
        let names = all.into_iter().filter(|(id, _)| catalog.rules(*id).next().is_some()).collect();
        let is_current = self.file.load_or_default::<Content>().names == names;
        SAVE.check(if is_current { Ok(()) } else { self.file.save(&Content { names }) });
    }

    /// Returns all remembered networks, or only those called `name`. Some of them may still exist.
    pub(super) fn ids(&self, name: Option<&str>) -> Vec<NetworkId> {
        let is_selected = |it: &Name| name.is_none_or(|name| it.as_str() == name);
        lock(&self.names).iter().filter(|(_, it)| is_selected(it)).map(|(id, _)| *id).collect()
    }

    pub(super) fn name(&self, network: NetworkId) -> Option<Name> {
        lock(&self.names).get(&network).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_removed_networks_without_rules_stay_in_memory_up_to_a_limit() {
        let folder = tempfile::tempdir().unwrap();
        let removed = RemovedNames::load(folder.path());
        let id = |number: usize| NetworkId((number as u128).to_be_bytes());
        for number in 0..=MAX_NAMES {
            removed.insert(id(number), Name::new("web").unwrap());
        }
        removed.store(&Catalog::default());
        assert_eq!(removed.name(id(0)), None);
        assert!((1..=MAX_NAMES).all(|number| removed.name(id(number)).is_some()));
        assert!(!folder.path().join(StateEntry::RemovedNetworks).exists());
    }
}
