//! Persists host-local networks, which are not replicated to other nodes.

use std::{collections::BTreeMap, path::Path};

use netnode_plan::records::{NetworkId, NetworkRecord};
use serde::{Deserialize, Serialize};

use crate::runtime::{
    state_dir::StateEntry,
    state_file::{Recovery, StateFile, StateFileError},
};

const RECOVERY: Recovery = Recovery::Manual(
    "stop this host's containers, move the file aside, and start netnode. Only this host's bridge networks and local \
     macvlan networks are lost; create them again",
);

/// The file's contents. Networks are stored as a list, because their IDs cannot be JSON keys.
#[derive(Default, Serialize, Deserialize)]
struct Content {
    networks: Vec<(NetworkId, NetworkRecord)>,
}

/// Fails if the file of host-local networks would keep the daemon from starting.
pub(crate) fn check_file(state_dir: &Path) -> Result<(), StateFileError> {
    StateFile::new(state_dir, StateEntry::LocalNetworks, RECOVERY).check::<Content>()
}

/// The host-local networks and the file that stores them.
#[derive(Debug)]
pub(super) struct LocalNetworks {
    file: StateFile,
    networks: BTreeMap<NetworkId, NetworkRecord>,
}

impl LocalNetworks {
    pub(super) fn load(state_dir: &Path) -> Result<Self, StateFileError> {
        let file = StateFile::new(state_dir, StateEntry::LocalNetworks, RECOVERY);
        let Content { networks } = file.load()?;
        Ok(Self { file, networks: networks.into_iter().collect() })
    }

    pub(super) fn all(&self) -> &BTreeMap<NetworkId, NetworkRecord> {
        &self.networks
    }

    /// Stores a network, or removes it if `record` is `None`. Nothing changes if the file can't be saved.
    pub(super) fn set(
        &mut self,
        id: NetworkId,
        record: Option<NetworkRecord>,
    ) -> Result<(), StateFileError> {
        if record.is_none() && !self.networks.contains_key(&id) {
            return Ok(());
        }
        let others = self.networks.clone().into_iter().filter(|(other, _)| *other != id);
        let content = Content { networks: others.chain(record.map(|it| (id, it))).collect() };
        self.file.save(&content)?;
        self.networks = content.networks.into_iter().collect();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use netdb::Name;
    use netnode_plan::records::{Driver, NetworkOptions, Subnet};

    use super::*;

    #[test]
    fn local_networks_persist_across_restarts_until_removed() {
        let folder = tempfile::tempdir().unwrap();
        let mut subnet = Subnet::of("172.18.0.0/20".parse().unwrap());
        subnet.aux.insert(Name::new("printer").unwrap(), "172.18.0.9".parse().unwrap());
        let record = NetworkRecord {
            name: Name::new("web").unwrap(),
            driver: Driver::Bridge,
            subnets: vec![subnet],
            options: NetworkOptions::default(),
            created_us: 7,
        };
        let id = NetworkId([1; 16]);
        let load = || LocalNetworks::load(folder.path()).unwrap();
        load().set(id, Some(record.clone())).unwrap();
        assert_eq!(load().all(), &BTreeMap::from([(id, record)]));
        load().set(id, None).unwrap();
        assert_eq!(load().all(), &BTreeMap::new());
        load().set(id, None).unwrap();
        assert_eq!(load().all(), &BTreeMap::new());
    }
}
