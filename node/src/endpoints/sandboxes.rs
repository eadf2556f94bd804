//! Keeps the network namespaces of endpoints open, identifies them after a restart, and chooses interface
//! names in them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    path::Path,
    sync::Arc,
};

use netdb::{Name, Stopped};
use netnode_kernel::{Hold, Namespace, Sandboxes, foreign_links, is_dockers_mount, open_sandbox};
use netnode_plan::{
    host::{
        links::{HOST, Identity, Mark},
        planner::{Local, Locals},
    },
    records::{Driver, EndpointId, LinkName, LinkNameError, NetworkId},
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::sync::{Mutex, MutexGuard, broadcast};

use super::{AttachError, attach::AttachRequest, change::HAND_OVER_TIMEOUT};
use crate::{cluster::StartError, dataplane::planning::PlanningClient};

/// Maximum number of ended endpoints to remember, so that a later request to detach them succeeds.
const MAX_ENDED_ENDPOINTS: usize = 1024;

/// The reason why an endpoint cannot be placed in the requested network namespace.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("cannot open {path} as a network namespace: {error}")]
    Path { path: String, error: io::Error },
    #[error(
        "{0} is still registered for the network namespace of an earlier process; specify the new namespace by a \
         different path, such as /proc/PID/task/PID/ns/net"
    )]
    PathInUse(String),
    #[error(
        "interface {interface} already exists in {path} and is not managed by netnode; choose a different interface name"
    )]
    Taken { path: String, interface: LinkName },
    #[error(
        "the host is already connected to every bridge network through the network's gateway address"
    )]
    HostOnBridge,
    #[error("an endpoint in the host's own network namespace cannot have {0}")]
    UnsupportedOnHost(&'static str),
    #[error("netns must be `host` when the interface is handed over to a container runtime")]
    NotOnHost,
    #[error("cannot set {0} when the interface is handed over to a container runtime")]
    SetByRuntime(&'static str),
    #[error(
        "the interface of endpoint {0} is not managed by a container runtime; to move the endpoint, detach it and \
         attach it in the other network namespace"
    )]
    NotHandedOver(Name),
    #[error("the interface of endpoint {name} did not come up in {path} within {}s", HAND_OVER_TIMEOUT.as_secs())]
    NotFound { name: Name, path: String },
}

/// Open handles to this host's sandboxes, and the endpoints whose sandboxes ended recently.
#[derive(Debug)]
pub(crate) struct SandboxHandles {
    sandboxes: Sandboxes,
    planning: PlanningClient,
    /// Counts the cleanups of terminated sandboxes. The lock is held during each cleanup.
    withdrawals: Mutex<u64>,
    /// The endpoints that were recently removed because their sandboxes terminated, oldest first.
    ended: Mutex<VecDeque<(NetworkId, Name)>>,
    /// Announces each ended endpoint. A receiver that lags by [`MAX_ENDED_ENDPOINTS`] misses the oldest events.
    ended_events: broadcast::Sender<(NetworkId, Name)>,
}

impl SandboxHandles {
    pub(super) fn new(sandboxes: Sandboxes, planning: &PlanningClient) -> Arc<Self> {
        Arc::new(Self {
            sandboxes,
            planning: planning.clone(),
            withdrawals: Mutex::default(),
            ended: Mutex::default(),
            ended_events: broadcast::Sender::new(MAX_ENDED_ENDPOINTS),
        })
    }

    pub(super) fn handles(&self) -> &Sandboxes {
        &self.sandboxes
    }

    pub(super) fn open(&self, path: &str) -> Result<Hold, SandboxError> {
        let there = open_sandbox(path)
            .map_err(|error| SandboxError::Path { path: path.to_owned(), error })?;
        self.sandboxes.hold(path, there).map_err(|_| SandboxError::PathInUse(path.to_owned()))
    }

    /// Returns the identity by which a sandbox's namespace is recognised after a restart. The host's
    /// namespace needs none.
    pub(super) async fn identity_of(&self, sandbox: &str) -> Option<Identity> {
        let there = self.sandboxes.find(sandbox).ok().filter(|_| sandbox != HOST)?;
        spawn_blocking(move || there.identity()).await.ok()?
    }

