//! Starts a node: loads its state directory, binds the sockets and spawns the driver task.
//!
//! A failed start leaves nothing running or locked.

use std::{net::SocketAddr, panic::AssertUnwindSafe};

use netdb_core::node::{DiskOp, Node, Output, Setup, StartError, stored_peers};
use netdb_gossip::{BindError, Inbox, Incoming, Limits, Transport};
use netdb_gossip_core::authority::Authority;
use netdb_gossip_core::identity::{ClusterId, Identity};
use rand::CryptoRng;
use tokio::{
    runtime::Handle,
    sync::{broadcast, mpsc, watch},
    task::JoinHandle,
    time::timeout_at,
};

use crate::{
    address::{AddressMonitor, initial_address, ipv6_wildcard},
    clock::Clock,
    config::{Config, ConfigError},
    db::{NetDb, Shared},
    delay::Delays,
    disk::{Disk, TransactionOutcome},
    driver::{COMMAND_QUEUE_CAPACITY, Driver, DriverParts, ReplicaState},
    entropy,
    events::EVENT_QUEUE_CAPACITY,
    identity_file, predecessor,
    state_dir::{StateDir, StateDirError, StateLock, check_file},
    storage::{Batch, Contents, Storage, StorageError},
};

/// Why the node was not started. Nothing runs, and nothing on disk was changed except for a lock file.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The state directory contains no node, or one that has left its cluster.
    #[error(
        "{0} does not belong to a cluster yet; create a cluster with `init`, or join one with `join`"
    )]
    NotAMember(String),
    /// The state directory can't be used, or another node uses it.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// The database file can't be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The stored state is inconsistent.
    #[error("{path}: {error}")]
    Start {
        /// The path of the affected file.
        path: String,
        /// The inconsistency that the core found.
        error: StartError,
    },
    /// The sockets can't be opened.
    #[error(transparent)]
    Bind(#[from] BindError),
}

/// A node's network, clock, randomness and event delays. They are passed in, so that no global state can affect a real
/// node.
pub(crate) struct Platform {
    pub(crate) transport: Transport,
    pub(crate) inbox: Inbox,
    pub(crate) clock: Clock,
    pub(crate) entropy: Box<dyn CryptoRng + Send + Sync>,
    pub(crate) delays: Delays,
}

/// The contents of a state directory, and the lock on that directory.
pub(crate) struct State {
    lock: Option<StateLock>,
    identity: Identity,
    storage: Storage,
    contents: Contents,
    authority: Option<Authority>,
    /// Whether the node starts on standby.
    pub(crate) is_held: bool,
}

impl State {
    /// The initial state of a node without a state directory.
    pub(crate) fn in_memory(identity: Identity, cluster: ClusterId, ops: Vec<DiskOp>) -> Self {
        let batch: Batch = ops.into_iter().map(|op| (op.key, op.value)).collect();
        let pairs = batch.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        let contents = Contents { cluster, pairs };
        let storage = Storage::discarding();
        Self { lock: None, identity, storage, contents, authority: None, is_held: false }
    }

    /// The state of a simulated node, and the file that receives its changes.
    #[cfg(feature = "testing")]
    pub(crate) fn simulated(
        identity: Identity,
        cluster: ClusterId,
        ops: Vec<DiskOp>,
    ) -> (Self, crate::storage::SimulatedFile) {
        let (storage, file) = Storage::simulated(&ops);
        (Self { storage, ..Self::in_memory(identity, cluster, ops) }, file)
    }

    pub(crate) fn with_authority(self, authority: Authority) -> Self {
        Self { authority: Some(authority), ..self }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.contents.cluster
    }
}

impl NetDb {
    /// Starts the node from its state directory. Must be called within a tokio runtime, on which the
    /// node then runs.
    pub async fn open(config: Config) -> Result<Self, OpenError> {
        config.validate()?;
        let state = load_state(&config.state_dir).await?;
        Self::start(config, state, None, Vec::new()).await
    }

    /// Starts the node from `state`. The routes to `peers` and to the stored peers determine its address.
    pub(crate) async fn start(
        config: Config,
        state: State,
        replica: Option<ReplicaState>,
        peers: Vec<SocketAddr>,
    ) -> Result<Self, OpenError> {
        let (transport, inbox) = bind(config.listen, &state.identity, state.cluster()).await?;
        let entropy = Box::new(entropy::system());
        let platform = Platform {
            transport,
            inbox,
            clock: Clock::start(),
            entropy,
            delays: Delays::default(),
        };
        let (db, _) = Box::pin(Self::start_on(platform, config, state, replica, peers)).await?;
        predecessor::register(&db);
        Ok(db)
    }

