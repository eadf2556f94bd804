//! Saves the names of the networks that have policy rules, so that this host still knows them if it restarts and the
//! networks are gone.

use std::path::Path;

use netdb::Name;
use netnode_api::doctor::Cause;
use netnode_plan::{records::NetworkId, stored_rules::StoredRules};
use netnode_runtime::{
    fallbacks::Fallback,
    state_dir::StateEntry,
    state_file::{Recovery, StateFile},
};
use serde::{Deserialize, Serialize};

const SAVE: Fallback = Fallback::note(
    Cause::Disk,
    "save the names of the networks that have policy rules",
    "if you recreate a network, check its rules with `netdbctl policy ls`",
);

#[derive(Default, Serialize, Deserialize)]
struct Content {
    names: Vec<(NetworkId, Name)>,
}

/// The file with the names.
#[derive(Debug)]
pub(super) struct NamesFile(StateFile);

impl NamesFile {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self(StateFile::new(state_dir, StateEntry::RemovedNetworks, Recovery::Rebuild))
    }

    pub(super) fn load(&self) -> Vec<(NetworkId, Name)> {
        self.0.load_or_default::<Content>().names
    }

    /// Writes the file, unless it is up to date.
    pub(super) fn save(&self, rules: &StoredRules) {
        let names = Vec::from_iter(rules.names_to_save());
        SAVE.check(if self.load() == names { Ok(()) } else { self.0.save(&Content { names }) });
    }
}
