//! Endpoints whose addresses went to others while this host was given up, or since its backup was made. They are
//! detached: being older, they would take the packets of the new users.
//!
//! Must never detach an endpoint whose address nothing else uses. The allocator asks for those back.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::{
    records::{EndpointId, NetworkId},
    tables::{Row, Rows},
};
use tokio::time::timeout;

use super::{DetachError, Endpoints};

/// The longest time between two checks: ranges and rows of endpoints arrive apart.
const PERIOD: Duration = Duration::from_secs(1);
/// The most detached endpoints that are reported; the oldest report goes first.
const MAX_REPORTED: usize = 256;

const REMEDY: &str = "Restart its container, or attach it anew";

/// Reports of detached endpoints, by network and name. Clones share them.
pub(super) type Reports = Arc<Mutex<VecDeque<(NetworkId, Name, String)>>>;

impl Endpoints {
    /// A line for each endpoint that was detached for this reason, until one of its name is attached, and for each that
    /// a service hides.
    pub(crate) fn given_away(&self) -> Vec<String> {
        let mut reports = self.given_away.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|(network, name, _)| self.find(*network, name).is_none());
        reports.iter().map(|(.., told)| told.clone()).chain(self.behind_services()).collect()
    }

    /// A line for each endpoint with the virtual address of a service, which a minority made before it was given up.
    fn behind_services(&self) -> Vec<String> {
        let (services, locals) = (self.services.all(), self.locals());
        let mut vips = BTreeMap::new();
        for record in services.iter().map(|(_, listed)| &listed.record) {
            vips.extend(record.vips.iter().map(|vip| ((record.network, *vip), &record.name)));
        }
        let told = locals.values().filter_map(|local| {
            let mut addresses = local.addresses.iter().map(IpNet::addr);
            let (at, service) =
                addresses.find_map(|at| Some((at, vips.get(&(local.network, at))?)))?;
            let name = &local.name;
            Some(format!(
                "endpoint {name} can't be reached: service {service} has {at}, too. {REMEDY}"
            ))
        });
        told.collect()
    }

    /// Works until the node stops.
    pub(super) async fn yield_addresses(self) {
        if self.started().await.is_err() {
            return;
        }
        let mut shown = self.shown.clone();
        while self.networks.ipam().wait_borrowing().await.is_ok() {
            let locals = Arc::clone(&shown.borrow_and_update().locals);
            for network in locals.values().map(|local| local.network).collect::<BTreeSet<_>>() {
                match self.yield_on(network).await {
                    Ok(()) => {}
                    Err(DetachError::Stopped(_)) => return,
                    Err(error) => {
                        tracing::warn!(%network, "an address stays in use twice: {error}");
                    }
                }
            }
            if let Ok(Err(_)) = timeout(PERIOD, shown.changed()).await {
                return;
            }
        }
    }

    async fn yield_on(&self, network: NetworkId) -> Result<(), DetachError> {
        let borrowed = self.borrowed_on(network).await?;
        if borrowed.is_empty() {
            return Ok(());
        }
        let users = self.other_users(network).await?;
        let locals = self.locals();
        for (id, local) in locals.iter().filter(|(_, local)| local.network == network) {
            let lost = local.addresses.iter().map(IpNet::addr).find_map(|address| {
                let (other, user) = users.get(&address)?;
                // An older endpoint wins anyway, and this one shows the conflict.
                let is_later = other.is_none_or(|other| other.attached_ms() > id.attached_ms());
                (borrowed.contains(&address) && is_later).then_some((address, user))
            });
            let Some((address, user)) = lost else { continue };
            if self.give_up(network, *id).await?.is_none() {
                continue;
            }
            let name = local.name.clone();
            let told = format!(
                "endpoint {name} was detached: {address} went to {user} while this host was away. {REMEDY}"
            );
            tracing::warn!("{told}");
            let mut reports = self.given_away.lock().unwrap_or_else(PoisonError::into_inner);
            reports.truncate(MAX_REPORTED - 1);
            reports.push_front((network, name, told));
        }
        Ok(())
    }

    /// Services, and endpoints of other live hosts, by their addresses.
    async fn other_users(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<IpAddr, (Option<EndpointId>, String)>, DetachError> {
        let mut users = BTreeMap::new();
        let rows = self.networks.tables().latest().await?;
        let records = rows.of(network).into_iter().flat_map(Rows::endpoints);
        for ((_, id), Row { record, .. }) in
            records.filter(|(_, r)| r.live && r.owner != self.db.id())
        {
            let user = (Some(id), format!("endpoint {}", record.name));
            users.extend(record.addresses.iter().map(|net| (net.addr(), user.clone())));
        }
        for (_, service) in self.services.all().on(network) {
            let user = (None, format!("service {}", service.record.name));
            users.extend(service.record.vips.iter().map(|vip| (*vip, user.clone())));
        }
        Ok(users)
    }
}
