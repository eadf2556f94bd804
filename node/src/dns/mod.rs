//! The DNS driver: what each sandbox of this host asks for is answered inside of it, by the rows of now.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `docker` | lookups of Docker's containers, which may be on Docker's own networks too |
//! | `follow` | the task that takes rows, networks and sandboxes as they change |
//! | `hostnames` | the host names of sandboxes |
//! | `left` | sockets that stay open over a restart |
//! | `listed` | the names of all networks, and what one sandbox sees of them |
//! | `query` | what a sandbox would be told, and why |
//! | `served` | the sandboxes that are answered: their sockets, and why one is not |
//! | `upstreams` | who is asked for what is not ours |
//! | `worker` | the thread that answers them |
//!
//! [`netnode_plan::host::dns`] resolves names; `netnode_dns` parses and builds packets.

mod docker;
mod follow;
mod hostnames;
mod left;
mod listed;
mod query;
mod served;
mod upstreams;
mod worker;

use std::{collections::BTreeMap, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use netdb::{NetDb, Stopped};
use netnode_dns::{Forwarder, Stats, resolv_conf};
use netnode_docker::Inventory;
use netnode_plan::records::NetworkId;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task,
    time::timeout,
};

use crate::{
    endpoints::Endpoints,
    networks::Networks,
    settings::{self, DEFAULT_DNS, Switch},
};
use follow::{Follower, LastInputs};
use hostnames::Hostnames;
use listed::Listed;
pub(crate) use query::{Explained, SeenNetwork};
use served::Served;
use worker::Worker;

/// How long an attach waits until its sandbox is answered.
const PATIENCE: Duration = Duration::from_secs(2);

/// How names are answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// Where, inside each sandbox; nowhere if not said.
    pub(crate) listen: Option<SocketAddr>,
    /// Whether what a sandbox asks of its networks' gateways comes there, too.
    pub(crate) at_gateways: bool,
    /// What our names end with where they are written out.
    pub(crate) domain: String,
    /// For how long an answer of ours may be kept, in seconds.
    pub(crate) ttl_s: u32,
    /// Who is asked for what is not ours; those of the host if nobody is named.
    pub(crate) upstreams: Vec<SocketAddr>,
    /// By what the next netnode finds the sockets that this one leaves open.
    pub(crate) left: PathBuf,
}

impl From<&settings::Settings> for Settings {
    fn from(settings: &settings::Settings) -> Self {
        Self {
            listen: settings.dns_listen.map(|address| address.0),
            at_gateways: settings.dns_gateways == Switch::On,
            domain: settings.dns_domain.0.clone(),
            ttl_s: u32::try_from(settings.dns_ttl.as_secs()).unwrap_or(u32::MAX),
            upstreams: settings.dns_resolvers.0.clone(),
            left: settings.state_dir.join("sockets"),
        }
    }
}

/// Why names can't be answered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("failed to create a worker thread: {0}")]
    Worker(#[from] io::Error),
}

/// Why there is no `resolv.conf` that would lead to the names.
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

/// How each sandbox is answered, by the path to its namespace: `Err` says why it is not.
type ServerStatuses = BTreeMap<String, Result<(), String>>;

/// The names of this host's sandboxes. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Dns {
    settings: Arc<Settings>,
    listed: Arc<Listed>,
    forwarder: Forwarder,
    statuses: watch::Receiver<ServerStatuses>,
    stop: mpsc::Sender<oneshot::Sender<()>>,
}

impl Dns {
    /// Answers from now on, until the node ends.
    pub(crate) fn start(
        db: &NetDb,
        networks: &Networks,
        endpoints: &Endpoints,
        settings: &settings::Settings,
        inventory: Inventory,
    ) -> Result<Self, StartError> {
        let settings = Arc::new(Settings::from(settings));
        let listed = Arc::new(Listed::new(inventory));
        let forwarder = upstreams::forwarder(&settings, &listed);
        let (tell, statuses) = watch::channel(ServerStatuses::new());
        let (stop, stopping) = mpsc::channel(1);
        let follower = Follower {
            db: db.clone(),
            tables: networks.tables().clone(),
            here: endpoints.watch(),
            listed: Arc::clone(&listed),
            served: Served::new(
                &settings,
                &listed,
                endpoints.sandboxes(),
                forwarder.clone(),
                Worker::start()?,
                tell,
            ),
            hostnames: Hostnames(endpoints.sandboxes()),
            last: LastInputs::default(),
            sandboxes: BTreeMap::new(),
            syncing: BTreeMap::new(),
            stopping,
        };
        tokio::spawn(follower.run());
        Ok(Self { settings, listed, forwarder, statuses, stop })
    }

    /// What a sandbox's `resolv.conf` has to say.
    pub(crate) async fn resolv_conf(&self) -> Result<String, NoResolvConf> {
        let at = self.settings.listen.ok_or(NoResolvConf::Off)?;
        if at.port() != DEFAULT_DNS.port() {
            return Err(NoResolvConf::Port(at));
        }
        let host = task::spawn_blocking(upstreams::text_of_host).await.map_err(|_| Stopped)?;
        self.listed.set_searched(resolv_conf::search_domains(&host));
        Ok(resolv_conf::of_sandbox(&host, at.ip(), &self.settings.domain))
    }

    /// Why the names of a sandbox are not answered, if so.
    pub(crate) fn fault(&self, sandbox: &str) -> Option<String> {
        self.statuses.borrow().get(sandbox)?.clone().err()
    }

    /// Waits until a sandbox is answered with the names of a network, or it is known why it is not.
    pub(crate) async fn wait_served(&self, sandbox: &str, network: NetworkId) {
        if self.settings.listen.is_some() {
            let (mut statuses, mut synced) = (self.statuses.clone(), self.listed.synced());
            let known = async {
                // An error means that the node is stopping.
                let _ = statuses.wait_for(|statuses| statuses.contains_key(sandbox)).await;
                let _ = synced.wait_for(|synced| synced.contains(&network)).await;
            };
            // Beyond that it is under way.
            let _ = timeout(PATIENCE, known).await;
        }
    }

    /// Answers no more, and leaves the sockets open: questions wait there for the netnode that comes next.
    pub(crate) async fn hand_over(&self) {
        let (done, handed_over) = oneshot::channel();
        let handing_over = async {
            // An error means that the task has ended, and with it all that it served.
            if self.stop.send(done).await.is_ok() {
                let _ = handed_over.await;
            }
        };
        // This process ends in any case.
        let _ = timeout(PATIENCE, handing_over).await;
    }

    /// All upstream resolvers, and those that have failed containers recently and still don't answer.
    pub(crate) async fn dead_upstreams(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        (self.forwarder.upstreams(), self.forwarder.dead_upstreams().await)
    }

    /// The address of the resolver in each sandbox.
    pub(crate) fn listen(&self) -> Option<SocketAddr> {
        self.settings.listen
    }

    /// The domain of the cluster's names.
    pub(crate) fn domain(&self) -> &str {
        &self.settings.domain
    }

    /// What was counted.
    pub(crate) fn stats(&self) -> Stats {
        self.forwarder.stats()
    }
}
