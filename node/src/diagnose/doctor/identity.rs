//! Detects clock skew, duplicate host names and addresses, and unusable advertised addresses.

use std::{collections::BTreeMap, time::Duration};

use netdb::{MemberInfo, MemberState, Stopped, may_name};
use netnode_api::doctor::{Cause, Finding, Place};

use super::{Inputs, fault, with_command};
use crate::{
    cluster::members::{host_label, host_list, host_name},
    diagnose::{duplicates, uplink},
    runtime::systemd::UNIT,
    settings::DEFAULT_CONFIG,
};

/// A larger clock offset is a fault, because timestamps order concurrent writes and determine token expiry.
const MAX_CLOCK_OFFSET_US: u64 = 60_000_000;

/// Returns a fault if this host's clock is skewed.
pub(super) fn clock_skew(inputs: &Inputs<'_>) -> Option<Finding> {
    let alive = inputs.members.iter().filter(|member| member.state == MemberState::Alive).count();
    check_clock(inputs.info.node.clock_offset, alive.saturating_sub(1))
}

/// `offset_us` is cluster time minus local time, and `others` is the number of other live hosts.
fn check_clock(offset_us: i64, others: usize) -> Option<Finding> {
    // With only two hosts, the cluster clock is the midpoint of their clocks, so double the offset to get the
    // difference between the hosts.
    let offset_us = if others == 1 { offset_us.saturating_mul(2) } else { offset_us };
    let off = Duration::from_secs(offset_us.unsigned_abs().saturating_add(500_000) / 1_000_000);
    let (off, direction) =
        (humantime::format_duration(off), if offset_us > 0 { "behind" } else { "ahead of" });
    let (reference, place) = match others {
        1 => ("the other host's (either clock may be wrong)", Place::Both),
        _ => ("the rest of the cluster", Place::Here),
    };
    let what = format!("this host's clock is {off} {direction} {reference}");
    let finding = with_command(fault(Cause::Clock, what), place, "timedatectl set-ntp true");
    (offset_us.unsigned_abs() > MAX_CLOCK_OFFSET_US).then_some(finding)
}

/// Returns a fault for each host that runs twice from copies of its state directory.
pub(super) async fn copied_hosts(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let copies = duplicates::warnings(&inputs.context.db, &inputs.members).await?;
    Ok(copies.into_iter().map(|what| fault(Cause::Copy, what)).collect())
}

/// Returns a fault for each member with the same name or address as a member that joined earlier.
pub(super) async fn duplicate_identities(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (db, members) = (&inputs.context.db, &inputs.members);
    let mut all: Vec<&MemberInfo> = members.iter().filter(|info| info.conflict).collect();
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let roster = db.roster().await?;
    all.sort_by_key(|info| {
        (roster.nodes.get(&info.member.id).map(|of| of.admitted_at), info.member.id)
    });
    let (mut names, mut addresses, mut findings) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for info in all {
        let (id, at) = (info.member.id, info.member.addr);
        let first: &MemberInfo = addresses.entry(at).or_insert(info);
        if first.member.id != id {
            let (one, other) = (host_label(first), host_label(info));
            let what = format!(
                "{one} and {other} both advertise {at}; set `advertise` to a different address on each host"
            );
            let is_own = [first.member.id, id].contains(&db.id());
            let place = Some(if is_own { Place::Here } else { Place::There });
            findings.push(Finding { place, ..fault(Cause::Copy, what) });
        }
        let Some(name) = &info.name else { continue };
        let first: &MemberInfo = names.entry(name).or_insert(info);
        if first.member.id != id {
            let [before, at] =
                [first, info].map(|it| inputs.context.wireguard.shown_address(&it.member).ip());
            let which =
                if id == db.id() { "this host".to_owned() } else { format!("the host at {at}") };
            let what = format!(
                "the hosts at {before} and {at} are both named {name}. Rename {which}, which joined later, by \
                 setting `name = \"NEW-NAME\"` in {DEFAULT_CONFIG}"
            );
            let place = if id == db.id() { Place::Here } else { Place::There };
            let restart = format!("systemctl restart {UNIT}");
            findings.push(with_command(fault(Cause::Copy, what), place, restart));
        }
    }
    Ok(findings)
}

/// Reports the advertised addresses that this host can't use.
pub(super) fn unusable_addresses(inputs: &Inputs<'_>) -> impl Iterator<Item = Finding> {
    let (own, members) = (inputs.info.node.member.addr, &inputs.members);
    // A host that is off may return with another address, so it only causes a note.
    let alive = members.iter().filter(|it| it.state == MemberState::Alive);
    let is_fault = uplink::check_ip_versions(own, alive).is_some();
    let mismatch = uplink::check_ip_versions(own, members)
        .map(|it| Finding { is_fault, ..fault(Cause::Address, it.to_string()) });
    local_addresses(inputs).into_iter().chain(mismatch)
}

/// Reports members that advertise a loopback, link-local or metadata address, to which this host never sends.
fn local_addresses(inputs: &Inputs<'_>) -> Option<Finding> {
    let (own, members) = (inputs.info.node.member.addr, &inputs.members);
    let is_unusable = |info: &&MemberInfo| {
        let addr = info.member.addr;
        info.state != MemberState::Left && addr.port() != 0 && !may_name(own.ip(), addr.ip())
    };
    let named = |info: &MemberInfo| format!("{} ({})", host_name(info), info.member.addr.ip());
    let hosts: Vec<String> = members.iter().filter(is_unusable).map(named).collect();
    (!hosts.is_empty()).then(|| {
        let hosts = host_list(hosts.into_iter());
        let what = format!(
            "cannot use the address advertised by {hosts}: loopback, link-local and cloud metadata addresses do not \
             work between hosts. On each affected host, set `advertise` to an address that all hosts can reach"
        );
        Finding { place: Some(Place::There), ..fault(Cause::Address, what) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_reported_with_its_offset_and_a_fix() {
        assert_eq!(check_clock(59_000_000, 2), None);
        assert_eq!(
            check_clock(-3_899_900_000, 2).unwrap().told(),
            "this host's clock is 1h 5m ahead of the rest of the cluster; run `timedatectl set-ntp true`"
        );
        assert!(check_clock(i64::MAX, 1).unwrap().told().contains("behind the other host's"));
        assert!(check_clock(55_000_000, 1).unwrap().told().contains("is 1m 50s behind"));
    }
}
