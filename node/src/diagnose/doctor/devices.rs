//! Reports why devices can't connect to this host.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use netdb::NodeId;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::Freshness;
use netnode_plan::host::firewall::Opening;
use netnode_runtime::tasks::spawn_blocking;

use super::{Inputs, fault, firewall::blocked_ports_for, network_fault, warning};
use crate::devices::{Listed, Tunnel, TunnelStatus};

pub(super) async fn examine(inputs: &Inputs<'_>) -> Vec<Finding> {
    let (devices, freshness) = (&inputs.context.devices, inputs.freshness());
    let unfinished = devices.finish_removals().await.err();
    let mut findings =
        Vec::from_iter(unfinished.map(|error| fault(Cause::WireGuard, error.to_string())));
    for TunnelStatus { tunnel, link, error } in devices.status().await.unwrap_or_default() {
        if let Some(error) = error {
            let what = format!("devices cannot connect to this host: {error}");
            findings.push(fault(Cause::WireGuard, what));
            continue;
        }
        for (device, grant) in
            tunnel.devices.iter().flat_map(|it| it.networks.iter().map(move |on| (it, on)))
        {
            findings.extend(devices.obstacle(&tunnel, device, grant).map(|why| {
                let what =
                    format!("device {} cannot reach network {}: {why}", device.name, grant.name);
                network_fault(Cause::WireGuard, &grant.name, what)
            }));
        }
        // Report a blocked WireGuard port as a fault only if no device has ever completed a handshake. If one has, the
        // administrator may have opened the port only for the devices' addresses, which the test doesn't use.
        let blocked = check_port(&tunnel, freshness).await;
        findings.extend(
            blocked.map(|blocked| Finding { is_fault: link.handshakes.is_empty(), ..blocked }),
        );
    }
    let own: BTreeSet<_> = devices.own().await.into_iter().map(|it| it.name.to_string()).collect();
    if devices.is_unconfirmed() && !own.is_empty() {
        let what = format!(
            "no other host has responded since netnode started, so this host can't tell whether a device was removed \
             there or after a backup. It admits these devices: {}",
            Vec::from_iter(own).join(", ")
        );
        findings.push(warning(Cause::WireGuard, what));
    }
    for listed in devices.others().await.unwrap_or_default() {
        let advice = orphan_advice(&listed, inputs.context.db.id());
        findings.extend(advice.map(|it| {
            warning(Cause::WireGuard, format!("device {} can't connect: {it}", listed.device.name))
        }));
    }
    findings
}

/// Returns advice for restoring a device that can't connect anywhere, because its host has left the cluster or has lost
/// its record of the device.
pub(crate) fn orphan_advice(listed: &Listed, own: NodeId) -> Option<String> {
    let (why, option) = if listed.host == own {
        ("it is missing from this host's list".to_owned(), "")
    } else {
        (format!("its host {} is no longer in the cluster", listed.host_name), "--move-here ")
    };
    let name = &listed.device.name;
    listed.is_orphaned.then(|| {
        format!("{why}. If you no longer trust it, run `netdbctl device rm {name}`. To admit it, run `netdbctl device update {option}{name}`")
    })
}

/// Tests whether this host's firewall blocks a tunnel's port.
pub(crate) async fn check_port(tunnel: &Tunnel, freshness: Freshness) -> Option<Finding> {
    let is_v6 = tunnel.endpoint.as_ref().is_some_and(|it| it.matches(':').count() > 1);
    let own: IpAddr =
        if is_v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let opening = Opening::Udp(tunnel.port);
    let blocked = spawn_blocking(move || blocked_ports_for(own, &[], &[opening], freshness));
    Some(blocked.await.ok()?.ok()?.first()?.finding("devices need in order to connect", true))
}
