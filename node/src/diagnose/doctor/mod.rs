//! Diagnoses connectivity problems for `netdbctl doctor`, and suggests commands that fix them. Each submodule
//! checks one area, and this module combines and ranks the findings.

mod access;
pub(crate) mod back;
mod cut_off;
pub(crate) mod devices;
pub(crate) mod endpoints;
pub(crate) mod firewall;
pub(crate) mod founder;
mod host;
mod identity;
mod kernel;
pub(crate) mod keys;
pub(crate) mod listeners;
pub(crate) mod networks;
pub(crate) mod passive;
mod ports;
pub(crate) mod reach;
pub(crate) mod refused;
pub(crate) mod remote;
pub(crate) mod resolvers;
pub(crate) mod roster;
mod routing;
mod saved_ruleset;
pub(crate) mod services;
pub(crate) mod wireguard;

use std::{collections::BTreeSet, time::Duration};

use netdb::{Info, MemberInfo, MemberState, NetDb, NodeId, Stopped, StorageState};
use netnode_api::doctor::{Cause, Diagnosis, Finding, Place};
use netnode_kernel::Freshness;
use netnode_plan::host::{
    firewall::Opening,
    paths::{self, Advice, Remedy, Side},
};
use tokio::time::sleep;

use crate::{diagnose::duplicates, endpoints::Endpoints, networks::Networks, wireguard::WireGuard};

/// The delay before the startup diagnosis, which lets other hosts set up their tunnels.
const STARTUP_DELAY: Duration = Duration::from_secs(15);
/// The advice appended to a finding about a blocked port if the responsible firewall is unknown.
const OPEN_PORT_ADVICE: &str = ". Open the port on each host and in any firewall between the hosts";

/// Runs the full diagnosis, which takes a few seconds. `additional` yields the findings about containers
/// and services.
pub(crate) async fn examine(
    db: &NetDb,
    parts: (&Networks, &Endpoints, &WireGuard),
    additional: impl Future<Output = Vec<Finding>>,
) -> Result<Diagnosis, Stopped> {
    let (members, (_, endpoints, _)) = (db.members().await?, parts);
    let (paths, reached, additional) = tokio::join!(
        endpoints.test_paths(BTreeSet::new()),
        test_members(db, endpoints, &members),
        additional
    );
    let (mut findings, down) = combine_findings(db, parts, &members, reached).await?;
    findings.extend(additional);
    // Gossip takes a while to notice that a host is down.
    let is_up = |info: &&MemberInfo| {
        let node = info.member.id;
        info.state == MemberState::Alive && node != db.id() && !down.contains(&node)
    };
    let members = members.iter().filter(is_up).count();
    Ok(Diagnosis {
        findings: sort_findings(findings),
        members,
        down: down.len(),
        paths: paths?.len(),
    })
}

/// Sorts findings with the most likely cause first, and removes duplicates.
pub(crate) fn sort_findings(mut findings: Vec<Finding>) -> Vec<Finding> {
    if findings.iter().any(|finding| finding.is_fault && finding.cause == Cause::Conntrack) {
        // A host with a full table drops packets of every kind.
        findings.retain(|finding| finding.cause != Cause::Blocked);
    }
    findings.sort_by_key(|finding| (!finding.is_fault, finding.cause));
    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert(finding.told()));
    findings
}

/// Connects to the other members, and asks some of them to connect back.
async fn test_members(
    db: &NetDb,
    endpoints: &Endpoints,
    members: &[MemberInfo],
) -> (reach::Reach, Option<Finding>) {
    tokio::join!(
        reach::check_reachability(db, members, endpoints),
        back::check_inbound(db, members)
    )
}

/// Combines the connectivity tests with the local checks. Also returns the members that are completely
/// unreachable.
async fn combine_findings(
    db: &NetDb,
    parts: (&Networks, &Endpoints, &WireGuard),
    members: &[MemberInfo],
    (mut reach, mut back): (reach::Reach, Option<Finding>),
) -> Result<(Vec<Finding>, BTreeSet<NodeId>), Stopped> {
    let own = passive::examine(db, parts, reach.refused_by.as_deref(), Freshness::Now);
    let (own, of_kernel, of_ruleset) =
        tokio::join!(own, kernel::examine(parts.0, parts.1), saved_ruleset::examine());
    let (own, port) = (own?, db.info().await?.node.member.addr.port());
    // Drop the symptoms of this host's own firewall, which would wrongly point the user to other hosts.
    let blocks = |opening| own.iter().flat_map(|it| &it.rule).any(|rule| rule.opening == opening);
    let (blocks_udp, blocks_tcp) = (blocks(Opening::Udp(port)), blocks(Opening::Tcp(port)));
    if blocks_udp && reach.refused_by.is_none() {
        reach.no_udp = None;
    }
    if blocks_tcp {
        (reach.no_tcp, back) = (None, None);
    }
    if blocks_udp && blocks_tcp {
        (reach.unreached, reach.down) = (Vec::new(), BTreeSet::new());
    }
    let mut findings: Vec<Finding> = own.into_iter().map(|it| it.finding).collect();
    findings.extend([merge_directions(back, reach.no_tcp), reach.no_udp].into_iter().flatten());
    findings.extend(reach.unreached.into_iter().chain(reach.remote_findings).chain(of_kernel));
    findings.extend(of_ruleset);
    findings.extend(wireguard::examine(parts.2, members, &reach.down).await?);
    Ok((findings, reach.down))
}

