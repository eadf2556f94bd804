//! Provides external connectivity to containers on overlay networks.
//!
//! Such a container gets an *egress link*: a second interface on a host-local bridge network, the gateway
//! network, which is created on first use. [`settle`] decides which containers need a link.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use ipnet::IpNet;
use netdb::Name;
use netnode_api::doctor::Cause;
use netnode_kernel::is_v6_disabled;
use netnode_plan::{
    host::{
        links::Exit,
        planner::{EgressLink, Local, Locals, lacks_link, settle, unreached},
    },
    records::{Driver, EndpointId, GATEWAY, NetworkId},
    tables::{
        self,
        catalog::{Catalog, Listed, Scope},
        own_networks::LocalError,
        request::NetworkRequest,
    },
};
use tokio::time::sleep;

use super::{
    AttachError,
    addresses::Addresses,
    attach::{new_id, random_mac},
    env::Env,
    gate::ChangeGate,
    sandboxes::SandboxHandles,
};
use crate::{
    dataplane::planning::{Command, ports::PortError},
    networks::NetworkError,
    runtime::{fallbacks::Fallback, tasks},
};

/// Name prefix of the egress interface in a container.
const INTERFACE_PREFIX: &str = "gw";
/// A directory that exists only if the kernel supports IPv6.
const IPV6_SYSCTL_DIR: &str = "/proc/sys/net/ipv6";
/// How often the gateway network is compared with the host's LANs.
pub(super) const LAN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const GIVE_WAY: Fallback =
    Fallback::retried(Cause::Routes, "move the gateway network out of this host's LAN");
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Decides which containers get an egress link, and allocates those links.
#[derive(Debug)]
pub(super) struct Gateway {
    env: Env,
    gate: ChangeGate,
    addresses: Arc<Addresses>,
    sandboxes: Arc<SandboxHandles>,
}

