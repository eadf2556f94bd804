//! Joins a cluster: tries the given members in order, and stores the node's state once a member has admitted
//! it.
//!
//! A failed join writes nothing to disk.

use std::{fmt, io, net::SocketAddr, time::Duration};

use netdb_core::node::{Adopted, DiskOp, JoinRejected, NoPredecessor, Node};
use netdb_gossip_core::{
    identity::{ClusterId, Identity, Name, NodeId},
    token::{ParseTokenError, Token},
};

use crate::{
    address::address_to_advertise,
    clock::wall,
    config::{Config, ConfigError},
    db::NetDb,
    entropy, identity_file,
    init::{StateError, is_member, store},
    state_dir::{StateDir, StateDirError},
    storage::StorageError,
};

/// Timeout for a join attempt through one member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a join: the node is a member now, and can be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// The ID of the new node.
    pub node: NodeId,
    /// The cluster that the node joined.
    pub cluster: ClusterId,
    /// How far this host's clock is ahead of cluster time, in microseconds, if it is off by more than a
    /// minute. Everything still works, but the clock should be set.
    pub clock_off: Option<i64>,
    /// Another live node has this node's name. Both keep working, and the conflict is reported.
    pub name_taken: bool,
}

/// Why joining a cluster failed. Nothing was written, except for [`JoinError::NotWritten`].
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The join token could not be parsed.
    #[error(transparent)]
    Token(#[from] ParseTokenError),
    /// The list of peers is empty.
    #[error("specify the address of at least one host in the cluster")]
    NoPeers,
    /// The state directory already belongs to a cluster member. It was not modified.
    #[error(
        "{0} already belongs to a cluster; leave that cluster first, or choose another state directory"
    )]
    AlreadyMember(String),
    /// The state directory can't be used.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// The database file can't be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// No member admitted the node.
    #[error("{0}")]
    NotAdmitted(Attempts),
    /// The former node that this host should replace was not found in the cluster.
    #[error(transparent)]
    Replaces(#[from] NoPredecessor),
    /// A member admitted the node, but its response is malformed.
    #[error(transparent)]
    Rejected(#[from] JoinRejected),
    /// The cluster admitted the node, but its state could not be written. Fix that and join again.
    #[error(
        "the cluster accepted this host, but its state could not be saved: {0}. Join again after you have \
         fixed the problem"
    )]
    NotWritten(String),
}

/// The address and error of each failed join attempt, in order. Never empty.
#[derive(Debug)]
pub struct Attempts(pub Vec<(SocketAddr, netdb_gossip::JoinError)>);

impl Attempts {
    /// Returns the most informative error: an explicit rejection if there is one, and otherwise the first
    /// error.
    pub fn telling(&self) -> Option<&netdb_gossip::JoinError> {
        let answered = self.0.iter().find(|(_, error)| is_rejection(error));
        answered.or_else(|| self.0.first()).map(|(_, error)| error)
    }
}

impl fmt::Display for Attempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [(_, only)] = self.0.as_slice() {
            return write!(f, "{only}");
        }
        f.write_str("failed to join the cluster:")?;
        self.0.iter().try_for_each(|(addr, error)| write!(f, "\n  {addr}: {error}"))
    }
}

/// Whether the error is an explicit rejection by a member, as opposed to a connection failure.
fn is_rejection(error: &netdb_gossip::JoinError) -> bool {
    use netdb_gossip::JoinError as E;
    matches!(
        error,
        E::TokenUnknown
            | E::TokenExpired
            | E::ClusterFull
            | E::OtherCluster(_)
            | E::Refused(_)
            | E::Version { .. }
    )
}

impl From<StateError> for JoinError {
    fn from(state_error: StateError) -> Self {
        match state_error {
            StateError::StateDir(error) => error.into(),
            // Another process has the store open, so the directory belongs to a cluster.
            StateError::Storage(StorageError::InUse(path)) => {
                Self::AlreadyMember(path.display().to_string())
            }
            StateError::Storage(error) => error.into(),
        }
    }
}

