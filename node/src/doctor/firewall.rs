//! Ports of the cluster that this host's own packet filters drop, all of them at once.

use netdb::{NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::{
    host::firewall::{Barrier, Opening},
    records::{Family, LinkName},
    tables::catalog::Catalog,
    wireguard,
};
use tokio::task::spawn_blocking;

use super::fault;
use crate::{
    endpoints::Endpoints,
    kernel::{input_filters, uplinks},
};

/// A packet filter that keeps packets of other hosts out.
#[derive(Clone, Debug)]
pub(super) struct Closed {
    pub(super) opening: Opening,
    pub(super) barrier: Barrier,
    /// Its rules say so. Otherwise they can't be told, and the packets are missing.
    pub(super) is_certain: bool,
    /// They come by the WireGuard link alone.
    pub(super) is_inside: bool,
}

/// The filters that drop these packets. Filters that may do so count for packets that are known to be `missing`.
pub(super) async fn closed(
    db: &NetDb,
    openings: Vec<Opening>,
    missing: Vec<Opening>,
) -> Result<Vec<Closed>, Stopped> {
    let own = db.info().await?.node.member.addr.ip();
    let look = move || {
        let (Ok(others), Ok(uplinks)) = (input_filters(), uplinks(&[])) else { return Vec::new() };
        let (family, is_inside) = (Family::of(own), wireguard::is_inside(own));
        let links = uplinks.foreign.into_keys();
        let links: Vec<LinkName> =
            links.filter(|link| !is_inside || link.as_str() == wireguard::LINK).collect();
        let mut closed = Vec::new();
        for opening in openings.into_iter().filter(|_| !own.is_loopback()) {
            let mut found = Barrier::certain(&others, &links, family, opening);
            let is_certain = !found.is_empty();
            if !is_certain && missing.contains(&opening) {
                found = Barrier::find(&others, &links, family, opening);
            }
            closed.extend(found.into_iter().map(|barrier| Closed {
                opening,
                barrier,
                is_certain,
                is_inside,
            }));
        }
        closed
    };
    Ok(spawn_blocking(look).await.unwrap_or_default())
}

/// What a host has to let in: for what, and whether that is in use in the cluster.
pub(super) fn needs(
    port: u16,
    endpoints: &Endpoints,
    catalog: &Catalog,
) -> Vec<(Opening, &'static str, bool)> {
    let overlays =
        || catalog.iter().map(|(_, of)| &of.record).filter(|of| of.driver.is_tunnelled());
    let [plain, sealed] = endpoints.tunnel_openings();
    let gossip =
        [Opening::Udp(port), Opening::Tcp(port)].map(|opening| (opening, "gossip needs", true));
    let is_used = overlays().any(|overlay| !overlay.options.encrypted);
    let plain = plain.into_iter().map(|opening| (opening, "overlays need", is_used));
    let sealed = sealed.into_iter().filter(|_| overlays().any(|overlay| overlay.options.encrypted));
    let sealed = sealed.map(|opening| (opening, "encrypted overlays need", true));
    gossip.into_iter().chain(plain).chain(sealed).collect()
}

impl Closed {
    /// The finding on this host. `needed`: by what, such as "gossip needs".
    pub(super) fn finding(&self, needed: &str, is_fault: bool) -> Finding {
        let (name, opening) = (self.barrier.name(), self.opening);
        let what = if self.is_certain {
            format!("{name} drops what comes by {opening}, which {needed}")
        } else {
            format!(
                "{name} may drop what comes by {opening}, which {needed}, or else something between the hosts does"
            )
        };
        let (command, place) =
            (Some(self.barrier.command(self.opening, self.is_inside)), Some(Place::Here));
        Finding { command, place, is_safe: true, is_fault, ..fault(Cause::Firewall, what) }
    }
}
