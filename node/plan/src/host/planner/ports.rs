//! Ports of this host that services publish: which endpoint has each, and which ports of the routing mesh are open.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
};

use netdb_gossip_core::identity::NodeId;

use super::{Locals, Plan, Planner, State, egress::Exits};
use crate::{
    collect::CollectSmall,
    host::{
        host_ports::{Candidate, Denied, HostPorts},
        mesh::{self, IngressPorts},
        publish::Published,
    },
    records::{EndpointId, PublishMode, PublishedPort, ServiceId},
};

/// Ports that this host can't have at the moment, and why.
pub type Busy = BTreeMap<Published, Hindrance>;

/// Why a host can't have a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// It doesn't have the port's address. Another host may have it, and it may move here at any time.
    NoAddress {
        /// Whether nobody would have the port then.
        is_free: bool,
    },
    /// Another process listens there, by the error of the attempt.
    InUse(String),
}

/// The ports of the routing mesh on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshPorts {
    /// Open here.
    pub open: BTreeSet<PublishedPort>,
    /// Not open, and why.
    pub closed: BTreeMap<PublishedPort, String>,
    /// At an address that this host doesn't have. They open as soon as it comes.
    pub absent: BTreeSet<PublishedPort>,
    /// For nodes with other labels, or at an address of theirs.
    pub elsewhere: BTreeSet<PublishedPort>,
    /// Endpoints of this host that some lead to.
    pub led_to: BTreeSet<EndpointId>,
    /// Where the other nodes hand connections to the backends of this host.
    pub entrances: IngressPorts,
    /// Nodes that hand connections to the published port alone.
    pub earlier: BTreeSet<NodeId>,
    /// Ports that they lead to another service, and which.
    pub misled: BTreeMap<PublishedPort, ServiceId>,
}

impl Planner {
    /// Ports that the next plan would like to have and the last one had not: whether another process has them has to be
    /// found out first.
    pub fn ports_to_try(&self) -> BTreeSet<Published> {
        let given = &self.plan.ports.given;
        let serving = self.locals.values().filter_map(|local| local.backend.as_ref());
        let names: BTreeSet<_> = serving.map(|backend| &backend.service).collect_small();
        let services = names.iter().filter_map(|name| self.services.named(name));
        let ports = services.flat_map(|(_, listed)| &listed.record.ports);
        let of_host = ports.filter(|port| port.mode == PublishMode::Host);
        let of_host = of_host.map(|port| Published::from(*port));
        let of_host = of_host.filter(|port| !given.values().flatten().any(|had| had == port));
        let open = mesh::open(&self.services);
        let of_mesh = open.filter(|(_, service, port)| {
            mesh::is_for(service, &self.host.labels) && !self.plan.mesh.open.contains(port)
        });
        of_host.chain(of_mesh.map(|(.., port)| port.into())).collect_small()
    }

    /// Handles that another process listens on a port that the last plan has, by itself or in a range: that is to be tried again.
    pub fn handle_port_in_use(&mut self, port: &Published) {
        let has = |had: &Published| had.single(port.front.port).as_ref() == Some(port);
        self.plan.mesh.open.retain(|open| !has(&Published::from(*open)));
        for (id, given) in &mut self.plan.ports.given {
            if given.extract_if(.., |had| has(had)).count() > 0 {
                // The next plan can't tell any more that this container had the port.
                self.outdated.note_container_of(*id, &self.locals);
            }
        }
    }

    /// Gives endpoints the ports that their services publish on each host that has a backend.
    pub(super) fn plan_host_ports(&self, busy: &Busy, exits: &Exits<'_>, plan: &mut Plan) {
        let mut all = BTreeMap::new();
        for (id, local) in exits.locals {
            let Some(listed) = self.catalog.get(local.network) else { continue };
            let (name, network, backend) = (&local.name, local.network, local.backend.as_ref());
            let (published, reached) = (&*local.published, exits.reached(local, &listed.record));
            all.insert(*id, Candidate { name, network, backend, published, reached });
        }
        let mut ports = HostPorts::settle(&self.services, &all, &self.plan.ports);
        for (id, denied) in &ports.denied {
            let state = match denied {
                Denied::Taken { .. } => State::Conflict(denied.to_string()),
                Denied::NoWay { .. } | Denied::Family { .. } => State::Error(denied.to_string()),
            };
            plan.faults.insert(*id, state);
        }
        for (id, given) in &mut ports.given {
            given.retain(|port| {
                let Some(hindrance) = busy.get(port) else { return true };
                match hindrance {
                    Hindrance::NoAddress { is_free } => *is_free,
                    Hindrance::InUse(error) => {
                        let why = format!("failed to publish {port} on this host: {error}");
                        plan.faults.insert(*id, State::Conflict(why));
                        false
                    }
                }
            });
        }
        plan.ports = ports;
    }

    /// Opens the ports of the routing mesh, as far as nothing else of this host has them.
    pub(super) fn plan_mesh_ports(&self, busy: &Busy, exits: &Exits<'_>, plan: &mut Plan) {
        let mut ports = MeshPorts::default();
        for (_, service, port) in mesh::open(&self.services) {
            if !mesh::is_for(service, &self.host.labels) {
                ports.elsewhere.insert(port);
            } else if let Some(why) = holder(&port, exits.locals, busy, plan) {
                ports.closed.insert(port, why);
            } else if let Some(Hindrance::NoAddress { is_free }) = busy.get(&port.into()) {
                let here = if *is_free { &mut ports.absent } else { &mut ports.elsewhere };
                here.insert(port);
            } else {
                ports.open.insert(port);
            }
            for (id, local) in exits.locals {
                let serves = local.backend.as_ref().is_some_and(|b| b.service == service.name);
                if !serves || local.network != service.network {
                    continue;
                }
                let Some(listed) = self.catalog.get(local.network) else { continue };
                match exits.reached(local, &listed.record) {
                    Ok(_) => drop(ports.led_to.insert(*id)),
                    Err(why) => {
                        let denied = Denied::NoWay { port, service: service.name.clone(), why };
                        plan.faults.insert(*id, State::Error(denied.to_string()));
                    }
                }
            }
        }
        plan.mesh = ports;
    }
}

/// The endpoint or process of this host that has a port of the mesh already.
fn holder(port: &PublishedPort, locals: &Locals, busy: &Busy, plan: &Plan) -> Option<String> {
    let wanted = Published::from(*port);
    let mut given = locals.iter().flat_map(|(id, local)| {
        let of_service = plan.ports.given.get(id).into_iter().flatten();
        local.published.iter().chain(of_service).map(|published| (&local.name, published))
    });
    if let Some((name, by)) = given.find(|(_, there)| there.clashes(&wanted)) {
        return Some(format!("endpoint {name} on this host already publishes {by}"));
    }
    let Hindrance::InUse(error) = busy.get(&wanted)? else { return None };
    Some(format!("the port is not available on this host: {error}"))
}
