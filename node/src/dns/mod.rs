//! The DNS driver, which runs a server inside each local sandbox and answers from the current tables.
//!
//! | module | purpose |
//! | --- | --- |
//! | `access` | applies egress rules to queries |
//! | `arrivals` | makes a starting container's first queries wait for its server |
//! | `askers` | the sandboxes that use a name that several projects share |
//! | `docker` | lookups for Docker containers, which may also be on Docker's own networks |
//! | `follow` | the task that applies changes to rows, networks and sandboxes |
//! | `hostnames` | the host names of sandboxes |
//! | `lookups` | the queries that `policy denied` and `policy suggest` show |
//! | `podman` | the names on Podman's own networks |
//! | `query` | diagnostic lookups on behalf of a sandbox |
//! | `resolved` | the host's own lookups through systemd-resolved |
//! | `servers` | starts and stops the server of each sandbox, and reports failures |
//! | `shared_names` | explains the names that several projects share |
//! | `store` | the records of all networks, and each sandbox's view of them |
//! | `upstreams` | upstream resolvers |
//! | `worker` | the thread that runs the servers |
//!
//! [`netnode_plan::host::dns`] resolves names; `netnode_dns` parses and builds packets.

mod access;
mod arrivals;
mod askers;
mod docker;
mod follow;
mod hostnames;
pub(crate) mod lookups;
mod podman;
mod query;
mod resolved;
mod servers;
pub(crate) mod shared_names;
mod store;
mod upstreams;
mod worker;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use netdb::{NetDb, Stopped};
use netnode_dns::{Forwarder, Stats, resolv_conf};
use netnode_docker::Inventory;
use netnode_kernel::Sandboxes;
use netnode_plan::records::NetworkId;
use netnode_runtime::{state_dir::StateEntry, tasks::spawn_blocking};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

use crate::{
    cluster::StartError,
    dataplane::planning::EndpointsSnapshot,
    endpoints::Endpoints,
    networks::Networks,
    runtime::{handover::Claim, tasks},
    settings::{self, DEFAULT_DNS, Switch},
};
use follow::{LastInputs, UpdateTask};
use hostnames::Hostnames;
pub(crate) use lookups::{Lookups, Resolved};
pub(crate) use query::{AttachedNetwork, ExplainedLookup};
pub(crate) use resolved::is_resolved_running;
use servers::Servers;
use store::NameStore;
use worker::Worker;

/// Timeout for a sandbox's server to start during an attach, and for the handover at shutdown.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The daemon settings that concern DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// The server's address inside each sandbox. `None` disables DNS.
    pub(crate) listen: Option<SocketAddr>,
    /// Whether queries to the gateway addresses of a sandbox's networks are answered too.
    pub(crate) at_gateways: bool,
    /// The suffix of fully qualified container and service names.
    pub(crate) domain: String,
    /// The TTL of our own records, in seconds.
    pub(crate) ttl_s: u32,
    /// Upstream resolvers. If the list is empty, the host's resolvers are used.
    pub(crate) upstreams: Vec<SocketAddr>,
    /// The file through which the next netnode process finds the saved sockets.
    pub(crate) handover_file: PathBuf,
}

impl From<&settings::Settings> for Settings {
    fn from(settings: &settings::Settings) -> Self {
        Self {
            listen: settings.dns_listen.map(|address| address.0),
            at_gateways: settings.dns_gateways == Switch::On,
            domain: settings.dns_domain.0.clone(),
            ttl_s: u32::try_from(settings.dns_ttl.as_secs()).unwrap_or(u32::MAX),
            upstreams: settings.dns_resolvers.0.clone(),
            handover_file: settings.state_dir.join(StateEntry::DnsHandover),
        }
    }
}

/// The reason why a `resolv.conf` cannot be generated for a sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoResolvConf {
    #[error("cannot write a resolv.conf file because netnode's DNS server is disabled")]
    Off,
    #[error(
        "cannot write a resolv.conf file: the DNS server listens on {0}, but resolv.conf supports only port 53"
    )]
    Port(SocketAddr),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The status of each sandbox's server, by namespace path. `Err` explains why the server is not running.
type ServerStatuses = BTreeMap<String, Result<(), String>>;

/// A cloneable handle to the DNS driver.
#[derive(Clone, Debug)]
pub(crate) struct Dns {
    settings: Arc<Settings>,
    store: Arc<NameStore>,
    forwarder: Forwarder,
    sandboxes: Sandboxes,
    local_state: watch::Receiver<Arc<EndpointsSnapshot>>,
    statuses: watch::Receiver<ServerStatuses>,
    stop: mpsc::Sender<oneshot::Sender<()>>,
}

