//! Docker's remote network and IPAM drivers, as a client of netnode's control API: plain `docker run --network` puts
//! containers on networks of the cluster.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `protocol` | requests of the engine, and what it expects |
//! | `socket` | the plugin's socket |
//! | `engine` | a client of the engine's API |
//! | `state` | the file with what the engine tells only once |
//! | `driver` | networks and endpoints: the network driver |
//! | `ipam` | subnets and addresses: the IPAM driver |
//! | `differences` | networks of the engine that are not what it says |
//! | `networks` | what a network of the engine is in the cluster: decides only |
//! | `follow` | the same networks on every engine |
//! | `plan` | which networks an engine lacks or has for nothing: decides only |
//! | `events` | what the engine tells of its containers; endpoints without a container |
//! | `looks` | which container to look at, and when: decides only |
//! | `containers` | names and health of containers |
//! | `inventory` | the containers of the engine, shared with netnode's resolver and its published ports |
//! | `starting` | the weights of containers that are not healthy yet |
//! | `deploy_labels` | labels that Compose does not pass on |
//! | `vips` | virtual addresses that containers are unlikely to ask for |
//! | `volumes` | which mounts hold data |
//! | `backends` | containers as backends, on each of their networks |
//! | `services` | the services that they serve |
//! | `publish` | the ports of these services |
//! | `review` | services compared with all containers of the engine |
//! | `usage` | which engine has containers of which service: decides only |
//! | `names` | what a container is called and serves: decides only |
//! | `ports` | the label with its ports: decides only |
//! | `health` | whether it gets new connections: decides only |
//! | `notes` | what containers asked for and don't have |
//! | `tables` | the plugin's rows in the cluster |
//!
//! It knows nothing of the daemon's insides: netnode runs it as a task of its own, from its first moment to its last. An
//! engine that finds no plugin waits for it, and starts no container meanwhile.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

mod backends;
mod containers;
mod deploy_labels;
mod differences;
mod driver;
mod engine;
mod events;
mod follow;
mod health;
mod inventory;
mod ipam;
mod looks;
mod lookup;
mod names;
mod networks;
mod notes;
mod plan;
mod ports;
mod protocol;
mod publish;
mod review;
mod services;
mod socket;
mod starting;
mod state;
mod tables;
mod usage;
mod vips;
mod volumes;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use netnode_api::{client::Client, client::ClientError};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, OnceCell},
    task::AbortHandle,
    time::sleep,
};

pub use differences::{Difference, differences};
pub use driver::KEY;
use engine::{Engine, EngineError};
pub use events::FORGOTTEN_AFTER;
pub use inventory::{DockerPort, Index, Inventory, Resolution, Resolver};
pub use lookup::{FoundContainer, find_container, publishing_containers};
pub use notes::{Note, Notes};
use protocol::{failed, read};
use socket::PluginSocket;
use state::State;
pub use usage::{USAGE, Usages, listed_as};

/// Pause before the socket is tried again.
const BIND_RETRY: Duration = Duration::from_secs(10);
/// The file with the inventory, beside the state.
const DESCRIPTIONS: &str = "docker-containers.json";
/// What the engine calls a plugin whose socket has no name.
const DEFAULT_DRIVER: &str = "netnode";

/// Where everything is.
#[derive(Clone, Debug)]
pub struct Config {
    /// The plugin's socket. Its name without the ending is what Docker calls the driver.
    pub plugin: PathBuf,
    /// The socket of the engine's API.
    pub engine: PathBuf,
    /// netnode's control socket.
    pub node: PathBuf,
    /// The file for what has to outlive netnode.
    pub state: PathBuf,
    /// The interval between two searches for endpoints and services that no container uses.
    pub cleanup_period: Duration,
    /// Where the plugin notes what containers don't get.
    pub notes: Notes,
    /// Where the plugin describes the containers of the engine.
    pub inventory: Inventory,
}

impl Config {
    /// The plugin's name in Docker.
    fn driver(&self) -> String {
        let name = self.plugin.file_stem().map(|name| name.to_string_lossy().into_owned());
        name.unwrap_or_else(|| DEFAULT_DRIVER.to_owned())
    }
}

/// Serves the plugin's socket for ever.
pub async fn run(config: Config) -> Infallible {
    let socket = bound(&config.plugin).await;
    let plugin = Arc::new(Plugin::new(&config));
    let descriptions = config.state.with_file_name(DESCRIPTIONS);
    config.inventory.load(&descriptions);
    let called = plugin.clone();
    let answer = move |method: String, body: Bytes| {
        let plugin = called.clone();
        async move { plugin.answer(&method, &body).await }
    };
    tokio::join!(
        socket.serve(answer),
        plugin.clone().follow_networks(),
        plugin.follow_containers(),
        config.inventory.keep_saved(&descriptions)
    );
    std::future::pending().await
}

/// Answers every request with an error, for ever: netnode can't start.
pub async fn refuse(plugin: &Path, why: &str) -> Infallible {
    let socket = bound(plugin).await;
    let why: Arc<str> = why.into();
    let answer = move |method: String, _: Bytes| {
        let why = why.clone();
        async move { fixed(&method).unwrap_or_else(|| failed(&method, &why)) }
    };
    socket.serve(answer).await;
    std::future::pending().await
}

async fn bound(path: &Path) -> PluginSocket {
    loop {
        match PluginSocket::bind(path).await {
            Ok(socket) => return socket,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to open the Docker plugin socket; choose another path with the `docker_plugin` setting");
                sleep(BIND_RETRY).await;
            }
        }
    }
}

