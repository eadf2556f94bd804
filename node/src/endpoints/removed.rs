//! Endpoints that outlast their network: it was removed by force while this host could not be reached.

use std::collections::BTreeMap;

use netdb::Name;
use netnode_plan::records::NetworkId;

use super::Endpoints;

impl Endpoints {
    /// The networks that were removed and still have endpoints here, each with its name or else its id, and theirs.
    pub(crate) fn on_removed_networks(&self) -> Vec<(String, Vec<String>)> {
        let catalog = self.networks.catalog();
        let mut left: BTreeMap<NetworkId, Vec<String>> = BTreeMap::new();
        for local in self.locals().values() {
            if catalog.get(local.network).is_none() {
                left.entry(local.network).or_default().push(local.name.to_string());
            }
        }
        let named = |(network, mut names): (NetworkId, Vec<String>)| {
            names.sort();
            let name = self.networks.name_of_removed(network);
            (name.map_or_else(|| network.to_string(), |name| name.to_string()), names)
        };
        left.into_iter().map(named).collect()
    }

    /// The removed network that is called so, or whose id begins so, and has an endpoint of this name here. A network that
    /// has the name by now comes first, if such an endpoint is on it.
    pub(super) fn on_removed(&self, network: &str, endpoint: &Name) -> Option<NetworkId> {
        if self.networks.find(network).is_ok_and(|(id, _)| self.find(id, endpoint).is_some()) {
            return None;
        }
        let catalog = self.networks.catalog();
        let is_called = |id: NetworkId| {
            let name = self.networks.name_of_removed(id);
            id.to_string().starts_with(network) || name.is_some_and(|name| name.as_str() == network)
        };
        let all = self.locals();
        let found = all.values().find(|local| {
            local.name == *endpoint
                && catalog.get(local.network).is_none()
                && is_called(local.network)
        });
        found.map(|local| local.network)
    }
}