    /// Like [`NetDb::start`], on a real or simulated platform. Also returns the node's task.
    pub(crate) async fn start_on(
        platform: Platform,
        config: Config,
        state: State,
        mut replica: Option<ReplicaState>,
        peers: Vec<SocketAddr>,
    ) -> Result<(Self, JoinHandle<()>), OpenError> {
        let name = config.node_name()?;
        let state_dir = config.state_dir.clone();
        let State { lock, identity, storage, contents, authority, is_held } = state;
        let Platform { transport, mut inbox, clock, mut entropy, delays } = platform;
        let members = stored_peers(&contents.pairs);
        let (addr, address_monitor) =
            choose_address(&config, &transport, replica.as_mut(), peers, &members);
        let setup = Setup {
            config: config.settings,
            identity: identity.clone(),
            name: name.clone(),
            addr,
            seed: entropy.next_u64(),
            entropy,
            disk: contents.pairs,
        };
        let started =
            start_core(setup, storage, authority.clone(), is_held, &state_dir, clock).await;
        if started.is_err() {
            // Shut the transport down explicitly. If it were only dropped, its sockets would close in the background,
            // and an immediate retry could find the port still in use.
            transport.shutdown().await;
        }
        let (mut node, mut disk) = started?;
        look_for_duplicate(&mut node, &mut disk, (&transport, &mut inbox), clock).await;
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (ended_sender, ended) = watch::channel(());
        let shared = Shared {
            commands,
            ended,
            runtime: AssertUnwindSafe(Handle::current()),
            id: identity.node_id(),
            identity,
            name,
            cluster: contents.cluster,
            listen: transport.local_addr(),
            state_dir,
            writers: 0.into(),
        };
        let parts = DriverParts {
            node: *node,
            transport,
            inbox,
            disk,
            clock,
            commands: receiver,
            events: broadcast::Sender::new(EVENT_QUEUE_CAPACITY),
            delays,
            lock,
            address_monitor,
            authority,
            replica,
        };
        let task = tokio::spawn(async move {
            Box::pin(Driver::new(parts).run()).await;
            drop(ended_sender);
        });
        Ok((Self::new(shared), task))
    }
}

/// Checks that the sockets can be opened before the node joins. Without this check, each failed start would leave the
/// cluster with an admitted member that never runs.
///
/// The sockets are closed again. If they stayed open without being served, two nodes that join through each other would
/// both wait for a response.
pub(crate) async fn check_listen_address(
    listen: SocketAddr,
    identity: Identity,
    cluster: ClusterId,
) -> Result<(), OpenError> {
    let (transport, _) = bind(listen, &identity, cluster).await?;
    transport.shutdown().await;
    Ok(())
}

/// Opens the sockets. If a stopping node of this process still has the port, waits for that node first.
async fn bind(
    listen: SocketAddr,
    identity: &Identity,
    cluster: ClusterId,
) -> Result<(Transport, Inbox), BindError> {
    let attempt = || {
        let (identity, limits) = (identity.clone(), Limits::default());
        Transport::bind(netdb_gossip::Config { listen, identity, cluster, limits })
    };
    match attempt() {
        Err(BindError::InUse { .. }) => predecessor::wait_for_port(listen).await,
        result => return result,
    }
    attempt()
}

/// Locks and reads the state. If a stopping node of this process still has the lock, waits for that node first.
pub(crate) async fn load_state(state_dir: &std::path::Path) -> Result<State, OpenError> {
    match try_load_state(state_dir).await {
        Err(OpenError::StateDir(StateDirError::Locked { .. })) => {}
        result => return result,
    }
    predecessor::wait_for_directory(state_dir).await;
    try_load_state(state_dir).await
}

/// Runs [`read_state`] on a blocking thread. redb panics on some kinds of corruption, which is reported as damage.
async fn try_load_state(state_dir: &std::path::Path) -> Result<State, OpenError> {
    let (path, store) = (state_dir.to_owned(), state_dir.join("netdb.redb"));
    tokio::task::spawn_blocking(move || read_state(&path)).await.unwrap_or_else(|error| {
        Err(StorageError::Damaged { path: store, detail: error.to_string() }.into())
    })
}

fn read_state(path: &std::path::Path) -> Result<State, OpenError> {
    let shown = || path.display().to_string();
    let Some(dir) = StateDir::find(path)? else { return Err(OpenError::NotAMember(shown())) };
    let lock = dir.lock()?;
    let identity = identity_file::load(&dir)?;
    let store = dir.store();
    if !dir.has_store()? {
        // A directory with keys but no database is left by an interrupted join, and belongs to no cluster.
        return Err(OpenError::NotAMember(shown()));
    }
    let identity =
        identity.ok_or_else(|| StateDirError::IdentityMissing { path: dir.identity() })?;
    check_file(&store)?;
    let (storage, contents) = Storage::open(&store)?;
    // A damaged authority key doesn't prevent startup. The error is reported when the key is used.
    let authority = crate::authority::load(&dir, contents.cluster).ok().flatten();
    Ok(State { lock: Some(lock), identity, storage, contents, authority, is_held: false })
}

