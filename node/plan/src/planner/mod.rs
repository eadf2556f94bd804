//! From the tables, the endpoints of this host and what the host is like to what it is to have: links, packet filter and
//! routing of its kernel, published ports, and what is wrong with its endpoints.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `local` | an endpoint of this host, as its disk keeps it |
//! | `egress` | the default route of each container, and where ports of the host reach it |
//! | `networks` | what each driver wants, and conflicts with endpoints elsewhere |
//! | `own_rows` | rows of this host that differ from what it has |
//! | `ports` | ports of this host that services publish |
//! | `ingress` | the routing mesh |
//! | `setup` | fitting in with the host's routing rules and `br_netfilter` |
//!
//! A plan follows from the inputs and from the plan before it, which matters only where something is given to one of
//! several with an equal claim: it stays where it is. Nothing here asks the host; what has to be observed is an input.

mod egress;
mod ingress;
mod local;
mod networks;
mod own_rows;
mod ports;
mod setup;
#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    sync::Arc,
    vec::Vec,
};
use core::net::SocketAddr;

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::NodeId;

use egress::Exits;
pub use egress::{lacks_link, settle, unreached};
pub use ingress::{mesh_rows, shares};
pub use local::{Local, Locals, ResolvConf, Taken, WayOut};
pub use networks::ETHERNET_MTU;
pub use own_rows::OwnRow;
pub use ports::{Busy, Hindrance, MeshPorts};

use crate::{
    catalog::Catalog,
    desired::Desired,
    firewall::{Firewall, Limited, routers},
    host::{HOST, Place},
    host_ports::HostPorts,
    host_setup::HostSetup,
    ipsec,
    lb::{Balance, Balances, Explained, Remembered},
    mesh::IngressPorts,
    overlay::{self, Claim, Rival},
    paths::{Path, Way},
    policy::Fit,
    records::{EndpointId, LinkName, NetworkId, ServiceId},
    services::Services,
    tables::{Change, Tables},
    tunnels::Tunnels,
};

/// What the host is like, apart from what is made for endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The node that runs on it.
    pub node: NodeId,
    /// UDP port of overlays.
    pub vxlan_port: u16,
    /// UDP port of encrypted overlays.
    pub sealed_port: u16,
    /// The address in each sandbox that questions to gateways for names are led to, if they are.
    pub names_at: Option<SocketAddr>,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// The ends of its tunnels.
    pub tunnels: Tunnels,
    /// MTU on the way to other nodes, in bytes.
    pub uplink_mtu: u32,
    /// Links of the host that are not ours, each with its MTU in bytes.
    pub links: BTreeMap<LinkName, u32>,
    /// What people call the hosts of other nodes.
    pub names: BTreeMap<NodeId, String>,
}

impl Host {
    /// Bytes of an inner IP packet that its tunnels let through.
    pub fn tunnel_mtu(&self) -> u32 {
        overlay::mtu_over(self.tunnels.local, self.uplink_mtu)
    }
}

/// How an endpoint is doing on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The kernel is as it should be.
    Ready,
    /// Not yet, and why.
    Pending(String),
    /// Another endpoint has what it claims, and which.
    Conflict(String),
    /// It can't be, and what to do.
    Error(String),
}

/// What this host is to have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// In its kernel.
    pub desired: Arc<Desired>,
    /// What stands in the way of an endpoint.
    pub faults: BTreeMap<EndpointId, State>,
    /// MTU of each network that has one of its own here, in bytes.
    pub mtus: BTreeMap<NetworkId, u32>,
    /// Endpoints of this host that went on at another node.
    pub moved: BTreeMap<EndpointId, NodeId>,
    /// Endpoints of other hosts that claim what an endpoint here claims, or have its name.
    pub rivals: BTreeMap<EndpointId, Vec<Rival>>,
    /// Ports of services that lead to endpoints here.
    pub ports: HostPorts,
    /// Ports of the routing mesh.
    pub mesh: MeshPorts,
    /// Encrypted overlays, each with the nodes that keys are needed with.
    pub sealed: BTreeMap<NetworkId, ipsec::Peers>,
    /// How the tunnels to other hosts are tested.
    pub ways: BTreeMap<Path, Way>,
    /// How its links fit in with routing rules of others.
    pub fit: Arc<Fit>,
}

/// Plans for one host. Inputs change what the next plan follows from.
#[derive(Clone, Debug)]
pub struct Planner {
    host: Host,
    setup: Arc<HostSetup>,
    locals: Arc<Locals>,
    tables: Tables,
    catalog: Arc<Catalog>,
    services: Arc<Services>,
    balances: Balances,
    /// The other nodes have said what they have: what no row backs is stale.
    heard: bool,
    /// Sandboxes that something of ours may still be in.
    left: BTreeSet<String>,
    /// Hosts that packets don't get to, or don't come from.
    cut_off: BTreeSet<NodeId>,
    /// Sandboxes that can't have a link on the gateway, and why.
    shut_in: BTreeMap<String, String>,
    plan: Plan,
    /// Another plan may follow from what changed since the last one.
    stale: bool,
}

