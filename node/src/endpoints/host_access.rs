//! Keeps this host attached to the overlays that the `host_access` setting selects. These endpoints accept no
//! connections, and never keep a network from being removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use netdb::{Name, Stopped};
use netnode_docker::PROVISIONAL_PREFIX;
use netnode_plan::{
    host::{
        links::{HOST, HOST_ACCESS_PREFIX},
        planner::{Local, Locals, State},
    },
    records::{Driver, EndpointId, INGRESS, LinkName, NetworkId, address_in, host_endpoint_name},
    tables::{catalog::Listed, host_nets::HostNets},
};
use nix::net::if_::if_nametoindex;
use tokio::{sync::watch, time::sleep};

use super::{AddressError, AttachError, AttachRequest, Endpoints};
use crate::settings::NetworkSelection;

/// The interval at which failures are retried and the host's routes are read, because a VPN may start at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// For its own endpoint, the host tries up to `PREFERRED_ATTEMPTS` addresses from among `PREFERRED_ADDRESSES`
/// addresses in the middle of the subnet.
const PREFERRED_ADDRESSES: u8 = 16;
const PREFERRED_ATTEMPTS: u8 = 3;

/// The current `host_access` setting, and the networks that it selects but to which the host could not be attached.
#[derive(Clone, Debug)]
pub(crate) struct HostAccess {
    selection: watch::Sender<NetworkSelection>,
    obstacles: watch::Sender<BTreeMap<Name, String>>,
    /// The stored endpoints whose interfaces have outlasted the restart of netnode, and therefore already work.
    pub(crate) kept: Arc<BTreeSet<EndpointId>>,
}

impl HostAccess {
    pub(super) fn new(selection: &NetworkSelection, stored: &Locals) -> Self {
        let is_kept =
            |it: &Local| it.is_host_access() && if_nametoindex(it.interface.as_str()).is_ok();
        Self {
            kept: Arc::new(
                stored.iter().filter(|(_, it)| is_kept(it)).map(|(id, _)| *id).collect(),
            ),
            selection: watch::Sender::new(selection.clone()),
            obstacles: watch::Sender::default(),
        }
    }

    /// Applies a reloaded setting.
    pub(crate) fn set(&self, selection: &NetworkSelection) {
        self.selection.send_replace(selection.clone());
    }

    pub(crate) fn selection(&self) -> NetworkSelection {
        self.selection.borrow().clone()
    }

    /// The selected networks that the host can't reach, each with the reason.
    pub(crate) fn obstacles(&self) -> BTreeMap<Name, String> {
        self.obstacles.borrow().clone()
    }
}

impl Endpoints {
    /// Attaches and detaches the host as networks, routes and the setting change, until the node stops.
    pub(super) async fn maintain_host_access(self) -> Result<(), Stopped> {
        let (mut selection, mut catalog) =
            (self.host_access.selection.subscribe(), self.networks.watch());
        self.gate.wait_open().await?;
        loop {
            catalog.mark_unchanged();
            let selected = selection.borrow_and_update().clone();
            let obstacles = self.update_host_access(&selected).await?;
            self.host_access.obstacles.send_replace(obstacles);
            let is_active =
                !selected.is_empty() || self.planning.locals().values().any(Local::is_host_access);
            tokio::select! {
                changed = selection.changed() => changed.map_err(|_| Stopped)?,
                changed = catalog.changed(), if is_active => changed.map_err(|_| Stopped)?,
                () = sleep(CHECK_INTERVAL), if is_active => {}
            }
        }
    }