    /// Returns the requested interface name, or else the first free `ethN`. The default is `nnN` on the host
    /// and in Docker containers, where other software assigns `ethN`.
    pub(super) async fn choose_interface(
        &self,
        sandbox: &str,
        requested: Option<LinkName>,
    ) -> Result<LinkName, AttachError> {
        let foreign = self.foreign_interfaces(sandbox).await;
        if let Some(interface) = requested {
            return if foreign.contains(&interface) {
                Err(SandboxError::Taken { path: sandbox.to_owned(), interface }.into())
            } else {
                Ok(interface)
            };
        }
        let prefix = if sandbox == HOST || is_docker_container(sandbox) { "nn" } else { "eth" };
        Ok(self.unused_interface_name(sandbox, prefix, &foreign)?)
    }

    /// Returns the first numbered name with the prefix `prefix` that is neither in `taken` nor used by an
    /// endpoint in the sandbox.
    pub(super) fn unused_interface_name<'a>(
        &self,
        sandbox: &str,
        prefix: &str,
        taken: impl IntoIterator<Item = &'a LinkName>,
    ) -> Result<LinkName, LinkNameError> {
        let locals = self.planning.locals();
        let here = locals.values().filter(|local| local.netns == sandbox);
        let mut taken: BTreeSet<&LinkName> = taken.into_iter().collect();
        taken.extend(here.flat_map(Local::interfaces));
        // Generate one more candidate name than there are names in use, so that at least one candidate is free.
        let mut names = (0..=taken.len()).map(|n| format!("{prefix}{n}"));
        let free = names.find(|name| taken.iter().all(|taken| taken.as_str() != name));
        LinkName::new(&free.unwrap_or_default())
    }

    /// Lists the interfaces in a sandbox that netnode does not manage.
    pub(super) async fn foreign_interfaces(&self, sandbox: &str) -> BTreeSet<LinkName> {
        let there = self.sandboxes.find(sandbox);
        let foreign = spawn_blocking(move || foreign_links(&*there?)).await;
        // If the sandbox has ended in the meantime, the endpoint's state reports that.
        foreign.map_or_default(Result::unwrap_or_default)
    }

    /// Returns the sandboxes that pass `is_selected` and still exist.
    pub(super) async fn existing(
        &self,
        is_selected: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<BTreeSet<String>, Stopped> {
        let sandboxes = self.sandboxes.clone();
        let scan = move || sandboxes.look(is_selected);
        let there = spawn_blocking(scan).await.map_err(|_| Stopped)?;
        Ok(there.into_iter().chain([HOST.to_owned()]).collect())
    }

    /// Closes the handles that are no longer needed. `there` lists the sandboxes that still exist.
    pub(super) fn release_unused(&self, there: &BTreeSet<String>) {
        let mut kept = None;
        self.sandboxes.release(|sandbox| {
            let kept: &mut BTreeSet<String> = kept.get_or_insert_with(|| {
                let snapshot = self.planning.snapshot();
                // Keep a detached sandbox open while netnode's links remain in it, because removing them requires the
                // namespace handle.
                let left = snapshot.left.iter().filter(|left| there.contains(*left));
                let used = snapshot.locals.values().map(|local| local.link_sandbox().to_owned());
                left.cloned().chain(used).collect()
            });
            kept.contains(sandbox)
        });
    }

    /// Serialises the cleanup of terminated sandboxes. The guard holds the number of cleanups so far.
    pub(super) async fn lock_withdrawals(&self) -> MutexGuard<'_, u64> {
        self.withdrawals.lock().await
    }

    /// Records and broadcasts that an endpoint was removed together with its sandbox.
    pub(super) async fn record_ended(&self, network: NetworkId, name: &Name) {
        let mut ended = self.ended.lock().await;
        if ended.len() == MAX_ENDED_ENDPOINTS {
            ended.pop_front();
        }
        ended.push_back((network, name.clone()));
        // There may be no subscriber.
        let _ = self.ended_events.send((network, name.clone()));
    }

    /// Returns whether the endpoint was recently removed together with its sandbox, and consumes that record.
    pub(super) async fn has_ended(&self, network: NetworkId, name: &Name) -> bool {
        // Take the lock to wait for any cleanup of ended sandboxes that is in progress, because it may be about to
        // record this endpoint.
        let _ending = self.withdrawals.lock().await;
        let mut ended = self.ended.lock().await;
        let found = ended.iter().position(|(on, called)| *on == network && called == name);
        found.and_then(|place| ended.remove(place)).is_some()
    }

    /// Subscribes to the networks and names of endpoints that are removed because their sandboxes ended.
    pub(crate) fn watch_ended(&self) -> broadcast::Receiver<(NetworkId, Name)> {
        self.ended_events.subscribe()
    }
}

