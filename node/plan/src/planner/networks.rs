//! Each network that an endpoint of this host is on: its links, its part of the host's packet filter, and endpoints
//! elsewhere that are in conflict with those here.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::{String, ToString},
    sync::Arc,
};
use core::iter;

use netdb_gossip_core::identity::NodeId;

use super::{Local, Plan, Planner, State, egress::Exits};
use crate::{
    bridge,
    desired::Desired,
    external,
    host::Kind,
    ipsec, macvlan,
    overlay::{self, Clash, Holder, Rival, Row},
    records::{Driver, EndpointId, EndpointRecord, NetworkId, NetworkRecord, Parent},
    tables::Rows,
};

/// MTU of a link that is not there yet: that of Ethernet.
pub const ETHERNET_MTU: u32 = 1500;

impl Planner {
    pub(super) fn plan_networks(&self, exits: &Exits<'_>, plan: &mut Plan) {
        let networks: BTreeSet<NetworkId> =
            self.locals.values().flat_map(Local::networks).collect();
        for network in networks {
            let Some(listed) = self.catalog.get(network) else {
                let fault = State::Error("a network of it was removed: detach it".into());
                self.blame(network, &fault, plan);
                continue;
            };
            let record = &listed.record;
            let part = match record.driver {
                Driver::Overlay => self.overlay(network, record, plan),
                Driver::Macvlan => self.macvlan(network, record, plan),
                Driver::Bridge => {
                    plan.mtus.insert(network, bridge::mtu(record, self.host.uplink_mtu));
                    self.note_namesakes_on_bridge(network, plan);
                    self.bridge(network, record, exits, plan)
                }
                Driver::Host | Driver::None => Desired::default(),
            };
            Arc::make_mut(&mut plan.desired).absorb(part);
        }
    }

    /// All endpoints on a network have the same trouble.
    pub(super) fn blame(&self, network: NetworkId, state: &State, plan: &mut Plan) {
        plan.faults.extend(self.on(network).map(|(id, _)| id).zip(iter::repeat(state.clone())));
    }

    /// The endpoints of this host on a network.
    fn on(&self, network: NetworkId) -> impl Iterator<Item = (EndpointId, &Local)> {
        let is_on = move |local: &Local| local.networks().any(|on| on == network);
        self.locals.iter().filter(move |(_, local)| is_on(local)).map(|(id, local)| (*id, local))
    }

    /// The rows of this host's endpoints on a network, as they are to be published.
    pub(super) fn own_records(&self, network: NetworkId) -> BTreeMap<EndpointId, EndpointRecord> {
        let (tunnels, mtu) = (self.host.tunnels.told(), self.host.tunnel_mtu());
        self.on(network).map(|(id, local)| (id, local.record(&tunnels, mtu))).collect()
    }

