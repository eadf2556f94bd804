//! Names NAT as a cause of blocked traffic between hosts that don't use WireGuard.

use std::net::IpAddr;

use netdb::{MemberInfo, MemberState, NetDb};
use netnode_api::doctor::{Cause, Finding, WIREGUARD_ON};
use netnode_kernel::next_hop;
use netnode_plan::wireguard::{DEFAULT_PORT, is_inside, is_public};
use netnode_runtime::tasks::spawn_blocking;

use crate::cluster::members::host_label;

/// Maximum number of hosts that are checked for NAT.
const MAX_NAT_CHECKS: usize = 64;

/// Whether packets to an address pass a router, or a link without encryption such as PPP or GRE. Blocks the thread.
fn is_routed(address: IpAddr) -> bool {
    next_hop(None, address).is_some_and(|hop| {
        !hop.is_local && !hop.link.is_vpn && (hop.gateway.is_some() || hop.link.is_tunnel)
    })
}

/// Adds the remedy for NAT to the findings about blocked traffic, if this host or one of `members` appears to be
/// behind NAT. Opening ports doesn't help such a host.
pub(in crate::diagnose) async fn explain_nat(
    db: &NetDb,
    members: &[MemberInfo],
    findings: &mut [Finding],
) {
    if findings.iter().any(is_blocked)
        && let Some(advice) = nat_advice(db, members).await
    {
        for finding in findings.iter_mut().filter(|it| is_blocked(it)) {
            finding.what = format!("{}. {advice}", finding.what);
        }
    }
}

/// Describes the first sign of NAT between this host and `members`, and the remedy.
async fn nat_advice(db: &NetDb, members: &[MemberInfo]) -> Option<String> {
    let own = db.info().await.ok()?.node.member.addr.ip().to_canonical();
    for info in members.iter().take(MAX_NAT_CHECKS) {
        if info.member.id == db.id() || info.state == MemberState::Left {
            continue;
        }
        let (host, advertised) = (host_label(info), info.member.addr.ip().to_canonical());
        let source = db.source_of(info.member.id).await.ok()?.map(|it| it.ip().to_canonical());
        let is_routed = spawn_blocking(move || is_routed(advertised)).await.ok()?;
        let Some(sign) = sign_of_nat(own, &host, (advertised, source), is_routed) else { continue };
        return Some(format!(
            "However, {sign}. Overlay networks work through NAT only with WireGuard, so allow UDP port \
             {DEFAULT_PORT} on the public host, then run `{WIREGUARD_ON}`"
        ));
    }
    None
}

/// Compares this host's address with the address that `host` advertises and the source address of its packets.
fn sign_of_nat(
    own: IpAddr,
    host: &str,
    (advertised, source): (IpAddr, Option<IpAddr>),
    is_routed: bool,
) -> Option<String> {
    let is_public_v4 = |address: IpAddr| address.is_ipv4() && is_public(address);
    let other_source = source.filter(|it| it.is_ipv4() && *it != advertised && !is_inside(*it));
    match other_source {
        Some(source) if is_private_v4(advertised) => Some(format!(
            "{host} may be behind NAT: it advertises {advertised}, but sends from {source}"
        )),
        _ if is_routed && is_private_v4(advertised) && is_public_v4(own) => Some(format!(
            "{host} may be behind NAT: it advertises the private address {advertised}"
        )),
        _ if is_routed && is_private_v4(own) && is_public_v4(advertised) => {
            Some(format!("this host may be behind NAT: it advertises the private address {own}"))
        }
        _ => None,
    }
}

fn is_blocked(finding: &Finding) -> bool {
    matches!(finding.cause, Cause::Blocked | Cause::CutOff)
}

fn is_private_v4(address: IpAddr) -> bool {
    let is_usable = !address.is_unspecified() && !address.is_loopback() && !is_inside(address);
    address.is_ipv4() && is_usable && !is_public(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn nat_is_suspected_only_if_a_private_address_is_translated_or_faces_a_public_host() {
        let (public, private, other) = ("11.0.1.10", "192.168.1.2", "10.7.0.1");
        for (own, advertised, source, is_routed, wanted) in [
            (other, private, Some(public), true, "host b may"),
            (public, private, None, true, "host b may"),
            (private, public, Some(public), true, "this host may"),
            (private, public, Some(public), false, "no"),
            (public, private, Some(private), false, "no"),
            (other, private, Some(private), true, "no"),
            (other, private, Some("244.0.0.1"), true, "no"),
            ("11.0.2.10", public, Some(other), true, "no"),
            ("244.0.0.2", "244.0.0.1", Some(public), true, "no"),
        ] {
            let sign = sign_of_nat(ip(own), "host b", (ip(advertised), source.map(ip)), is_routed);
            assert!(sign.as_deref().unwrap_or("no").starts_with(wanted), "{own} {advertised}");
        }
    }
}
