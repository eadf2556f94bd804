//! Repairs clashes between networks and services that were created on two sides of a partition, and records that as events.
//!
//! The repairs depend on endpoints: a virtual IP can clash with an endpoint's address, and a network that has
//! endpoints must not be removed.

use std::{net::IpAddr, time::Duration};

use netdb::{MemberState, NetDb, Stopped};
use netnode_api::hosts::{Action, Kind};
use netnode_plan::records::{INGRESS, NetworkId, ServiceId};
use tokio::time::sleep;

use super::Endpoints;
use crate::{observe::journal::Journal, services::Services};

/// Minimum interval between scans for clashes. The delay also lets rows from both sides of a partition
/// arrive.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Hosts take turns to repair a conflict, and each host waits this long for every host before it in the order. Every
/// host detects the conflict, but a later host acts only if the earlier hosts have not repaired it.
const DELAY_PER_RANK: Duration = Duration::from_secs(3);
/// Caps a host's position in the order in which hosts attempt a repair, and so limits how long it waits.
const MAX_RANK: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clash {
    Vni(NetworkId),
    Vip(ServiceId, IpAddr),
    Ingress(NetworkId),
}

/// Repairs clashes until the node stops.
pub(crate) async fn repair(
    endpoints: Endpoints,
    services: Services,
    journal: Journal,
) -> Option<()> {
    let (mut catalog, mut all_services) = (endpoints.networks.watch(), services.watch());
    loop {
        sleep(SCAN_INTERVAL).await;
        catalog.mark_unchanged();
        all_services.mark_unchanged();
        let found = find_clashes(&endpoints, &services).await.ok()?;
        if found.is_empty() {
            tokio::select! {
                changed = catalog.changed() => changed.ok()?,
                changed = all_services.changed() => changed.ok()?,
            }
            continue;
        }
        sleep(SCAN_INTERVAL + DELAY_PER_RANK * own_rank(&endpoints.db).await.ok()?).await;
        if !endpoints.networks.ipam().is_trusted() {
            continue;
        }
        let remaining = find_clashes(&endpoints, &services).await.ok()?;
        for clash in remaining.into_iter().filter(|it| found.contains(it)) {
            // The clash stays visible in `ls` and `doctor`, and the next round tries again.
            if let Err(error) = repair_one(&endpoints, &services, &journal, clash).await {
                tracing::debug!(?clash, "failed to resolve a network or service conflict: {error}");
            }
        }
    }
}

async fn find_clashes(endpoints: &Endpoints, services: &Services) -> Result<Vec<Clash>, Stopped> {
    let mut vips = services.conflicting_vips();
    vips.extend(endpoints.addresses.vips_to_replace().await?);
    let vnis = endpoints.networks.with_vni_conflict().into_iter().map(Clash::Vni);
    let ingress = endpoints.networks.surplus_ingress().into_iter().map(Clash::Ingress);
    Ok(vips.into_iter().map(|(id, vip)| Clash::Vip(id, vip)).chain(vnis).chain(ingress).collect())
}

/// Returns this host's position in the order in which the live hosts attempt to repair a conflict. The first host has
/// position 0.
async fn own_rank(db: &NetDb) -> Result<u32, Stopped> {
    let members = db.members().await?;
    let alive = members.iter().filter(|info| info.state == MemberState::Alive);
    let before = alive.filter(|info| info.member.id < db.id()).take(MAX_RANK);
    Ok(u32::try_from(before.count()).unwrap_or_default())
}

async fn repair_one(
    Endpoints { db, networks, rows, .. }: &Endpoints,
    services: &Services,
    journal: &Journal,
    clash: Clash,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    match clash {
        Clash::Vni(id) => {
            let vni = networks.replace_vni(id).await?;
            if let Some((vni, listed)) = vni.zip(networks.catalog().get(id)) {
                let what = format!(
                    "was assigned the new VNI {vni}, because an older network had the same VNI"
                );
                let subject = (Kind::Network, listed.record.name.as_str(), None);
                journal.record(db, subject, Action::Other, &what).await;
            }
        }
        Clash::Vip(id, lost) => {
            if let Some(listed) = services.replace_vip(id, lost).await? {
                let what =
                    format!("was assigned a new virtual IP, because {lost} was allocated twice");
                let subject = (Kind::Service, listed.record.name.as_str(), None);
                journal.record(db, subject, Action::Other, &what).await;
            }
        }
        Clash::Ingress(id) => {
            let is_unused = services.names_on(id).is_empty() && rows.nodes_on(id).await?.is_empty();
            if is_unused {
                networks.remove(&id.to_string()).await?;
                let what = "removed, because an older network has the same name";
                let subject = (Kind::Network, INGRESS, None);
                journal.record(db, subject, Action::ForceRemoved, what).await;
            }
        }
    }
    Ok(())
}
