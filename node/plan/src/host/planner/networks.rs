//! Plans each network with a local endpoint: the state that its endpoints share, and their conflicts with
//! remote endpoints.
//!
//! Planning reads all rows of the network, so the result is cached. An overlay's plan is updated in
//! place for a remote endpoint without conflicts. A local endpoint without conflicts doesn't affect it, and neither does
//! the failure of a host whose endpoints have no conflicts.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use netdb_gossip_core::identity::{Name, NodeId};

use super::{Local, Locals, Plan, Planner, State};
use crate::{
    host::{
        bridge,
        desired::Desired,
        ipsec,
        links::{Kind, Netns},
        macvlan,
        overlay::{self, Clash, Lost, Rival},
        paths::{Path, PathParams},
        routed,
    },
    records::{
        Driver, EndpointId, EndpointRecord, LinkName, Mac, NetworkId, NetworkRecord, Parent,
    },
    tables::{Holder, Row, Rows},
};

/// The MTU assumed for a link that doesn't exist yet.
pub const ETHERNET_MTU: u32 = 1500;

/// The plan of one network, without the links of its endpoints.
#[derive(Clone, Debug, Default)]
pub(super) struct NetworkPlan {
    desired: Desired,
    /// The network's MTU in bytes.
    mtu: Option<u32>,
    /// Whether netnode creates links for the network's endpoints.
    has_links: bool,
    pub(super) lost: Lost,
    pub(super) remote: overlay::RemoteEndpoints,
    /// Faults of individual endpoints.
    faults: BTreeMap<EndpointId, State>,
    /// A fault that affects all endpoints of the network.
    fault: Option<State>,
    rivals: BTreeMap<EndpointId, Vec<Rival>>,
    moved: BTreeMap<EndpointId, NodeId>,
    /// The paths to all other hosts, including failed hosts.
    path_params: Vec<(Path, PathParams)>,
    /// Whether the network has a tunnel that needs IPsec.
    is_sealed: bool,
}

impl NetworkPlan {
    /// The MTU of the endpoints' links in bytes, or `None` if they have no links.
    pub(super) fn link_mtu(&self) -> Option<u32> {
        self.mtu.filter(|_| self.has_links)
    }
}

impl Planner {
    /// Plans new and outdated networks, and marks the affected containers as outdated. Adds the paths to test to
    /// `plan`, which shares them with the previous plan unless they have changed.
    pub(super) fn update_networks(&mut self, plan: &mut Plan) {
        let mut used = BTreeSet::new();
        used.extend(self.locals.values().flat_map(Local::networks));
        let mut paths_changed = self.outdated.paths || !self.networks.keys().eq(&used);
        self.networks.retain(|network, _| used.contains(network));
        for network in used {
            let is_outdated = self.outdated.all || self.outdated.networks.contains(&network);
            if self.networks.contains_key(&network) && !is_outdated {
                continue;
            }
            let now = self.plan_network(network);
            let before = self.networks.remove(&network).unwrap_or_default();
            if before.link_mtu() != now.link_mtu() {
                self.outdated.mark_containers_on(network, &self.locals);
            }
            for (id, _) in before.lost.symmetric_difference(&now.lost) {
                self.outdated.mark_container_of(*id, &self.locals);
            }
            paths_changed |= before.path_params != now.path_params;
            self.networks.insert(network, now);
        }
        if paths_changed {
            // The tunnel to a host is tested only on the first network that is shared with it, so insert that one last.
            let paths = self.networks.values().rev().flat_map(|network| &network.path_params);
            let live = paths.filter(|(path, params)| {
                let peer = self.tables.of(params.network).and_then(|rows| rows.peer(path.node));
                peer.is_some_and(|row| row.live)
            });
            plan.path_params = Arc::new(live.copied().collect());
        } else {
            plan.path_params = Arc::clone(&self.plan.path_params);
        }
    }

