//! Docker's remote network and IPAM drivers, which let `docker run --network` attach containers to cluster
//! networks.
//!
//! `netnode_lifecycle` decides which networks and names should exist. This crate fetches its input, and applies the
//! result. Each module uses only the modules below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `containers` | Docker's requests and events for containers: their endpoints, names and policies |
//! | `networks` | subnets and addresses, and keeping Docker's and the cluster's networks in step |
//! | `services` | the services of containers, their backends and their published ports |
//! | `env`, `state`, `tables` | settings and clients, and the plugin's state on disk and in cluster tables |
//! | `inventory` | the inspected containers, for DNS, port publishing and `discovery` |
//! | `discovery` | the contents of the read-only Docker API that shows the containers of all hosts |
//! | `labels`, `health` | interpreting a container's labels and state |
//! | `engine`, `protocol`, `socket` | a client for the Docker Engine API, and the plugin's socket and request types |
//! | `shutdown` | finishing Docker's requests before the daemon stops |
//! | `keys`, `notes`, `error`, `panics` | the keys of endpoints, diagnostics, and handling failures |
//!
//! `Plugin` routes requests and events to these components. Each component owns its state and its lock, and borrows
//! `Env`. Components never call `Plugin` or each other.
//!
//! | Component | Responsibility | Lock |
//! | --- | --- | --- |
//! | `Registry` | pending subnets, and registering Docker's networks in the cluster | one allocation or registration at a time |
//! | `HandOvers` | the tasks that report an interface's sandbox after `Join` | its list of tasks |
//! | `HostsFiles` | correcting a container's own entry in `/etc/hosts` | its list of endpoints |
//! | `Policies` | applying a container's network policy before the container starts | the labels from Compose files |
//! | `Services` | finding and creating services | one choice of virtual addresses at a time |
//! | `Holders` | keeping a service with data on one host | one decision about this host's rows at a time |
//! | `Publisher` | publishing the ports from a label | one publication at a time |
//! | `Starting` | the weights of backends whose health check has not passed yet | its list of backends |
//! | `Unhealthy` | whether an unhealthy container is its service's only container | its list of containers |
//!
//! The plugin is a client of the control API and does not depend on the daemon's internals. netnode runs it
//! as a task for the whole life of the process, because Docker starts no containers while it waits for a
//! missing plugin.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

mod containers;
pub mod discovery;
mod engine;
mod env;
mod error;
mod health;
mod history;
mod inventory;
mod keys;
mod labels;
mod networks;
mod notes;
mod panics;
mod protocol;
mod services;
mod shutdown;
mod socket;
mod state;
mod tables;
#[cfg(test)]
mod tests;

