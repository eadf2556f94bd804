//! The planner, which computes a host's desired state from the tables, the local endpoints and the host's
//! configuration. A plan covers links, packet filters, routing, published ports and endpoint faults.
//!
//! | module | purpose |
//! | --- | --- |
//! | `local` | the persistent state of a local endpoint |
//! | `egress` | each container's default route, and the addresses that host ports forward to |
//! | `networks` | the state shared by a network's endpoints, and conflicts with remote endpoints |
//! | `containers` | the links and the packet filter of each container |
//! | `access_host` | the network policies in the host's namespace |
//! | `access_overlay` | the network policies in each overlay's namespace |
//! | `outdated` | the networks and containers that need replanning |
//! | `own_rows` | published rows that differ from the local state |
//! | `ports` | host ports that services publish |
//! | `port_limits` | the addresses on which those ports are open |
//! | `docker_ports` | the host's rules for the ports that Docker publishes |
//! | `refusals` | new connections to hosts that are away |
//! | `resets` | TCP connections to released addresses |
//! | `ingress` | the routing mesh |
//! | `setup` | coexistence with the host's routing rules |
//!
//! A plan depends on the inputs and on the previous plan, which only breaks ties in favour of the existing
//! assignment. The planner performs no I/O, so every observation of the host is an input.
//!
//! Only networks and containers whose inputs have changed are replanned. The rest is shared with the previous
//! plan, so the reconciler can skip it without comparing.

mod access_host;
mod access_overlay;
mod containers;
mod docker_ports;
mod egress;
mod ingress;
mod local;
mod networks;
mod outdated;
mod own_rows;
mod port_limits;
mod ports;
mod refusals;
mod resets;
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

pub use access_host::DockerGateway;
use access_host::HostAccessPlan;
use containers::Containers;
pub use containers::Forwards;
pub use docker_ports::DockerPortRules;
use egress::EgressInterfaces;
pub use egress::{lacks_link, locals_with_ports, settle, unreached, withdraw_ipv6_exit};
pub use ingress::{mesh_rows, shares};
pub use local::{EgressLink, Local, Locals, ResolvConf, Taken};
pub use networks::ETHERNET_MTU;
use networks::NetworkPlan;
use outdated::Outdated;
pub use own_rows::OwnRow;
pub use port_limits::PortLimit;
pub use ports::{Busy, Hindrance, MeshPorts};
pub use refusals::AddressSets;
use refusals::Refusals;
use resets::Resets;
pub use resets::StaleConnections;

use crate::{
    host::{
        desired::Desired,
        firewall::{HostFirewall, OverlayAccess, SandboxFirewall},
        host_ports::HostPorts,
        ipsec,
        lb::{Balance, Balances, Explained, Remembered},
        links::{HOST, Links, Netns},
        mesh::IngressPorts,
        overlay::{self, Claim, Rival},
        paths::{Path, PathParams},
        policy::{Fit, HostSetup},
        reach::PortRules,
        tunnels::Tunnels,
    },
    multi_map::MultiMap,
    records::{EndpointId, LinkName, NetworkId, ServiceId},
    tables::{Holder, RowChange, Tables, catalog::Catalog, services::Services},
    wireguard,
};

/// Maximum number of changed endpoints that are checked for conflicts one by one. If more change in one update,
/// replanning their networks is faster.
const MAX_CONFLICT_CHECKS: usize = 64;

/// The host's configuration, excluding anything created for endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The local node's ID.
    pub node: NodeId,
    /// UDP port of overlays.
    pub vxlan_port: u16,
    /// UDP port of encrypted overlays.
    pub sealed_port: u16,
    /// The resolver address, inside each sandbox, that receives the DNS queries that the container sends to its
    /// gateway. `None` if such queries are not redirected.
    pub names_at: Option<SocketAddr>,
    /// The resolver address in each sandbox, unless DNS is off.
    pub resolver: Option<SocketAddr>,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// The host's tunnel addresses.
    pub tunnels: Tunnels,
    /// The MTU of the path to other nodes, in bytes.
    pub uplink_mtu: u32,
    /// The host's links that netnode doesn't manage, each with its MTU in bytes.
    pub links: BTreeMap<LinkName, u32>,
    /// The names of the other hosts.
    pub names: BTreeMap<NodeId, String>,
}

