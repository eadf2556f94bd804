//! The endpoints of this host and their states, as the planning task publishes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb::NodeId;
use netnode_plan::{
    host::{
        desired::Desired,
        firewall::testing::Blocked,
        mesh::IngressPorts,
        planner::{Locals, MeshPorts, Planner, State},
        policy::{Fit, HostSetup},
        publish::Published,
    },
    records::{EndpointId, LinkName, NetworkId},
};

use super::path_tests::PathFaults;

/// The endpoints of this host, for the rest of the daemon.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shown {
    pub(crate) locals: Arc<Locals>,
    /// Of endpoints that a report was about.
    pub(crate) states: Arc<BTreeMap<EndpointId, State>>,
    /// MTU of each overlay on this node, in bytes.
    pub(crate) mtus: BTreeMap<NetworkId, u32>,
    /// Bytes of an inner packet that this node's underlay lets through a tunnel.
    pub(crate) tunnel_mtu: u32,
    /// Whether the kernel is as it should be, as far as it can be.
    pub(crate) settled: bool,
    /// Sandboxes that something of ours may still be in.
    pub(crate) left: BTreeSet<String>,
    /// Endpoints of this host that another node has by now.
    pub(crate) moved: BTreeMap<EndpointId, NodeId>,
    /// Endpoints of this host that share their name with one of another host, and with which.
    pub(crate) namesakes: BTreeMap<EndpointId, String>,
    /// Ports of this host that lead to endpoints since their services publish them.
    pub(crate) hosted: BTreeMap<EndpointId, Vec<Published>>,
    /// Ports of services that a program of this host had first.
    pub(crate) program_ports: BTreeSet<Published>,
    /// Ports of the mesh.
    pub(crate) mesh: MeshPorts,
    /// Where others can hand connections to this host, since the kernel leads them on.
    pub(crate) entrances: IngressPorts,
    /// Faults of paths to other hosts.
    pub(crate) paths: PathFaults,
    /// The host's own setup.
    pub(crate) setup: Arc<HostSetup>,
    /// How our links fit in with its routing rules.
    pub(crate) fit: Arc<Fit>,
    /// The planned state of the kernel.
    pub(crate) desired: Arc<Desired>,
    pub(crate) forwarding: Arc<Forwarding>,
}

/// The result of testing the host's other firewalls with forwarded packets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Forwarding {
    /// Our links that were tested.
    pub(crate) links: BTreeSet<LinkName>,
    /// Whether a bridge with access to the outside is among them.
    pub(crate) has_bridges: bool,
    pub(crate) blocked: BTreeSet<Blocked>,
    /// Why the tests are impossible on this host.
    pub(crate) error: Option<String>,
}

impl Shown {
    /// Before anything was planned.
    pub(super) fn first(planner: &Planner, has_entrances: bool) -> Arc<Self> {
        let (locals, tunnel_mtu) = (Arc::clone(planner.locals()), planner.host().tunnel_mtu());
        // Others are told only what the kernel has had since this host last ran.
        let entrances = planner.latest().mesh.entrances.clone();
        let entrances = if has_entrances { entrances } else { IngressPorts::new() };
        Arc::new(Self { locals, tunnel_mtu, entrances, ..Self::default() })
    }
}
