//! Addresses of endpoints as numbers of the allocator: taken, kept over a restart, given back.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use netdb::Stopped;
use netnode_plan::{
    host::planner::Local,
    numbers::{
        ring::{self, Refusal},
        spaces::SpaceId,
    },
    records::{NetworkId, address_in, number_in},
    tables::catalog::Listed,
};

use super::{AttachError, Endpoints};
use crate::{ipam::TakeError, members, networks::What};

impl Endpoints {
    /// Takes one address in each subnet: the requested one, else the one that the endpoint had before, else any.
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

    /// The holder of a requested address that can't be given, in words for people. Endpoints of this host are known
    /// before their rows.
    async fn who_has(
        &self,
        network: NetworkId,
        address: IpAddr,
        why: &TakeError,
    ) -> Result<Option<String>, Stopped> {
        let locals = self.locals();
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

    pub(super) async fn give_back(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        for (space, number) in self.numbers(addresses) {
            self.networks.ipam().release(space, number).await?;
        }
        Ok(())
    }

    /// The same without addresses that an endpoint of this host has again.
    pub(super) async fn give_back_unused(
        &self,
        addresses: impl IntoIterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Stopped> {
        let mut unused: BTreeSet<_> = addresses.into_iter().collect();
        for used in self.shown.borrow().locals.values().flat_map(Local::all_addresses) {
            unused.remove(&used);
        }
        self.give_back(unused).await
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

    /// Tells the allocator of addresses in use, as far as their networks are known.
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

    /// Keeps addresses that users requested on this host, also while no endpoint has them.
    pub(super) async fn keep_fixed(&self, fixed: Vec<(NetworkId, IpAddr)>) -> Result<(), Stopped> {
        for (space, number) in self.numbers(fixed.into_iter().map(|(on, at)| (on, at.into()))) {
            self.networks.ipam().keep_fixed(space, number).await?;
        }
        Ok(())
    }

    /// The numbers of addresses; addresses of unknown networks have none.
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