    /// Attaches the host to the networks that `host_access` selects, and detaches it from the others. Returns the
    /// reason for each selected network that could not be attached.
    async fn update_host_access(
        &self,
        selection: &NetworkSelection,
    ) -> Result<BTreeMap<Name, String>, Stopped> {
        let (catalog, on_host) =
            (self.networks.catalog(), self.select(|_, it| it.netns == HOST && !it.is_waiting()));
        let (own, others): (Vec<_>, Vec<_>) =
            on_host.into_iter().partition(|it| it.local.is_host_access());
        let nets = if selection.is_empty() {
            HostNets::default()
        } else {
            self.networks.host_nets().await?
        };
        let (mut wanted, mut obstacles) = (BTreeMap::new(), BTreeMap::new());
        for (id, listed) in catalog.iter().filter(|(_, it)| selection.includes(&it.record.name)) {
            // Skip a network that doesn't need a host endpoint, or to which the administrator has already attached the
            // host by hand.
            if !needs_endpoint(listed) || others.iter().any(|it| it.local.network == id) {
                continue;
            }
            // Ask the kernel, because the interface and its route outlast a lost endpoints file.
            let is_attached = if_nametoindex(interface_name(id).as_str()).is_ok();
            let mut subnets = listed.record.subnets.iter().map(|it| it.prefix);
            let overlap = subnets.find_map(|subnet| {
                let rival = nets.rival_of(subnet, is_attached)?;
                Some(format!(
                    "its subnet {subnet} overlaps this host's route to {rival}. Recreate the network with another \
                     subnet, or leave it out of the setting"
                ))
            });
            match catalog.displaced(id).map(|it| it.to_string()).or(overlap) {
                Some(why) => drop(obstacles.insert(listed.record.name.clone(), why)),
                None => drop(wanted.insert(id, listed)),
            }
        }
        for endpoint in own {
            let network = endpoint.local.network;
            // Detach endpoints that are unwanted or have lost their address. The next round reattaches the endpoints
            // that are still wanted, and retries any detach that fails.
            if wanted.remove(&network).is_none() || matches!(endpoint.state, State::Conflict(_)) {
                let _ = self.detach_by_id(network, endpoint.id).await;
            }
        }
        for (id, listed) in wanted {
            if let Err(error) = self.attach_host(id, listed).await {
                obstacles.insert(listed.record.name.clone(), error.to_string());
            }
        }
        Ok(obstacles)
    }

    /// Attaches the host itself to a network. Prefers its previous addresses, and then the middle of each IP range or
    /// subnet, because Compose files assign addresses at both ends to containers.
    async fn attach_host(&self, id: NetworkId, listed: &Listed) -> Result<(), AttachError> {
        let name = Name::new(&host_endpoint_name(self.db.id()))?;
        let mut request = AttachRequest::new(id.to_string(), name, HOST.into());
        request.interface = Some(LinkName::new(&interface_name(id))?);
        let [seed, ..] = self.db.id().0;
        let ranges = listed.record.subnets.iter().map(|it| it.range.unwrap_or(it.prefix));
        let mut choices = vec![self.addresses.previous(id, &request)];
        for attempt in 0..PREFERRED_ATTEMPTS {
            let offset = seed.wrapping_add(attempt) % PREFERRED_ADDRESSES;
            choices.push(ranges.clone().filter_map(|it| near_middle(it, offset)).collect());
        }
        choices.retain(|it| !it.is_empty());
        for addresses in choices {
            let request = AttachRequest { addresses, ..request.clone() };
            match Box::pin(self.attach_to((id, listed.clone()), request)).await {
                Err(AttachError::Address(AddressError::InUse { .. })) => {}
                Err(AttachError::Address(AddressError::AddressUnavailable { .. })) => break,
                attached => return attached.map(drop),
            }
        }
        Box::pin(self.attach_to((id, listed.clone()), request)).await.map(drop)
    }
}

fn interface_name(network: NetworkId) -> String {
    format!("{HOST_ACCESS_PREFIX}{}", network.short())
}

/// Whether `host_access` applies to a network: it must be an overlay for users' containers that the host can't reach
/// without its own endpoint.
fn needs_endpoint(Listed { record, .. }: &Listed) -> bool {
    let name = record.name.as_str();
    record.driver == Driver::Overlay
        && !record.is_routed()
        && name != INGRESS
        && !name.starts_with(PROVISIONAL_PREFIX)
}

/// Returns the address at `offset` below the middle of a subnet. A second host allocates the addresses of containers
/// and virtual IPs from the middle upwards.
fn near_middle(subnet: IpNet, offset: u8) -> Option<IpAddr> {
    let size = 1u128 << (subnet.max_prefix_len() - subnet.prefix_len()).min(16);
    address_in(&subnet, size / 2 - u128::from(offset) % (size / 8).max(1))
}
