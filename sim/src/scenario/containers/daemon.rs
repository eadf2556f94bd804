//! A model of the netnode daemon on one host. It stores endpoints, runs the planner on them and on the
//! tables, applies the plan to a simulated kernel, and publishes its rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;
use netdb_core::{
    entry::Lifetime,
    node::{MemberState, Node, Operation, Write},
    view::Event,
};
use netdb_gossip_core::identity::{Name, NodeId};
use netnode_plan::{
    host::{
        firewall::{self, BridgeTracking, SeenFirewall},
        lb::Remembered,
        links::{HOST, Netns, SeenLink},
        mesh,
        overlay::DEFAULT_PORT,
        planner::{self, Busy, ETHERNET_MTU, EgressLink, Host, Local, Locals, Planner},
        policy::{self, HostSetup},
        reach::{ALL_SERVICES, PortRules},
        reconcile::{self, Action, Model, plan_filters},
        tunnels::Tunnels,
    },
    records::{
        self, ANNOUNCES, Backend, Driver, ENDPOINT_POLICIES, ENDPOINTS, EndpointId, GATEWAY,
        INGRESS, INGRESS_PORTS, IngressRecord, LinkName, MESH, Mac, NetworkId, NetworkOptions,
        NetworkRecord, PEER_KEY, PEERS, PeerRecord, Subnet,
    },
    tables::{RowChange, catalog::Catalog, services::Services},
};

use crate::{broken::Outcome, packets::WIRE, world::World};

/// The number of polls after start-up without contact to any other node, after which the daemon treats all other nodes
/// as failed.
const ISOLATED_POLLS: u32 = 10;
/// The number of polls that other nodes get to send their rows. As in the daemon, it is twice `ISOLATED_POLLS`.
const ROWS_POLLS: u32 = 2 * ISOLATED_POLLS;
/// The maximum number of reconciliation rounds for the kernel to match the plan.
const ROUNDS: usize = 5;

/// The networks: name, driver, whether it is internal.
pub(super) const NETWORKS: [(&str, Driver, bool); 6] = [
    ("red", Driver::Overlay, false),
    ("blue", Driver::Overlay, false),
    ("inner", Driver::Overlay, true),
    ("side", Driver::Bridge, false),
    (INGRESS, Driver::Overlay, false),
    (GATEWAY, Driver::Bridge, false),
];
pub(super) const INNER: u8 = 2;
pub(super) const SIDE: u8 = 3;
const INGRESS_NETWORK: u8 = 4;
const GATEWAY_NETWORK: u8 = 5;

pub(super) fn id(network: u8) -> NetworkId {
    NetworkId([network + 1; 16])
}

/// The addresses of a workload on a network.
pub(super) fn addresses(network: u8, place: u8) -> Vec<IpNet> {
    let v4 = IpAddr::from([10, network + 1, 0, place + 2]);
    let v6 = [0xfd00, u16::from(network) + 1, 0, 0, 0, 0, 0, u16::from(place) + 2];
    vec![IpNet::new_assert(v4, 24), IpNet::new_assert(v6.into(), 64)]
}

/// The underlay addresses of a host.
pub(super) fn underlay_addresses(host: usize) -> [IpNet; 2] {
    let host = u8::try_from(host + 1).unwrap_or(u8::MAX);
    let v6 = [0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(host)];
    let net = |address, length| IpNet::new_assert(address, length);
    [net(IpAddr::from([192, 0, 2, host]), 24), net(IpAddr::from(v6), 64)]
}

fn catalog() -> Catalog {
    let networks = (0..).zip(NETWORKS).filter_map(|(number, (name, driver, internal))| {
        let subnets = addresses(number, 0).into_iter().map(|net| {
            let subnet = Subnet::of(net.trunc());
            // The first address of a subnet is its gateway's.
            let gateway = net.trunc().hosts().find(|at| *at != net.trunc().addr());
            Subnet { gateway: gateway.filter(|_| driver == Driver::Bridge), ..subnet }
        });
        let vni = (driver == Driver::Overlay).then_some(4096 + u32::from(number));
        let options = NetworkOptions { vni, internal, ..NetworkOptions::default() };
        let (name, subnets) = (Name::new(name).ok()?, subnets.collect());
        Some((id(number), NetworkRecord { name, driver, subnets, options, created_us: 1 }))
    });
    let (shared, own): (Vec<_>, Vec<_>) =
        networks.partition(|(_, record)| record.driver == Driver::Overlay);
    Catalog::new(shared, own)
}

/// The options with which a workload joins a network.
#[derive(Clone, Copy, Debug)]
pub(super) struct How {
    pub(super) service: Option<&'static str>,
    pub(super) gw_priority: i32,
}