/// Answers that depend on nothing. The engine asks for them once and keeps them, errors included.
fn fixed(method: &str) -> Option<Value> {
    Some(match method {
        "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "IpamDriver"] }),
        "NetworkDriver.GetCapabilities" => {
            json!({ "Scope": "local", "ConnectivityScope": "global" })
        }
        // With the hardware address, the requests for an endpoint's addresses belong together.
        "IpamDriver.GetCapabilities" => json!({ "RequiresMACAddress": true }),
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({ "LocalDefaultAddressSpace": "netnode", "GlobalDefaultAddressSpace": "netnode-global" })
        }
        "NetworkDriver.EndpointOperInfo" => json!({ "Value": {} }),
        // Ports are published by the engine itself. The others come from a swarm.
        "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => json!({}),
        _ => return None,
    })
}

/// Why a request can't be carried out.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error("{}", with_hint(.0))]
    Node(#[from] ClientError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("netnode failed to save the state of its Docker plugin: {0}")]
    State(#[from] io::Error),
    /// A service on a further network would take all requests from their containers.
    #[error("some hosts still run an older release of netnode")]
    EarlierHosts,
    #[error("{0}")]
    Told(String),
}

impl From<String> for CallError {
    fn from(told: String) -> Self {
        Self::Told(told)
    }
}

fn with_hint(error: &ClientError) -> String {
    match error.hint() {
        Some(hint) => format!("{error} ({hint})"),
        None => error.to_string(),
    }
}

/// All that the calls of the engine and the tasks beside them share.
struct Plugin {
    /// What Docker calls this plugin.
    driver: String,
    node: Client,
    engine: Engine,
    state: State,
    /// The node beside the engine, once that has told who it is.
    own: OnceCell<follow::Who>,
    /// Subnets that networks are about to have.
    pools: Mutex<BTreeMap<String, ipam::Asked>>,
    /// Interfaces on their way into a sandbox, by the key of their endpoint.
    joining: Mutex<BTreeMap<String, AbortHandle>>,
    /// Held while a network of the engine gets its subnet, or its network of the cluster.
    settling: tokio::sync::Mutex<()>,
    /// Held while ports of a service are published.
    publishing: tokio::sync::Mutex<()>,
    /// Held while a service is created with chosen virtual addresses.
    choosing_vips: tokio::sync::Mutex<()>,
    /// The engine is being asked for a network that the cluster has already.
    is_following: AtomicBool,
    /// Networks of the engine or of the cluster may have changed.
    changed: Notify,
    /// Containers with services may have changed.
    containers_changed: Notify,
    cleanup_period: Duration,
    notes: Notes,
    inventory: Inventory,
    starting: starting::Starting,
    deploy_labels: deploy_labels::DeployLabels,
}

impl Plugin {
    fn new(config: &Config) -> Self {
        Self {
            driver: config.driver(),
            node: Client::new(&config.node),
            engine: Engine::new(&config.engine),
            state: State::load(&config.state),
            own: OnceCell::new(),
            pools: Mutex::default(),
            joining: Mutex::default(),
            settling: tokio::sync::Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
            choosing_vips: tokio::sync::Mutex::default(),
            is_following: AtomicBool::new(false),
            changed: Notify::new(),
            containers_changed: Notify::new(),
            cleanup_period: config.cleanup_period,
            notes: config.notes.clone(),
            inventory: config.inventory.clone(),
            starting: starting::Starting::default(),
            deploy_labels: deploy_labels::DeployLabels::default(),
        }
    }

    async fn answer(self: Arc<Self>, method: &str, body: &[u8]) -> Value {
        if let Some(answer) = fixed(method) {
            return answer;
        }
        tracing::debug!(method, body = %String::from_utf8_lossy(body), "received a request from Docker");
        match self.carry_out(method, body).await {
            Ok(answer) => answer,
            Err(error) => {
                tracing::warn!(method, %error, "rejected a request from Docker");
                failed(method, &error.to_string())
            }
        }
    }

    async fn carry_out(self: Arc<Self>, method: &str, body: &[u8]) -> Result<Value, CallError> {
        self.own().await?;
        match method {
            "NetworkDriver.CreateNetwork" => self.create_network(read(body)?).await?,
            "NetworkDriver.DeleteNetwork" => {
                let protocol::DeleteNetwork { network_id } = read(body)?;
                self.delete_network(&network_id).await?;
            }
            "NetworkDriver.CreateEndpoint" => {
                let interface = self.create_endpoint(&read(body)?).await?;
                return Ok(json!({ "Interface": interface }));
            }
            "NetworkDriver.Join" => return self.join(read(body)?).await,
            "NetworkDriver.Leave" => {
                let protocol::OfEndpoint { endpoint_id } = read(body)?;
                self.leave(&endpoint_id).await?;
            }
            "NetworkDriver.DeleteEndpoint" => {
                let protocol::OfEndpoint { endpoint_id } = read(body)?;
                self.delete_endpoint(&endpoint_id).await?;
            }
            "IpamDriver.RequestPool" => return self.request_pool(read(body)?).await,
            "IpamDriver.ReleasePool" => {
                let protocol::ReleasePool { pool_id } = read(body)?;
                self.give_up_pool(&pool_id).await;
            }
            "IpamDriver.RequestAddress" => {
                return Ok(json!({ "Address": self.request_address(&read(body)?).await? }));
            }
            "IpamDriver.ReleaseAddress" => self.release_address(&read(body)?).await?,
            _ => return Err(format!("the netnode plugin does not support {method}").into()),
        }
        Ok(json!({}))
    }
}
