//! Allocates a service's virtual IPs, one for each IP version of its network, from the same allocator as
//! endpoint addresses.

use std::{net::IpAddr, time::Duration};

use netdb::Stopped;
use netnode_plan::{
    numbers::{
        ring::{Refusal, Requested},
        spaces::SpaceId,
    },
    records::{EndpointRecord, NetworkId, NetworkRecord, ServiceId, address_in, number_in},
    tables::{Rows, services::Claim},
};
use tokio::time::timeout;

use super::Services;
use crate::{
    cluster::members,
    ipam::AllocateError,
    networks::{SpaceName, scopes::JoinScopeError},
};

/// How long to wait for a written row to appear in the snapshot.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from allocating a virtual IP.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VipError {
    #[error("address {0} is not in any of the network's subnets")]
    Outside(IpAddr),
    #[error(
        "a service can have only one virtual IP per IP version, but both {0} and {1} were specified"
    )]
    Two(IpAddr, IpAddr),
    #[error("cannot allocate a virtual IP from {of}: {why}")]
    NoAddress { of: Box<SpaceName>, why: Box<AllocateError> },
    /// A requested address is in use.
    #[error("{message}")]
    InUse { message: String, of: Box<SpaceName>, why: Box<AllocateError> },
    #[error(transparent)]
    Visit(#[from] JoinScopeError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Addresses that are reserved for a service until its row lists them.
#[derive(Debug, Default)]
pub(super) struct Reservations(Vec<(SpaceId, u128)>);

impl Services {
    /// Returns the virtual IPs that conflict with an older service.
    pub(crate) fn conflicting_vips(&self) -> Vec<(ServiceId, IpAddr)> {
        let all = self.all();
        let conflicts = all.iter().flat_map(|(id, it)| it.conflicts.iter().map(move |c| (id, c)));
        let lost = conflicts.filter_map(|(id, conflict)| match conflict.claim {
            Claim::Vip(_, address) => Some((id, address)),
            Claim::Name(_) | Claim::Port(_) => None,
        });
        lost.collect()
    }

    /// Chooses a virtual IP for each IP version of the network. Prefers an explicitly requested address (`named`), then
    /// the service's current address (`before`), and otherwise takes any free address.
    pub(super) async fn allocate_vips(
        &self,
        (network, record): (NetworkId, &NetworkRecord),
        named: &[IpAddr],
        before: &[IpAddr],
        taken: &mut Reservations,
    ) -> Result<Vec<IpAddr>, VipError> {
        let outside = |a: &&IpAddr| !record.subnets.iter().any(|s| s.prefix.contains(*a));
        if let Some(address) = named.iter().find(outside) {
            return Err(VipError::Outside(*address));
        }
        let (mut vips, mut requests) = (Vec::new(), Vec::new());
        for v6 in [false, true] {
            let mut of_family = named.iter().filter(|address| address.is_ipv6() == v6);
            let requested = of_family.next().copied();
            if let (Some(one), Some(other)) = (requested, of_family.next()) {
                return Err(VipError::Two(one, *other));
            }
            let kept = before.iter().find(|address| address.is_ipv6() == v6).copied();
            match kept.filter(|kept| requested.is_none_or(|requested| requested == *kept)) {
                Some(kept) => vips.push(kept),
                None => requests.push((v6, requested)),
            }
        }
        requests.retain(|(v6, _)| record.subnets.iter().any(|s| s.prefix.addr().is_ipv6() == *v6));
        if !requests.is_empty() {
            let take = async {
                for (v6, requested) in requests {
                    let allocated =
                        self.allocate_in_family((network, record), v6, requested, taken).await;
                    if let (Some(address), Err(VipError::NoAddress { of, why })) =
                        (requested, &allocated)
                        && let Some(message) = self.describe_holder(network, address, why).await?
                    {
                        let (of, why) = (of.clone(), why.clone());
                        return Err(VipError::InUse { message, of, why });
                    }
                    vips.extend(allocated?);
                }
                Ok::<(), VipError>(())
            };
            // Allocate while replicating the network's endpoint rows. Only these rows show which addresses are in use
            // in ranges that were taken over from a lost node.
            self.scopes.visit(network, take).await??;
        }
        vips.sort_unstable();
        Ok(vips)
    }

    /// Allocates from the first subnet with a free address. Returns `None` if no subnet has this IP version.
    async fn allocate_in_family(
        &self,
        (network, record): (NetworkId, &NetworkRecord),
        v6: bool,
        requested: Option<IpAddr>,
        taken: &mut Reservations,
    ) -> Result<Option<IpAddr>, VipError> {
        // If a subnet's free addresses belong to a host that is restarting, try that subnet last, because allocating
        // from it means waiting.
        let (mut ready, mut waiting) = (Vec::new(), Vec::new());
        for (space, subnet) in record.spaces(network) {
            let prefix = subnet.prefix;
            if prefix.addr().is_ipv6() != v6
                || requested.is_some_and(|requested| !prefix.contains(&requested))
            {
                continue;
            }
            let requested = requested
                .and_then(|requested| number_in(&prefix, requested))
                .map_or(Requested::Any, Requested::Exact);
            let waits = self.networks.ipam().awaits_holder(space, requested).await?;
            if waits { &mut waiting } else { &mut ready }.push((space, prefix, requested));
        }
        let mut refused = None;
        for (space, prefix, requested) in ready.into_iter().chain(waiting) {
            let name = record.name.clone();
            let allocated = self.networks.ipam().allocate(space, requested);
            match allocated.await {
                Ok(number) => {
                    taken.0.push((space, number));
                    if let Some(address) = address_in(&prefix, number) {
                        return Ok(Some(address));
                    }
                }
                Err(why) => {
                    let of = Box::new(SpaceName::Subnet { network, name, subnet: prefix });
                    refused.get_or_insert(VipError::NoAddress { of, why: Box::new(why) });
                }
            }
        }
        refused.map_or(Ok(None), Err)
    }

    /// Builds a message that names the endpoint, service or host that holds a requested address.
    pub(crate) async fn describe_holder(
        &self,
        network: NetworkId,
        address: IpAddr,
        why: &AllocateError,
    ) -> Result<Option<String>, Stopped> {
        let node = match why {
            AllocateError::Refused(Refusal::Taken(node)) => *node,
            AllocateError::Refused(Refusal::HolderSilent(node)) => {
                let host = members::look_up_host_label(&self.db, *node).await?;
                return Ok(Some(format!(
                    "cannot allocate {address}: it is in a range owned by {host}, which is not responding"
                )));
            }
            _ => return Ok(None),
        };
        let has = |record: &EndpointRecord| record.addresses.iter().any(|a| a.addr() == address);
        let rows = self.networks.tables().latest().await?;
        let endpoint = rows.of(network).into_iter().flat_map(Rows::records).find(|(_, r)| has(r));
        if let Some(((node, _), record)) = endpoint {
            let (name, host) = (&record.name, members::look_up_host_label(&self.db, *node).await?);
            return Ok(Some(format!("{address} is in use by endpoint {name} on {host}")));
        }
        let all = self.all();
        let service = all.on(network).find(|(_, of)| of.record.vips.contains(&address));
        let by = match service {
            Some((_, service)) => format!("service {}", service.record.name),
            None => members::look_up_host_label(&self.db, node).await?,
        };
        Ok(Some(format!("{address} is in use by {by}")))
    }

    /// Releases the reservations, after the row has been written or the operation has failed.
    pub(super) async fn release(&self, taken: Reservations) -> Result<(), Stopped> {
        for (space, number) in taken.0 {
            self.networks.ipam().release(space, number).await?;
        }
        Ok(())
    }

    /// Releases the reservations once the written row is in the snapshot. On timeout, the addresses stay
    /// reserved until the next start.
    pub(super) async fn release_when_visible(
        &self,
        id: ServiceId,
        vips: &[IpAddr],
        taken: Reservations,
    ) -> Result<(), Stopped> {
        let mut snapshot = self.snapshot.clone();
        let is_shown = snapshot.wait_for(|all| all.get(id).is_some_and(|l| l.record.vips == vips));
        match timeout(VISIBILITY_TIMEOUT, is_shown).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(Stopped),
            Err(_) => return Ok(()),
        }
        self.release(taken).await
    }
}
