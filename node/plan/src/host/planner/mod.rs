//! From the tables, the endpoints of this host and what the host is like to what it is to have: links, packet filter and
//! routing of its kernel, published ports, and what is wrong with its endpoints.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `local` | an endpoint of this host, as its disk keeps it |
//! | `egress` | the default route of each container, and where ports of the host reach it |
//! | `networks` | what the endpoints of a network share, and conflicts with endpoints elsewhere |
//! | `containers` | the links and the packet filter of each container |
//! | `outdated` | the networks and containers that have to be planned again |
//! | `own_rows` | rows of this host that differ from what it has |
//! | `ports` | ports of this host that services publish |
//! | `ingress` | the routing mesh |
//! | `setup` | fitting in with the host's routing rules |
//!
//! A plan follows from the inputs and from the plan before it, which matters only where something is given to one of
//! several with an equal claim: it stays where it is. Nothing here asks the host; what has to be observed is an input.
//!
//! Only networks and containers whose inputs changed are planned again. The rest is shared with the plan before, so the
//! reconciler sees what changed without comparing it.

mod containers;
mod egress;
mod ingress;
mod local;
mod networks;
mod outdated;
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

use containers::Containers;
use egress::{Exits, with_ports};
pub use egress::{lacks_link, settle, unreached};
pub use ingress::{mesh_rows, shares};
pub use local::{EgressLink, Local, Locals, ResolvConf, Taken};
pub use networks::ETHERNET_MTU;
use networks::NetworkPlan;
use outdated::Outdated;
pub use own_rows::OwnRow;
pub use ports::{Busy, Hindrance, MeshPorts};

use crate::{
    collect::CollectSmall,
    host::{
        desired::Desired,
        firewall::Firewall,
        host_ports::HostPorts,
        ipsec,
        lb::{Balance, Balances, Explained, Remembered},
        links::{HOST, Links, Netns},
        mesh::IngressPorts,
        overlay::{self, Claim, Rival},
        paths::{Path, Way},
        policy::{Fit, HostSetup},
        tunnels::Tunnels,
    },
    records::{EndpointId, LinkName, NetworkId, ServiceId},
    tables::{RowChange, Tables, catalog::Catalog, services::Services},
};

