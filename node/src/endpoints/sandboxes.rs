//! The sandbox at a path, and names of interfaces in it.

use std::{collections::BTreeSet, io, path::Path};

use netdb::Name;
use netnode_plan::{
    host::links::{HOST, Identity},
    records::{Driver, LinkName, LinkNameError},
};
use tokio::task;

use super::{AttachError, Endpoints, attach::Wish, change::HAND_OVER};
use crate::kernel::{Hold, Namespace, Sandboxes, foreign_links, is_dockers_mount};

/// Why an endpoint can't be in a sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("cannot open {path} as a network namespace: {error}")]
    Path { path: String, error: io::Error },
    #[error(
        "{0} is still registered for the network namespace of an earlier process; specify the new namespace by a \
         different path, such as /proc/PID/task/PID/ns/net"
    )]
    Called(String),
    #[error(
        "interface {interface} already exists in {path} and is not managed by netnode; choose a different interface name"
    )]
    Taken { path: String, interface: LinkName },
    #[error(
        "the host is already connected to every bridge network through the network's gateway address"
    )]
    HostOnBridge,
    #[error("an endpoint in the host's own network namespace cannot have {0}")]
    OfHost(&'static str),
    #[error("netns must be `host` when the interface is handed over to a container runtime")]
    NotOnHost,
    #[error("cannot set {0} when the interface is handed over to a container runtime")]
    OfRuntime(&'static str),
    #[error(
        "the interface of endpoint {0} is not managed by a container runtime; to move the endpoint, detach it and \
         attach it in the other network namespace"
    )]
    NotHandedOver(Name),
    #[error("the interface of endpoint {name} did not come up in {path} within {}s", HAND_OVER.as_secs())]
    NotThere { name: Name, path: String },
}

impl Endpoints {
    /// Open handles on the sandboxes of this host.
    pub(crate) fn sandboxes(&self) -> Sandboxes {
        self.held.sandboxes.clone()
    }

    /// Opens the namespace at a path, and keeps it open as a sandbox. If it is held under another name that has ended,
    /// the endpoints of that name are withdrawn first: a new endpoint would go with them.
    pub(super) async fn live_sandbox_at(&self, path: &str) -> Result<Hold, SandboxError> {
        let sandbox = self.sandbox_at(path)?;
        if sandbox.name() == path || sandbox.name() == HOST {
            return Ok(sandbox);
        }
        let other_name = sandbox.name().to_owned();
        drop(sandbox);
        self.withdraw_ended(|local| local.netns == other_name).await;
        self.sandbox_at(path)
    }

    fn sandbox_at(&self, path: &str) -> Result<Hold, SandboxError> {
        let there = Namespace::open(path)
            .map_err(|error| SandboxError::Path { path: path.to_owned(), error })?;
        self.held.sandboxes.hold(path, there).map_err(|_| SandboxError::Called(path.to_owned()))
    }

    /// Identity of a sandbox's namespace, to find it again after a restart; the host's own needs none.
    pub(super) async fn identity_of(&self, sandbox: &str) -> Option<Identity> {
        let there = self.held.sandboxes.find(sandbox).ok().filter(|_| sandbox != HOST)?;
        task::spawn_blocking(move || there.identity()).await.ok()?
    }

    /// Name of a new interface in a sandbox: the requested one, or the first free ethN. On the host, where ethN may be
    /// its own links, and in Docker's containers it is nnN.
    pub(super) async fn interface_in(
        &self,
        sandbox: &str,
        wished: Option<LinkName>,
    ) -> Result<LinkName, AttachError> {
        let foreign = self.foreign_in(sandbox).await;
        if let Some(interface) = wished {
            return if foreign.contains(&interface) {
                Err(SandboxError::Taken { path: sandbox.to_owned(), interface }.into())
            } else {
                Ok(interface)
            };
        }
        let kind = if sandbox == HOST || is_dockers(sandbox) { "nn" } else { "eth" };
        Ok(self.free_name(sandbox, kind, &foreign)?)
    }

    /// The first free name of a kind for an interface in a sandbox, where others are `taken` as well.
    pub(super) fn free_name<'a>(
        &self,
        sandbox: &str,
        kind: &str,
        taken: impl IntoIterator<Item = &'a LinkName>,
    ) -> Result<LinkName, LinkNameError> {
        let here = self.in_sandbox(sandbox);
        let mut taken: BTreeSet<&LinkName> = taken.into_iter().collect();
        taken.extend(here.iter().flat_map(|endpoint| endpoint.local.interfaces()));
        // One more name than there are interfaces: one is free.
        let mut names = (0..=taken.len()).map(|n| format!("{kind}{n}"));
        let free = names.find(|name| taken.iter().all(|taken| taken.as_str() != name));
        LinkName::new(&free.unwrap_or_default())
    }

    /// Interfaces in a sandbox that are not ours.
    pub(super) async fn foreign_in(&self, sandbox: &str) -> BTreeSet<LinkName> {
        let there = self.held.sandboxes.find(sandbox);
        let foreign = task::spawn_blocking(move || foreign_links(&*there?)).await;
        // A sandbox that ended meanwhile shows in the state of its endpoint.
        foreign.map(Result::unwrap_or_default).unwrap_or_default()
    }
}

/// Whether a sandbox is a Docker container. Docker calls its own interfaces ethN, also those that come later, and fails if
/// one has the name already.
pub(super) fn is_dockers(sandbox: &str) -> bool {
    let process = sandbox.strip_suffix("/ns/net").filter(|path| path.starts_with("/proc/"));
    process.is_some_and(|process| Path::new(process).join("root/.dockerenv").exists())
        || is_dockers_mount(sandbox)
}

/// Refuses options that are a container runtime's to set if it takes the interface.
pub(super) fn check_hand_over(wish: &Wish) -> Result<(), SandboxError> {
    if wish.netns != HOST {
        return Err(SandboxError::NotOnHost);
    }
    let set = [
        (wish.interface.is_some(), "the interface name"),
        (!wish.published.is_empty(), "published ports"),
        (wish.resolv_conf.is_some(), "the resolv.conf file"),
    ];
    set.into_iter()
        .find(|(is_set, _)| *is_set)
        .map_or(Ok(()), |(_, what)| Err(SandboxError::OfRuntime(what)))
}

/// Refuses options that make no sense in the host's own namespace.
pub(super) fn check_host(driver: Driver, wish: &Wish) -> Result<(), SandboxError> {
    if driver.is_routed() {
        return Err(SandboxError::HostOnBridge);
    }
    if !wish.published.is_empty() {
        return Err(SandboxError::OfHost("published ports"));
    }
    if wish.resolv_conf.is_some() {
        return Err(SandboxError::OfHost("a managed resolv.conf file"));
    }
    Ok(())
}