use std::{
    convert::Infallible,
    future::ready,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use netnode_runtime::{state_dir::StateEntry, timers::until_ok};
use serde_json::{Value, json};
use tokio::sync::watch;

use containers::{access::Policies, hand_over::HandOvers, hosts_file::HostsFiles};
pub use containers::{
    events::FORGOTTEN_AFTER,
    failed_restarts::failed_restarts,
    lookup::{ContainerDetails, FoundContainer, find_container, running_containers},
    projects::{ServiceContainer, service_containers},
};
pub use engine::DnsSettings;
use env::Env;
use error::Result;
pub use inventory::{
    BindAnswer, BoundRange, DockerPort, Index, Inventory, Listing, LocalContainer, PortFacts,
    Resolution, Resolver,
};
pub use keys::KEY;
pub use labels::policy::{CheckIntent, CheckRules, ignored_network_labels};
pub use netnode_lifecycle::{
    cluster::{CLAIMS_TABLE, KEPT_TABLE},
    docker::PROVISIONAL_PREFIX,
};
pub use networks::{
    differences::{Difference, check_networks},
    gateway_bridge::{check_defaults, docker_setup, restrictive_defaults, used_networks},
    leave::{
        connected_containers, has_stored_networks, remove_networks, remove_networks_without_daemon,
        stored_override_files,
    },
};
use networks::{follow::follow_networks, ipam, registry::Registry, removal};
pub use notes::{Note, Notes};
use protocol::read;
pub use services::usage::{USAGE, Usages, listed_as};
use services::{
    catalog::Services, holders::Holders, publish::Publisher, starting::Starting,
    unhealthy::Unhealthy,
};
pub use shutdown::Shutdown;
use socket::PluginSocket;

/// The delay between attempts to bind the plugin socket.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The driver name to use if the socket path has no file name.
const DEFAULT_DRIVER: &str = "netnode";
/// The request for an endpoint's details, which follows `Join`.
const ENDPOINT_INFO: &str = "NetworkDriver.EndpointOperInfo";

/// The plugin's paths, timing and shared state.
#[derive(Clone, Debug)]
pub struct Config {
    /// The plugin's socket. Docker uses its file stem as the driver name.
    pub plugin: PathBuf,
    /// The socket of the engine's API.
    pub engine: PathBuf,
    /// netnode's control socket.
    pub node: PathBuf,
    /// The file for state that must survive a restart of netnode.
    pub state: PathBuf,
    /// The interval between two searches for endpoints and services that no container uses.
    pub cleanup_period: Duration,
    /// Receives the plugin's warnings and faults about containers.
    pub notes: Notes,
    /// Receives the names, networks and ports of local containers.
    pub inventory: Inventory,
    /// The socket of the read-only Docker API, which proxies mount to discover the containers of all hosts.
    pub api: PathBuf,
    /// Validates policy rules, whose syntax the daemon defines.
    pub check_rules: CheckRules,
    /// Finds the rules for which a new service is refused.
    pub check_intent: CheckIntent,
    /// Lets the daemon wait for Docker's open requests before it stops.
    pub shutdown: Shutdown,
}

impl Config {
    /// The plugin's name in Docker.
    fn driver(&self) -> String {
        let name = self.plugin.file_stem().map(|name| name.to_string_lossy().into_owned());
        name.unwrap_or_else(|| DEFAULT_DRIVER.to_owned())
    }
}

/// Runs the plugin's server and background tasks. Dropping the future removes the socket and ends all tasks.
///
/// # Panics
/// A panic in a permanent part of the plugin continues in the caller, which may call `run` again with a clone of
/// `config`. A panic in one request or in one container's sync is logged, and doesn't stop the plugin.
pub async fn run(config: Config) -> Infallible {
    // Reset the shared state, because an earlier call of `run` may have ended while it was connected to Docker.
    config.inventory.set_connected(false);
    config.notes.clear();
    let socket = bind_with_retry(&config.plugin).await;
    let plugin = Arc::new(Plugin::new(&config));
    plugin.env.state.record_upgrade(SystemTime::now());
    let descriptions = config.state.with_file_name(StateEntry::DockerContainers.name());
    config.inventory.load(&descriptions);
    // Cancel in-flight requests when `run` ends. Otherwise they could overwrite the state file after the plugin has
    // restarted.
    let (_running, ended) = watch::channel(());
    let shared = plugin.clone();
    let answer = move |method: String, body: Bytes| {
        let (plugin, mut ended) = (shared.clone(), ended.clone());
        async move {
            if method == "Plugin.Activate" {
                plugin.env.engine.record_activation();
            }
            if method == ENDPOINT_INFO
                && let Ok(protocol::EndpointRequest { endpoint_id }) = read(&body)
            {
                plugin.hosts_files.correct(&keys::endpoint_key(&endpoint_id)).await;
            }
            if let Some(answer) = static_response(&method) {
                return Ok(answer);
            }
            let _activity = plugin.env.shutdown.begin_activity();
            tokio::select! {
                biased;
                _ = ended.changed() => Err("netnode's plugin stopped; try again".to_owned()),
                answer = plugin.handle_request(&method, &body) => answer,
            }
        }
    };
    let serve = async {
        // Leave Docker waiting until the daemon has started. If a failed start ended the plugin in the middle of
        // Docker's handshake, Docker would be unable to use the driver until its own next restart.
        // A daemon that stops right after its start must wait for the requests in the backlog too.
        let _unserved = config.shutdown.closing();
        let _ = plugin.env.local_node().await;
        socket.serve(&config.shutdown, answer).await;
    };
    tokio::join!(
        serve,
        follow_networks(&plugin.env, &plugin.registry),
        plugin.clone().follow_containers(),
        networks::gateway_bridge::follow(&plugin.env),
        plugin.activity.publish(&plugin.env),
        containers::placed::follow_placements(&plugin.env),
        config.inventory.save_on_change(&descriptions)
    );
    std::future::pending().await
}

/// Rejects Docker's requests with the error `why`. Used when netnode cannot start, or is being uninstalled.
pub async fn refuse(plugin: &Path, why: &str) -> Infallible {
    let socket = bind_with_retry(plugin).await;
    let why = why.to_owned();
    let answer = move |method: String, _| ready(static_response(&method).ok_or(why.clone()));
    socket.serve(&Shutdown::default(), answer).await;
    std::future::pending().await
}

async fn bind_with_retry(path: &Path) -> PluginSocket {
    let warn = |error| tracing::warn!(path = %path.display(), %error, "failed to open the Docker plugin socket; choose another path with the `docker_plugin` setting");
    let bind = || async { PluginSocket::bind(path).await.map_err(warn) };
    until_ok(BIND_RETRY_DELAY, bind).await
}

/// Responses that need no state. These must not fail, because Docker caches them, including errors.
fn static_response(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        "NetworkDriver.GetCapabilities" => {
            json!({ "Scope": "local", "ConnectivityScope": "global" })
        }
        // Ask Docker to send the MAC address with each address request, so that the IPv4 and IPv6 requests of one
        // endpoint can be matched up.
        "IpamDriver.GetCapabilities" => json!({ "RequiresMACAddress": true }),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({ "LocalDefaultAddressSpace": "netnode", "GlobalDefaultAddressSpace": "netnode-global" })
        }
        ENDPOINT_INFO => json!({ "Value": {} }),
        // These calls need no action: Docker publishes ports itself, and node discovery applies only to swarm.
        "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// The components that request handlers and background tasks share.
struct Plugin {
    env: Arc<Env>,
    activity: services::activity::Activity,
    registry: Registry,
    hand_overs: HandOvers,
    hosts_files: HostsFiles,
    policies: Policies,
    services: Services,
    holders: Holders,
    publisher: Publisher,
    starting: Starting,
    unhealthy: Unhealthy,
}

impl Plugin {
    fn new(config: &Config) -> Self {
        Self {
            env: Arc::new(Env::new(config.clone())),
            activity: services::activity::Activity::default(),
            registry: Registry::default(),
            hand_overs: HandOvers::default(),
            hosts_files: HostsFiles::default(),
            policies: Policies::default(),
            services: Services::default(),
            holders: Holders::new(),
            publisher: Publisher::default(),
            starting: Starting::default(),
            unhealthy: Unhealthy::default(),
        }
    }

    async fn handle_request(&self, method: &str, body: &[u8]) -> Result<Value, String> {
        tracing::debug!(method, body = %String::from_utf8_lossy(body), "received a request from Docker");
        self.dispatch(method, body).await.map_err(|error| {
            tracing::warn!(method, %error, "rejected a request from Docker");
            error.to_string()
        })
    }

    async fn dispatch(&self, method: &str, body: &[u8]) -> Result<Value> {
        let (env, registry) = (&self.env, &self.registry);
        env.local_node().await?;
        match method {
            "NetworkDriver.CreateNetwork" => registry.create(env, read(body)?).await?,
            "NetworkDriver.DeleteNetwork" => {
                let protocol::DeleteNetwork { network_id } = read(body)?;
                removal::delete_network(env, &network_id).await?;
            }
            "NetworkDriver.CreateEndpoint" => {
                let request: protocol::CreateEndpoint = read(body)?;
                let created = self.create_endpoint(&request).await;
                return ipam::finish_endpoint(env, &request, created).await;
            }
            "NetworkDriver.Join" => return self.join(read(body)?).await,
            "NetworkDriver.Leave" => self.leave(&read(body)?).await?,
            "NetworkDriver.DeleteEndpoint" => self.delete_endpoint(&read(body)?).await?,
            "IpamDriver.RequestPool" => return registry.pools.request_pool(env, read(body)?).await,
            "IpamDriver.ReleasePool" => {
                let protocol::ReleasePool { pool_id } = read(body)?;
                registry.pools.release_pool(env, &pool_id).await;
            }
            "IpamDriver.RequestAddress" => {
                let address = ipam::request_address(env, registry, &read(body)?).await?;
                return Ok(json!({ "Address": address }));
            }
            "IpamDriver.ReleaseAddress" => ipam::release_address(env, &read(body)?).await?,
            _ => return Err(format!("the netnode plugin does not support {method}").into()),
        }
        Ok(json!({}))
    }
}