impl Host {
    /// The largest inner IP packet that the host's tunnels carry, in bytes.
    pub fn tunnel_mtu(&self) -> u32 {
        overlay::mtu_over(self.tunnels.local, self.uplink_mtu)
    }

    /// The MTU of traffic that leaves the host without a tunnel, in bytes.
    fn egress_mtu(&self) -> u32 {
        let mut addresses = self.tunnels.policy.further.iter().chain([&self.tunnels.local]);
        if addresses.any(|at| wireguard::is_inside(*at)) {
            (self.uplink_mtu + wireguard::OVERHEAD).min(ETHERNET_MTU)
        } else {
            self.uplink_mtu
        }
    }
}

/// The status of a local endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The kernel matches the desired state.
    Ready,
    /// The endpoint is not ready yet, for the given reason.
    Pending(String),
    /// The endpoint conflicts with another endpoint, which the message names.
    Conflict(String),
    /// The endpoint can't be set up. The message suggests a fix.
    Error(String),
}

/// The desired state of this host, and the problems found while planning it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The desired kernel state.
    pub desired: Arc<Desired>,
    /// The status of each endpoint that has a problem.
    pub faults: BTreeMap<EndpointId, State>,
    /// The MTU in bytes of each network that has an MTU on this host.
    pub mtus: BTreeMap<NetworkId, u32>,
    /// Local endpoints that have moved away, each with its new node.
    pub moved: BTreeMap<EndpointId, NodeId>,
    /// For each local endpoint, the remote endpoints that have the same IP address, MAC address, ID or name.
    pub rivals: BTreeMap<EndpointId, Vec<Rival>>,
    /// The service ports assigned to local endpoints.
    pub ports: HostPorts,
    /// Ports of the routing mesh.
    pub mesh: MeshPorts,
    /// The IPsec peers of each encrypted overlay.
    pub sealed: BTreeMap<NetworkId, ipsec::Peers>,
    /// The parameters for testing the tunnel to each other host.
    pub path_params: Arc<BTreeMap<Path, PathParams>>,
    /// The routing rules and packet marks that netnode needs to coexist with the `ip rule` entries of other software.
    pub fit: Arc<Fit>,
}

/// The incremental planner of one host. Supply inputs with the `handle_*` methods, and then call
/// [`Planner::plan`].
#[derive(Clone, Debug)]
pub struct Planner {
    host: Host,
    setup: Arc<HostSetup>,
    locals: Arc<Locals>,
    tables: Tables,
    catalog: Arc<Catalog>,
    services: Arc<Services>,
    balances: Balances,
    forwards: Forwards,
    refusals: Refusals,
    resets: Resets,
    /// Whether the other nodes' table rows have arrived since startup. Only then can a kernel entry that matches no row
    /// be removed as stale.
    heard: bool,
    /// Sandboxes that an endpoint has left, and that may still need cleanup.
    left: BTreeSet<String>,
    /// Hosts whose tunnel traffic is blocked in at least one direction.
    cut_off: BTreeSet<NodeId>,
    /// The sandboxes that could not be attached to the gateway network, each with the error message.
    egress_errors: BTreeMap<String, String>,
    host_access: HostAccessPlan,
    port_rules: PortRules,
    /// `None` until the rules are known.
    docker_ports: Option<DockerPortRules>,
    overlay_access: BTreeMap<NetworkId, OverlayAccess>,
    /// The remote endpoints that have ingress rules of their own.
    remote_ingress: MultiMap<NetworkId, Holder>,
    networks: BTreeMap<NetworkId, NetworkPlan>,
    containers: Containers,
    outdated: Outdated,
    plan: Plan,
    /// Whether an input has changed in a way that may affect the plan.
    stale: bool,
}

