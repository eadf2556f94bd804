//! Endpoints whose addresses went to others while this host was given up. They are detached: being older, they would
//! take the packets of the new users.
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
    tables::Rows,
};
use tokio::time::timeout;

use super::{DetachError, Endpoints};
use crate::scopes;

/// The longest time between two checks: ranges and rows of endpoints arrive apart.
const PERIOD: Duration = Duration::from_secs(1);
/// The most detached endpoints that are reported; the oldest report goes first.
const MAX_REPORTED: usize = 256;

/// Reports of detached endpoints, by network and name. Clones share them.
pub(super) type Reports = Arc<Mutex<VecDeque<(NetworkId, Name, String)>>>;

impl Endpoints {
    /// A line for each endpoint that was detached for this reason, until one of its name is attached.
    pub(crate) fn given_away(&self) -> Vec<String> {
        let mut reports = self.given_away.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|(network, name, _)| self.find(*network, name).is_none());
        reports.iter().map(|(.., told)| told.clone()).collect()
    }

    /// Works until the node stops.
    pub(super) async fn yield_addresses(self) {
        if self.networks.ipam().wait_given_up().await.is_err() || self.started().await.is_err() {
            return;
        }
        let mut shown = self.shown.clone();
        loop {
            let locals = Arc::clone(&shown.borrow_and_update().locals);
            for network in locals.values().map(|local| local.network).collect::<BTreeSet<_>>() {
                match self.yield_on(network).await {
                    Ok(()) => {}
                    Err(DetachError::Stopped(_)) => return,
                    Err(error) => {
                        tracing::warn!(%network, "an address stays in use twice: {error}")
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
        let locals = Arc::clone(&self.shown.borrow().locals);
        for (id, local) in locals.iter().filter(|(_, local)| local.network == network) {
            let lost = local.addresses.iter().map(IpNet::addr).find_map(|address| {
                let (other, user) = users.get(&address)?;
                (borrowed.contains(&address) && *other != Some(*id)).then_some((address, user))
            });
            let Some((address, user)) = lost else { continue };
            if self.give_up(network, *id).await?.is_none() {
                continue;
            }
            let name = local.name.clone();
            let told = format!(
                "endpoint {name} was detached: this host had been given up, and {address} went to {user}. Restart its \
                 container, or attach it again"
            );
            tracing::warn!("{told}");
            let mut reports = self.given_away.lock().unwrap_or_else(PoisonError::into_inner);
            reports.truncate(MAX_REPORTED - 1);
            reports.push_front((network, name, told));
        }
        Ok(())
    }

    /// Services, and endpoints of other hosts, by their addresses.
    async fn other_users(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<IpAddr, (Option<EndpointId>, String)>, DetachError> {
        let mut users = BTreeMap::new();
        let rows = scopes::rows_on(&self.db, network).await?;
        let records = rows.of(network).into_iter().flat_map(Rows::records);
        for ((_, id), record) in records.filter(|((node, _), _)| *node != self.db.id()) {
            let user = (Some(*id), format!("endpoint {}", record.name));
            users.extend(record.addresses.iter().map(|net| (net.addr(), user.clone())));
        }
        for (_, service) in self.services.all().on(network) {
            let user = (None, format!("service {}", service.record.name));
            users.extend(service.record.vips.iter().map(|vip| (*vip, user.clone())));
        }
        Ok(users)
    }
}