impl NetDb {
    /// Joins the cluster of `token` through one of its nodes at `peers`. The node is not started:
    /// [`NetDb::open`] does that.
    pub async fn join(
        config: &Config,
        token: &str,
        peers: &[SocketAddr],
    ) -> Result<Joined, JoinError> {
        Ok(Joiner::new(config, token).await?.join(peers, None, |_| Ok(())).await?.0)
    }
}

/// A node that is about to join, for applications that need to send a request to a member first.
#[derive(Debug)]
pub struct Joiner {
    config: Config,
    name: Name,
    token: Token,
    identity: Identity,
}

impl Joiner {
    /// Checks the configuration, the token and the state directory. Nothing is sent or written.
    pub async fn new(config: &Config, token: &str) -> Result<Self, JoinError> {
        config.validate()?;
        let name = config.node_name()?;
        let token: Token = token.trim().parse()?;
        let identity = {
            let (config, name) = (config.clone(), name.clone());
            run_blocking(move || find_identity(&config, &name)).await?
        };
        Ok(Self { config: config.clone(), name, token, identity })
    }

    /// The secret keys with which the node will join.
    #[cfg(feature = "unstable")]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The ID of the cluster that issued the join token.
    #[cfg(feature = "unstable")]
    pub fn cluster(&self) -> ClusterId {
        self.token.cluster()
    }

    /// Sends a request to the application that [serves joiners](NetDb::serve_joiners) on `peer`, without
    /// joining. Returns `None` if the peer has no handler.
    #[cfg(feature = "unstable")]
    pub async fn ask(&self, peer: SocketAddr, body: &[u8]) -> Result<Option<Vec<u8>>, JoinError> {
        request_from_application(&self.token, &self.identity, peer, body).await
    }

    /// Joins, as `NetDb::join_prepared` does.
    pub async fn join(
        self,
        peers: &[SocketAddr],
        old: Option<&str>,
        prepare: impl FnOnce(Option<NodeId>) -> io::Result<()> + Send + 'static,
    ) -> Result<(Joined, Option<NodeId>), JoinError> {
        let Self { config, name, token, identity } = self;
        let local = SocketAddr::new(config.listen.ip(), config.listen.port());
        let addr = address_to_advertise(&config, local, peers)?;
        let replaced = match old {
            Some(old) => Some(find_predecessor(&token, &identity, peers, old).await?),
            None => None,
        };
        let request = || Node::join_request(&name, addr, wall());
        let (peer, welcome) = ask_any(&token, &identity, peers, request).await?;
        if let Some(theirs) = Node::unsupported_version(&welcome) {
            let error = netdb_gossip::JoinError::Version { addr: peer, theirs };
            return Err(JoinError::NotAdmitted(Attempts(vec![(peer, error)])));
        }
        let adopted = adopt(&token, &welcome)?;
        let joined = Joined {
            node: identity.node_id(),
            cluster: adopted.cluster,
            clock_off: adopted.clock_off,
            name_taken: adopted.name_taken,
        };
        run_blocking(move || {
            write_state(&config, &name, &identity, adopted.cluster, adopted.ops, || {
                prepare(replaced)
            })
        })
        .await?;
        Ok((joined, replaced))
    }
}

/// Decodes a member's response to a join request, and checks that it comes from the cluster that issued `token`.
pub(crate) fn adopt(token: &Token, welcome: &[u8]) -> Result<Adopted, JoinRejected> {
    let adopted = Node::adopt(welcome, wall())?;
    // The cluster ID must match the token, because the authority key (which signs evictions) is verified against that
    // ID. Without this check, anyone who has the token could pose as the cluster and substitute their own authority
    // key.
    if adopted.cluster == token.cluster() { Ok(adopted) } else { Err(JoinRejected) }
}

