//! Finds local endpoints whose addresses were reassigned while this host was considered dead, or after its
//! backup was made. These endpoints must be detached: the older endpoint wins a conflict, so they would take
//! traffic from the new users.
//!
//! An endpoint must never be detached if nothing else uses its address. The allocator requests such addresses
//! back.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Mutex, PoisonError},
};

use ipnet::IpNet;
use netdb::{Name, Stopped};
use netnode_plan::{
    host::planner::Local,
    records::{EndpointId, NetworkId, ServiceId},
    tables::{Row, Rows, services::Claim},
};
use tokio::sync::broadcast;

use super::Addresses;

/// Maximum number of reports to keep. The oldest report is dropped first.
const MAX_REPORTED: usize = 256;

/// An endpoint that was detached, and the message for its user.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) network: NetworkId,
    pub(crate) name: Name,
    pub(crate) message: String,
}

/// An endpoint and a service with the same address.
struct VipClash {
    network: NetworkId,
    endpoint: Name,
    service: ServiceId,
    /// The name of the service.
    name: Name,
    address: IpAddr,
}

/// Recent reports of detached endpoints, and the channel that announces new reports.
#[derive(Debug)]
pub(super) struct Reports {
    latest: Mutex<VecDeque<Report>>,
    events: broadcast::Sender<Report>,
}

impl Default for Reports {
    fn default() -> Self {
        Self { latest: Mutex::default(), events: broadcast::Sender::new(MAX_REPORTED) }
    }
}

/// A local endpoint whose address now belongs to another endpoint or to a service.
pub(crate) struct Reassigned {
    pub(crate) id: EndpointId,
    local: Local,
    address: IpAddr,
    /// A description of the new user of the address.
    user: String,
}

impl Addresses {
    /// Returns a warning for each endpoint that lost its address and has not been attached again, and for
    /// each endpoint whose address is also a virtual IP.
    pub(crate) fn conflict_warnings(&self) -> Vec<String> {
        let mut reports = self.reports.latest.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|report| self.env.planning.find(report.network, &report.name).is_none());
        let hidden = self.vip_clashes().into_iter().map(|VipClash { endpoint, name, address, .. }| {
            format!(
                "endpoint {endpoint} is unreachable until service {name}, which also uses {address}, is allocated a \
                 new virtual IP"
            )
        });
        reports.iter().map(|report| report.message.clone()).chain(hidden).collect()
    }

    /// Subscribes to reports of endpoints that are detached because their addresses were reassigned.
    pub(crate) fn watch_reassigned(&self) -> broadcast::Receiver<Report> {
        self.reports.events.subscribe()
    }

    /// Returns the virtual IPs that must be reallocated, because a local endpoint has the same address and keeps it.
    /// If the endpoint has forfeited the address, the endpoint is detached instead.
    pub(crate) async fn vips_to_replace(&self) -> Result<Vec<(ServiceId, IpAddr)>, Stopped> {
        let mut found = Vec::new();
        for VipClash { network, service, address, .. } in self.vip_clashes() {
            if !self.forfeited_on(network).await?.contains(&address) {
                found.push((service, address));
            }
        }
        Ok(found)
    }

    /// The addresses that this host must give up if they have another user, because another host owns their range.
    ///
    /// A moved endpoint keeps its addresses. Its old host reuses them only if it has missed the move, and typically for
    /// an outdated copy of the same container.
    async fn forfeited_on(&self, network: NetworkId) -> Result<BTreeSet<IpAddr>, Stopped> {
        let (mut borrowed, locals) = (self.borrowed_on(network).await?, self.env.planning.locals());
        let moved = locals.values().filter(|it| it.network == network && it.moves > 0);
        for address in moved.flat_map(|it| &it.addresses) {
            borrowed.remove(&address.addr());
        }
        Ok(borrowed)
    }

    /// Returns the local endpoints whose address is also a service's virtual IP.
    fn vip_clashes(&self) -> Vec<VipClash> {
        let (services, locals) = (self.env.services.all(), self.env.planning.locals());
        let of_local = |local: &Local| {
            let network = local.network;
            local.addresses.iter().map(IpNet::addr).find_map(|address| {
                let service = services.holder(&Claim::Vip(network, address))?;
                let name = services.get(service)?.record.name.clone();
                Some(VipClash { network, endpoint: local.name.clone(), service, name, address })
            })
        };
        locals.values().filter_map(of_local).collect()
    }

    /// Returns the endpoints on `network` that must be detached, because their addresses were reassigned.
    pub(crate) async fn reassigned_on(
        &self,
        network: NetworkId,
    ) -> Result<Vec<Reassigned>, Stopped> {
        let forfeited = self.forfeited_on(network).await?;
        if forfeited.is_empty() {
            return Ok(Vec::new());
        }
        let users = self.other_users(network).await?;
        let locals = self.env.planning.locals();
        let mut reassigned = Vec::new();
        for (id, local) in locals.iter().filter(|(_, local)| local.network == network) {
            let lost = local.addresses.iter().map(IpNet::addr).find_map(|address| {
                let (other, user) = users.get(&address)?;
                // Detach the local endpoint only if the address's other user was attached later. If the other endpoint
                // is older, it already receives the traffic, and the local endpoint's state shows the conflict.
                let is_later = other.is_none_or(|other| other.attached_ms() > id.attached_ms());
                (forfeited.contains(&address) && is_later).then_some((address, user))
            });
            let Some((address, user)) = lost else { continue };
            reassigned.push(Reassigned {
                id: *id,
                local: local.clone(),
                address,
                user: user.clone(),
            });
        }
        Ok(reassigned)
    }

    /// Records and broadcasts why an endpoint was detached.
    pub(crate) fn report_detached(&self, Reassigned { local, address, user, .. }: Reassigned) {
        let network = local.network;
        let (name, catalog) = (local.name.clone(), self.env.networks.catalog());
        let Some(listed) = catalog.get(network) else { return };
        let remedy = local.how_to_reattach(&listed.record.name, false);
        let message = format!(
            "endpoint {name} was detached because its address {address} was reassigned to {user} while this host \
             was offline. {remedy}"
        );
        let report = Report { network, name, message };
        // There may be no listener.
        let _ = self.reports.events.send(report.clone());
        let mut reports = self.reports.latest.lock().unwrap_or_else(PoisonError::into_inner);
        reports.truncate(MAX_REPORTED - 1);
        reports.push_front(report);
    }

    /// Indexes a network's services and the endpoints of other live hosts by address.
    async fn other_users(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<IpAddr, (Option<EndpointId>, String)>, Stopped> {
        let mut users = BTreeMap::new();
        let rows = self.env.networks.tables().latest().await?;
        let records = rows.of(network).into_iter().flat_map(Rows::endpoints);
        for ((_, id), Row { record, .. }) in
            records.filter(|(_, r)| r.live && r.owner != self.env.db.id())
        {
            let user = (Some(id), format!("endpoint {}", record.name));
            users.extend(record.addresses.iter().map(|net| (net.addr(), user.clone())));
        }
        for (_, service) in self.env.services.all().on(network) {
            let user = (None, format!("service {}", service.record.name));
            users.extend(service.record.vips.iter().map(|vip| (*vip, user.clone())));
        }
        Ok(users)
    }
}
