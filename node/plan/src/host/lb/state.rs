//! Maintains the virtual addresses and backends of every network as endpoint and service rows change.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::{Name, NodeId};

use super::{
    Balance, Kept, Remembered, Spread,
    chosen::{Choice, Idle, kept},
};
use crate::{
    multi_map::MultiMap,
    records::{
        Backend, EndpointId, EndpointRecord, Family, NetworkId, ServiceId, ServiceMode, latest,
    },
    tables::{
        Holder, OwnedRow, precedence,
        services::{Claim, Listed, Services},
    },
};

/// An endpoint, as the row of one node describes it.
type EndpointRow = OwnedRow<EndpointRecord>;

/// A service with virtual addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct VipService {
    network: NetworkId,
    name: Name,
    vips: Vec<IpAddr>,
    prefers_local: bool,
}

#[derive(Clone, Debug, Default)]
struct Network {
    endpoints: BTreeMap<(EndpointId, NodeId), EndpointRow>,
    /// The endpoints that claim each address. More than one indicates a conflict.
    claimants: MultiMap<IpAddr, EndpointId>,
    /// The backends of each service.
    backends_by_service: MultiMap<Name, EndpointId>,
    /// Services by name. If two services share a name, both keep working.
    services_by_name: MultiMap<Name, ServiceId>,
    balance: Balance,
    /// Remote backends recovered from the kernel at startup.
    remembered: Remembered,
}

/// The virtual addresses of all networks, as one node sees them.
#[derive(Clone, Debug)]
pub struct Balances {
    node: NodeId,
    networks: BTreeMap<NetworkId, Network>,
    services: Services,
}

/// The distribution of a virtual address's connections, for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explained {
    /// The virtual address.
    pub vip: IpAddr,
    /// The backends, sorted by name.
    pub shares: Vec<Share>,
}

/// One backend's share of new connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The endpoint's ID.
    pub id: EndpointId,
    /// The endpoint's name.
    pub endpoint: Name,
    /// The endpoint's node.
    pub node: NodeId,
    /// The state of the node.
    pub state: OwnerState,
    /// The endpoint's service membership.
    pub backend: Backend,
    /// The address that connections are forwarded to.
    pub address: Option<IpAddr>,
    /// The backend's slot count, and the total slot count.
    pub slots: (usize, usize),
    /// The reason why the backend has no slots.
    pub idle: Option<Idle>,
}

impl Balances {
    /// Creates an empty state for the local `node`.
    pub fn new(node: NodeId) -> Self {
        Self { node, networks: BTreeMap::new(), services: Services::default() }
    }

    /// The virtual addresses of a network.
    pub fn of(&self, network: NetworkId) -> Balance {
        self.networks.get(&network).map_or_default(|network| network.balance.clone())
    }

    /// Inserts or updates an endpoint row, or removes it if `row` is `None`.
    pub fn put_endpoint(
        &mut self,
        network: NetworkId,
        node: NodeId,
        id: EndpointId,
        row: Option<(&Arc<EndpointRecord>, OwnerState)>,
    ) {
        let on = self.networks.entry(network).or_default();
        let before = on.clone_current_row(id);
        match row.map(|(record, state)| OwnedRow { state, record: Arc::clone(record) }) {
            Some(row) => on.endpoints.insert((id, node), row),
            None => on.endpoints.remove(&(id, node)),
        };
        let after = on.clone_current_row(id);
        if before == after {
            return self.drop_if_empty(network);
        }
        let records = [&before, &after].map(|row| row.as_ref().map(|(_, it)| &*it.record));
        let [old, new] = records.map(|record| record.map_or(&[][..], |it| &it.addresses));
        let rival_services = on.update_claims(id, old, new);
        let [before, after] = records.map(|it| Some(it?.backend.as_ref()?.service.clone()));
        if let Some(name) = &before {
            on.backends_by_service.remove(name, &id);
        }
        if let Some(name) = &after {
            on.backends_by_service.insert(name.clone(), id);
        }
        let concerned = [before, after].into_iter().flatten().chain(rival_services);
        for name in concerned.collect::<BTreeSet<Name>>() {
            self.rebalance(network, &name);
        }
        self.drop_if_empty(network);
    }

    fn drop_if_empty(&mut self, network: NetworkId) {
        let is_empty = |on: &Network| {
            on.endpoints.is_empty()
                && on.services_by_name.keys().next().is_none()
                && on.remembered.is_empty()
        };
        if self.networks.get(&network).is_some_and(is_empty) {
            self.networks.remove(&network);
        }
    }