/// Which of the other hosts a host can reach.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contact {
    Isolated,
    Partial,
    Full,
}

impl Contact {
    pub(super) fn of(node: &Node) -> Self {
        if node.is_isolated() {
            Self::Isolated
        } else if node.states().any(|(_, state)| state == MemberState::Failed) {
            Self::Partial
        } else {
            Self::Full
        }
    }
}

/// The stages of `node/src/endpoints/start.rs`, each with the number of polls spent in it.
#[derive(Clone, Copy)]
enum Startup {
    Isolated(u32),
    /// Waiting for the rows of the hosts that were reachable when the stage began.
    Receiving(u32, Contact),
    Complete,
}

/// The daemon of one host.
pub(super) struct Daemon {
    node: NodeId,
    number: usize,
    pub(super) catalog: Arc<Catalog>,
    /// The local endpoints, which survive a restart.
    pub(super) locals: Locals,
    planner: Planner,
    services: Services,
    pub(super) kernel: Model,
    /// The rows published since start-up.
    published_rows: BTreeMap<(NetworkId, &'static str, Vec<u8>), Vec<u8>>,
    /// Whether all rows have been published since start-up.
    complete: bool,
    /// All addresses that local endpoints have ever had.
    used_addresses: BTreeSet<(NetworkId, IpAddr)>,
    startup: Startup,
}

impl Daemon {
    pub(super) fn new(number: usize, node: NodeId) -> Self {
        let mut kernel = Model::default();
        let addresses = underlay_addresses(number).into_iter().map(|net| (net, false)).collect();
        let wire = SeenLink { up: true, index: 1, addresses, ..SeenLink::default() };
        let links = LinkName::new(WIRE).ok().map(|name| (name, wire));
        kernel.seen.insert(Netns::Host, links.into_iter().collect());
        kernel.firewalls.insert(Netns::Host, SeenFirewall::default());
        let (locals, services) = (Locals::new(), Services::default());
        let (catalog, published_rows) = (Arc::new(catalog()), BTreeMap::new());
        let planner = planner(number, node, &locals, &catalog);
        Self {
            node,
            number,
            catalog,
            locals,
            planner,
            services,
            kernel,
            published_rows,
            complete: false,
            used_addresses: BTreeSet::new(),
            startup: Startup::Isolated(0),
        }
    }

    /// Restarts the daemon from its persistent state.
    pub(super) fn restart(&mut self) {
        let entrances = self.planner.latest().mesh.entrances.clone();
        self.planner = planner(self.number, self.node, &self.locals, &self.catalog);
        self.planner.handle_entrances(entrances);
        self.planner.handle_remembered(self.previous_backends());
        self.startup = Startup::Isolated(0);
        (self.services, self.complete) = (Services::default(), false);
        self.published_rows.clear();
    }

    /// Returns the load-balancer backends that are still in the containers' packet filters from before the daemon
    /// restarted.
    fn previous_backends(&self) -> BTreeMap<NetworkId, Remembered> {
        let mut all = BTreeMap::new();
        for Local { network, netns: sandbox, .. } in self.locals.values() {
            let there = self.kernel.firewalls.get(&Netns::of_sandbox(sandbox));
            let slots = there.map_or_default(firewall::slots);
            let own =
                self.used_addresses.iter().filter(|(on, _)| on == network).map(|(_, own)| *own);
            if !slots.is_empty() {
                all.entry(*network).or_insert_with(|| Remembered::new(slots, [], &own.collect()));
            }
        }
        all
    }

    /// Creates a container's namespace, as the runtime would.
    pub(super) fn add_sandbox(&mut self, name: &str) {
        let place = Netns::of_sandbox(name);
        let links = LinkName::new("lo").map(|name| (name, SeenLink::default()));
        self.kernel.seen.insert(place.clone(), links.into_iter().collect());
        self.kernel.firewalls.entry(place).or_default();
    }

    pub(super) fn handle(&mut self, event: &Event) {
        match RowChange::of_event(event) {
            Some((RowChange::Service(id, record), _)) => {
                self.services.handle_row(id, record);
                self.planner.handle_services(Arc::new(self.services.clone()));
            }
            Some((change, _)) => drop(self.planner.handle_change(change)),
            None => {}
        }
    }

    pub(super) fn knows(&self, service: &str) -> bool {
        Name::new(service).is_ok_and(|name| self.services.named(&name).is_some())
    }

    /// The ID of a workload's endpoint on a network.
    pub(super) fn endpoint(network: u8, place: u8) -> EndpointId {
        let mut id = [place + 1; 16];
        id[0] = network + 1;
        EndpointId(id)
    }

