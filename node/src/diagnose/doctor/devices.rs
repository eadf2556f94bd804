//! Reports why devices can't connect to this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::Freshness;
use netnode_plan::host::firewall::Opening;
use tokio::task::spawn_blocking;

use super::{Inputs, fault, firewall::blocked_ports_for, network_fault};
use crate::devices::{Gateway, GatewayStatus};

pub(super) async fn examine(inputs: &Inputs<'_>) -> Vec<Finding> {
    let (devices, freshness) = (&inputs.context.devices, inputs.freshness());
    let unfinished = devices.finish_removals().await.err();
    let mut findings =
        Vec::from_iter(unfinished.map(|error| fault(Cause::WireGuard, error.to_string())));
    for GatewayStatus { gateway, link, error } in devices.status().await.unwrap_or_default() {
        if let Some(error) = error {
            let what = format!("devices cannot reach network {}: {error}", gateway.network_name);
            findings.push(network_fault(Cause::WireGuard, &gateway.network_name, what));
        } else if let Some(blocked) = check_port(&gateway, freshness).await {
            // If devices get through, the administrator may have opened the port only for their addresses.
            findings.push(Finding { is_fault: link.handshakes.is_empty(), ..blocked });
        }
    }
    findings
}

/// Tests whether this host's firewall blocks a gateway's port.
pub(crate) async fn check_port(gateway: &Gateway, freshness: Freshness) -> Option<Finding> {
    let is_v6 = gateway.endpoint.as_ref().is_some_and(|it| it.matches(':').count() > 1);
    let own: IpAddr =
        if is_v6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let opening = Opening::Udp(gateway.port);
    let blocked = spawn_blocking(move || blocked_ports_for(own, &[], &[opening], freshness));
    let purpose = format!("devices need in order to reach network {}", gateway.network_name);
    Some(blocked.await.ok()?.ok()?.first()?.finding(&purpose, true))
}