    /// Replaces the set of services. The cost is proportional to the changes since the last call.
    pub fn put_services(&mut self, all: &Services) {
        let before = core::mem::replace(&mut self.services, all.clone());
        let changes = all.changes_since(&before);
        let changes = changes
            .map(|(id, old, new)| (id, old.and_then(vip_service), new.and_then(vip_service)));
        let changes: Vec<_> = changes.filter(|(_, old, new)| old != new).collect();
        for (id, old) in changes.iter().filter_map(|(id, old, _)| Some((id, old.as_ref()?))) {
            let Some(on) = self.networks.get_mut(&old.network) else { continue };
            old.vips.iter().for_each(|vip| on.balance.put(*vip, None));
            on.services_by_name.remove(&old.name, id);
        }
        let new = || changes.iter().filter_map(|(id, _, new)| Some((id, new.as_ref()?)));
        for (id, new) in new() {
            let on = self.networks.entry(new.network).or_default();
            on.services_by_name.insert(new.name.clone(), *id);
        }
        for (_, new) in new() {
            self.rebalance(new.network, &new.name);
        }
        for old in changes.iter().filter_map(|(_, old, _)| old.as_ref()) {
            self.drop_if_empty(old.network);
        }
    }

    /// Adds remote backends recovered from the kernel. Call this before adding any remote row. Each backend is used
    /// until its row arrives or [`Self::forget`] is called.
    pub fn remember(&mut self, network: NetworkId, remembered: Remembered) {
        self.networks.entry(network).or_default().remembered = remembered;
        self.rebalance_all(network);
    }

    /// Treats the nodes of all recovered backends as failed.
    pub fn fail_remembered(&mut self) {
        self.change_remembered(Remembered::mark_failed);
    }

    /// Discards the recovered backends, except for those that only have open connections.
    pub fn forget_serving(&mut self) {
        self.change_remembered(Remembered::discard_serving);
    }

    /// Discards the recovered backends, so that only rows determine the backends.
    pub fn forget(&mut self) {
        self.change_remembered(|remembered| *remembered = Remembered::default());
    }

    fn change_remembered(&mut self, change: impl Fn(&mut Remembered)) {
        let mut changed = Vec::new();
        for (network, on) in self.networks.iter_mut().filter(|(_, on)| !on.remembered.is_empty()) {
            change(&mut on.remembered);
            changed.push(*network);
        }
        for network in changed {
            self.rebalance_all(network);
        }
    }

    /// Reports each backend's share of a service's virtual addresses, and why any backend has none.
    pub fn explain(&self, service: ServiceId) -> Vec<Explained> {
        let Some(vip_service) = self.vip_service(service) else { return Vec::new() };
        let Some(on) = self.networks.get(&vip_service.network) else { return Vec::new() };
        let explain = |vip: &IpAddr| {
            let spread = on.balance.get(*vip).cloned().unwrap_or_default();
            let choice = on.backend_summary(&vip_service, self.node);
            let share = |(id, node, member, backend): (_, _, &EndpointRow, &Backend)| {
                let address = on.backend_address((node, id), member, Family::of(*vip));
                let idle = choice.idle_reason(node, member.state, backend);
                Share {
                    id,
                    endpoint: member.record.name.clone(),
                    node,
                    state: member.state,
                    backend: backend.clone(),
                    address,
                    slots: (address.map_or(0, |to| spread.count(to)), spread.slots().len()),
                    idle: idle.or(address.is_none().then_some(Idle::NoAddress)),
                }
            };
            let mut shares: Vec<Share> = on.backends(&vip_service.name).map(share).collect();
            shares.sort_by(|one, other| one.endpoint.cmp(&other.endpoint));
            Explained { vip: *vip, shares }
        };
        vip_service.vips.iter().map(explain).collect()
    }

    fn vip_service(&self, service: ServiceId) -> Option<VipService> {
        self.services.get(service).and_then(vip_service)
    }

    fn rebalance_all(&mut self, network: NetworkId) {
        let Some(on) = self.networks.get(&network) else { return };
        let names: Vec<Name> = on.services_by_name.keys().cloned().collect();
        for name in &names {
            self.rebalance(network, name);
        }
    }

    /// Recomputes the backends of the services with this name.
    fn rebalance(&mut self, network: NetworkId, name: &Name) {
        let ids = self.networks.get(&network).map(|on| on.services_by_name.get(name));
        let fronts: Vec<VipService> =
            ids.into_iter().flatten().filter_map(|id| self.vip_service(*id)).collect();
        let Some(on) = self.networks.get_mut(&network) else { return };
        for vip_service in &fronts {
            for vip in &vip_service.vips {
                let spread = on.assign_slots(vip_service, *vip, self.node);
                on.balance.put(*vip, Some(spread));
            }
        }
    }
}