    /// Applies the new row of a remote endpoint to an overlay's plan, before the row is stored. Returns `None` if the
    /// whole network must be planned again.
    pub(super) fn update_remote(
        &mut self,
        network: NetworkId,
        holder: Holder,
        new: Option<&EndpointRecord>,
    ) -> Option<()> {
        let rows =
            self.tables.of(network).filter(|_| !self.outdated.networks.contains(&network))?;
        let records = [rows.endpoint(holder).map(|(old, _)| old), new];
        // The host's firewall lists the tunnel addresses of all rows, so an address must not appear or disappear here.
        let tunnels = &rows.peer(holder.0)?.record.tunnels;
        let is_independent = records.iter().flatten().all(|row| {
            row.tunnels == *tunnels
                && self.locals_on(network).all(|(id, local)| {
                    id != holder.1 && !shares_claim(local, &row.name, row.mac, &row.addresses)
                })
        });
        let plan = self.networks.get_mut(&network).filter(|_| is_independent)?;
        let link = plan
            .desired
            .link_mut(&Netns::Network(network), &LinkName::new(overlay::VXLAN).ok()?)?;
        plan.remote.replace(link, holder, records, self.host.tunnels.to(holder.0, tunnels)?)
    }

    /// Adds the plans of all networks to that of the host.
    pub(super) fn add_networks(&self, plan: &mut Plan) {
        for (id, network) in &self.networks {
            let wanted = Arc::make_mut(&mut plan.desired);
            wanted.absorb(&network.desired);
            if let Some(bridge) = self.bridge_inputs(*id) {
                let endpoints = self.containers.on_bridge(*id);
                if bridge.record.is_routed() {
                    routed::add_router(
                        wanted,
                        &bridge,
                        &endpoints,
                        &network.remote.next_hops,
                        self.heard,
                    );
                } else {
                    wanted.absorb(&bridge::desired(&bridge, &endpoints));
                }
            }
            plan.mtus.extend(network.mtu.map(|mtu| (*id, mtu)));
            plan.faults.extend(network.faults.clone());
            if let Some(fault) = &network.fault {
                plan.faults
                    .extend(self.locals_on(*id).map(|(endpoint, _)| (endpoint, fault.clone())));
            }
            plan.rivals.extend(network.rivals.clone());
            plan.moved.extend(&network.moved);
            if network.is_sealed {
                let peers = self.tables.of(*id).map_or_default(Rows::peers);
                plan.sealed.insert(*id, ipsec::peers(self.host.node, &self.host.tunnels, peers));
            }
        }
    }

    /// Whether a local endpoint conflicts with any other endpoint, local or remote. If not, adding or
    /// removing it leaves the network's plan unchanged.
    pub(super) fn has_conflict(&self, locals: &Locals, id: EndpointId, local: &Local) -> bool {
        let mut here = locals.iter().filter(|(of, it)| **of != id && it.network == local.network);
        let rows = self.tables.of(local.network).into_iter().flat_map(Rows::records);
        let mut elsewhere = rows.filter(|((node, _), _)| *node != self.host.node);
        here.any(|(_, other)| shares_claim(local, &other.name, other.mac, &other.addresses))
            || elsewhere.any(|((_, of), row)| {
                *of == id || shares_claim(local, &row.name, row.mac, &row.addresses)
            })
    }

    fn plan_network(&self, id: NetworkId) -> NetworkPlan {
        let mut plan = NetworkPlan { moved: self.moved_endpoints(id), ..NetworkPlan::default() };
        let Some(listed) = self.catalog.get(id) else {
            plan.fault = Some(State::Error(
                "a network that this endpoint uses was removed; detach the endpoint".into(),
            ));
            return plan;
        };
        let (record, own) = (&listed.record, self.own_records(id));
        let rows = self.endpoints_on(id, &own);
        match record.driver {
            Driver::Overlay => self.plan_overlay((id, record), rows, &mut plan),
            Driver::Macvlan => self.plan_macvlan((id, record), &rows, &mut plan),
            Driver::Program => {
                plan.mtu = Some(record.options.mtu.unwrap_or(ETHERNET_MTU));
                self.record_conflicts(&overlay::settle(&rows).clashes, &rows, &mut plan);
            }
            Driver::Bridge => {
                (plan.mtu, plan.has_links) =
                    (Some(bridge::mtu(record, self.host.egress_mtu())), true);
                // A bridge is host-local, but its endpoints can still have conflicting names that differ only in case.
                self.record_conflicts(&[], &rows, &mut plan);
            }
            Driver::Host | Driver::None => {}
        }
        plan
    }