impl Dns {
    /// Starts the driver, which runs until the node stops.
    pub(crate) fn start(
        db: &NetDb,
        networks: &Networks,
        endpoints: &Endpoints,
        settings: &settings::Settings,
        inventory: Inventory,
        sockets: Claim,
    ) -> Result<Self, StartError> {
        let settings = Arc::new(Settings::from(settings));
        let store = Arc::new(NameStore::new(inventory));
        let forwarder = upstreams::forwarder(&settings, &store);
        let (status_tx, statuses) = watch::channel(ServerStatuses::new());
        let (stop, stop_requests) = mpsc::channel(1);
        let update_task = UpdateTask {
            db: db.clone(),
            tables: networks.tables().clone(),
            local_state: endpoints.watch(),
            store: Arc::clone(&store),
            servers: Servers::new(
                &settings,
                &store,
                endpoints,
                forwarder.clone(),
                Worker::start().map_err(StartError::Worker)?,
                status_tx,
                sockets,
            ),
            hostname_changes: netnode_kernel::HostnameChanges::default(),
            hostnames: Hostnames(endpoints.sandboxes()),
            podman: podman::Watcher::default(),
            last: LastInputs::default(),
            kept: Arc::clone(&endpoints.host_access.kept),
            sandboxes: BTreeMap::new(),
            sync_tasks: BTreeMap::new(),
            stop_requests,
        };
        let handles = (Arc::clone(&settings), endpoints.watch());
        tasks::stateless("the systemd-resolved client", &handles, |(it, state)| {
            resolved::follow(it, state)
        });
        // Exit the daemon if this task panics, instead of restarting the task. It applies changes incrementally, so a
        // restarted task would miss the rest of the interrupted update.
        tasks::exit_on_panic("the DNS driver", update_task.run());
        let (sandboxes, local_state) = (endpoints.sandboxes(), endpoints.watch());
        Ok(Self { settings, store, forwarder, sandboxes, local_state, statuses, stop })
    }

    /// Generates the contents of a sandbox's `resolv.conf`.
    pub(crate) async fn resolv_conf(&self) -> Result<String, NoResolvConf> {
        let at = self.settings.listen.ok_or(NoResolvConf::Off)?;
        if at.port() != DEFAULT_DNS.port() {
            return Err(NoResolvConf::Port(at));
        }
        let host = spawn_blocking(upstreams::read_host_resolv_conf).await.map_err(|_| Stopped)?;
        self.store.set_search_domains(resolv_conf::search_domains(&host));
        Ok(resolv_conf::of_sandbox(&host, at.ip(), &self.settings.domain))
    }

    /// Returns the error that prevents a sandbox's server from running, if any.
    pub(crate) fn fault(&self, sandbox: &str) -> Option<String> {
        self.statuses.borrow().get(sandbox)?.clone().err()
    }

    /// Waits until the sandbox's server has started or failed, and the network is in sync.
    pub(crate) async fn wait_served(&self, sandbox: &str, network: NetworkId) {
        if self.settings.listen.is_some() {
            let (mut statuses, mut synced) = (self.statuses.clone(), self.store.synced());
            let known = async {
                // An error means that the node is stopping.
                let _ = statuses.wait_for(|statuses| statuses.contains_key(sandbox)).await;
                let _ = synced.wait_for(|synced| synced.contains(&network)).await;
            };
            // After the timeout, startup continues in the background.
            let _ = timeout(SERVER_TIMEOUT, known).await;
        }
    }

    /// Stops the servers but keeps their sockets open, so that queries are queued for the next netnode
    /// process.
    pub(crate) async fn hand_over(&self) {
        let (done, handed_over) = oneshot::channel();
        let handing_over = async {
            // An error means that the task and its servers have already stopped.
            if self.stop.send(done).await.is_ok() {
                let _ = handed_over.await;
            }
        };
        // The process exits even if the handover times out.
        let _ = timeout(SERVER_TIMEOUT, handing_over).await;
    }

    /// Returns all upstream resolvers, and the subset that failed recently and is still unresponsive.
    pub(crate) async fn dead_upstreams(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        (self.forwarder.upstreams(), self.forwarder.dead_upstreams().await)
    }

    /// Rereads the host's `resolv.conf`, so that a diagnosis doesn't name an outdated resolver.
    pub(crate) async fn reload_upstreams(&self) {
        let Self { settings, store, forwarder, .. } = self.clone();
        tasks::blocking(move || upstreams::reload(&settings, &store, &forwarder)).await;
    }

    /// The host's upstream resolvers.
    pub(crate) fn upstreams(&self) -> Vec<SocketAddr> {
        self.forwarder.upstreams()
    }

    /// The denied queries and resolved names of all sandboxes.
    pub(crate) fn lookups(&self) -> &Lookups {
        &self.store.lookups
    }

    /// The address of the resolver in each sandbox.
    pub(crate) fn listen(&self) -> Option<SocketAddr> {
        self.settings.listen
    }

    /// The DNS domain of container and service names.
    pub(crate) fn domain(&self) -> &str {
        &self.settings.domain
    }

    /// The query counters, summed over all sandboxes.
    pub(crate) fn stats(&self) -> Stats {
        self.forwarder.stats()
    }
}