/// Returns the address to advertise first, and the monitor that updates it unless it is configured.
fn choose_address(
    config: &Config,
    transport: &Transport,
    replica: Option<&mut ReplicaState>,
    mut peers: Vec<SocketAddr>,
    members: &[SocketAddr],
) -> (SocketAddr, Option<AddressMonitor>) {
    peers.extend(members);
    let version = replica.and_then(|replica| replica.ip_version.as_mut());
    let ipv6 = version.and_then(|version| version.choose(transport, config.advertise, members));
    let (local, peers) = match ipv6 {
        Some(peer) => (ipv6_wildcard(transport.local_addr()), vec![peer]),
        None => (transport.local_addr(), peers),
    };
    (initial_address(config, local, &peers), AddressMonitor::new(config, local))
}

/// Starts the core and stores its new generation.
async fn start_core(
    setup: Setup,
    storage: Storage,
    authority: Option<Authority>,
    is_held: bool,
    state_dir: &std::path::Path,
    clock: Clock,
) -> Result<(Box<Node>, Disk), OpenError> {
    let path = storage.path().display().to_string();
    let mut node = Node::start(setup, clock.now()).map_err(|error| match error {
        StartError::NotAMember => OpenError::NotAMember(state_dir.display().to_string()),
        error @ StartError::Damaged { .. } => OpenError::Start { path, error },
    })?;
    if is_held {
        node.hold();
    }
    node.hold_authority(clock.now(), authority);
    let mut disk = Disk::new(storage);
    commit_generation(&mut node, &mut disk, clock).await?;
    Ok((Box::new(node), disk))
}

/// Stores the node's new generation number, which increases at every start, on disk. The node sends nothing until this
/// commit is durable, and can't run without it.
async fn commit_generation(
    node: &mut Node,
    disk: &mut Disk,
    clock: Clock,
) -> Result<(), OpenError> {
    while let Some(output) = node.poll_output(clock.now()) {
        // Ignoring other outputs is safe, because the core produces none until the generation is on disk.
        if let Output::Commit { id, ops } = output {
            disk.push(id, ops);
        }
    }
    while !disk.is_idle() {
        match disk.next_outcome().await {
            TransactionOutcome::Failed(error) => return Err(error.into()),
            TransactionOutcome::Durable(ids) => {
                (ids.first..=ids.last).for_each(|id| node.handle_committed(clock.now(), id));
            }
        }
    }
    Ok(())
}

/// If the node last ran at a different address, checks whether a copy of it is still running there.
async fn look_for_duplicate(
    node: &mut Node,
    disk: &mut Disk,
    (transport, inbox): (&Transport, &mut Inbox),
    clock: Clock,
) {
    while node.is_looking() {
        // Stop draining the core's outputs as soon as the search for a running clone of this node ends. The driver task
        // handles all later outputs.
        while node.is_looking()
            && let Some(output) = node.poll_output(clock.now())
        {
            match output {
                Output::Packet { to, bytes } => transport.send_packet(to, &bytes),
                Output::Commit { id, ops } => disk.push(id, ops),
                _ => {}
            }
        }
        let due = node.poll_timeout().unwrap_or_default();
        match timeout_at(clock.instant(due), inbox.recv()).await {
            Ok(Some(Incoming::Packet { from, mut bytes })) => {
                node.handle_packet(clock.now(), from, &mut bytes);
            }
            // Ignore everything except packets while searching for a running clone of this node. Peers retry the
            // ignored requests.
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(_) => node.handle_timeout(clock.now()),
        }
    }
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::identity::Name;

    use super::*;

    #[tokio::test]
    async fn a_failed_start_has_closed_its_sockets_when_it_returns() {
        // Derive the loopback address from the process ID, so that no other test can take the port.
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        let listen = SocketAddr::from(([127, 2 * (high + 1), middle, low], 17117));
        let config = Config { listen, ..Config::local(Config::IN_MEMORY, Name::new("a").unwrap()) };
        for _ in 0..2 {
            // The core rejects an empty state, after the sockets have been bound.
            let identity = Identity::generate(&mut entropy::system());
            let state = State::in_memory(identity, ClusterId([1; 16]), Vec::new());
            let error = NetDb::start(config.clone(), state, None, Vec::new()).await.unwrap_err();
            assert!(matches!(error, OpenError::NotAMember(_)), "{error}");
        }
    }
}