impl Planner {
    /// A planner on a host that starts with these endpoints.
    pub fn new(host: Host, locals: Arc<Locals>) -> Self {
        // A host that had nothing attached has nothing stale.
        let heard = locals.is_empty();
        let balances = Balances::new(host.node);
        let (tables, catalog, services) = (Tables::default(), Arc::default(), Arc::default());
        let (left, cut_off, shut_in) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        let (plan, stale) = (Plan::default(), true);
        Self {
            host,
            setup: Arc::default(),
            locals,
            tables,
            catalog,
            services,
            balances,
            heard,
            left,
            cut_off,
            shut_in,
            plan,
            stale,
        }
    }

    /// Whether an endpoint can be here beside the others. What two can't have goes to the first.
    ///
    /// # Errors
    /// Another one has what it claims.
    pub fn check(&self, id: EndpointId, local: &Local) -> Result<(), Taken> {
        let others = self.locals.iter().filter(|(other, _)| **other != id);
        let is_renamed = self.locals.get(&id).is_none_or(|known| known.name != local.name);
        for (of, other) in others {
            let given = self.plan.ports.given.get(of).map_or(&[][..], Vec::as_slice);
            local.check_beside((*of, other), given, is_renamed)?;
        }
        Ok(())
    }

    /// Whether the others have said what they have.
    pub fn is_heard(&self) -> bool {
        self.heard
    }

    /// Takes a row that changed. Whether it makes a difference.
    pub fn handle_change(&mut self, change: Change) -> bool {
        let mut matters = !matches!(change, Change::Aliases(..));
        if let Change::Endpoint(network, place, row) = &change {
            let row = row.as_ref().map(|held| (&*held.record, held.state));
            let seen = row.map(|(record, state)| (record, seen_as(&self.cut_off, place.0, state)));
            self.balances.put_endpoint(*network, place.0, place.1, seen);
            // Its own endpoints this host knows without their rows, but for what they serve.
            let before = self.tables.of(*network).and_then(|rows| rows.endpoint(*place));
            let serves = [before, row].into_iter().flatten().any(|(row, _)| row.backend.is_some());
            matters = place.0 != self.host.node || serves;
        }
        let changed = self.tables.handle(change);
        self.stale |= changed && matters;
        changed
    }

    /// Packets don't get to these hosts, or don't come from them. New connections prefer backends on others.
    pub fn handle_cut_off(&mut self, nodes: BTreeSet<NodeId>) {
        let before = core::mem::replace(&mut self.cut_off, nodes);
        let changed: BTreeSet<NodeId> =
            before.symmetric_difference(&self.cut_off).copied().collect();
        if changed.is_empty() {
            return;
        }
        for (network, rows) in self.tables.iter() {
            for (place, _) in rows.records().filter(|((node, _), _)| changed.contains(node)) {
                let row = rows.endpoint(*place);
                let seen = row.map(|(row, state)| (row, seen_as(&self.cut_off, place.0, state)));
                self.balances.put_endpoint(network, place.0, place.1, seen);
            }
        }
        self.stale = true;
    }

    /// These sandboxes can't have a link on the gateway, and why.
    pub fn handle_shut_in(&mut self, sandboxes: BTreeMap<String, String>) {
        self.stale |= self.shut_in != sandboxes;
        self.shut_in = sandboxes;
    }

    /// The networks are these from now on.
    pub fn handle_catalog(&mut self, catalog: Arc<Catalog>) {
        self.catalog = catalog;
        self.stale = true;
    }

    /// The services are these from now on.
    pub fn handle_services(&mut self, services: Arc<Services>) {
        self.balances.put_services(&services);
        self.services = services;
        self.stale = true;
    }

    /// The endpoints of this host are these from now on.
    pub fn handle_locals(&mut self, locals: Arc<Locals>) {
        let is_in =
            |id, sandbox: &str| locals.get(id).is_some_and(|local| local.sandbox == sandbox);
        let left = self.locals.iter().filter(|(id, local)| !is_in(*id, &local.sandbox));
        self.left.extend(left.map(|(_, local)| local.sandbox.clone()));
        self.locals = locals;
        self.stale = true;
    }

    /// The host is like this from now on.
    pub fn handle_host(&mut self, host: Host) {
        self.stale |= self.host != host;
        self.host = host;
    }

    /// Before the first plan: where the other nodes handed connections to the backends of this host when it last ran.
    pub fn handle_entrances(&mut self, entrances: IngressPorts) {
        self.plan.mesh.entrances = entrances;
    }

    /// The kernel has these backends from before the start: those of other nodes go on until one of these is heard.
    pub fn handle_remembered(&mut self, all: BTreeMap<NetworkId, Remembered>) {
        for (network, remembered) in all {
            self.balances.remember(network, remembered);
            self.stale = true;
        }
    }