    /// The endpoints of this host on a network.
    fn locals_on(&self, network: NetworkId) -> impl Iterator<Item = (EndpointId, &Local)> {
        let on = self.locals.iter().filter(move |(_, local)| local.is_on(network));
        on.map(|(id, local)| (*id, local))
    }

    /// The rows of this host's endpoints on a network, as they are to be published.
    pub(super) fn own_records(&self, network: NetworkId) -> BTreeMap<EndpointId, EndpointRecord> {
        let (tunnels, mtu) = (self.host.tunnels.advertised(), self.host.tunnel_mtu());
        // Skip endpoints that only have a gateway link on this network, because gateway links have no DNS names and no
        // rows.
        let own = self.locals_on(network).filter(|(_, local)| local.network == network);
        own.map(|(id, local)| (id, local.record(&tunnels, mtu))).collect()
    }

    /// All endpoint rows of a network. This host's endpoints are taken from `own`, because the rows that it has
    /// published may be out of date.
    fn endpoints_on<'a>(
        &'a self,
        network: NetworkId,
        own: &'a BTreeMap<EndpointId, EndpointRecord>,
    ) -> BTreeMap<Holder, Row<'a, EndpointRecord>> {
        let node = self.host.node;
        let mut endpoints = self.tables.of(network).map_or_default(Rows::endpoints);
        for (id, record) in own {
            endpoints.insert((node, *id), Row { owner: node, live: true, record });
        }
        endpoints.retain(|(owner, id), _| *owner != node || own.contains_key(id));
        endpoints
    }

    fn plan_overlay(
        &self,
        (id, record): (NetworkId, &NetworkRecord),
        endpoints: BTreeMap<Holder, Row<'_, EndpointRecord>>,
        plan: &mut NetworkPlan,
    ) {
        let network = overlay::Network {
            id,
            record,
            node: self.host.node,
            tunnels: &self.host.tunnels,
            port: self.host.vxlan_port,
            sealed_port: self.host.sealed_port,
            underlay_mtu: self.host.uplink_mtu,
            peers: self.tables.of(id).map_or_default(Rows::peers),
            endpoints,
            attached: self.locals_on(id).map(|(id, local)| (id, local.attached())).collect(),
            heard: self.heard,
        };
        let outcome = overlay::desired(&network);
        self.record_conflicts(&outcome.remote.settled.clashes, &network.endpoints, plan);
        (plan.desired, plan.mtu, plan.lost) = (outcome.wanted, Some(outcome.mtu), outcome.lost);
        plan.remote = outcome.remote;
        plan.has_links = record.options.vni.is_some();
        if !plan.has_links {
            plan.fault =
                Some(State::Pending("no VNI has been allocated to the network yet".into()));
        }
        if let Some(displaced) = self.catalog.displaced(id) {
            plan.fault = Some(State::Conflict(displaced.to_string()));
            return remove_tunnel(id, &mut plan.desired);
        }
        plan.path_params = network.path_params(outcome.mtu).collect();
        plan.is_sealed = record.options.encrypted;
    }

    /// The inputs for a network whose gateway is the host, or `None` for other networks.
    pub(super) fn bridge_inputs(&self, id: NetworkId) -> Option<bridge::Network<'_>> {
        let record = &self.catalog.get(id)?.record;
        let (uplink_mtu, filters_bridges) = (self.host.egress_mtu(), self.setup.filters_bridges);
        let network = bridge::Network { id, record, uplink_mtu, filters_bridges };
        record.has_host_gateway().then_some(network)
    }

    fn plan_macvlan(
        &self,
        (id, record): (NetworkId, &NetworkRecord),
        rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
        plan: &mut NetworkPlan,
    ) {
        let parent = record.options.parent.as_ref();
        let parent_is_there = parent.is_some_and(|p| self.host.links.contains_key(&p.name));
        let parent_mtu = self.parent_mtu(record);
        match macvlan::desired(&macvlan::Network { id, record, parent_is_there, parent_mtu }) {
            Ok(desired) => plan.desired = desired,
            Err(fault) => return plan.fault = Some(State::Error(fault.to_string())),
        }
        let settled = overlay::settle(rows);
        self.record_conflicts(&settled.clashes, rows, plan);
        plan.lost = settled.lost(self.host.node, rows);
        (plan.mtu, plan.has_links) = (Some(macvlan::mtu(record, parent_mtu)), true);
    }

    /// The MTU of a macvlan's parent or, if that is a VLAN yet to be created, of the underlying link.
    fn parent_mtu(&self, record: &NetworkRecord) -> u32 {
        let Some(Parent { name, vlan }) = &record.options.parent else { return ETHERNET_MTU };
        let links = &self.host.links;
        let below = || links.get(&vlan.as_ref()?.0);
        links.get(name).or_else(below).copied().unwrap_or(ETHERNET_MTU)
    }

    /// Records the remote endpoints that conflict with local endpoints, including by name.
    fn record_conflicts(
        &self,
        clashes: &[Clash],
        rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
        plan: &mut NetworkPlan,
    ) {
        let node = self.host.node;
        for (id, rival) in overlay::winners(node, clashes, rows) {
            let local = self.locals.get(&id).filter(|_| rival.needs_reattach());
            let remedy = local.and_then(|local| {
                let network = &self.catalog.get(local.network)?.record.name;
                Some(if rival.has_moved && rival.name == local.name {
                    local.how_to_remove_copy(network)
                } else {
                    local.how_to_reattach(network, true)
                })
            });
            let sentences: Vec<String> =
                [self.describe(&rival)].into_iter().chain(remedy).collect();
            plan.faults.insert(id, State::Conflict(sentences.join(". ")));
            plan.rivals.entry(id).or_default().push(rival);
        }
        for (id, rival) in overlay::namesakes(node, rows) {
            plan.rivals.entry(id).or_default().push(rival);
        }
    }

    /// Describes a conflict for the user.
    pub fn describe(&self, rival: &Rival) -> String {
        match self.host.names.get(&rival.node) {
            Some(name) => rival.describe(&format!("host {name}")),
            None => rival.describe(&overlay::unnamed_host(rival.node)),
        }
    }

    /// The local endpoints that have moved to another node.
    fn moved_endpoints(&self, network: NetworkId) -> BTreeMap<EndpointId, NodeId> {
        let own = self.locals_on(network).filter(|(_, local)| local.network == network);
        let own = own.map(|(id, local)| (id, local.moves)).collect();
        let rows = self.tables.of(network).into_iter().flat_map(Rows::records);
        overlay::moved_away(rows, self.host.node, &own)
    }
}

fn shares_claim(local: &Local, name: &Name, mac: Mac, addresses: &[ipnet::IpNet]) -> bool {
    mac == local.mac
        || name.as_str().eq_ignore_ascii_case(local.name.as_str())
        || addresses.iter().any(|net| local.has_address(net.addr()))
}

/// Removes the VXLAN tunnel of a network whose VNI belongs to an older network. Containers keep their interfaces, and
/// can still reach containers on the same host.
fn remove_tunnel(network: NetworkId, wanted: &mut Desired) {
    if let Some(links) = wanted.links.get_mut(&Netns::Network(network)) {
        *links = links.filtered(|_, link| !matches!(link.kind, Kind::Vxlan { .. }));
    }
    if let Some(host) = wanted.firewalls.host_mut() {
        host.frames.clear();
    }
}