    /// The rows of a network's endpoints. This host knows its own without them: their rows come a moment later.
    fn endpoints_on<'a>(
        &'a self,
        network: NetworkId,
        own: &'a BTreeMap<EndpointId, EndpointRecord>,
    ) -> BTreeMap<Holder, Row<'a, EndpointRecord>> {
        let node = self.host.node;
        let mut endpoints = self.tables.of(network).map(Rows::endpoints).unwrap_or_default();
        for (id, record) in own {
            endpoints.insert((node, *id), Row { owner: node, live: true, record });
        }
        endpoints.retain(|(owner, id), _| *owner != node || own.contains_key(id));
        endpoints
    }

    fn overlay(&self, id: NetworkId, record: &NetworkRecord, plan: &mut Plan) -> Desired {
        let own = self.own_records(id);
        let network = overlay::Network {
            id,
            record,
            node: self.host.node,
            tunnels: &self.host.tunnels,
            port: self.host.vxlan_port,
            sealed_port: self.host.sealed_port,
            underlay_mtu: self.host.uplink_mtu,
            peers: self.tables.of(id).map(Rows::peers).unwrap_or_default(),
            endpoints: self.endpoints_on(id, &own),
            attached: self.on(id).map(|(id, local)| (id, local.attached())).collect(),
            heard: self.heard,
        };
        let mut outcome = overlay::desired(&network);
        plan.mtus.insert(id, outcome.mtu);
        self.note_rivals(&outcome.clashes, &network.endpoints, plan);
        for fault in outcome.faults.iter().filter(|fault| **fault == overlay::Fault::NoVni) {
            self.blame(id, &State::Pending(fault.to_string()), plan);
        }
        if let Some(displaced) = self.catalog.displaced(id) {
            self.blame(id, &State::Conflict(displaced.to_string()), plan);
            remove_tunnel(&mut outcome.wanted);
            return outcome.wanted;
        }
        // Of several networks that two hosts share, the first will do.
        for (path, way) in network.ways(outcome.mtu) {
            plan.ways.entry(path).or_insert(way);
        }
        if record.options.encrypted {
            let peers = ipsec::peers(self.host.node, &self.host.tunnels, network.peers);
            plan.sealed.insert(id, peers);
        }
        outcome.wanted
    }

    fn bridge(
        &self,
        id: NetworkId,
        record: &NetworkRecord,
        exits: &Exits<'_>,
        plan: &Plan,
    ) -> Desired {
        let is_led_to = |endpoint| plan.mesh.led_to.contains(&endpoint);
        let endpoints =
            self.on(id).filter_map(|one| exits.on_bridge(id, one, &plan.ports, is_led_to));
        let (uplink_mtu, endpoints) = (self.host.uplink_mtu, endpoints.collect());
        bridge::desired(&bridge::Network { id, record, uplink_mtu, endpoints })
    }

    fn macvlan(&self, id: NetworkId, record: &NetworkRecord, plan: &mut Plan) -> Desired {
        let mut records = self.own_records(id);
        let rows = self.endpoints_on(id, &records);
        let settled = overlay::settle(&rows);
        let mut rivals = Plan::default();
        self.note_rivals(&settled.clashes, &rows, &mut rivals);
        for (endpoint, record) in &mut records {
            record.addresses = settled.addresses_of((self.host.node, *endpoint), record);
        }
        if external::driver(record).is_some() {
            plan.faults.extend(rivals.faults);
            plan.rivals.extend(rivals.rivals);
            plan.mtus.insert(id, record.options.mtu.unwrap_or(ETHERNET_MTU));
            return Desired::default();
        }
        let parent = record.options.parent.as_ref();
        let parent_is_there = parent.is_some_and(|p| self.host.links.contains_key(&p.name));
        let parent_mtu = self.parent_mtu(record);
        let own = self.on(id).filter_map(|(endpoint, local)| {
            Some((endpoint, (local.attached(), records.get(&endpoint)?)))
        });
        let attached = own.collect();
        let network = macvlan::Network { id, record, parent_is_there, parent_mtu, attached };
        match macvlan::desired(&network) {
            Ok(wanted) => {
                plan.faults.extend(rivals.faults);
                plan.rivals.extend(rivals.rivals);
                plan.mtus.insert(id, macvlan::mtu(record, parent_mtu));
                wanted.into()
            }
            Err(fault) => {
                self.blame(id, &State::Error(fault.to_string()), plan);
                Desired::default()
            }
        }
    }

    /// MTU of a macvlan's parent, or of the link below a VLAN that is still to be made.
    fn parent_mtu(&self, record: &NetworkRecord) -> u32 {
        let Some(Parent { name, vlan }) = &record.options.parent else { return ETHERNET_MTU };
        let links = &self.host.links;
        let below = || links.get(&vlan.as_ref()?.0);
        links.get(name).or_else(below).copied().unwrap_or(ETHERNET_MTU)
    }

    /// Notes endpoints of other hosts that have what endpoints here claim, or their name.
    fn note_rivals(
        &self,
        clashes: &[Clash],
        rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
        plan: &mut Plan,
    ) {
        let node = self.host.node;
        for (id, rival) in overlay::winners(node, clashes, rows) {
            plan.faults.insert(id, State::Conflict(self.told(&rival)));
            plan.rivals.entry(id).or_default().push(rival);
        }
        for (id, rival) in overlay::namesakes(node, rows) {
            plan.rivals.entry(id).or_default().push(rival);
        }
    }

    /// Notes endpoints on a bridge whose names differ in case alone. Links on the gateway have no names.
    fn note_namesakes_on_bridge(&self, network: NetworkId, plan: &mut Plan) {
        let on = self.locals.iter().filter(|(_, local)| local.network == network);
        let own = on.map(|(id, local)| (*id, local.record(&[], 0))).collect();
        self.note_rivals(&[], &self.endpoints_on(network, &own), plan);
    }

    /// The text for people about a conflict.
    pub fn told(&self, rival: &Rival) -> String {
        match self.host.names.get(&rival.node) {
            Some(host) => rival.told(host),
            None => rival.told(&overlay::unnamed_host(rival.node)),
        }
    }

    /// Endpoints of this host that another node has by now.
    pub(super) fn moved(&self) -> BTreeMap<EndpointId, NodeId> {
        let own = self.locals.iter().map(|(id, local)| (*id, local.moves)).collect();
        let networks: BTreeSet<NetworkId> = self.locals.values().map(|l| l.network).collect();
        let rows = networks.into_iter().filter_map(|network| self.tables.of(network));
        overlay::moved_away(rows.flat_map(Rows::records), self.host.node, &own)
    }
}

/// Leaves a VNI to the network that has it. Containers keep their interfaces, and reach those of this host.
fn remove_tunnel(wanted: &mut Desired) {
    for links in wanted.links.values_mut() {
        links.retain(|_, link| !matches!(link.kind, Kind::Vxlan { .. }));
    }
    wanted.firewalls.values_mut().for_each(|firewall| firewall.frames.clear());
}
