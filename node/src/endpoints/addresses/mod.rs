//! Allocates endpoint addresses through [`crate::ipam`], which identifies an address by its offset in a
//! subnet.
//!
//! On macvlan networks, each address is also probed on the LAN, because devices outside the cluster may use
//! the same subnet.

mod conflicts;
mod pins;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;
use netdb::Stopped;
use netnode_api::compose::PROJECT_LABEL;
use netnode_kernel::holders;
use netnode_plan::{
    host::planner::{Local, Locals},
    numbers::{
        releases::Releases,
        ring::{self, Refusal},
        spaces::SpaceId,
    },
    records::{Driver, EndpointId, LinkName, Mac, NetworkId, address_in, number_in},
    tables::catalog::Listed,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::sync::watch;

use conflicts::Reports;
use pins::Pins;

use super::{AddressError, AttachError, AttachRequest, env::Env};
use crate::{
    cluster::{clock::local_time_s, members},
    dataplane::planning::{Command, Edit, Egress, history::History, store::QuarantinedAddress},
    ipam::AllocateError,
    networks::SpaceName,
    runtime::tasks,
};

/// Maximum number of attempts to find an address that is free on the LAN.
const MAX_PROBE_ATTEMPTS: usize = 8;

/// Allocates and releases the addresses of this host's endpoints.
#[derive(Debug)]
pub(crate) struct Addresses {
    env: Env,
    history: watch::Receiver<History>,
    releases: watch::Receiver<Releases>,
    reports: Reports,
    pins: Pins,
}

impl Addresses {
    pub(super) fn new(
        env: &Env,
        history: watch::Receiver<History>,
        releases: watch::Receiver<Releases>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            history,
            releases,
            reports: Reports::default(),
            pins: Pins::default(),
        })
    }

    /// Registers the addresses from before the restart with the allocator.
    pub(super) async fn restore(
        &self,
        locals: &Locals,
        quarantined: &[QuarantinedAddress],
    ) -> Result<(), Stopped> {
        self.read_pins().await?;
        let released: Vec<_> = self.releases.borrow().addresses().collect();
        let released = released.into_iter().flat_map(|(on, at)| self.numbers([(on, at.into())]));
        self.env.networks.ipam().restore_released(released.collect()).await?;
        let in_use = locals.values().flat_map(Local::all_addresses);
        // Addresses that were released just before the restart must stay quarantined.
        let quarantined: Vec<_> =
            quarantined.iter().map(|entry| (entry.network, entry.address)).collect();
        self.mark_in_use(in_use.chain(quarantined.iter().copied())).await?;
        self.release_unused(quarantined).await?;
        let mut fixed: Vec<_> = self.history.borrow().fixed().collect();
        fixed.extend(locals.values().flat_map(|it| it.fixed.iter().map(|at| (it.network, *at))));
        self.keep_fixed(fixed).await
    }

    /// Allocates an address in each subnet, skipping addresses that are in use on the LAN. Fails if a
    /// requested address is in use.
    pub(super) async fn allocate_probed(
        &self,
        network: NetworkId,
        listed: &Listed,
        request: &AttachRequest,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AddressError> {
        if let Some(error) = self.refuse_pins(network, &request.addresses, request.hand_over) {
            return Err(error);
        }
        let mut in_use = Vec::new();
        let found = self.probe_candidates(network, listed, request, allocated, &mut in_use).await;
        match found {
            // Release the skipped addresses only now, or the allocator would have offered them again.
            Ok(_) => self.release(in_use).await?,
            Err(_) => allocated.append(&mut in_use),
        }
        found
    }

    /// The addresses that an endpoint with the requested name had before it was detached.
    pub(super) fn previous(&self, network: NetworkId, request: &AttachRequest) -> Vec<IpAddr> {
        self.history.borrow().addresses_of(network, &request.name)
    }

    /// The addresses for a container that Docker has not identified, if it is probably restarting.
    fn reusable(&self, network: NetworkId) -> Vec<IpAddr> {
        let locals = self.env.planning.locals();
        let fixed: BTreeSet<_> = self.history.borrow().fixed().collect();
        let is_taken = |at| {
            fixed.contains(&(network, at))
                || self.pinned_by(network, at).is_some()
                || locals.values().any(|it| it.network == network && it.has_address(at))
        };
        self.releases.borrow().reusable(network, local_time_s(), is_taken).to_vec()
    }

    async fn probe_candidates(
        &self,
        network: NetworkId,
        listed: &Listed,
        request: &AttachRequest,
        allocated: &mut Vec<(NetworkId, IpNet)>,
        in_use: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AddressError> {
        // On the networks of `netdbctl compose`, names lead to containers, and proxies such as nginx resolve a name
        // only once. A container that restarts should therefore keep its address.
        let has_project = listed.record.options.labels.contains_key(PROJECT_LABEL);
        let previous = if request.hand_over && request.addresses.is_empty() && has_project {
            self.reusable(network)
        } else {
            self.previous(network, request)
        };
        let mut tries = 0;
        loop {
            tries += 1;
            let before = allocated.len();
            let addresses =
                self.allocate(network, listed, (&request.addresses, &previous), allocated).await?;
            let parent = listed.record.options.parent.as_ref();
            // An external driver is responsible for its own LAN.
            let parent = parent.filter(|_| listed.record.driver.needs_parent());
            let Some(parent) = parent else { return Ok(addresses) };
            let probed: Vec<IpAddr> = addresses.iter().map(IpNet::addr).collect();
            let held = probe_lan(&parent.name, probed).await?;
            let Some((address, mac)) = held.first_key_value() else { return Ok(addresses) };
            if request.addresses.contains(address) || tries >= MAX_PROBE_ATTEMPTS {
                let parent = parent.name.clone();
                return Err(AddressError::InUseOnLan { address: *address, parent, mac: *mac });
            }
            tracing::warn!(%address, %mac, parent = %parent.name, "the address is already in use by another device \
                 on the LAN");
            in_use.extend(allocated.drain(before..));
        }
    }

    /// Allocates one address in each subnet, and appends it to `allocated`. Uses the requested address if there
    /// is one, and otherwise prefers the endpoint's previous address. A pin of this host is only a preference.
    pub(super) async fn allocate(
        &self,
        network: NetworkId,
        listed: &Listed,
        (named, previous): (&[IpAddr], &[IpAddr]),
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AddressError> {
        let ipam = self.env.networks.ipam();
        let mut addresses = Vec::new();
        let subnets = &listed.record.subnets;
        let outside = |address: &&IpAddr| !subnets.iter().any(|s| s.prefix.contains(*address));
        if let Some(address) = named.iter().find(outside) {
            return Err(AddressError::OutsideSubnets(*address));
        }
        for subnet in subnets.iter().map(|subnet| subnet.prefix) {
            let mut here = named.iter().filter(|address| subnet.contains(*address));
            if let (Some(first), Some(second)) = (here.next(), here.next()) {
                let (first, second) = (*first, *second);
                return Err(AddressError::TwoInSubnet { first, second, subnet });
            }
        }
        for (index, subnet) in (0..).zip(subnets) {
            let prefix = subnet.prefix;
            let requested = named.iter().find(|address| prefix.contains(*address)).copied();
            let number = requested.and_then(|address| number_in(&prefix, address));
            let previous = previous.iter().find_map(|address| number_in(&prefix, *address));
            let name = listed.record.name.clone();
            let to_error = |why| {
                let of = SpaceName::Subnet { network, name: name.clone(), subnet: prefix };
                match requested {
                    Some(address) => AddressError::AddressUnavailable { address, of, why },
                    None => AddressError::NoAddress { of, why },
                }
            };
            let space = SpaceId::Subnet(network, index);
            let is_pin =
                requested.and_then(|at| self.pinned_by(network, at)) == Some(self.env.db.id());
            let result = match (number, previous) {
                (Some(number), _) if is_pin => ipam.allocate_pin(space, number).await,
                (Some(number), _) => ipam.allocate(space, ring::Requested::Exact(number)).await,
                (None, Some(previous)) => ipam.allocate_preferring(space, previous).await,
                (None, None) => ipam.allocate(space, ring::Requested::Any).await,
            };
            if let (Some(address), Err(why)) = (requested, &result)
                && let Some(message) = self.describe_user(network, address, why).await?
            {
                let (of, why) = (SpaceName::Subnet { network, name, subnet: prefix }, why.clone());
                return Err(AddressError::InUse { message, of, why });
            }
            let number = result.map_err(to_error)?;
            let address = address_in(&prefix, number)
                .and_then(|address| IpNet::new(address, prefix.prefix_len()).ok())
                .ok_or_else(|| to_error(AllocateError::UnknownSpace))?;
            allocated.push((network, address));
            addresses.push(address);
        }
        Ok(addresses)
    }

    /// Describes the current user of a requested address, for an error message. Checks local endpoints first,
    /// because their rows may not exist yet.
    async fn describe_user(
        &self,
        network: NetworkId,
        address: IpAddr,
        why: &AllocateError,
    ) -> Result<Option<String>, Stopped> {
        let locals = self.env.planning.locals();
        let mut here =
            locals.values().filter(|it| it.network == network && it.has_address(address));
        if let (AllocateError::Refused(Refusal::Taken(_)), Some(Local { name, .. })) =
            (why, here.next())
        {
            let host = members::look_up_host_label(&self.env.db, self.env.db.id()).await?;
            return Ok(Some(format!("{address} is in use by endpoint {name} on {host}")));
        }
        self.env.services.describe_holder(network, address, why).await
    }

    /// Stores and plans an endpoint, and releases the addresses that this change frees.
    pub(super) async fn store_endpoint(
        self: &Arc<Self>,
        id: EndpointId,
        local: &Local,
    ) -> Result<(), AttachError> {
        self.store(id, local, Egress::Given).await
    }

    /// Like [`Self::store_endpoint`], but keeps the endpoint's current default route and egress link.
    pub(super) async fn update_endpoint(
        self: &Arc<Self>,
        id: EndpointId,
        local: &Local,
    ) -> Result<(), AttachError> {
        self.store(id, local, Egress::Current).await
    }

    async fn store(
        self: &Arc<Self>,
        id: EndpointId,
        local: &Local,
        egress: Egress,
    ) -> Result<(), AttachError> {
        let local = Box::new(local.clone());
        let edit = |reply| Command::Edit(Edit::Add { id, local, egress, reply });
        self.release_later(self.env.planning.request(edit).await??);
        Ok(())
    }

    pub(super) async fn release(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        for (space, number) in self.numbers(addresses) {
            self.env.networks.ipam().release(space, number).await?;
        }
        Ok(())
    }

    /// Like [`Self::release`], but skips addresses that a local endpoint is using.
    pub(super) async fn release_unused(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        let mut unused: BTreeSet<_> = addresses.into_iter().collect();
        for used in self.env.planning.snapshot().locals.values().flat_map(Local::all_addresses) {
            unused.remove(&used);
        }
        self.release(unused).await
    }

    /// Releases addresses in the background, once the kernel matches the current plan.
    pub(super) fn release_later(self: &Arc<Self>, freed: Vec<(NetworkId, IpNet)>) {
        if freed.is_empty() {
            return;
        }
        let addresses = Arc::clone(self);
        tasks::job("the release of addresses", async move {
            addresses.env.planning.wait_reconciled().await;
            // An error means that the node is stopping.
            let _ = addresses.release(freed).await;
        });
    }

    /// The addresses on overlays that this host has released in the last `period_s` seconds, each with the time. On other
    /// networks, a device that netnode doesn't know may have taken the address.
    pub(super) fn released_within(&self, period_s: u64) -> BTreeMap<(NetworkId, IpAddr), u64> {
        let (catalog, releases) = (self.env.networks.catalog(), self.releases.borrow());
        let is_overlay = |on| catalog.get(on).is_some_and(|it| it.record.driver == Driver::Overlay);
        let recent = releases.within(local_time_s(), period_s);
        let recent = recent.filter(|it| is_overlay(it.network));
        recent.flat_map(|it| it.on_network().map(|address| (address, it.at_s))).collect()
    }

    /// Selects the addresses that are unused and in this host's ranges. That excludes an endpoint that has moved away.
    pub(super) async fn vacant(
        &self,
        addresses: Vec<(NetworkId, IpAddr)>,
    ) -> Result<BTreeSet<(NetworkId, IpAddr)>, Stopped> {
        let numbers = addresses.into_iter().filter_map(|(network, address)| {
            Some((self.numbers([(network, address.into())]).pop_first()?, (network, address)))
        });
        self.env.networks.ipam().select_vacant(numbers.collect()).await
    }

    /// Returns the addresses that this host uses from ranges that other hosts own.
    pub(super) async fn borrowed_on(
        &self,
        network: NetworkId,
    ) -> Result<BTreeSet<IpAddr>, Stopped> {
        let catalog = self.env.networks.catalog();
        let subnets = catalog.get(network).map_or(&[][..], |listed| &listed.record.subnets);
        let spaces = (0..).zip(subnets).map(|(index, _)| SpaceId::Subnet(network, index));
        let borrowed = |ring: &ring::Ring| ring.borrowed().collect::<Vec<_>>();
        let numbers = self.env.networks.ipam().map_rings(spaces.collect(), borrowed).await?;
        let addresses = subnets.iter().zip(numbers).flat_map(|(subnet, numbers)| {
            numbers.into_iter().flatten().filter_map(|number| address_in(&subnet.prefix, number))
        });
        Ok(addresses.collect())
    }

    /// Marks addresses as in use on this node. Addresses of unknown networks are ignored.
    pub(super) async fn mark_in_use(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        let mut by_space: BTreeMap<SpaceId, Vec<u128>> = BTreeMap::new();
        for (space, number) in self.numbers(addresses) {
            by_space.entry(space).or_default().push(number);
        }
        for (space, numbers) in by_space {
            self.env.networks.ipam().mark_in_use(space, numbers).await?;
        }
        Ok(())
    }

    /// Keeps static addresses reserved for this host even while no endpoint uses them, so that they are not allocated
    /// to other hosts.
    pub(super) async fn keep_fixed(&self, fixed: Vec<(NetworkId, IpAddr)>) -> Result<(), Stopped> {
        for (space, number) in self.numbers(fixed.into_iter().map(|(on, at)| (on, at.into()))) {
            self.env.networks.ipam().keep_fixed(space, number).await?;
        }
        Ok(())
    }

    /// Converts each IP address to the form that the allocator uses: the ID of its subnet, and its offset within that
    /// subnet. Addresses of unknown networks are skipped.
    fn numbers(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> BTreeSet<(SpaceId, u128)> {
        let catalog = self.env.networks.catalog();
        let number_of = |(network, net): (NetworkId, IpNet)| {
            catalog.get(network).map(|listed| listed.numbers(network, [net.addr()]))
        };
        addresses.into_iter().filter_map(number_of).flatten().collect()
    }
}

/// Probes the LAN on `parent`, and returns the MAC address for each address in use. The result is empty if
/// the parent interface does not exist yet.
async fn probe_lan(
    parent: &LinkName,
    addresses: Vec<IpAddr>,
) -> Result<BTreeMap<IpAddr, Mac>, AddressError> {
    let on = parent.clone();
    let probed = spawn_blocking(move || holders(&on, &addresses)).await;
    match probed.unwrap_or_else(|lost| Err(io::Error::other(lost))) {
        Ok(held) => Ok(held),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(AddressError::LanProbe { parent: parent.clone(), error }),
    }
}
