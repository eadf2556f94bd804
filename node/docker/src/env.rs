//! The settings, clients and state that all components of the plugin share.

use std::{collections::BTreeSet, path::PathBuf, sync::Mutex, time::Duration};

use netnode_api::client::{Client, ClientError};
use netnode_lifecycle::ids::HostId;
use netnode_runtime::timers::Retry;
use tokio::sync::{Notify, OnceCell};

use crate::{
    CheckIntent, CheckRules, Config, Inventory, Notes, Shutdown, engine::Engine, error::Result,
    state::State,
};

/// The time allowed for netnode to open its control socket. Docker itself times out after 30 s.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The plugin's settings, clients and outputs.
pub(crate) struct Env {
    /// The plugin's driver name in Docker.
    pub(crate) driver: String,
    pub(crate) cleanup_period: Duration,
    pub(crate) check_rules: CheckRules,
    pub(crate) check_intent: CheckIntent,
    pub(crate) node: Client,
    pub(crate) engine: Engine,
    pub(crate) state: State,
    pub(crate) notes: Notes,
    pub(crate) inventory: Inventory,
    pub(crate) shutdown: Shutdown,
    /// The socket of the read-only Docker API.
    pub(crate) api: PathBuf,
    /// Notified when Docker's or the cluster's networks may have changed.
    pub(crate) networks_changed: Notify,
    /// Notified when the containers of a service may have changed.
    pub(crate) containers_changed: Notify,
    /// The keys of the endpoints that got an IPv6 default route while their containers' other networks were unknown.
    pub(crate) unconfirmed_routes: Mutex<BTreeSet<String>>,
    /// Held while `docker_gwbridge` is being created.
    pub(crate) creating_gateway: tokio::sync::Mutex<()>,
    /// The local node's identity, fetched on first use.
    identity: OnceCell<NodeIdentity>,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeIdentity {
    pub(crate) id: HostId,
    pub(crate) name: String,
}

impl Env {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            driver: config.driver(),
            cleanup_period: config.cleanup_period,
            check_rules: config.check_rules,
            check_intent: config.check_intent,
            node: Client::new(config.node),
            engine: Engine::new(&config.engine),
            state: State::load(&config.state),
            notes: config.notes,
            inventory: config.inventory,
            shutdown: config.shutdown,
            api: config.api,
            networks_changed: Notify::new(),
            containers_changed: Notify::new(),
            unconfirmed_routes: Mutex::default(),
            creating_gateway: tokio::sync::Mutex::default(),
            identity: OnceCell::new(),
        }
    }

    /// Returns the local node's identity, waiting for the daemon if necessary. The plugin starts before the
    /// daemon, and failing a request would make Docker abandon the container's start.
    pub(crate) async fn local_node(&self) -> Result<&NodeIdentity> {
        let ask = async || {
            let retry = Retry::every(STARTUP_RETRY_DELAY).within(STARTUP_TIMEOUT);
            let is_starting = |error: &ClientError| {
                matches!(error, ClientError::Unreachable { .. } | ClientError::Broken(_))
            };
            let status = retry.run(|| self.node.status(), is_starting).await;
            status.map(|status| NodeIdentity { id: status.node.as_str().into(), name: status.name })
        };
        Ok(self.identity.get_or_try_init(ask).await?)
    }
}
