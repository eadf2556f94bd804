//! The task that stores this host's endpoints and computes the desired kernel state from them and the tables.
//! The task passes each plan to the reconciler, the IPsec driver and the path tests, and publishes the state
//! of every endpoint.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `client`, `commands`, `snapshot` | the interface to the rest of the daemon |
//! | `task` | the event loop and the distribution of plans |
//! | `edits`, `store`, `history` | adding, removing and persisting endpoints |
//! | `states`, `outcome` | deriving endpoint states from the plan and the reconciler's report |
//! | `ports`, `process_ports` | reserving published ports, and sharing them with host processes |
//! | `ingress_ports` | persisting the internal ports of the routing mesh |
//! | `recovery` | reading backends from the kernel after a restart |
//! | `reconciling`, `encryption`, `path_tests` | clients of the reconciler, and of the IPsec and path test drivers |
//! | `fault_log` | logging conflicts and path faults |
//! | `external_drivers` | states reported by external network drivers |
//! | `docker_gateway` | the ports of containers on Docker's gateway bridge |
//! | `survey` | the host's own network configuration |

mod client;
mod commands;
mod docker_gateway;
mod edits;
mod encryption;
mod external_drivers;
mod fault_log;
pub(crate) mod history;
mod ingress_ports;
mod outcome;
mod path_tests;
pub(crate) mod ports;
mod process_ports;
mod reconciling;
mod recovery;
mod snapshot;
mod states;
pub(crate) mod store;
mod survey;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb::{NetDb, Stopped};
use netnode_api::doctor::Cause;
use netnode_kernel::{Linux, Sandboxes};
use netnode_plan::host::{
    planner::{Busy, ETHERNET_MTU, Host, Locals},
    reach::PortRules,
    tunnels::{TunnelPolicy, Tunnels},
};
use tokio::sync::{mpsc, watch};

pub(crate) use client::{DriverRegistration, PlanningClient};
pub(crate) use commands::{Command, Startup};
pub(crate) use edits::{AddError, Edit, Egress, Removed, StoredEndpoints};
use encryption::IpsecClient;
use external_drivers::ExternalDrivers;
use fault_log::LoggedFaults;
use ingress_ports::IngressPortStore;
use path_tests::PathTests;
use ports::{HeldPorts, Ports};
use process_ports::ProcessPorts;
use reconciling::Reconciler;
pub(crate) use snapshot::{EndpointsSnapshot, Forwarding};
pub(crate) use survey::Survey;
use task::Planning;

use crate::{
    cluster::StartError,
    networks::tables::Tables,
    runtime::{fallbacks::Fallback, state_dir::StateEntry, tasks, watchdog::Heartbeat},
    settings::{Settings, Switch},
};

const PERSIST: Fallback = Fallback::note(
    Cause::Setting,
    "keep the networks' namespaces mounted on the host",
    "containers lose connectivity while netnode is stopped. Specify a --state-dir that has the same path on the \
     host, such as /var/lib/netnode",
);

/// Capacity of the command queue. Senders wait when it is full.
const MAX_COMMANDS: usize = 128;

/// Spawns the planning task with the endpoints that were loaded from disk.
pub(crate) async fn start(
    db: &NetDb,
    tables: &Tables,
    (settings, policy, port_rules): (&Settings, TunnelPolicy, watch::Receiver<PortRules>),
    sandboxes: &Sandboxes,
    (locals, stored): (&Arc<Locals>, StoredEndpoints),
) -> Result<PlanningClient, StartError> {
    let state_dir = &settings.state_dir;
    let (linux, kernel) =
        match Linux::new(&state_dir.join(StateEntry::Namespaces), sandboxes.clone()) {
            Ok(linux) => (Some(linux), Ok(())),
            Err(error) => (None, Err(Arc::new(error))),
        };
    if linux.as_ref().is_some_and(Linux::has_transient_namespaces) {
        let folder = state_dir.display();
        PERSIST
            .fail(format!("netnode runs in a private mount namespace, and {folder} is not shared"));
    }
    let host = host(db, settings, policy).await?;
    let has_pins = !tables.away.borrow().is_empty();
    let (mut planner, linux, has_entrances) =
        recovery::start(host, linux, locals, &stored.quarantined, has_pins).await?;
    let entrances = IngressPortStore::load(state_dir);
    planner.handle_entrances(entrances.saved().clone());
    let (commands, queue) = mpsc::channel(MAX_COMMANDS);
    let (publisher, snapshot) = watch::channel(EndpointsSnapshot::initial(&planner, has_entrances));
    let (drivers, ports) = (watch::Sender::default(), HeldPorts::default());
    let host_processes = ProcessPorts::load(state_dir);
    let (paths, path_tests) = PathTests::start(db, settings, sandboxes).await?;
    let planning = Planning {
        planner,
        db: db.clone(),
        tables: tables.clone(),
        commands: queue,
        snapshot: publisher,
        stored,
        reconciler: Reconciler::new(linux, Arc::clone(locals), settings.timings().reconcile_period),
        ipsec: IpsecClient::start(db).await?,
        drivers: drivers.subscribe(),
        paths,
        ports: Ports {
            held: ports.clone(),
            busy: Busy::new(),
            host_processes,
            docker_candidates: BTreeSet::new(),
            entrances,
            rules: port_rules,
        },
        docker_gateway: docker_gateway::GatewayWatch::new(sandboxes.clone()),
        logged: LoggedFaults::default(),
    };
    tasks::essential("the planner", planning.run(Heartbeat::register("the planner")));
    let attach_timeout = settings.timings().attach_timeout;
    Ok(PlanningClient { commands, snapshot, kernel, drivers, ports, path_tests, attach_timeout })
}

/// Builds the planner's initial description of this host, which is used until the host's network configuration has been
/// read from the kernel.
async fn host(db: &NetDb, settings: &Settings, policy: TunnelPolicy) -> Result<Host, Stopped> {
    let resolver = settings.dns_listen.map(|address| address.0);
    Ok(Host {
        node: db.id(),
        vxlan_port: settings.vxlan_port.get(),
        sealed_port: settings.to_ipsec_port(),
        names_at: resolver.filter(|_| settings.dns_gateways == Switch::On),
        resolver,
        labels: settings.labels.0.clone(),
        tunnels: Tunnels { policy, ..Tunnels::at(db.info().await?.node.member.addr.ip()) },
        uplink_mtu: ETHERNET_MTU,
        links: BTreeMap::new(),
        names: BTreeMap::new(),
    })
}