/// Sends a request to a member's application. Returns `None` if the member has no handler for joiners.
#[cfg(feature = "unstable")]
pub(crate) async fn request_from_application(
    token: &Token,
    identity: &Identity,
    peer: SocketAddr,
    body: &[u8],
) -> Result<Option<Vec<u8>>, JoinError> {
    match ask(token, identity, &[peer], || crate::joiners::question(body)).await {
        Ok(answer) => Ok(Some(answer)),
        Err(JoinError::NotAdmitted(attempts)) if attempts.0.iter().any(is_refused) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Sends a request to each of `peers` in turn, and returns the first successful response.
pub(crate) async fn ask(
    token: &Token,
    identity: &Identity,
    peers: &[SocketAddr],
    request: impl Fn() -> Vec<u8>,
) -> Result<Vec<u8>, JoinError> {
    Ok(ask_any(token, identity, peers, request).await?.1)
}

/// Like [`ask`], but also returns the peer that responded.
async fn ask_any(
    token: &Token,
    identity: &Identity,
    peers: &[SocketAddr],
    request: impl Fn() -> Vec<u8>,
) -> Result<(SocketAddr, Vec<u8>), JoinError> {
    let mut attempts = Attempts(Vec::new());
    for peer in peers {
        match netdb_gossip::join(*peer, token, identity, request(), JOIN_TIMEOUT).await {
            Ok(answer) => return Ok((*peer, answer)),
            Err(error) => attempts.0.push((*peer, error)),
        }
    }
    Err(if peers.is_empty() { JoinError::NoPeers } else { JoinError::NotAdmitted(attempts) })
}

/// Asks the members for the former node that this host replaces.
async fn find_predecessor(
    token: &Token,
    identity: &Identity,
    peers: &[SocketAddr],
    old: &str,
) -> Result<NodeId, JoinError> {
    let answer = ask(token, identity, peers, || Node::predecessor_request(old)).await?;
    Ok(Node::predecessor_answer(&answer)??)
}

#[cfg(feature = "unstable")]
fn is_refused((_, error): &(SocketAddr, netdb_gossip::JoinError)) -> bool {
    matches!(error, netdb_gossip::JoinError::Refused(_))
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, JoinError> + Send + 'static,
) -> Result<T, JoinError> {
    let done = tokio::task::spawn_blocking(work);
    done.await.unwrap_or_else(|error| Err(JoinError::NotWritten(error.to_string())))
}

/// Checks whether the node may join, and returns its identity; changes nothing.
pub(crate) fn find_identity(config: &Config, name: &Name) -> Result<Identity, JoinError> {
    let generate = || Identity::generate(&mut entropy::system());
    StateDir::check_writable(&config.state_dir)?;
    let Some(dir) = StateDir::find(&config.state_dir)? else { return Ok(generate()) };
    if is_member(&dir, name)? {
        return Err(JoinError::AlreadyMember(dir.path().display().to_string()));
    }
    // Reuse the identity left by an interrupted join, because the cluster may have admitted that identity already.
    Ok(identity_file::load(&dir)?.unwrap_or_else(generate))
}

pub(crate) fn write_state(
    config: &Config,
    name: &Name,
    identity: &Identity,
    cluster: ClusterId,
    ops: Vec<DiskOp>,
    prepare: impl FnOnce() -> io::Result<()>,
) -> Result<(), JoinError> {
    let not_written = |error: &dyn fmt::Display| JoinError::NotWritten(error.to_string());
    let dir = StateDir::create(&config.state_dir).map_err(|error| not_written(&error))?;
    let _lock = dir.lock().map_err(|error| not_written(&error))?;
    // Check again under the lock, because another process may have joined with this state directory meanwhile.
    if is_member(&dir, name)? {
        return Err(JoinError::AlreadyMember(dir.path().display().to_string()));
    }
    match identity_file::load(&dir)? {
        None => identity_file::save(&dir, identity).map_err(|error| not_written(&error))?,
        Some(kept) if kept.public() == identity.public() => {}
        Some(_) => {
            return Err(not_written(
                &"another host's keys appeared in the state directory during the join",
            ));
        }
    }
    prepare().map_err(|error| not_written(&error))?;
    store(&dir, cluster, ops).map_err(|error| not_written(&error))
}
