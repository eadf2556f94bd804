//! Repairs clashes between networks and services that were created on two sides of a partition, and records that as events.

use std::{net::IpAddr, sync::Arc, time::Duration};

use netdb::{MemberState, Stopped};
use netnode_api::hosts::Kind;
use netnode_plan::records::{INGRESS, NetworkId, ServiceId};
use tokio::time::sleep;

use super::Control;

/// Minimum interval between scans for clashes. The delay also lets rows from both sides of a partition
/// arrive.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Additional delay per rank. Every host sees a clash, and steps in if the preceding hosts, which may run an
/// older release, have not repaired it.
const DELAY_PER_RANK: Duration = Duration::from_secs(3);
/// Upper bound on the rank, and therefore on the delay.
const MAX_RANK: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clash {
    Vni(NetworkId),
    Vip(ServiceId, IpAddr),
    Ingress(NetworkId),
}

/// Repairs clashes until the node stops.
pub(super) async fn repair(control: Arc<Control>) -> Option<()> {
    let (mut networks, mut services) = (control.networks.watch(), control.services.watch());
    loop {
        sleep(SCAN_INTERVAL).await;
        networks.mark_unchanged();
        services.mark_unchanged();
        let found = find_clashes(&control).await.ok()?;
        if found.is_empty() {
            tokio::select! {
                changed = networks.changed() => changed.ok()?,
                changed = services.changed() => changed.ok()?,
            }
            continue;
        }
        sleep(SCAN_INTERVAL + DELAY_PER_RANK * own_rank(&control).await.ok()?).await;
        if !control.networks.ipam().is_trusted() {
            continue;
        }
        for clash in find_clashes(&control).await.ok()?.into_iter().filter(|it| found.contains(it))
        {
            // The clash stays visible in `ls` and `doctor`, and the next round tries again.
            if let Err(error) = repair_one(&control, clash).await {
                tracing::debug!(?clash, "failed to resolve a network or service conflict: {error}");
            }
        }
    }
}

async fn find_clashes(control: &Control) -> Result<Vec<Clash>, Stopped> {
    let mut vips = control.services.conflicting_vips();
    vips.extend(control.endpoints.addresses.vips_to_replace().await?);
    let vnis = control.networks.with_vni_conflict().into_iter().map(Clash::Vni);
    let ingress = control.networks.surplus_ingress().into_iter().map(Clash::Ingress);
    Ok(vips.into_iter().map(|(id, vip)| Clash::Vip(id, vip)).chain(vnis).chain(ingress).collect())
}

/// Returns the number of live hosts that attempt a repair before this host.
async fn own_rank(control: &Control) -> Result<u32, Stopped> {
    let members = control.db.members().await?;
    let alive = members.iter().filter(|info| info.state == MemberState::Alive);
    let before = alive.filter(|info| info.member.id < control.db.id()).take(MAX_RANK);
    Ok(u32::try_from(before.count()).unwrap_or_default())
}

async fn repair_one(
    control: &Control,
    clash: Clash,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    match clash {
        Clash::Vni(id) => {
            let vni = control.networks.replace_vni(id).await?;
            if let Some((vni, listed)) = vni.zip(control.networks.catalog().get(id)) {
                let what = format!(
                    "was assigned the new VNI {vni}, because an older network had the same VNI"
                );
                control.record_event(Kind::Network, listed.record.name.as_str(), None, &what).await;
            }
        }
        Clash::Vip(id, lost) => {
            if let Some(listed) = control.services.replace_vip(id, lost).await? {
                let what =
                    format!("was assigned a new virtual IP, because {lost} was allocated twice");
                control.record_event(Kind::Service, listed.record.name.as_str(), None, &what).await;
            }
        }
        Clash::Ingress(id) => {
            let is_unused = control.services.names_on(id).is_empty()
                && control.endpoints.rows.nodes_on(id).await?.is_empty();
            if is_unused {
                control.networks.remove(&id.to_string()).await?;
                let what = "removed, because an older network has the same name";
                control.record_event(Kind::Network, INGRESS, None, what).await;
            }
        }
    }
    Ok(())
}
