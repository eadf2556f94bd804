//! Reports the hosts to which container traffic is in clear text although WireGuard is on, and the absent hosts that
//! delay an upgrade.

use std::{collections::BTreeMap, time::Duration};

use netdb::{MemberState, NodeId, Stopped};
use netnode_api::doctor::{Cause, FIX, Finding};
use netnode_plan::wireguard::{LINK, PairState, Stage, Unencrypted};

use super::{Inputs, fault, other_members, warning};
use crate::{
    cluster::members::{host_list, host_name, host_name_in},
    wireguard::WireGuard,
};

/// How long a pair may take to move into WireGuard before its clear text counts as a fault.
const SWITCH_TIME: Duration = Duration::from_secs(20);

/// Reports the running hosts whose pair with this host has not moved into WireGuard.
pub(super) fn clear_pairs(inputs: &Inputs<'_>) -> Vec<Finding> {
    let wireguard = &inputs.context.wireguard;
    let mut reasons: BTreeMap<(bool, String), Vec<String>> = BTreeMap::new();
    for (node, pair) in wireguard.clear_pairs().into_iter().filter(|_| wireguard.is_on()) {
        let is_late = pair.state == PairState::Blocked || pair.since.elapsed() >= SWITCH_TIME;
        let why = if is_late {
            explain(wireguard, node, pair.state)
        } else {
            "the hosts are still switching to WireGuard".to_owned()
        };
        reasons.entry((is_late, why)).or_default().push(host_name_in(&inputs.members, node));
    }
    let describe = |((is_fault, why), hosts): ((bool, String), Vec<String>)| {
        let hosts = host_list(hosts.into_iter());
        let what = format!("container traffic to {hosts} is not encrypted, because {why}");
        Finding { is_fault, ..fault(Cause::WireGuard, what) }
    };
    reasons.into_iter().map(describe).collect()
}

fn explain(wireguard: &WireGuard, node: NodeId, state: PairState) -> String {
    let other = wireguard.announcement(node).filter(|other| other.stage > Stage::Off);
    let (Some(other), own_port) = (other, wireguard.status().own.port) else {
        return "there is no WireGuard interface at the other end. Run `netdbctl doctor` there"
            .to_owned();
    };
    match state {
        PairState::Blocked => format!(
            "a firewall would drop it inside the tunnel. Run `{FIX}` on both hosts, or allow UDP port {} and TCP port \
             {} on interface {LINK}",
            wireguard.vxlan_port(),
            other.gossip_port
        ),
        PairState::Passed { .. } => {
            "hosts that advertise IPv6 addresses switch together, and another pair is not ready. \
             Run `netdbctl doctor` on the other hosts"
                .to_owned()
        }
        PairState::Untested | PairState::Encrypted => format!(
            "WireGuard gets no response. Open UDP port {} there and UDP port {own_port} on this host, also in any cloud \
             firewall, and run `{FIX}` on both hosts",
            other.port
        ),
    }
}

/// Names the absent hosts that the protocol switch waits for, or that have not moved into WireGuard.
pub(super) async fn absent_hosts(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (context, members) = (inputs.context, &inputs.members);
    let (wireguard, versions) = (&context.wireguard, context.db.versions().await?);
    let is_up = |node| {
        let mut up = members
            .iter()
            .filter(|it| matches!(it.state, MemberState::Alive | MemberState::Suspect));
        up.any(|it| it.member.id == node)
    };
    let mut findings = Vec::new();
    let behind = versions.behind.iter().filter(|(node, _)| !is_up(*node));
    let behind: Vec<_> = behind.map(|(node, _)| host_name_in(members, *node)).collect();
    if versions.speaks > versions.agreed && !behind.is_empty() {
        let encrypts = wireguard.why_off() == Some(Unencrypted::Upgrade);
        let what = format!(
            "the switch to the new protocol version{} is waiting for {}, which must be started and upgraded. \
             `netdbctl upgrade finish` switches now, and cuts off any host until it is upgraded",
            if encrypts { ", which turns on encryption," } else { "" },
            host_list(behind.into_iter())
        );
        findings.push(warning(Cause::Down, what));
    }
    let clear = other_members(members, context.db.id()).filter(|it| {
        wireguard.is_on()
            && !is_up(it.member.id)
            && wireguard.pair_state(it.member.id) != PairState::Encrypted
    });
    let (running, off): (Vec<_>, Vec<_>) =
        clear.partition(|it| context.count_survivors(it.member.id) > 0);
    for (hosts, is_fault) in
        [(running, true), (off, false)].into_iter().filter(|(it, _)| !it.is_empty())
    {
        let hosts = host_list(hosts.into_iter().map(host_name));
        let what =
            format!("container traffic to {hosts} is not encrypted until netnode runs there again");
        findings.push(Finding { is_fault, ..fault(Cause::WireGuard, what) });
    }
    Ok(findings)
}
