//! The endpoints of this host and their states, as the planning task publishes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use netdb::NodeId;
use netnode_plan::{
    access::Zone,
    host::{
        desired::Desired,
        firewall::probes::Blocked,
        links::{Links, Netns},
        mesh::IngressPorts,
        planner::{Locals, MeshPorts, Planner, State},
        policy::{Fit, HostSetup},
        publish::Published,
    },
    records::{EndpointId, LinkName, NetworkId},
};

use super::path_tests::PathFaults;
use crate::dataplane::rejections::Rejected;

/// A consistent view of this host's endpoints and of the plan for them.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointsSnapshot {
    pub(crate) locals: Arc<Locals>,
    /// The state of each endpoint. A new endpoint has no entry until the reconciler has reported on a plan that
    /// includes it.
    pub(crate) states: Arc<BTreeMap<EndpointId, State>>,
    /// MTU of each overlay on this node, in bytes.
    pub(crate) mtus: BTreeMap<NetworkId, u32>,
    /// Maximum size in bytes of an inner packet in this node's tunnels.
    pub(crate) tunnel_mtu: u32,
    /// Whether the plan is fully applied, apart from actions that the kernel rejected.
    pub(crate) settled: bool,
    /// How often `settled` has been set. The next plan can clear it before a watcher has seen it.
    pub(crate) settlements: u64,
    /// The reason why the rules of the host or of an overlay could not be installed.
    pub(crate) filter_error: Option<String>,
    /// The features whose rules the kernel rejects.
    pub(crate) rejected: Arc<Rejected>,
    /// The number of times that netnode has restored the host's rules after another program removed them.
    pub(crate) flushes: u32,
    /// Sandboxes that may still contain netnode's links or rules.
    pub(crate) left: BTreeSet<String>,
    /// Local endpoints that have moved, with their new nodes.
    pub(crate) moved: BTreeMap<EndpointId, NodeId>,
    /// Local endpoints whose name is also used on another host, with a description of the other endpoint.
    pub(crate) namesakes: BTreeMap<EndpointId, String>,
    /// Host ports that are forwarded to each endpoint because its service publishes them.
    pub(crate) hosted: BTreeMap<EndpointId, Vec<Published>>,
    /// Published service ports that a host process was using first.
    pub(crate) process_ports: BTreeSet<Published>,
    /// The ports among `process_ports` that are closed even while their process is stopped.
    pub(crate) withheld_ports: BTreeSet<Published>,
    /// The planned ports of the routing mesh.
    pub(crate) mesh: MeshPorts,
    /// The routing mesh's internal ports on this host whose forwarding rules are already installed. Only these ports
    /// may be advertised to other nodes.
    pub(crate) entrances: IngressPorts,
    /// Faults of paths to other hosts.
    pub(crate) paths: PathFaults,
    /// The host's own addresses, routing rules and `br_netfilter` settings.
    pub(crate) setup: Arc<HostSetup>,
    /// How netnode's links interact with the host's routing rules.
    pub(crate) fit: Arc<Fit>,
    /// The planned state of the kernel.
    pub(crate) desired: Arc<Desired>,
    pub(crate) forwarding: Arc<Forwarding>,
}

/// The result of testing the host's other firewalls with forwarded packets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Forwarding {
    /// The links that were tested.
    pub(crate) links: BTreeSet<LinkName>,
    /// Whether `links` includes a bridge with external connectivity.
    pub(crate) has_bridges: bool,
    pub(crate) blocked: BTreeSet<Blocked>,
    /// The error that prevented the tests from running, if any.
    pub(crate) error: Option<String>,
}

impl EndpointsSnapshot {
    /// Classifies an external address as the egress rules of this host do.
    pub(crate) fn zone_of(&self, address: IpAddr) -> Zone {
        let links = self.desired.links.get(&Netns::Host).into_iter().flat_map(Links::values);
        let host = links.flat_map(|it| &it.addresses).chain(&self.setup.addresses);
        Zone::of(address, &host.copied().collect::<Vec<_>>(), &self.setup.lans)
    }

    /// Whether the plan of an earlier snapshot with this value of `settlements` has been applied, or a later plan.
    pub(crate) fn has_settled_since(&self, settlements: u64) -> bool {
        self.settled || self.settlements > settlements
    }

    /// The snapshot before the first plan.
    pub(super) fn initial(planner: &Planner, has_entrances: bool) -> Arc<Self> {
        let (locals, tunnel_mtu) = (Arc::clone(planner.locals()), planner.host().tunnel_mtu());
        // After a restart, advertise the routing mesh's saved internal ports only if the kernel still has their
        // forwarding rules.
        let entrances = planner.latest().mesh.entrances.clone();
        let entrances = if has_entrances { entrances } else { IngressPorts::new() };
        Arc::new(Self { locals, tunnel_mtu, entrances, ..Self::default() })
    }
}