    /// No other node answers: they count as failed.
    pub fn handle_alone(&mut self) {
        self.balances.fail_remembered();
        self.stale = true;
    }

    /// Another node is up, or there is none: its rows are here.
    pub fn handle_met(&mut self) {
        self.balances.forget();
        self.stale = true;
    }

    /// The others have said what they have.
    pub fn handle_heard(&mut self) {
        self.stale |= !self.heard;
        self.heard = true;
    }

    /// The kernel is as the last plan wants it: nothing is left in sandboxes without endpoints.
    pub fn handle_settled(&mut self) {
        self.stale |= !self.left.is_empty();
        self.left.clear();
    }

    /// Whether another plan may follow from what changed since the last one. Ports that could not be had are tried again
    /// with every plan.
    pub fn is_stale(&self) -> bool {
        self.stale || !self.ports_to_try().is_empty()
    }

    /// Plans anew. `busy` are those of [`Planner::ports_to_try`] that can't be had.
    pub fn plan(&mut self, busy: &Busy) -> &Plan {
        let mut plan = Plan::default();
        let wanted = Arc::make_mut(&mut plan.desired);
        for sandbox in &self.left {
            let place = Place::of_sandbox(sandbox);
            wanted.links.insert(place.clone(), BTreeMap::new());
            wanted.firewalls.insert(place, Firewall::default());
        }
        let in_use = busy.iter().filter(|(_, why)| matches!(why, Hindrance::InUse(_)));
        let yielded = in_use.map(|(port, _)| port.front.clone()).collect();
        // Always listed, so that stale rules go.
        wanted.firewalls.insert(Place::Host, Firewall { yielded, ..Firewall::default() });
        let exits = Exits::new(&self.locals, &self.catalog);
        self.plan_host_ports(busy, &exits, &mut plan);
        self.plan_mesh_ports(busy, &exits, &mut plan);
        self.plan_egress(&exits, &mut plan);
        self.plan_networks(&exits, &mut plan);
        self.plan_second_routes(&exits, Arc::make_mut(&mut plan.desired));
        self.plan_balances(Arc::make_mut(&mut plan.desired));
        self.plan_ingress(&exits, &mut plan);
        self.plan_setup(&mut plan);
        plan.moved = self.moved();
        (self.plan, self.stale) = (plan, false);
        &self.plan
    }

    /// In each sandbox: the services of its network, its bandwidth limits, and the routers that are asked for names.
    fn plan_balances(&self, wanted: &mut Desired) {
        for local in self.locals.values().filter(|local| !local.is_waiting()) {
            let place = Place::of_sandbox(&local.sandbox);
            let firewall = wanted.firewalls.entry(place).or_default();
            firewall.balances.insert(local.network, self.balances.of(local.network));
            if !local.bandwidth.is_unlimited() {
                let (bandwidth, links) = (local.bandwidth, local.interfaces().cloned().collect());
                firewall.limits.insert(local.interface.clone(), Limited { bandwidth, links });
            }
            // The host itself is not answered: it may have a resolver of its own at its bridges.
            let Some(at) = self.host.names_at.filter(|_| local.sandbox != HOST) else { continue };
            let networks = local.networks().filter_map(|network| self.catalog.get(network));
            firewall.names.extend(networks.flat_map(|listed| routers(&listed.record, at)));
            firewall.own_addresses.extend(local.all_addresses().map(|(_, net)| net));
        }
    }

    /// The last plan.
    pub fn latest(&self) -> &Plan {
        &self.plan
    }

    /// The host as it was described last.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The endpoints of this host.
    pub fn locals(&self) -> &Arc<Locals> {
        &self.locals
    }

    /// The networks.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// The tables of the networks that this node takes part in.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Sandboxes that something of ours may still be in.
    pub fn left(&self) -> &BTreeSet<String> {
        &self.left
    }

    /// How the virtual addresses of a network are balanced here.
    pub fn balance(&self, network: NetworkId) -> Balance {
        self.balances.of(network)
    }

    /// How the virtual addresses of services are balanced here, and why.
    pub fn explain(&self, services: Vec<ServiceId>) -> Vec<(ServiceId, Vec<Explained>)> {
        services.into_iter().map(|id| (id, self.balances.explain(id))).collect()
    }

    /// Endpoints that share their name with one of another host, and the text for people about it.
    pub fn namesakes(&self) -> BTreeMap<EndpointId, String> {
        let named =
            |of: &Vec<Rival>| of.iter().find(|r| r.claim == Claim::Name).map(|r| self.told(r));
        self.plan.rivals.iter().filter_map(|(id, of)| Some((*id, named(of)?))).collect()
    }
}

/// The state of a node for choosing among hosts. One that is up and in `cut_off` is like one that may have failed.
pub fn seen_as(cut_off: &BTreeSet<NodeId>, node: NodeId, state: OwnerState) -> OwnerState {
    let is_sound = matches!(state, OwnerState::Alive | OwnerState::Restarting);
    if is_sound && cut_off.contains(&node) { OwnerState::Suspect } else { state }
}