    /// Attaches a workload to a network, and reselects its default route.
    pub(super) fn join(&mut self, network: u8, place: u8, sandbox: &str, how: How) {
        let Some(mut local) = local(network, place, sandbox) else { return };
        self.used_addresses.extend(local.addresses.iter().map(|net| (local.network, net.addr())));
        local.gw_priority = how.gw_priority;
        let service = how.service.and_then(|name| Name::new(name).ok());
        local.backend = service.map(|service| Backend::new(service, local.name.clone()));
        self.locals.insert(Self::endpoint(network, place), local);
        planner::settle(&mut self.locals, sandbox, &self.catalog, None);
    }

    /// Detaches a workload from a network.
    pub(super) fn leave(&mut self, network: u8, place: u8) {
        let id = Self::endpoint(network, place);
        let Some(gone) = self.locals.remove(&id) else { return };
        let link = gone.egress_link.clone().map(|link| (id, link));
        planner::settle(&mut self.locals, &gone.netns, &self.catalog, link);
    }

    /// Adds the gateway links that containers are missing.
    fn add_egress_links(&mut self) {
        let ids: Vec<EndpointId> = self.locals.keys().copied().collect();
        for (id, local) in ids.iter().zip(self.locals.values_mut()) {
            if planner::lacks_link(local, &self.catalog) {
                let [_, place, ..] = id.0;
                local.egress_link = egress_link(place - 1);
            }
        }
    }

    /// Computes a plan and applies it to the kernel.
    pub(super) fn reconcile(&mut self, contact: Contact) -> Result<(), String> {
        let is_needed = mesh::open(&self.services).next().is_some();
        let host = u8::try_from(self.number).unwrap_or(0);
        let part = Self::endpoint(INGRESS_NETWORK, host);
        if !is_needed {
            self.locals.remove(&part);
        } else if let Some(mut local) = local(INGRESS_NETWORK, host, HOST) {
            local.interface = LinkName::new("nn-ingress").map_err(|error| error.to_string())?;
            self.locals.insert(part, local);
        }
        self.add_egress_links();
        self.advance_startup(contact);
        if *self.planner.locals().as_ref() != self.locals {
            self.planner.handle_locals(Arc::new(self.locals.clone()));
        }
        if !self.planner.is_stale() {
            return Ok(());
        }
        let wanted = Arc::clone(&self.planner.plan(&Busy::new()).desired);
        let mut last = None;
        for _ in 0..ROUNDS {
            let seen = &self.kernel.seen;
            for place in seen.keys() {
                self.kernel.firewalls.entry(place.clone()).or_default();
            }
            let mut steps = plan_filters(&wanted.firewalls, &self.kernel.firewalls, seen);
            steps.extend(reconcile::plan(&wanted.links, seen).actions);
            let links = seen.get(&Netns::Host).cloned().unwrap_or_default();
            let rules =
                policy::plan(wanted.policy.as_ref(), &wanted.routing, &self.kernel.policy, &links);
            steps.extend(rules.into_iter().map(Action::Policy));
            if steps.is_empty() {
                self.planner.handle_settled();
                return Ok(());
            }
            // Carry on after a failed step: removing an object fails if it has already vanished with its link. The next
            // round handles anything that is left.
            let refused = steps.iter().filter_map(|step| self.kernel.apply(step).err());
            last = refused.last();
        }
        Err(format!("its kernel is never as it should be: {last:?}"))
    }

    /// Reports the progress of start-up to the planner, in the same order as the daemon.
    fn advance_startup(&mut self, contact: Contact) {
        self.startup = match self.startup {
            Startup::Isolated(polls) if contact == Contact::Isolated => {
                if polls == ISOLATED_POLLS {
                    self.planner.handle_alone();
                }
                Startup::Isolated(polls + 1)
            }
            Startup::Isolated(_) => {
                self.planner.handle_first_rows();
                Startup::Receiving(0, contact)
            }
            Startup::Receiving(ROWS_POLLS, Contact::Full) => {
                self.planner.handle_heard();
                self.planner.handle_met();
                Startup::Complete
            }
            Startup::Receiving(ROWS_POLLS, _) => {
                self.planner.handle_heard();
                Startup::Receiving(0, contact)
            }
            Startup::Receiving(polls, reached) => Startup::Receiving(polls + 1, reached),
            Startup::Complete => Startup::Complete,
        };
    }