/// With more endpoints changed at once, planning their networks again is quicker than looking for rivals of each.
const MAX_SEARCHES: usize = 64;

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
    networks: BTreeMap<NetworkId, NetworkPlan>,
    containers: Containers,
    outdated: Outdated,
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
            networks: BTreeMap::new(),
            containers: Containers::default(),
            outdated: Outdated { all: true, ..Outdated::default() },
            plan,
            stale,
        }
    }

    /// Whether an endpoint can be here beside these. What two can't have goes to the first.
    ///
    /// # Errors
    /// Another one has what it claims.
    pub fn check(&self, locals: &Locals, id: EndpointId, local: &Local) -> Result<(), Taken> {
        let others = locals.iter().filter(|(other, _)| **other != id);
        let is_renamed = locals.get(&id).is_none_or(|known| known.name != local.name);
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

    /// The rows of the networks are these from now on.
    pub fn handle_tables(&mut self, tables: &Tables) {
        for change in tables.changes_since(&self.tables) {
            self.handle_change(change);
        }
        // They are equal: sharing them makes the next comparison cheap.
        self.tables = tables.clone();
    }

    /// Takes a row that changed. Whether it makes a difference.
    pub fn handle_change(&mut self, change: RowChange) -> bool {
        let mut matters = !matches!(change, RowChange::Aliases(..));
        if let RowChange::Endpoint(network, place, row) = &change {
            let row = row.as_ref().map(|held| (&*held.record, held.state));
            let seen = row.map(|(record, state)| (record, seen_as(&self.cut_off, place.0, state)));
            self.balances.put_endpoint(*network, place.0, place.1, seen);
            // Its own endpoints this host knows without their rows, but for what they serve.
            let before = self.tables.of(*network).and_then(|rows| rows.endpoint(*place));
            let serves = [before, row].into_iter().flatten().any(|(row, _)| row.backend.is_some());
            matters = place.0 != self.host.node || serves;
        }
        let network = match &change {
            RowChange::Endpoint(network, (node, _), _) if *node != self.host.node => Some(*network),
            RowChange::Peer(network, ..) => Some(*network),
            _ => None,
        };
        let changed = self.tables.handle(change);
        self.outdated.networks.extend(network.filter(|_| changed));
        self.stale |= changed && matters;
        changed
    }

    /// Packets don't get to these hosts, or don't come from them. New connections prefer backends on others.
    pub fn handle_cut_off(&mut self, nodes: BTreeSet<NodeId>) {
        let before = core::mem::replace(&mut self.cut_off, nodes);
        let changed: BTreeSet<NodeId> =
            before.symmetric_difference(&self.cut_off).copied().collect_small();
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
        if Arc::ptr_eq(&self.catalog, &catalog) {
            return;
        }
        for (network, listed) in self.networks.keys().map(|id| (*id, catalog.get(*id))) {
            if listed != self.catalog.get(network) {
                self.outdated.note_containers_on(network, &self.locals);
            }
            // A conflict names the other network.
            if listed != self.catalog.get(network) || catalog.displaced(network).is_some() {
                self.outdated.networks.insert(network);
            }
        }
        self.catalog = catalog;
        self.stale = true;
    }

    /// The services are these from now on.
    pub fn handle_services(&mut self, services: Arc<Services>) {
        if Arc::ptr_eq(&self.services, &services) {
            return;
        }
        self.balances.put_services(&services);
        self.services = services;
        self.stale = true;
    }

    /// The endpoints of this host are these from now on.
    pub fn handle_locals(&mut self, locals: Arc<Locals>) {
        let before = Arc::clone(&self.locals);
        let changes = locals.differences(&before);
        for (id, was, is) in &changes {
            if let Some(was) = was.filter(|was| is.is_none_or(|is| is.netns != was.netns)) {
                self.left.insert(was.netns.clone());
            }
            for (local, among) in [(was, &before), (is, &locals)] {
                let Some(local) = local else { continue };
                self.outdated.containers.insert(local.netns.clone());
                if local.netns == HOST
                    || changes.len() > MAX_SEARCHES
                    || self.is_contested(among, **id, local)
                {
                    self.outdated.networks.insert(local.network);
                }
            }
        }
        self.locals = locals;
        self.stale = true;
    }

    /// The host is like this from now on.
    pub fn handle_host(&mut self, host: Host) {
        self.outdated.all |= self.host != host;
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
        if !self.heard {
            self.outdated.networks.extend(self.networks.keys());
        }
        self.stale |= !self.heard;
        self.heard = true;
    }

    /// The kernel is as the last plan wants it: nothing is left in sandboxes that had no endpoints in that plan.
    pub fn handle_settled(&mut self) {
        self.stale |= !self.left.is_empty();
        self.left.retain(|sandbox| self.outdated.containers.contains(sandbox));
    }

    /// Whether another plan may follow from what changed since the last one. Ports that could not be had are tried again
    /// with every plan.
    pub fn is_stale(&self) -> bool {
        self.stale || !self.ports_to_try().is_empty()
    }

    /// Plans again. `busy` are those of [`Planner::ports_to_try`] that can't be had.
    pub fn plan(&mut self, busy: &Busy) -> &Plan {
        let mut plan = Plan::default();
        let with_ports = with_ports(&self.locals);
        let exits = Exits::new(&with_ports, &self.catalog);
        self.plan_host_ports(busy, &exits, &mut plan);
        self.plan_mesh_ports(busy, &exits, &mut plan);
        self.plan_egress(&exits, &mut plan);
        self.update_networks();
        self.update_containers(&plan);
        let mut wanted = self.containers.desired.clone();
        for place in self.left.iter().map(|sandbox| Netns::of_sandbox(sandbox)) {
            if !wanted.links.contains_key(&place) {
                wanted.links.insert(place.clone(), Links::new());
            }
            if !wanted.firewalls.contains_key(&place) {
                wanted.firewalls.insert(place, Firewall::default());
            }
        }
        let in_use = busy.iter().filter(|(_, why)| matches!(why, Hindrance::InUse(_)));
        let yielded = in_use.map(|(port, _)| port.front.clone()).collect_small();
        // Always listed, so that stale rules go.
        wanted.add_firewall(Netns::Host, Firewall { yielded, ..Firewall::default() });
        plan.desired = Arc::new(wanted);
        self.add_networks(&mut plan);
        self.plan_ingress(&exits, &mut plan);
        self.plan_setup(&mut plan);
        (self.plan, self.outdated, self.stale) = (plan, Outdated::default(), false);
        &self.plan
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
            |of: &Vec<Rival>| of.iter().find(|r| r.claim == Claim::Name).map(|r| self.describe(r));
        self.plan.rivals.iter().filter_map(|(id, of)| Some((*id, named(of)?))).collect_small()
    }
}

/// The state of a node for choosing among hosts. One that is up and in `cut_off` is like one that may have failed.
pub fn seen_as(cut_off: &BTreeSet<NodeId>, node: NodeId, state: OwnerState) -> OwnerState {
    let is_sound = matches!(state, OwnerState::Alive | OwnerState::Restarting);
    if is_sound && cut_off.contains(&node) { OwnerState::Suspect } else { state }
}
