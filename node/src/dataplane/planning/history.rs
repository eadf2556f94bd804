//! Remembers the addresses of detached endpoints, so that an endpoint that is attached again can reuse them.

use std::{collections::VecDeque, net::IpAddr};

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::{host::planner::Local, records::NetworkId};
use serde::{Deserialize, Serialize};

/// Maximum number of entries. The history is saved on every attach, so it must stay small.
const MAX_ENTRIES: usize = 256;

/// Detached endpoints, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History(VecDeque<Entry>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    network: NetworkId,
    name: Name,
    addresses: Vec<IpAddr>,
    /// The addresses that the user requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fixed: Vec<IpAddr>,
}

impl History {
    /// Records a detached endpoint, replacing entries on its network that share its name or an address.
    pub(super) fn add(&mut self, local: &Local) {
        self.0.retain(|old| {
            let is_replaced =
                old.name == local.name || old.addresses.iter().any(|at| local.has_address(*at));
            old.network != local.network || !is_replaced
        });
        if self.0.len() >= MAX_ENTRIES {
            // Evict entries without a fixed address first, because a container with a fixed address can't start without
            // it.
            self.0.remove(self.0.iter().position(|old| old.fixed.is_empty()).unwrap_or(0));
        }
        self.0.push_back(Entry {
            network: local.network,
            name: local.name.clone(),
            addresses: local.addresses.iter().map(IpNet::addr).collect(),
            fixed: local.fixed.clone(),
        });
    }

    /// Returns the addresses last used by an endpoint with this name.
    pub(crate) fn addresses_of(&self, network: NetworkId, name: &Name) -> Vec<IpAddr> {
        let found = self.0.iter().find(|old| old.network == network && old.name == *name);
        found.map_or_default(|old| old.addresses.clone())
    }

    /// Returns the static addresses that were requested for detached endpoints.
    pub(crate) fn fixed(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        self.0.iter().flat_map(|old| old.fixed.iter().map(|address| (old.network, *address)))
    }
}

#[cfg(test)]
mod tests {
    use netnode_plan::records::{LinkName, Mac};

    use super::*;

    const NETWORK: NetworkId = NetworkId([1; 16]);

    fn local(name: &str, last: u16) -> Local {
        let [high, low] = last.to_be_bytes();
        let address = IpNet::new([10, 0, high, low].into(), 16).unwrap();
        let (name, link) = (Name::new(name).unwrap(), LinkName::new("eth0").unwrap());
        Local::new(NETWORK, name, "/netns".into(), link, vec![address], Mac([2; 6]))
    }

    fn addresses(history: &History, name: &str) -> Vec<IpAddr> {
        history.addresses_of(NETWORK, &Name::new(name).unwrap())
    }

    #[test]
    fn address_is_remembered_only_for_the_last_endpoint_that_used_it() {
        let mut history = History::default();
        for (name, last) in [("a", 2), ("a", 3), ("b", 4), ("c", 4)] {
            history.add(&local(name, last));
        }
        assert_eq!(addresses(&history, "a"), [IpAddr::from([10, 0, 0, 3])]);
        assert_eq!((addresses(&history, "b").len(), addresses(&history, "c").len()), (0, 1));
    }

    #[test]
    fn a_full_address_history_evicts_dynamic_addresses_before_static_addresses() {
        let (mut history, address) = (History::default(), IpAddr::from([10, 0, 0, 2]));
        history.add(&Local { fixed: vec![address], ..local("db", 2) });
        (3..1000).for_each(|last| history.add(&local(&format!("job-{last}"), last)));
        assert_eq!(history.0.len(), MAX_ENTRIES);
        assert_eq!(history.fixed().collect::<Vec<_>>(), [(NETWORK, address)]);
    }
}