/// Reports a TCP port that is blocked in both directions as one finding.
fn merge_directions(inbound: Option<Finding>, outbound: Option<Finding>) -> Option<Finding> {
    match (inbound, outbound) {
        (Some(inbound), Some(outbound)) => {
            let inbound = inbound.what.trim_end_matches(OPEN_PORT_ADVICE);
            Some(fault(Cause::Blocked, format!("{inbound}, and {}", outbound.what)))
        }
        (inbound, outbound) => inbound.or(outbound),
    }
}

/// Returns findings about this host's planned configuration and its cluster membership.
async fn plan_findings(
    db: &NetDb,
    (networks, endpoints): (&Networks, &Endpoints),
    members: &[MemberInfo],
) -> Result<Vec<Finding>, Stopped> {
    let copies = duplicates::warnings(db, members).await?;
    let mut findings: Vec<_> = copies.into_iter().map(|copy| fault(Cause::Copy, copy)).collect();
    findings.extend(routing::examine(endpoints).await);
    findings.extend(kernel::rejected_rules(endpoints));
    findings.extend(networks::check_removed_networks(endpoints));
    findings.extend(roster::check_minority(db, networks.ipam(), members).await?);
    findings.extend(
        endpoints
            .addresses
            .conflict_warnings()
            .into_iter()
            .map(|told| warning(Cause::Network, told)),
    );
    findings.extend(networks::check_routed(db, &networks.catalog(), endpoints).await?);
    findings.extend(access::examine(db, networks, endpoints).await?);
    findings.extend(networks::conflicts(&networks.catalog()));
    findings.extend(networks::quarantined_writes(&db.networks().await?));
    findings.extend(ports::contested_ports(endpoints));
    Ok(findings)
}

/// Checks this host once after startup and logs any faults.
pub(crate) async fn check_after_startup(
    db: NetDb,
    networks: Networks,
    endpoints: Endpoints,
    wireguard: WireGuard,
) {
    sleep(STARTUP_DELAY).await;
    let Ok(members) = db.members().await else { return };
    let (parts, reached) =
        ((&networks, &endpoints, &wireguard), test_members(&db, &endpoints, &members).await);
    let Ok((found, _)) = combine_findings(&db, parts, &members, reached).await else { return };
    for finding in found.iter().filter(|finding| finding.is_fault) {
        tracing::warn!(cause = finding.cause.name(), "{}", finding.told());
    }
}

pub(crate) fn fault(cause: Cause, what: impl Into<String>) -> Finding {
    let (what, is_fault) = (what.into(), true);
    Finding { cause, is_fault, what, command: None, place: None, is_safe: false }
}

pub(crate) fn warning(cause: Cause, what: impl Into<String>) -> Finding {
    Finding { is_fault: false, ..fault(cause, what) }
}

fn finding_from_advice(Advice { cause, what, remedy }: &Advice) -> Finding {
    let cause = match cause {
        paths::Cause::Firewall => Cause::Firewall,
        paths::Cause::Between => Cause::Blocked,
        paths::Cause::Mtu => Cause::Mtu,
        paths::Cause::Checksums => Cause::Checksums,
        paths::Cause::Setting => Cause::Setting,
    };
    let Some(Remedy { at, command }) = remedy else { return fault(cause, what) };
    let place = match at {
        Side::Here => Place::Here,
        Side::There => Place::There,
        Side::Both => Place::Both,
    };
    // Opening the port is safe, because netnode checks the sender and purpose of incoming packets itself.
    let is_safe = cause == Cause::Firewall && place == Place::Here;
    Finding { command: Some(command.clone()), place: Some(place), is_safe, ..fault(cause, what) }
}

/// Returns faults in the node's state, which `status` also shows. `refused_by` names the members that reject
/// this node.
pub(crate) async fn node_findings(
    db: &NetDb,
    info: &Info,
    members: &[MemberInfo],
    refused_by: Option<&str>,
) -> Result<Vec<Finding>, Stopped> {
    let mut findings = Vec::new();
    findings.extend(cut_off::examine(db, info, members, refused_by).await?);
    if let StorageState::Failing { error, unsaved, .. } = &info.storage {
        findings.push(fault(
            Cause::Disk,
            format!("failed to save {unsaved} change(s) to disk: {error}"),
        ));
    }
    let alive = members.iter().filter(|member| member.state == MemberState::Alive).count();
    findings.extend(identity::check_clock(info.node.clock_offset, alive.saturating_sub(1)));
    findings.extend(identity::duplicate_identities(db, members).await?);
    findings.extend(identity::unusable_addresses(info.node.member.addr, members));
    findings.extend(keys::examine(db, members).await?);
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_blocked_in_both_directions_is_one_finding() {
        let blocked = |what: &str| Some(fault(Cause::Blocked, format!("{what}{OPEN_PORT_ADVICE}")));
        assert_eq!(merge_directions(blocked("in"), blocked("out")), blocked("in, and out"));
        assert_eq!(merge_directions(blocked("in"), None), blocked("in"));
        assert_eq!(merge_directions(None, blocked("out")), blocked("out"));
    }

    #[test]
    fn each_cause_has_its_place_in_the_manual() {
        let manual = include_str!("../../../../docs/guides/troubleshooting.md");
        let headings: Vec<&str> =
            manual.lines().filter_map(|line| line.strip_prefix("### ")).collect();
        let causes: Vec<&str> = Cause::ALL.iter().map(|cause| cause.name()).collect();
        assert_eq!(headings, causes);
    }
}
