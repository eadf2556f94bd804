//! The planner of the daemon on a simulated host.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use netdb_gossip_core::identity::{Name, NodeId};
use netnode_plan::{
    host::{
        firewall::Firewall,
        lb::Balance,
        overlay::DEFAULT_PORT,
        planner::{Busy, ETHERNET_MTU, Host, Local, Locals, Plan, Planner},
        tunnels::Tunnels,
    },
    records::{
        Driver, EndpointRecord, LinkName, NetworkId, NetworkOptions, NetworkRecord, ServiceRecord,
    },
    tables::{OwnedRow, RowChange, catalog::Catalog, services::Services},
};

use super::rows::{Endpoint, Rows};

/// A planner that is updated incrementally, as in the daemon.
#[derive(Debug)]
pub(super) struct HostPlanner {
    planner: Planner,
    services: Services,
}

impl Default for HostPlanner {
    fn default() -> Self {
        Self::new()
    }
}

impl HostPlanner {
    fn new() -> Self {
        let host = Host {
            // The node ID doesn't matter, because no simulated service prefers backends on the client's own node.
            node: NodeId::default(),
            vxlan_port: DEFAULT_PORT,
            sealed_port: DEFAULT_PORT + 1,
            resolver: None,
            names_at: None,
            labels: BTreeMap::new(),
            tunnels: Tunnels::at(Ipv4Addr::LOCALHOST.into()),
            uplink_mtu: ETHERNET_MTU,
            links: BTreeMap::new(),
            names: BTreeMap::new(),
        };
        Self { planner: Planner::new(host, Arc::default()), services: Services::default() }
    }

    /// Builds the planner from a full listing of a host's rows.
    pub(super) fn from_rows(listed: &BTreeMap<NetworkId, Rows>) -> Self {
        let mut kept = Self::new();
        for (network, rows) in listed {
            for Endpoint { node, id, state, record, .. } in &rows.endpoints {
                let row = OwnedRow { state: *state, record: Arc::new(record.clone()) };
                kept.apply_change(RowChange::Endpoint(*network, (*node, *id), Some(row)));
            }
            for (id, record) in &rows.services {
                kept.apply_change(RowChange::Service(*id, Some(ServiceRecord::clone(record))));
            }
        }
        kept
    }

    pub(super) fn apply_change(&mut self, change: RowChange) {
        if let RowChange::Service(id, record) = change {
            self.services.handle_row(id, record);
            self.planner.handle_services(Arc::new(self.services.clone()));
        } else {
            self.planner.handle_change(change);
        }
    }

    pub(super) fn balance(&self, network: NetworkId) -> Balance {
        self.planner.balance(network)
    }

    /// Computes the plan of a host with the endpoints `own`, treating all networks as overlays. Omits load
    /// balancing, which is compared separately by slot count rather than slot order.
    pub(super) fn plan(
        &mut self,
        node: NodeId,
        own: &BTreeMap<NetworkId, Rows>,
        networks: &[(NetworkId, Name)],
    ) -> Plan {
        let rows = own.values().flat_map(|rows| &rows.endpoints);
        let locals: Locals =
            rows.filter_map(|row| Some((row.id, local_endpoint(&row.record)?))).collect();
        self.planner.handle_host(Host { node, ..self.planner.host().clone() });
        self.planner.handle_locals(Arc::new(locals));
        self.planner.handle_catalog(Arc::new(catalog(networks)));
        if !self.planner.left().is_empty() {
            // Simulates the kernel clean-up of sandboxes whose endpoints are gone.
            self.planner.plan(&Busy::new());
            self.planner.handle_settled();
        }
        let mut plan = self.planner.plan(&Busy::new()).clone();
        let wanted = Arc::make_mut(&mut plan.desired);
        for sandbox in wanted.firewalls.values_mut().filter_map(Firewall::sandbox_mut) {
            sandbox.balances.clear();
        }
        plan
    }
}

fn catalog(networks: &[(NetworkId, Name)]) -> Catalog {
    let vnis = (1_u32..).map(|vni| NetworkOptions { vni: Some(vni), ..NetworkOptions::default() });
    let network = |((id, name), options): (&(NetworkId, Name), NetworkOptions)| {
        let (name, driver, subnets) = (name.clone(), Driver::Overlay, Vec::new());
        (*id, NetworkRecord { name, driver, subnets, options, created_us: 0 })
    };
    Catalog::new(networks.iter().zip(vnis).map(network), [])
}

/// Converts a record to a local endpoint with a dedicated sandbox.
fn local_endpoint(record: &EndpointRecord) -> Option<Local> {
    Some(Local {
        aliases: record.aliases.clone().into(),
        moves: record.moves,
        backend: record.backend.clone(),
        ..Local::new(
            record.network,
            record.name.clone(),
            record.name.to_string(),
            LinkName::new("eth0").ok()?,
            record.addresses.clone(),
            record.mac,
        )
    })
}

/// The number of load-balancer slots per backend, by virtual address.
pub(super) type Shares = BTreeMap<IpAddr, BTreeMap<IpAddr, usize>>;

pub(super) fn shares(balance: &Balance) -> Shares {
    let mut shares = Shares::new();
    for (vip, spread) in balance.iter() {
        let of = shares.entry(vip).or_default();
        for slot in spread.slots() {
            *of.entry(*slot).or_default() += 1;
        }
    }
    shares
}
