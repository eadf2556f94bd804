//! Allocates endpoint addresses through [`crate::ipam`], which identifies an address by its offset in a
//! subnet.
//!
//! On macvlan networks, each address is also probed on the LAN, because devices outside the cluster may use
//! the same subnet.

mod conflicts;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;
use netdb::{NetDb, Stopped};
use netnode_plan::{
    host::planner::{Local, Locals},
    numbers::{
        ring::{self, Refusal},
        spaces::SpaceId,
    },
    records::{EndpointId, LinkName, Mac, NetworkId, address_in, number_in},
    tables::catalog::Listed,
};
use tokio::{sync::watch, task};

use conflicts::Reports;

use super::{AttachError, Wish};
use crate::{
    ipam::TakeError,
    kernel::holders,
    members,
    networks::{Networks, What},
    planning::{Command, Edit, PlanningClient, history::History, store::Resting},
    services::Services,
};

/// Maximum number of attempts to find an address that is free on the LAN.
const MAX_TRIES: usize = 8;

/// Allocates and releases the addresses of this host's endpoints.
#[derive(Debug)]
pub(crate) struct Addresses {
    db: NetDb,
    networks: Networks,
    services: Services,
    planning: PlanningClient,
    history: watch::Receiver<History>,
    given_away: Reports,
}

impl Addresses {
    pub(super) fn new(
        db: &NetDb,
        networks: &Networks,
        services: &Services,
        planning: &PlanningClient,
        history: watch::Receiver<History>,
    ) -> Arc<Self> {
        Arc::new(Self {
            db: db.clone(),
            networks: networks.clone(),
            services: services.clone(),
            planning: planning.clone(),
            history,
            given_away: Reports::default(),
        })
    }

    /// Registers the addresses from before the restart with the allocator.
    pub(super) async fn restore(
        &self,
        locals: &Locals,
        resting: &[Resting],
    ) -> Result<(), Stopped> {
        let in_use = locals.values().flat_map(Local::all_addresses);
        // Addresses that were released just before the restart must stay quarantined.
        let resting: Vec<_> = resting.iter().map(|entry| (entry.network, entry.address)).collect();
        self.keep_all(in_use.chain(resting.iter().copied())).await?;
        self.give_back_unused(resting).await?;
        let mut fixed: Vec<_> = self.history.borrow().fixed().collect();
        fixed.extend(locals.values().flat_map(|it| it.fixed.iter().map(|at| (it.network, *at))));
        self.keep_fixed(fixed).await
    }

    /// Allocates an address in each subnet, skipping addresses that are in use on the LAN. Fails if a
    /// requested address is in use.
    pub(super) async fn take_free(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: &Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let mut in_use = Vec::new();
        let found = self.look_for_free(network, listed, wish, taken, &mut in_use).await;
        match found {
            // Release the skipped addresses only now, or the allocator would have offered them again.
            Ok(_) => self.give_back(in_use).await?,
            Err(_) => taken.append(&mut in_use),
        }
        found
    }

    async fn look_for_free(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: &Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
        in_use: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let previous = self.history.borrow().addresses_of(network, &wish.name);
        let mut tries = 0;
        loop {
            tries += 1;
            let before = taken.len();
            let addresses =
                self.take_addresses(network, listed, (&wish.addresses, &previous), taken).await?;
            let parent = listed.record.options.parent.as_ref();
            // An external driver is responsible for its own LAN.
            let parent = parent.filter(|_| listed.record.driver.needs_parent());
            let Some(parent) = parent else { return Ok(addresses) };
            let asked: Vec<IpAddr> = addresses.iter().map(IpNet::addr).collect();
            let held = ask(&parent.name, asked).await?;
            let Some((address, mac)) = held.first_key_value() else { return Ok(addresses) };
            if wish.addresses.contains(address) || tries >= MAX_TRIES {
                let parent = parent.name.clone();
                return Err(AttachError::OnWire { address: *address, parent, mac: *mac });
            }
            tracing::warn!(%address, %mac, parent = %parent.name, "the address is already in use by another device \
                 on the LAN");
            in_use.extend(taken.drain(before..));
        }
    }

    /// Allocates one address in each subnet, and appends it to `taken`. Uses the requested address if there
    /// is one, and otherwise prefers the endpoint's previous address.
    pub(super) async fn take_addresses(
        &self,
        network: NetworkId,
        listed: &Listed,
        (named, previous): (&[IpAddr], &[IpAddr]),
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let ipam = self.networks.ipam();
        let mut addresses = Vec::new();
        let subnets = &listed.record.subnets;
        let outside = |address: &&IpAddr| !subnets.iter().any(|s| s.prefix.contains(*address));
        if let Some(address) = named.iter().find(outside) {
            return Err(AttachError::Outside(*address));
        }
        for subnet in subnets.iter().map(|subnet| subnet.prefix) {
            let mut here = named.iter().filter(|address| subnet.contains(*address));
            if let (Some(first), Some(second)) = (here.next(), here.next()) {
                let (first, second) = (*first, *second);
                return Err(AttachError::TwoInOne { first, second, subnet });
            }
        }
        for (place, subnet) in (0..).zip(subnets) {
            let prefix = subnet.prefix;
            let wished = named.iter().find(|address| prefix.contains(*address)).copied();
            let number = wished.and_then(|address| number_in(&prefix, address));
            let previous = previous.iter().find_map(|address| number_in(&prefix, *address));
            let name = listed.record.name.clone();
            let none = |why| {
                let of = What::Subnet { network, name: name.clone(), subnet: prefix };
                match wished {
                    Some(address) => AttachError::Named { address, of, why },
                    None => AttachError::NoAddress { of, why },
                }
            };
            let space = SpaceId::Subnet(network, place);
            let given = match (number, previous) {
                (Some(number), _) => ipam.take(space, ring::Wish::Exact(number)).await,
                (None, Some(previous)) => ipam.take_again(space, previous).await,
                (None, None) => ipam.take(space, ring::Wish::Any).await,
            };
            if let (Some(address), Err(why)) = (wished, &given)
                && let Some(told) = self.who_has(network, address, why).await?
            {
                let (of, why) = (What::Subnet { network, name, subnet: prefix }, why.clone());
                return Err(AttachError::InUse { told, of, why });
            }
            let number = given.map_err(none)?;
            let address = address_in(&prefix, number)
                .and_then(|address| IpNet::new(address, prefix.prefix_len()).ok())
                .ok_or_else(|| none(TakeError::UnknownSpace))?;
            taken.push((network, address));
            addresses.push(address);
        }
        Ok(addresses)
    }