    /// The rows that this host should publish.
    fn rows(&self) -> BTreeMap<(NetworkId, &'static str, Vec<u8>), Vec<u8>> {
        let tunnels = vec![self.planner.host().tunnels.local];
        let mtu = self.planner.host().tunnel_mtu();
        let peer = records::encode(&PeerRecord { tunnels: tunnels.clone(), mtu });
        let mut rows = BTreeMap::new();
        let shared = self.locals.iter().filter(|(_, local)| local.network != id(SIDE));
        for (endpoint, local) in shared {
            let row = records::encode(&local.record(&tunnels, mtu));
            rows.insert((local.network, ENDPOINTS, endpoint.0.to_vec()), row);
            rows.insert((local.network, PEERS, PEER_KEY.to_vec()), peer.clone());
            if !local.policy.is_empty() {
                let labels = records::encode(&local.policy);
                rows.insert((local.network, ENDPOINT_POLICIES, endpoint.0.to_vec()), labels);
            }
        }
        if !self.locals.keys().any(|endpoint| endpoint.0[0] == INGRESS_NETWORK + 1) {
            return rows;
        }
        let ingress = id(INGRESS_NETWORK);
        let announces = records::encode(&IngressRecord::default());
        rows.insert((ingress, INGRESS_PORTS, ANNOUNCES.0.to_vec()), announces);
        let entrances = &self.planner.latest().mesh.entrances;
        let mesh = planner::mesh_rows(&self.services, &self.catalog, &self.locals, entrances);
        for (service, row) in &mesh.announced {
            rows.insert((ingress, INGRESS_PORTS, service.0.to_vec()), records::encode(row));
        }
        for (service, share) in &mesh.shares {
            rows.insert((ingress, MESH, service.0.to_vec()), records::encode(share));
        }
        rows
    }

    /// Publishes the rows that have changed.
    pub(super) fn publish_rows(&mut self, world: &mut World) -> Outcome {
        let (rows, mut all) = (self.rows(), true);
        let mut keys: BTreeSet<_> =
            rows.keys().chain(self.published_rows.keys()).cloned().collect();
        keys.retain(|key| rows.get(key) != self.published_rows.get(key));
        for key in keys {
            let (network, table, row) = &key;
            let value = rows.get(&key);
            let write = Write {
                network: world.name(&network.to_string())?,
                table: world.name(table)?,
                lifetime: Lifetime::Owner,
                key: row.clone(),
                operation: if value.is_some() { Operation::Upsert } else { Operation::Delete },
                value: Arc::from(value.map_or_default(Vec::as_slice)),
            };
            // The write can fail, because a node refuses writes briefly after it starts. Record the row as published
            // only if the write succeeded.
            let done = world.on(self.number, |node, now| node.write(now, &write).is_ok())?;
            all &= done;
            match value.filter(|_| done) {
                Some(value) => drop(self.published_rows.insert(key, value.clone())),
                None if done => drop(self.published_rows.remove(&key)),
                None => {}
            }
        }
        if all && !self.complete {
            for network in
                (0..).zip(NETWORKS).filter(|(_, (_, driver, _))| *driver == Driver::Overlay)
            {
                let name = world.name(&id(network.0).to_string())?;
                all &= world.on(self.number, |node, now| node.mark_complete(now, &name).is_ok())?;
            }
            self.complete = all;
        }
        Ok(())
    }
}

fn planner(number: usize, node: NodeId, locals: &Locals, catalog: &Arc<Catalog>) -> Planner {
    let [own, _] = underlay_addresses(number);
    let host = Host {
        node,
        vxlan_port: DEFAULT_PORT,
        sealed_port: DEFAULT_PORT + 1,
        resolver: None,
        names_at: None,
        labels: BTreeMap::new(),
        tunnels: Tunnels::at(own.addr()),
        uplink_mtu: ETHERNET_MTU,
        links: LinkName::new(WIRE).into_iter().map(|wire| (wire, ETHERNET_MTU)).collect(),
        names: BTreeMap::new(),
    };
    let mut planner = Planner::new(host, Arc::new(locals.clone()));
    planner.handle_catalog(Arc::clone(catalog));
    // The hosts have public addresses, and clients use all of them.
    planner.handle_port_rules(PortRules {
        public_services: [ALL_SERVICES.into()].into(),
        ..PortRules::default()
    });
    planner.handle_setup(HostSetup {
        addresses: underlay_addresses(number).into(),
        bridge_tracking: Some(BridgeTracking::Netfilter),
        ..HostSetup::default()
    });
    planner
}

fn mac(network: u8, place: u8) -> Mac {
    Mac([2, 0, 0, 0, network, place])
}

fn egress_link(place: u8) -> Option<EgressLink> {
    Some(EgressLink::new(
        id(GATEWAY_NETWORK),
        LinkName::new("gw0").ok()?,
        addresses(GATEWAY_NETWORK, place),
        mac(GATEWAY_NETWORK, place),
    ))
}

fn local(network: u8, place: u8, sandbox: &str) -> Option<Local> {
    Some(Local::new(
        id(network),
        Name::new(&format!("p{place}")).ok()?,
        sandbox.into(),
        LinkName::new(&format!("net{network}")).ok()?,
        addresses(network, place),
        mac(network, place),
    ))
}