/// Reopens the sandboxes from before the restart that still exist.
pub(super) async fn reopen(locals: Arc<Locals>) -> Result<Sandboxes, StartError> {
    let sandboxes = Sandboxes::new().map_err(StartError::Sandboxes)?;
    let held = sandboxes.clone();
    spawn_blocking(move || reopen_matching(&held, &locals)).await.map_err(|_| Stopped)?;
    Ok(sandboxes)
}

/// Opens the sandboxes of stored endpoints, skipping paths that no longer refer to the same namespace.
fn reopen_matching(sandboxes: &Sandboxes, locals: &Locals) {
    let mut all: BTreeMap<&str, Vec<(EndpointId, &Local)>> = BTreeMap::new();
    for (id, local) in locals.iter().filter(|(_, local)| local.netns != HOST) {
        all.entry(&local.netns).or_default().push((*id, local));
    }
    for (path, endpoints) in all {
        let Ok(there) = open_sandbox(path) else { continue };
        if !there.is_hosts() && is_same_namespace(&there, &endpoints) {
            // Ignore a failure, which means that the same namespace is already open under another path. The duplicate
            // handle is then closed.
            let _ = sandboxes.hold(path, there);
        }
    }
}

/// Whether a namespace is the one that these endpoints used before the restart. If the kernel or an earlier
/// release provided no namespace identity, the links of the endpoints identify it.
fn is_same_namespace(there: &Namespace, endpoints: &[(EndpointId, &Local)]) -> bool {
    let identity = there.identity();
    if identity.is_some() && endpoints.iter().any(|(_, local)| local.namespace == identity) {
        return true;
    }
    let marked = there.marked_links().unwrap_or_default();
    let of = |(id, local): &(EndpointId, &Local)| Mark::endpoint(local.network, *id);
    endpoints.iter().any(|endpoint| marked.iter().any(|link| link.mark == of(endpoint)))
}

/// Whether a sandbox is a Docker container. Docker names its interfaces `ethN`, including interfaces that it
/// adds later, and fails if the name is taken.
pub(super) fn is_docker_container(sandbox: &str) -> bool {
    let process = sandbox.strip_suffix("/ns/net").filter(|path| path.starts_with("/proc/"));
    process.is_some_and(|process| Path::new(process).join("root/.dockerenv").exists())
        || is_dockers_mount(sandbox)
}

/// Rejects attach options that netnode can't honour when the container runtime, rather than netnode, moves the
/// interface into the container and configures it.
pub(super) fn check_hand_over(request: &AttachRequest) -> Result<(), SandboxError> {
    if request.netns != HOST {
        return Err(SandboxError::NotOnHost);
    }
    let set = [
        (request.interface.is_some(), "the interface name"),
        (!request.published.is_empty(), "published ports"),
        (request.resolv_conf.is_some(), "the resolv.conf file"),
    ];
    set.into_iter()
        .find(|(is_set, _)| *is_set)
        .map_or(Ok(()), |(_, what)| Err(SandboxError::SetByRuntime(what)))
}

/// Refuses options that make no sense in the host's own namespace.
pub(super) fn check_host(driver: Driver, request: &AttachRequest) -> Result<(), SandboxError> {
    if driver.is_bridge() {
        return Err(SandboxError::HostOnBridge);
    }
    if !request.published.is_empty() {
        return Err(SandboxError::UnsupportedOnHost("published ports"));
    }
    if request.resolv_conf.is_some() {
        return Err(SandboxError::UnsupportedOnHost("a managed resolv.conf file"));
    }
    Ok(())
}
