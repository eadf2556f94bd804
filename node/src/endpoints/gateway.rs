//! Provides external connectivity to containers on overlay networks.
//!
//! Such a container gets an *egress link*: a second interface on a host-local bridge network, the gateway
//! network, which is created on first use. [`settle`] decides which containers need a link.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use ipnet::IpNet;
use netdb::{Name, NetDb};
use netnode_plan::{
    host::planner::{EgressLink, Local, Locals, lacks_link, settle, unreached},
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
    gate::ChangeGate,
    sandboxes::SandboxHandles,
};
use crate::{
    networks::{CreateError, Networks},
    planning::{Command, PlanningClient, ports::PortError},
    services::Services,
};

/// Name prefix of the egress interface in a container.
const INTERFACE: &str = "gw";
/// Exists if the kernel has IPv6.
const IPV6: &str = "/proc/sys/net/ipv6";
const AGAIN: Duration = Duration::from_secs(5);

/// Decides which containers get an egress link, and allocates those links.
#[derive(Debug)]
pub(super) struct Gateway {
    db: NetDb,
    networks: Networks,
    services: Services,
    planning: PlanningClient,
    gate: ChangeGate,
    addresses: Arc<Addresses>,
    sandboxes: Arc<SandboxHandles>,
}

impl Gateway {
    pub(super) fn new(
        db: &NetDb,
        networks: &Networks,
        services: &Services,
        planning: &PlanningClient,
        gate: &ChangeGate,
        addresses: &Arc<Addresses>,
        sandboxes: &Arc<SandboxHandles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            db: db.clone(),
            networks: networks.clone(),
            services: services.clone(),
            planning: planning.clone(),
            gate: gate.clone(),
            addresses: Arc::clone(addresses),
            sandboxes: Arc::clone(sandboxes),
        })
    }

    /// Adds an egress link to a new endpoint if its container needs one, and appends the link's addresses to
    /// `taken`. Fails if a published port would be unreachable with the resulting routes.
    pub(super) async fn check_egress(
        &self,
        id: EndpointId,
        local: &mut Local,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), AttachError> {
        let catalog = self.networks.catalog();
        let sandbox = local.netns.clone();
        let mut there = self.locals_in(&sandbox);
        there.insert(id, local.clone());
        settle(&mut there, &sandbox, &catalog, None);
        if there.values().any(|local| lacks_link(local, &catalog)) {
            local.egress_link = Some(self.new_link(&there, taken).await?);
            there.insert(id, local.clone());
            settle(&mut there, &sandbox, &catalog, None);
        }
        match unreached(&there, &catalog) {
            None => Ok(()),
            Some((_, port, None)) => Err(PortError::Family(port).into()),
            Some((of, _, Some(_))) if of == id => Err(PortError::NoWayOut.into()),
            Some((of, ..)) => {
                let name = there.get(&of).map_or(&local.name, |other| &other.name);
                Err(PortError::WayOutInUse(name.clone()).into())
            }
        }
    }

    /// Allocates an egress link if the container will need one after endpoint `id` is detached.
    pub(super) async fn link_without(&self, id: EndpointId) -> Option<EgressLink> {
        let sandbox = self.planning.local(id)?.netns;
        let mut there = self.locals_in(&sandbox);
        let gone = there.remove(&id)?;
        let catalog = self.networks.catalog();
        settle(&mut there, &sandbox, &catalog, gone.egress_link.clone().map(|link| (id, link)));
        if !there.values().any(|local| lacks_link(local, &catalog)) {
            return None;
        }
        let mut taken = Vec::new();
        let link = self.new_link(&there, &mut taken).await;
        if link.is_err() {
            // [`Self::keep_egress`] retries and reports the error.
            let _ = self.addresses.give_back(taken).await;
        }
        link.ok()
    }

    /// Allocates an egress link for the container whose endpoints are `there`.
    async fn new_link(
        &self,
        there: &Locals,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<EgressLink, AttachError> {
        let (network, listed) = self.gateway().await?;
        let addresses = self.addresses.take_addresses(network, &listed, (&[], &[]), taken).await?;
        let catalog = self.networks.catalog();
        for local in there.values() {
            if let Some(listed) = catalog.get(local.network) {
                let here = addresses.iter().map(|address| (network, *address));
                self.networks.check_apart((local.network, &listed.record), here)?;
            }
        }
        let sandbox = there.values().next().map(|local| local.netns.as_str()).unwrap_or_default();
        let foreign = self.sandboxes.foreign_in(sandbox).await;
        let own = there.values().map(|local| &local.interface);
        let interface = self.sandboxes.free_name(sandbox, INTERFACE, own.chain(&foreign))?;
        // A link is named after its endpoint's ID. That name may still be used by a link that the endpoint
        // left behind when it moved away.
        let names_link =
            |local: &Local| local.egress_link.as_ref()?.id.filter(|id| there.contains_key(id));
        let is_taken = self.planning.locals().values().any(|local| names_link(local).is_some());
        let id = if is_taken { Some(new_id(&self.db).await?) } else { None };
        Ok(EgressLink { network, interface, addresses, mac: random_mac()?, id })
    }

    fn locals_in(&self, sandbox: &str) -> Locals {
        self.planning.locals().filtered(|_, local| local.netns == sandbox)
    }

    /// Adds missing egress links until the node stops. A link can be missing after an error or an interrupted
    /// operation.
    ///
    /// A container whose interface was set up by its runtime already has a default route. It gets a link only
    /// if its service publishes ports, which are forwarded through that link.
    pub(super) async fn keep_egress(self: Arc<Self>) {
        let (mut shown, mut services) = (self.planning.watch(), self.services.watch());
        let mut catalog = self.networks.watch();
        if self.gate.started().await.is_err() {
            return;
        }
        let (mut told, mut is_settled) = (BTreeMap::new(), false);
        loop {
            shown.mark_unchanged();
            services.mark_unchanged();
            // The network that carries a default route may have been removed.
            is_settled &= !catalog.has_changed().unwrap_or(false);
            catalog.mark_unchanged();
            if !is_settled {
                is_settled = self.settle_all().await.is_ok();
            }
            let shut_in = self.open_ways().await;
            let again = !shut_in.is_empty() || !is_settled;
            if shut_in != told {
                told.clone_from(&shut_in);
                if self.planning.tell(Command::ShutIn(shut_in)).await.is_err() {
                    return;
                }
            }
            let changed = tokio::select! {
                changed = shown.changed() => changed,
                changed = services.changed() => changed,
                changed = catalog.changed() => changed,
                () = sleep(AGAIN), if again => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Recomputes the egress of every container, because earlier releases left some containers without
    /// egress.
    async fn settle_all(&self) -> Result<(), AttachError> {
        let _changing = self.gate.exclusive().await;
        let (catalog, locals) = (self.networks.catalog(), self.planning.locals());
        let mut containers: BTreeMap<&str, Locals> = BTreeMap::new();
        for (id, local) in locals.iter() {
            containers.entry(&local.netns).or_default().insert(*id, local.clone());
        }
        for (sandbox, there) in containers {
            let mut settled = there.clone();
            settle(&mut settled, sandbox, &catalog, None);
            if let Some((id, local)) = there.iter().next().filter(|_| settled != there) {
                self.addresses.put(*id, local).await?;
            }
        }
        Ok(())
    }

    /// Adds all missing egress links, and returns the error for each sandbox where that failed.
    async fn open_ways(&self) -> BTreeMap<String, String> {
        let mut shut_in = BTreeMap::new();
        let (catalog, services) = (self.networks.catalog(), self.services.all());
        let locals = self.planning.locals();
        for (id, local) in locals.iter().filter(|(_, local)| lacks(local, &catalog, &services)) {
            if let Err(error) = self.open_way(*id).await {
                shut_in.insert(local.netns.clone(), error.to_string());
            }
        }
        shut_in
    }

    async fn open_way(&self, id: EndpointId) -> Result<(), AttachError> {
        let (catalog, services) = (self.networks.catalog(), self.services.all());
        let lacking = || {
            let there = self.planning.local(id);
            let there = there.filter(|local| lacks(local, &catalog, &services))?;
            let beside = self.locals_in(&there.netns);
            let has_none = beside.values().all(|other| other.egress_link.is_none());
            has_none.then_some((there, beside))
        };
        let Some((_, beside)) = lacking() else { return Ok(()) };
        let mut taken = Vec::new();
        let link = self.new_link(&beside, &mut taken).await;
        let _changing = self.gate.exclusive().await;
        // Check again under the lock, because the endpoints may have changed.
        let put = match (link, lacking()) {
            (Ok(link), Some((local, _))) => self
                .addresses
                .put(id, &Local { egress_link: Some(link), ..local })
                .await
                .map(|()| taken.clear()),
            (link, _) => link.map(drop),
        };
        self.addresses.give_back(taken).await?;
        put
    }

    async fn gateway(&self) -> Result<(NetworkId, Listed), AttachError> {
        let is_one =
            |listed: &Listed| listed.scope == Scope::Local && listed.record.driver.is_routed();
        let find = || self.networks.find(GATEWAY).ok().filter(|(_, listed)| is_one(listed));
        if let Some(found) = find() {
            return Ok(found);
        }
        let request = NetworkRequest::new(Name::new(GATEWAY)?, Driver::Bridge);
        match self.networks.create(request, Path::new(IPV6).exists()).await {
            Ok(created) => Ok(created),
            Err(error @ CreateError::Local(LocalError::Exists { .. })) => {
                // Either a concurrent attach created the network, or the name belongs to a network without
                // egress.
                find().ok_or(AttachError::Gateway(error))
            }
            Err(error) => Err(AttachError::Gateway(error)),
        }
    }
}

/// Whether this endpoint needs an egress link and has none.
fn lacks(local: &Local, catalog: &Catalog, services: &tables::services::Services) -> bool {
    if local.egress_link.is_some() || local.is_waiting() {
        return false;
    }
    let publishes = || {
        let service = local.backend.as_ref().and_then(|own| services.named(&own.service));
        service.is_some_and(|(_, of)| !of.record.ports.is_empty())
    };
    // A container runtime sets the default route on interfaces that are handed over to it.
    let leading = || Local { default_route: true, ..local.clone() };
    lacks_link(local, catalog)
        || (local.handed_over && publishes() && lacks_link(&leading(), catalog))
}