impl Planner {
    /// Creates a planner with the endpoints that exist at startup.
    pub fn new(host: Host, locals: Arc<Locals>) -> Self {
        // A host without endpoints has no stale kernel entries, so it need not wait for the rows of other nodes.
        let heard = locals.is_empty();
        let balances = Balances::new(host.node);
        Self {
            host,
            setup: Arc::default(),
            locals,
            tables: Tables::default(),
            catalog: Arc::default(),
            services: Arc::default(),
            balances,
            forwards: Forwards::new(),
            refusals: Refusals::default(),
            resets: Resets::default(),
            heard,
            left: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            egress_errors: BTreeMap::new(),
            host_access: HostAccessPlan::default(),
            port_rules: PortRules::default(),
            docker_ports: None,
            overlay_access: BTreeMap::new(),
            remote_ingress: MultiMap::default(),
            networks: BTreeMap::new(),
            containers: Containers::default(),
            outdated: Outdated { all: true, ..Outdated::default() },
            plan: Plan::default(),
            stale: true,
        }
    }

    /// Checks that an endpoint can coexist with `locals`. Existing endpoints win any conflict.
    ///
    /// # Errors
    /// Another endpoint uses the same port, interface name, name or key.
    pub fn check(&self, locals: &Locals, id: EndpointId, local: &Local) -> Result<(), Taken> {
        let others = locals.iter().filter(|(other, _)| **other != id);
        let is_renamed = locals.get(&id).is_none_or(|known| known.name != local.name);
        for (of, other) in others {
            let given = self.plan.ports.given.get(of).map_or(&[][..], Vec::as_slice);
            local.check_conflicts((*of, other), given, is_renamed)?;
        }
        Ok(())
    }

    /// Whether this node has received the other nodes' table rows since it started.
    pub fn is_heard(&self) -> bool {
        self.heard
    }

    /// Replaces the rows of all networks with a new snapshot.
    pub fn handle_tables(&mut self, tables: &Tables) {
        for change in tables.changes_since(&self.tables) {
            self.handle_change(change);
        }
        self.stale |= !tables.revived().eq(self.tables.revived());
        // The contents are already equal. Cloning makes both copies share their storage, so that the next comparison is
        // cheap.
        self.tables = tables.clone();
    }

    /// Applies one row change. Returns whether the tables changed.
    pub fn handle_change(&mut self, change: RowChange) -> bool {
        let mut matters = !matches!(change, RowChange::Aliases(..));
        if let RowChange::Endpoint(network, place, row) = &change {
            let state = |state| seen_as(&self.cut_off, place.0, state);
            let seen = row.as_ref().map(|held| (&held.record, state(held.state)));
            self.balances.put_endpoint(*network, place.0, place.1, seen);
            // Local endpoints are planned from local state, and not from the rows that this host publishes. A change to
            // such a row therefore needs a new plan only if the endpoint is a service backend.
            let before = self.tables.of(*network).and_then(|rows| rows.endpoint(*place));
            let row = row.as_ref().map(|held| (&*held.record, held.state));
            let serves = [before, row].into_iter().flatten().any(|(row, _)| row.backend.is_some());
            matters = place.0 != self.host.node || serves;
        }
        let outdated = match &change {
            RowChange::Endpoint(network, holder, row) if holder.0 != self.host.node => {
                let new = row.as_ref().map(|row| &*row.record);
                self.update_remote(*network, *holder, new).is_none().then_some(*network)
            }
            // A network's plan doesn't depend on the state of a host.
            RowChange::Peer(network, node, row) => {
                let old = self.tables.of(*network).and_then(|rows| rows.peer(*node));
                let is_live = row.as_ref().is_some_and(|row| row.state != OwnerState::Failed);
                self.outdated.paths |= old.as_ref().is_some_and(|row| row.live) != is_live;
                let new = row.as_ref().map(|row| &*row.record);
                (old.map(|row| row.record) != new).then_some(*network)
            }
            _ => None,
        };
        self.outdated.networks.extend(outdated);
        self.mark_members(&change);
        let changed = self.tables.handle(change);
        self.stale |= changed && matters;
        changed
    }

    /// Sets the hosts whose tunnel traffic is blocked in either direction. New connections prefer backends on
    /// other hosts.
    pub fn handle_cut_off(&mut self, nodes: BTreeSet<NodeId>) {
        let before = core::mem::replace(&mut self.cut_off, nodes);
        let changed: BTreeSet<NodeId> =
            before.symmetric_difference(&self.cut_off).copied().collect();
        if changed.is_empty() {
            return;
        }
        for (network, rows) in self.tables.iter() {
            let affected = rows.with_states().filter(|((node, _), ..)| changed.contains(node));
            for ((node, id), record, state) in affected {
                let seen = (record, seen_as(&self.cut_off, node, state));
                self.balances.put_endpoint(network, node, id, Some(seen));
            }
        }
        self.stale = true;
    }

