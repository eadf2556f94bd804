//! The parts of the last plan whose inputs have changed. Only these are planned again.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
};
use core::net::IpAddr;

use ipnet::IpNet;

use super::Locals;
use crate::records::{EndpointId, NetworkId};

#[derive(Clone, Debug, Default)]
pub(super) struct Outdated {
    /// Whether every network and container needs replanning.
    pub(super) all: bool,
    pub(super) networks: BTreeSet<NetworkId>,
    /// Whether a host has failed or returned, which changes the paths to test.
    pub(super) paths: bool,
    /// Sandbox paths. A container without endpoints is removed from the plan.
    pub(super) containers: BTreeSet<String>,
    /// The addresses whose identity in network policies may have changed.
    pub(super) addresses: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}

impl Outdated {
    pub(super) fn mark_addresses(&mut self, network: NetworkId, addresses: &[IpNet]) {
        self.addresses.entry(network).or_default().extend(addresses.iter().map(IpNet::addr));
    }

    pub(super) fn mark_containers_on(&mut self, network: NetworkId, locals: &Locals) {
        let on = locals.values().filter(|local| local.is_on(network));
        self.containers.extend(on.map(|local| local.netns.clone()));
    }

    pub(super) fn mark_container_of(&mut self, id: EndpointId, locals: &Locals) {
        self.containers.extend(locals.get(&id).map(|local| local.netns.clone()));
    }
}
