//! The task that stores the endpoints of this host, plans them with the tables, and hands each plan to the kernel's
//! reconciler, to IPsec and to the tests of paths. It publishes how every endpoint is doing.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `task` | the loop, and the way of a new plan |
//! | `edits` | adding and removing endpoints |
//! | `store` | this host's endpoints on disk |
//! | `shown` | what the task publishes |
//! | `states`, `outcome` | states of endpoints, by the plan and the reconciler's report |
//! | `ports`, `program_ports` | which ports can be published, and those that a program had first |
//! | `entrances` | ports by which other nodes reach this host's backends, on disk |
//! | `remembered` | backends that the kernel has from before the start |
//! | `protection`, `path_tests` | the ends of the drivers for IPsec and for tests of paths |
//! | `programs` | network drivers that are programs outside of netnode |
//! | `survey` | the state of the host, apart from our own links |

mod client;
mod edits;
mod entrances;
pub(crate) mod history;
mod outcome;
mod path_tests;
pub(crate) mod ports;
mod program_ports;
mod programs;
mod protection;
mod remembered;
mod shown;
mod states;
pub(crate) mod store;
mod survey;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use netdb::{NetDb, NodeId, ServeError, Stopped};
use netnode_plan::{
    host::{
        lb::Explained,
        planner::{Busy, ETHERNET_MTU, Host, Locals, OwnRow},
        tunnels::Tunnels,
    },
    records::ServiceId,
};
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use client::{PlanningClient, Serving};
pub(crate) use edits::{AddError, Edit, Removed, Stored};
use entrances::EntranceStore;
use path_tests::PathTests;
use ports::{DockerPorts, HeldPorts, Ports};
use program_ports::ProgramPorts;
use programs::Programs;
use protection::Protection;
pub(crate) use shown::{Forwarding, Shown};
pub(crate) use survey::Survey;
use task::{Logged, Planning, Reconciler};

use crate::{
    kernel::{Linux, Sandboxes},
    settings::{Settings, Switch},
    tables::Tables,
};

/// Namespaces of networks, below the state directory.
pub(crate) const NAMESPACES: &str = "namespaces";
/// Commands that wait for the task. Senders wait when it is full.
const MAX_COMMANDS: usize = 128;

/// Requests to the task.
pub(crate) enum Command {
    /// Adds or removes an endpoint.
    Edit(Edit),
    /// Plans what was removed.
    Plan(oneshot::Sender<()>),
    /// These sandboxes can't have a link on the gateway, and why.
    ShutIn(BTreeMap<String, String>),
    /// The rows of this host that differ from what it has.
    CompareRows { tunnels: Vec<IpAddr>, reply: oneshot::Sender<BTreeSet<OwnRow>> },
    /// Docker publishes these ports of services on this host, so they must not be held.
    DockerPorts { ports: DockerPorts, released: oneshot::Sender<()> },
    /// From now on the kernel is changed.
    Begin,
    /// The host is like this.
    Survey { survey: Survey, shown: oneshot::Sender<()> },
    /// How the virtual addresses of these services are balanced here.
    Explain { services: Vec<ServiceId>, reply: oneshot::Sender<Vec<(ServiceId, Vec<Explained>)>> },
    /// No other node answers: they count as failed.
    Alone,
    /// Another node is up, or there is none: what it knows of these networks is here.
    Met,
    /// Test all paths to other hosts again; answers with their number.
    TestPaths { focus: BTreeSet<NodeId>, reply: oneshot::Sender<usize> },
    /// The latest tests of the host's other firewalls had this result.
    Forwarding { result: Arc<Forwarding>, shown: oneshot::Sender<()> },
    /// The others have said what they have: what no row backs is stale from now on.
    Heard,
}

/// Why the task was not started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Starts the task with the endpoints from when this host last ran.
pub(crate) async fn start(
    db: &NetDb,
    tables: &Tables,
    settings: &Settings,
    sandboxes: &Sandboxes,
    (locals, stored): (&Arc<Locals>, Stored),
) -> Result<PlanningClient, StartError> {
    let state_dir = &settings.state_dir;
    let (linux, kernel) = match Linux::new(&state_dir.join(NAMESPACES), sandboxes.clone()) {
        Ok(linux) => (Some(linux), Ok(())),
        Err(error) => (None, Err(Arc::new(error))),
    };
    let host = host(db, settings).await?;
    let (mut planner, linux, has_entrances) =
        remembered::start(host, linux, locals, &stored.resting).await?;
    let entrances = EntranceStore::load(state_dir);
    planner.handle_entrances(entrances.saved().clone());
    let (commands, queue) = mpsc::channel(MAX_COMMANDS);
    let (show, shown) = watch::channel(Shown::first(&planner, has_entrances));
    let (programs, ports) = (watch::Sender::default(), HeldPorts::default());
    let of_programs = ProgramPorts::load(state_dir);
    let planning = Planning {
        planner,
        db: db.clone(),
        tables: tables.clone(),
        commands: queue,
        shown: show,
        stored,
        reconciler: Reconciler::new(linux, settings.timings().reconcile_period),
        protection: Protection::start(db).await?,
        programs: programs.subscribe(),
        paths: PathTests::start(db, settings, sandboxes).await?,
        ports: Ports {
            held: ports.clone(),
            busy: Busy::new(),
            of_programs,
            possibly_dockers: BTreeSet::new(),
            entrances,
        },
        logged: Logged::default(),
    };
    tokio::spawn(planning.run());
    let attach_timeout = settings.timings().attach_timeout;
    Ok(PlanningClient { commands, shown, kernel, programs, ports, attach_timeout })
}

/// What is known of the host before the first look.
async fn host(db: &NetDb, settings: &Settings) -> Result<Host, Stopped> {
    let names_at = settings.dns_listen.filter(|_| settings.dns_gateways == Switch::On);
    Ok(Host {
        node: db.id(),
        vxlan_port: settings.vxlan_port.get(),
        sealed_port: settings.to_ipsec_port(),
        names_at: names_at.map(|address| address.0),
        labels: settings.labels.0.clone(),
        tunnels: Tunnels::at(db.info().await?.node.member.addr.ip()),
        uplink_mtu: ETHERNET_MTU,
        links: BTreeMap::new(),
        names: BTreeMap::new(),
    })
}