    /// Describes the current user of a requested address, for an error message. Checks local endpoints first,
    /// because their rows may not exist yet.
    async fn who_has(
        &self,
        network: NetworkId,
        address: IpAddr,
        why: &TakeError,
    ) -> Result<Option<String>, Stopped> {
        let locals = self.planning.locals();
        let mut here =
            locals.values().filter(|it| it.network == network && it.has_address(address));
        if let (TakeError::Refused(Refusal::Taken(_)), Some(Local { name, .. })) =
            (why, here.next())
        {
            let host = members::host_of(&self.db, self.db.id()).await?;
            return Ok(Some(format!("{address} is in use by endpoint {name} on {host}")));
        }
        self.services.who_has(network, address, why).await
    }

    /// Stores and plans an endpoint, and releases the addresses that this change frees.
    pub(super) async fn put(
        self: &Arc<Self>,
        id: EndpointId,
        local: &Local,
    ) -> Result<(), AttachError> {
        let local = Box::new(local.clone());
        let freed =
            self.planning.request(|reply| Command::Edit(Edit::Add { id, local, reply })).await??;
        self.give_back_later(freed);
        Ok(())
    }

    pub(super) async fn give_back(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        for (space, number) in self.numbers(addresses) {
            self.networks.ipam().release(space, number).await?;
        }
        Ok(())
    }

    /// Like [`Self::give_back`], but skips addresses that a local endpoint is using.
    pub(super) async fn give_back_unused(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        let mut unused: BTreeSet<_> = addresses.into_iter().collect();
        for used in self.planning.snapshot().locals.values().flat_map(Local::all_addresses) {
            unused.remove(&used);
        }
        self.give_back(unused).await
    }

    /// Releases addresses in the background, once the kernel matches the current plan.
    pub(super) fn give_back_later(self: &Arc<Self>, left: Vec<(NetworkId, IpNet)>) {
        if left.is_empty() {
            return;
        }
        let addresses = Arc::clone(self);
        tokio::spawn(async move {
            addresses.planning.followed().await;
            // An error means that the node is stopping.
            let _ = addresses.give_back(left).await;
        });
    }

    /// The addresses in use here that are in ranges of other hosts.
    pub(super) async fn borrowed_on(
        &self,
        network: NetworkId,
    ) -> Result<BTreeSet<IpAddr>, Stopped> {
        let catalog = self.networks.catalog();
        let subnets = catalog.get(network).map_or(&[][..], |listed| &listed.record.subnets);
        let spaces = (0..).zip(subnets).map(|(place, _)| SpaceId::Subnet(network, place));
        let borrowed = |ring: &ring::Ring| ring.borrowed().collect::<Vec<_>>();
        let numbers = self.networks.ipam().of_rings(spaces.collect(), borrowed).await?;
        let addresses = subnets.iter().zip(numbers).flat_map(|(subnet, numbers)| {
            numbers.into_iter().flatten().filter_map(|number| address_in(&subnet.prefix, number))
        });
        Ok(addresses.collect())
    }

    /// Marks addresses as in use on this node. Addresses of unknown networks are ignored.
    pub(super) async fn keep_all(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        let mut by_space: BTreeMap<SpaceId, Vec<u128>> = BTreeMap::new();
        for (space, number) in self.numbers(addresses) {
            by_space.entry(space).or_default().push(number);
        }
        for (space, numbers) in by_space {
            self.networks.ipam().keep(space, numbers).await?;
        }
        Ok(())
    }

    /// Keeps explicitly requested addresses on this host, even while no endpoint uses them.
    pub(super) async fn keep_fixed(&self, fixed: Vec<(NetworkId, IpAddr)>) -> Result<(), Stopped> {
        for (space, number) in self.numbers(fixed.into_iter().map(|(on, at)| (on, at.into()))) {
            self.networks.ipam().keep_fixed(space, number).await?;
        }
        Ok(())
    }

    /// Converts addresses to the allocator's spaces and offsets, skipping unknown networks.
    fn numbers(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> BTreeSet<(SpaceId, u128)> {
        let catalog = self.networks.catalog();
        let number_of = |(network, net): (NetworkId, IpNet)| {
            catalog.get(network).map(|listed| listed.numbers(network, [net.addr()]))
        };
        addresses.into_iter().filter_map(number_of).flatten().collect()
    }
}

/// Probes the LAN on `parent`, and returns the MAC address for each address in use. The result is empty if
/// the parent interface does not exist yet.
async fn ask(
    parent: &LinkName,
    addresses: Vec<IpAddr>,
) -> Result<BTreeMap<IpAddr, Mac>, AttachError> {
    let on = parent.clone();
    let asked = task::spawn_blocking(move || holders(&on, &addresses)).await;
    match asked.unwrap_or_else(|lost| Err(io::Error::other(lost))) {
        Ok(held) => Ok(held),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(AttachError::Wire { parent: parent.clone(), error }),
    }
}