impl Gateway {
    pub(super) fn new(
        env: &Env,
        gate: &ChangeGate,
        addresses: &Arc<Addresses>,
        sandboxes: &Arc<SandboxHandles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            gate: gate.clone(),
            addresses: Arc::clone(addresses),
            sandboxes: Arc::clone(sandboxes),
        })
    }

    /// Adds an egress link to a new endpoint if its container needs one, and appends the link's addresses to
    /// `allocated`. Fails if a published port would be unreachable with the resulting routes.
    pub(super) async fn prepare_egress(
        &self,
        id: EndpointId,
        local: &mut Local,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), AttachError> {
        let catalog = self.env.networks.catalog();
        let sandbox = local.netns.clone();
        let mut container = self.locals_in(&sandbox);
        container.insert(id, local.clone());
        settle(&mut container, &sandbox, &catalog, None);
        if container.values().any(|local| lacks_link(local, &catalog)) {
            local.egress_link = Some(self.new_link(&sandbox, &container, allocated).await?);
            container.insert(id, local.clone());
            settle(&mut container, &sandbox, &catalog, None);
        }
        match unreached(&container, &catalog) {
            None => Ok(()),
            Some((_, port, None)) => Err(PortError::Family(port).into()),
            Some((of, _, Some(_))) if of == id => Err(PortError::NoDefaultRoute.into()),
            Some((of, ..)) => {
                let name = container.get(&of).map_or(&local.name, |other| &other.name);
                Err(PortError::DefaultRouteInUse(name.clone()).into())
            }
        }
    }

    /// Allocates an egress link if the container will need one after endpoint `id` is detached.
    pub(super) async fn replacement_link(&self, id: EndpointId) -> Option<EgressLink> {
        let sandbox = self.env.planning.local(id)?.netns;
        let mut container = self.locals_in(&sandbox);
        let gone = container.remove(&id)?;
        let catalog = self.env.networks.catalog();
        settle(&mut container, &sandbox, &catalog, gone.egress_link.clone().map(|link| (id, link)));
        if !container.values().any(|local| lacks_link(local, &catalog)) {
            return None;
        }
        let mut allocated = Vec::new();
        let link = self.new_link(&sandbox, &container, &mut allocated).await;
        if link.is_err() {
            // Release the addresses and ignore the failure. [`Self::maintain_links`] tries to create the link again
            // later, and reports the error.
            let _ = self.addresses.release(allocated).await;
        }
        link.ok()
    }

    /// Allocates an egress link for the container whose endpoints are `container`.
    async fn new_link(
        &self,
        sandbox: &str,
        container: &Locals,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<EgressLink, AttachError> {
        let (network, listed) = self.ensure_network().await?;
        let addresses = self.addresses.allocate(network, &listed, (&[], &[]), allocated).await?;
        let catalog = self.env.networks.catalog();
        for local in container.values() {
            if let Some(listed) = catalog.get(local.network) {
                let here = addresses.iter().map(|address| (network, *address));
                self.env.networks.check_no_overlap((local.network, &listed.record), here)?;
            }
        }
        let foreign = self.sandboxes.foreign_interfaces(sandbox).await;
        let own = container.values().map(|local| &local.interface);
        let interface =
            self.sandboxes.unused_interface_name(sandbox, INTERFACE_PREFIX, own.chain(&foreign))?;
        // An egress link's name is derived from its endpoint's ID. That name is taken if the endpoint moved out of
        // another container and left its link behind, in which case a new random ID is used.
        let names_link =
            |local: &Local| local.egress_link.as_ref()?.id.filter(|id| container.contains_key(id));
        let is_taken = self.env.planning.locals().values().any(|local| names_link(local).is_some());
        let id = if is_taken { Some(new_id(&self.env.db).await?) } else { None };
        // Treat an attachment to an IPv6 network as a request for IPv6, even if the sysctls disable it. Docker 25 and
        // earlier disable IPv6 by default.
        let wants_v6 =
            |it: &Local| !it.handed_over && it.addresses.iter().any(|at| at.addr().is_ipv6());
        let lacks_v6 = !container.values().any(wants_v6) && self.disables_v6(sandbox).await;
        Ok(EgressLink {
            id,
            lacks_v6,
            ..EgressLink::new(network, interface, addresses, random_mac()?)
        })
    }

    /// Whether a sandbox's sysctls disable IPv6 on new interfaces.
    async fn disables_v6(&self, sandbox: &str) -> bool {
        let Ok(namespace) = self.sandboxes.handles().find(sandbox) else { return false };
        tasks::blocking(move || is_v6_disabled(&namespace, "default")).await
    }

    /// Returns the endpoints of a container. This includes an endpoint whose egress link is already in the container
    /// while its own interface is not.
    fn locals_in(&self, sandbox: &str) -> Locals {
        self.env.planning.locals().filtered(|_, local| local.link_sandbox() == sandbox)
    }

    /// Whether an egress link can give an endpoint external connectivity.
    pub(super) fn can_serve(&self, local: &Local) -> bool {
        can_serve(local, &self.env.networks.catalog())
    }

    /// Adds an egress link to an endpoint's container alongside the runtime's own gateway, even if the endpoint's
    /// interface is not in the container yet. `has_sysctls` is false if the runtime has not applied the container's
    /// sysctls yet.
    pub(super) async fn add_early_link(
        &self,
        id: EndpointId,
        sandbox: &str,
        exit: Exit,
        has_sysctls: bool,
    ) -> Result<(), AttachError> {
        let adapt = |link| EgressLink { exit, early_sandbox: Some(sandbox.to_owned()), ..link };
        let adapt =
            |link: EgressLink| adapt(EgressLink { lacks_v6: link.lacks_v6 && has_sysctls, ..link });
        self.add_link(id, sandbox, adapt).await?;
        // If the container already had an egress link for another network, extend that link to carry the traffic that
        // `exit` requires.
        let container = self.locals_in(sandbox);
        let lacks_exit =
            |local: &Local| local.egress_link.as_ref().is_some_and(|it| it.exit < exit);
        match container.iter().find(|(_, local)| lacks_exit(local)) {
            Some((owner, _)) => self.change_link(*owner, |link| link.exit = exit).await,
            None => Ok(()),
        }
    }

    /// Removes the IPv6 default route that a container got before its runtime's gateway was known to have IPv6.
    pub(super) async fn withdraw_ipv6_route(&self, sandbox: &str) -> Result<(), AttachError> {
        let container = self.locals_in(sandbox);
        let has_route =
            |local: &Local| local.egress_link.as_ref().is_some_and(|it| it.exit == Exit::Ipv6);
        match container.iter().find(|(_, local)| has_route(local)) {
            Some((owner, _)) => self.change_link(*owner, |link| link.exit = Exit::Replies).await,
            None => Ok(()),
        }
    }

    /// Changes the properties of an endpoint's egress link.
    pub(super) async fn change_link(
        &self,
        id: EndpointId,
        change: impl FnOnce(&mut EgressLink),
    ) -> Result<(), AttachError> {
        let _changing = self.gate.exclusive().await;
        let Some(mut local) = self.env.planning.local(id) else { return Ok(()) };
        local.egress_link.as_mut().map(change);
        self.addresses.store_endpoint(id, &local).await
    }

    /// Adds missing egress links until the node stops. A link can be missing after an error or an interrupted
    /// operation.
    ///
    /// A container whose interface was set up by its runtime already has a default route. If its service starts to
    /// publish ports, it gets a link that carries only their connections.
    pub(super) async fn maintain_links(self: Arc<Self>) {
        let (mut snapshot, mut services) = (self.env.planning.watch(), self.env.services.watch());
        let mut catalog = self.env.networks.watch();
        if self.gate.wait_open().await.is_err() {
            return;
        }
        let (mut reported, mut is_settled) = (BTreeMap::new(), false);
        loop {
            snapshot.mark_unchanged();
            services.mark_unchanged();
            // Recompute egress after any change of networks, because the network that carries a default route may have
            // been removed.
            is_settled &= !catalog.has_changed().unwrap_or(false);
            catalog.mark_unchanged();
            if !is_settled {
                is_settled = self.recompute_egress().await.is_ok();
            }
            let errors = self.add_missing_links().await;
            let needs_retry = !errors.is_empty() || !is_settled;
            if errors != reported {
                reported.clone_from(&errors);
                if self.env.planning.send(Command::EgressErrors(errors)).await.is_err() {
                    return;
                }
            }
            let changed = tokio::select! {
                changed = snapshot.changed() => changed,
                changed = services.changed() => changed,
                changed = catalog.changed() => changed,
                () = sleep(RETRY_DELAY), if needs_retry => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Recomputes the egress of every container, because earlier releases left some containers without
    /// egress.
    async fn recompute_egress(&self) -> Result<(), AttachError> {
        let _changing = self.gate.exclusive().await;
        let (catalog, locals) = (self.env.networks.catalog(), self.env.planning.locals());
        let mut containers: BTreeMap<&str, Locals> = BTreeMap::new();
        for (id, local) in locals.iter() {
            containers.entry(&local.netns).or_default().insert(*id, local.clone());
        }
        for (sandbox, container) in containers {
            let mut settled = container.clone();
            settle(&mut settled, sandbox, &catalog, None);
            if let Some((id, local)) = container.iter().next().filter(|_| settled != container) {
                self.addresses.store_endpoint(*id, local).await?;
            }
        }
        Ok(())
    }

    /// Adds all missing egress links, and returns the error for each sandbox where that failed.
    async fn add_missing_links(&self) -> BTreeMap<String, String> {
        let mut errors = BTreeMap::new();
        let (catalog, services) = (self.env.networks.catalog(), self.env.services.all());
        let locals = self.env.planning.locals();
        let is_stranded = |it: &Local| {
            it.egress_link.as_ref().is_some_and(|it| catalog.get(it.network).is_none())
        };
        for (id, local) in locals.iter().filter(|(_, local)| is_stranded(local)) {
            let moved = self.move_link(*id).await;
            errors.extend(moved.err().map(|error| (local.netns.clone(), error.to_string())));
        }
        for (id, local) in locals.iter().filter(|(_, local)| needs_link(local, &catalog, &services))
        {
            let exit = if local.default_route { Exit::All } else { Exit::Replies };
            let added = self.add_link(*id, &local.netns, |link| EgressLink { exit, ..link }).await;
            errors.extend(added.err().map(|error| (local.netns.clone(), error.to_string())));
        }
        errors
    }

    /// Moves a container's egress link to the current gateway network, after the gateway network that it was on has
    /// been removed.
    async fn move_link(&self, id: EndpointId) -> Result<(), AttachError> {
        let (network, listed) = self.ensure_network().await?;
        let mut allocated = Vec::new();
        let moved = async {
            let addresses =
                self.addresses.allocate(network, &listed, (&[], &[]), &mut allocated).await?;
            let mut is_used = false;
            let change = |link: &mut EgressLink| {
                (link.network, link.addresses, is_used) = (network, addresses, true);
            };
            self.change_link(id, change).await.map(|()| is_used)
        };
        let moved = moved.await;
        if !matches!(moved, Ok(true)) {
            self.addresses.release(allocated).await?;
        }
        moved.map(drop)
    }

    /// Creates an egress link (an interface for external traffic) for an endpoint in the given sandbox, unless the
    /// container already has one.
    async fn add_link(
        &self,
        id: EndpointId,
        sandbox: &str,
        adapt: impl FnOnce(EgressLink) -> EgressLink,
    ) -> Result<(), AttachError> {
        let lacking = || {
            let local = self.env.planning.local(id)?;
            let mut container = self.locals_in(sandbox);
            container.insert(id, local.clone());
            let has_none = container.values().all(|other| other.egress_link.is_none());
            has_none.then_some((local, container))
        };
        let Some((_, container)) = lacking() else { return Ok(()) };
        let mut allocated = Vec::new();
        let link = self.new_link(sandbox, &container, &mut allocated).await.map(adapt);
        let _changing = self.gate.exclusive().await;
        // Now that the lock is held, check again that the container still lacks an egress link, because its endpoints
        // may have changed during the allocation.
        let put = match (link, lacking()) {
            (Ok(link), Some((local, _)))
                if local.netns == sandbox
                    || (local.is_waiting() && link.early_sandbox.is_some()) =>
            {
                let local = Local { egress_link: Some(link), ..local };
                self.addresses.store_endpoint(id, &local).await.map(|()| allocated.clear())
            }
            (link, _) => link.map(drop),
        };
        self.addresses.release(allocated).await?;
        put
    }

    fn find_network(&self) -> Option<(NetworkId, Listed)> {
        let found = self.env.networks.find(GATEWAY).ok();
        found.filter(|(_, it)| it.scope == Scope::Local && it.record.driver.is_bridge())
    }

    /// Removes the gateway network if the host has moved to a LAN that includes the gateway's address, which may belong
    /// to the LAN's router. [`Self::maintain_links`] then moves the containers to a new gateway network. Returns `None`
    /// if the node has stopped.
    pub(super) async fn give_way(&self) -> Option<()> {
        if let Some((id, listed)) = self.find_network()
            && self.env.networks.should_give_way(&listed.record).await.ok()?
        {
            tracing::warn!(
                "the gateway network overlaps this host's LAN; moving it to another subnet"
            );
            GIVE_WAY.check(self.env.networks.remove(&id.to_string()).await);
        }
        Some(())
    }

    pub(super) async fn ensure_network(&self) -> Result<(NetworkId, Listed), AttachError> {
        let find = || self.find_network();
        if find().is_some_and(|(id, _)| !self.env.planning.is_used(id)) {
            self.give_way().await;
        }
        if let Some(found) = find() {
            return Ok(found);
        }
        let request = NetworkRequest::new(Name::new(GATEWAY)?, Driver::Bridge);
        match self.env.networks.create(request, Path::new(IPV6_SYSCTL_DIR).exists()).await {
            Ok(created) => Ok(created),
            Err(error @ NetworkError::Local(LocalError::Exists { .. })) => {
                // Either a concurrent attach created the network, or the name belongs to a network without
                // egress.
                find().ok_or(AttachError::Gateway(error))
            }
            Err(error) => Err(AttachError::Gateway(error)),
        }
    }
}

/// Whether this endpoint needs an egress link and has none.
fn needs_link(local: &Local, catalog: &Catalog, services: &tables::services::Services) -> bool {
    if local.egress_link.is_some() || local.is_waiting() {
        return false;
    }
    let publishes = || {
        let service = local.backend.as_ref().and_then(|own| services.named(&own.service));
        service.is_some_and(|(_, of)| !of.record.ports.is_empty())
    };
    lacks_link(local, catalog) || (local.handed_over && publishes() && can_serve(local, catalog))
}

fn can_serve(local: &Local, catalog: &Catalog) -> bool {
    lacks_link(&Local { default_route: true, egress_link: None, ..local.clone() }, catalog)
}
