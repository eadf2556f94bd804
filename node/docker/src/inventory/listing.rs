//! The part of the inventory that the running Docker has confirmed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::LocalContainer;
use crate::discovery::{LocalNetwork, Placement, wanted_proxy};

/// The contents of this host's Docker.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// All containers by ID, whatever their state.
    pub containers: BTreeMap<String, Arc<LocalContainer>>,
    /// All networks by name.
    pub networks: Arc<BTreeMap<String, LocalNetwork>>,
    /// The containers that have not been inspected since connecting to Docker; `None` until Docker has listed them.
    pub(crate) uninspected: Option<BTreeSet<String>>,
    pub(crate) has_networks: bool,
}

impl Listing {
    /// Whether the listing is current. After a restart of Docker, an old address may belong to another container.
    pub fn is_complete(&self) -> bool {
        self.has_networks && self.uninspected.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// The containers that mount the socket of the read-only Docker API, by ID.
    pub fn readers(&self) -> impl Iterator<Item = (&String, &Arc<LocalContainer>)> {
        self.containers.iter().filter(|(_, container)| container.is_reader)
    }

    /// The networks and addresses of a container. If it shares another container's network namespace, returns the other
    /// container's networks and addresses.
    pub fn placement_of<'a>(&'a self, container: &'a LocalContainer) -> &'a Placement {
        let owner = container.placement.mode.strip_prefix("container:");
        &owner.and_then(|id| self.containers.get(id)).map_or(container, Arc::as_ref).placement
    }

    /// The program name of the reverse proxy that a running container needs. Returns `None` if another container may be
    /// that proxy, because it mounts a Docker socket and shares a network with the container.
    pub fn proxy_needed_by(&self, container: &LocalContainer) -> Option<&'static str> {
        let it = &container.description;
        let proxy = wanted_proxy(it).filter(|_| it.is_running() && !it.is_one_off())?;
        let others =
            self.containers.values().filter(|it| it.has_socket && it.as_ref() != container);
        let mut served = others.flat_map(|other| self.placement_of(other).networks.keys());
        let own = &self.placement_of(container).networks;
        (!served.any(|name| own.contains_key(name))).then_some(proxy)
    }

    /// The names of the networks on which `reader`, a client of the read-only API, sees the containers of other hosts.
    pub fn networks_read_by<'a>(&'a self, reader: &'a LocalContainer) -> BTreeSet<&'a str> {
        reader.chosen_networks().unwrap_or_else(|| {
            self.placement_of(reader).networks.keys().map(String::as_str).collect()
        })
    }
}