    /// Sets the sandboxes that can't get a gateway link, each with the reason.
    pub fn handle_shut_in(&mut self, sandboxes: BTreeMap<String, String>) {
        self.stale |= self.egress_errors != sandboxes;
        self.egress_errors = sandboxes;
    }

    /// Replaces the network definitions.
    pub fn handle_catalog(&mut self, catalog: Arc<Catalog>) {
        if Arc::ptr_eq(&self.catalog, &catalog) {
            return;
        }
        for (network, listed) in self.networks.keys().map(|id| (*id, catalog.get(*id))) {
            if listed != self.catalog.get(network) {
                self.outdated.mark_containers_on(network, &self.locals);
            }
            // Also replan a network whose VNI or subnet belongs to an older network, because its error message contains
            // that network's name, which may have changed.
            if listed != self.catalog.get(network) || catalog.displaced(network).is_some() {
                self.outdated.networks.insert(network);
            }
        }
        for network in catalog.rules_changed_since(&self.catalog) {
            self.outdated.mark_containers_on(network, &self.locals);
        }
        self.catalog = catalog;
        self.stale = true;
    }

    /// Replaces the service definitions.
    pub fn handle_services(&mut self, services: Arc<Services>) {
        if Arc::ptr_eq(&self.services, &services) {
            return;
        }
        self.balances.put_services(&services);
        self.services = services;
        self.stale = true;
    }