/// Extracts the fields that load balancing needs. Returns `None` if the service has no virtual address, or if older
/// services own all of its virtual addresses.
fn vip_service(listed: &Listed) -> Option<VipService> {
    let record = &listed.record;
    let lost = |vip: &IpAddr| {
        listed
            .conflicts
            .iter()
            .any(|conflict| matches!(&conflict.claim, Claim::Vip(_, lost) if lost == vip))
    };
    let vips: Vec<IpAddr> = record.vips.iter().filter(|vip| !lost(vip)).copied().collect();
    let balanced = record.mode == ServiceMode::Vip && !vips.is_empty();
    let (network, name) = (record.network, record.name.clone());
    balanced.then_some(VipService { network, name, vips, prefers_local: record.prefers_local })
}

impl Network {
    /// The authoritative row of an endpoint, from the node that it last moved to.
    fn current_row(&self, id: EndpointId) -> Option<(NodeId, &EndpointRow)> {
        latest(&self.endpoints, id, |member| member.record.moves)
    }

    fn clone_current_row(&self, id: EndpointId) -> Option<(NodeId, EndpointRow)> {
        self.current_row(id).map(|(node, member)| (node, member.clone()))
    }

    /// Updates the index of which endpoints claim which addresses. Returns the services to rebalance, because one of
    /// their backends claims an address whose claimants changed.
    fn update_claims(&mut self, id: EndpointId, before: &[IpNet], after: &[IpNet]) -> Vec<Name> {
        for address in before {
            self.claimants.remove(&address.addr(), &id);
        }
        for address in after {
            self.remembered.discard(address.addr());
            self.claimants.insert(address.addr(), id);
        }
        let others = before.iter().chain(after).flat_map(|net| self.claimants.get(&net.addr()));
        let others = others.filter(|other| **other != id);
        let service = |other: &EndpointId| {
            Some(self.current_row(*other)?.1.record.backend.as_ref()?.service.clone())
        };
        others.filter_map(service).collect()
    }

    /// Returns the address to which connections for a backend are forwarded. Skips an address that the backend has lost
    /// in a conflict, because packets for it would reach the other endpoint.
    fn backend_address(
        &self,
        place: Holder,
        member: &EndpointRow,
        family: Family,
    ) -> Option<IpAddr> {
        let rank = |place: Holder, member: &EndpointRow| {
            precedence(place, member.state != OwnerState::Failed, member.record.moves)
        };
        let rank_here = rank(place, member);
        let is_first = |address: &IpAddr| {
            let claimants = self.claimants.get(address).iter();
            let mut others = claimants.filter(|other| **other != place.1);
            others.all(|other| {
                self.current_row(*other)
                    .is_none_or(|(node, there)| rank((node, *other), there) < rank_here)
            })
        };
        let own = member.record.addresses.iter().map(IpNet::addr);
        own.filter(|address| Family::of(*address) == family).find(is_first)
    }

    fn backends(
        &self,
        service: &Name,
    ) -> impl Iterator<Item = (EndpointId, NodeId, &EndpointRow, &Backend)> {
        self.backends_by_service.get(service).iter().filter_map(|id| {
            let (node, member) = self.current_row(*id)?;
            Some((*id, node, member, member.record.backend.as_ref()?))
        })
    }

    fn backend_summary(&self, vip_service: &VipService, node: NodeId) -> Choice {
        let all =
            self.backends(&vip_service.name).map(|(_, node, m, backend)| (node, m.state, backend));
        Choice::from_backends(all, vip_service.prefers_local.then_some(node))
    }

    fn assign_slots(&self, vip_service: &VipService, vip: IpAddr, node: NodeId) -> Spread {
        let choice = self.backend_summary(vip_service, node);
        let (mut weights, mut keeps) = (BTreeMap::new(), BTreeMap::new());
        for (id, node, member, backend) in self.backends(&vip_service.name) {
            let Some(address) = self.backend_address((node, id), member, Family::of(vip)) else {
                continue;
            };
            if choice.idle_reason(node, member.state, backend).is_none() {
                weights.insert(address, backend.weight);
                keeps.insert(address, Kept::All);
            } else if let Some(kept) = kept(member.state, backend) {
                keeps.insert(address, kept);
            }
        }
        self.remembered.add_backends((vip, choice.is_local_only()), &mut weights, &mut keeps);
        let before = self.remembered.slots_of(vip).or(self.balance.get(vip).map(Spread::slots));
        Spread::new(before.unwrap_or_default(), &weights, keeps)
    }
}