    /// Replaces the set of local endpoints.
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
                self.outdated.mark_addresses(local.network, &local.addresses);
                if local.netns == HOST
                    || changes.len() > MAX_CONFLICT_CHECKS
                    || self.has_conflict(among, **id, local)
                {
                    self.outdated.networks.insert(local.network);
                }
            }
        }
        self.locals = locals;
        self.stale = true;
    }

    /// Replaces the host's configuration.
    pub fn handle_host(&mut self, host: Host) {
        // Every container of Docker adds a link, but links matter only as the parents of networks.
        if self.host.links != host.links {
            self.host.links.clone_from(&host.links);
            for id in self.networks.keys() {
                if self.catalog.get(*id).is_some_and(|it| it.record.options.parent.is_some()) {
                    self.outdated.networks.insert(*id);
                    self.stale = true;
                }
            }
        }
        self.outdated.all |= self.host != host;
        self.stale |= self.host != host;
        self.host = host;
    }

    /// Restores the ports on which this node accepted routing mesh traffic from other nodes before the daemon
    /// restarted. Call this before the first plan.
    pub fn handle_entrances(&mut self, entrances: IngressPorts) {
        self.plan.mesh.entrances = entrances;
    }

    /// Restores the load balancer backends found in the kernel at startup. The remote backends among them stay in use
    /// until another node's rows arrive.
    pub fn handle_remembered(&mut self, all: BTreeMap<NetworkId, Remembered>) {
        for (network, remembered) in all {
            self.balances.remember(network, remembered);
            self.stale = true;
        }
    }

    /// Call this if no other node responds after startup. The remote load balancer backends that were found in the
    /// kernel at startup are then treated as failed.
    pub fn handle_alone(&mut self) {
        self.balances.fail_remembered();
        self.stale = true;
    }

    /// Call this once another node's rows have arrived. A backend that was in service at startup and still has no row
    /// has been removed. The other backends from the kernel may belong to an absent node, and keep their connections.
    pub fn handle_first_rows(&mut self) {
        self.balances.forget_serving();
        self.stale = true;
    }

    /// Discards the load balancer backends that were found in the kernel at startup. Call this once the rows of all
    /// nodes have arrived.
    pub fn handle_met(&mut self) {
        self.balances.forget();
        self.stale = true;
    }

    /// Records that this node has received the other nodes' table rows, so that kernel entries that match no row can be
    /// removed.
    pub fn handle_heard(&mut self) {
        if !self.heard {
            self.outdated.networks.extend(self.networks.keys());
        }
        self.stale |= !self.heard;
        self.heard = true;
    }

    /// Records that the last plan has been fully applied to the kernel. Sandboxes that had no endpoints in that plan
    /// need no further cleanup.
    pub fn handle_settled(&mut self) {
        self.stale |= !self.left.is_empty();
        self.left.retain(|sandbox| self.outdated.containers.contains(sandbox));
    }

    /// Whether replanning may produce a different plan. Unavailable ports are retried with every plan.
    pub fn is_stale(&self) -> bool {
        self.stale || !self.ports_to_try().is_empty()
    }

    /// Computes a new plan. `busy` lists the unavailable ports among [`Planner::ports_to_try`].
    pub fn plan(&mut self, busy: &Busy) -> &Plan {
        let mut plan = Plan::default();
        let locals_with_ports = locals_with_ports(&self.locals, &self.services);
        let exits = EgressInterfaces::new(&locals_with_ports, &self.catalog);
        self.plan_host_ports(busy, &exits, &mut plan);
        self.plan_mesh_ports(busy, &exits, &mut plan);
        self.plan_egress(&exits, &mut plan);
        self.update_networks(&mut plan);
        self.update_refusals();
        self.update_resets();
        self.update_containers(&plan);
        let mut wanted = self.containers.desired.clone();
        for sandbox in &self.left {
            let place = Netns::of_sandbox(sandbox);
            if !wanted.links.contains_key(&place) {
                wanted.links.insert(place.clone(), Links::new());
            }
            if !wanted.firewalls.contains_key(&place) {
                wanted.add_sandbox_firewall(sandbox, SandboxFirewall::default());
            }
        }
        let in_use = busy.iter().filter(|(_, why)| !matches!(why, Hindrance::NoAddress { .. }));
        let yielded = in_use.map(|(port, _)| port.front.clone()).collect();
        // Always list the host namespace, so that stale rules are removed.
        wanted.add_host_firewall(HostFirewall { yielded, ..HostFirewall::default() });
        plan.desired = Arc::new(wanted);
        self.add_networks(&mut plan);
        self.plan_overlay_access(&mut plan);
        self.plan_ingress(&exits, &mut plan);
        self.plan_port_limits(&mut plan);
        self.plan_host_access(&mut plan);
        self.plan_docker_ports(&mut plan);
        self.plan_setup(&mut plan);
        (self.plan, self.outdated, self.stale) = (plan, Outdated::default(), false);
        &self.plan
    }

    /// The last plan.
    pub fn latest(&self) -> &Plan {
        &self.plan
    }

    /// The host's current configuration.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The endpoints of this host.
    pub fn locals(&self) -> &Arc<Locals> {
        &self.locals
    }

    /// The current network definitions.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// The tables of the networks that this node takes part in.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Sandboxes that an endpoint has left, and that may still need cleanup.
    pub fn left(&self) -> &BTreeSet<String> {
        &self.left
    }

    /// The virtual addresses of a network, with the backends that this host uses for them.
    pub fn balance(&self, network: NetworkId) -> Balance {
        self.balances.of(network)
    }

    /// Reports each backend's share of new connections from this host, and why any backend gets none.
    pub fn explain(&self, services: Vec<ServiceId>) -> Vec<(ServiceId, Vec<Explained>)> {
        services.into_iter().map(|id| (id, self.balances.explain(id))).collect()
    }

    /// The local endpoints that share their name with a remote endpoint, each with a message for the user.
    pub fn namesakes(&self) -> BTreeMap<EndpointId, String> {
        let named =
            |of: &Vec<Rival>| of.iter().find(|r| r.claim == Claim::Name).map(|r| self.describe(r));
        self.plan.rivals.iter().filter_map(|(id, of)| Some((*id, named(of)?))).collect()
    }
}

/// The state of `node` to use when selecting load balancer backends. A live node counts as suspected if it is in
/// `cut_off`, the set of nodes whose tunnel traffic is blocked.
pub fn seen_as(cut_off: &BTreeSet<NodeId>, node: NodeId, state: OwnerState) -> OwnerState {
    let is_sound = matches!(state, OwnerState::Alive | OwnerState::Restarting);
    if is_sound && cut_off.contains(&node) { OwnerState::Suspect } else { state }
}
