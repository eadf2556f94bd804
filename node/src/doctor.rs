//! Examines this host for causes of lost connections, with the commands that help.

pub(crate) mod back;
mod cut_off;
pub(crate) mod endpoints;
mod firewall;
mod host;
mod identity;
pub(crate) mod keys;
pub(crate) mod networks;
pub(crate) mod passive;
mod ports;
pub(crate) mod reach;
pub(crate) mod refused;
pub(crate) mod remote;
pub(crate) mod roster;
mod routing;
pub(crate) mod wireguard;

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use netdb::{Info, MemberInfo, MemberState, NetDb, NodeId, Stopped, StorageState};
use netnode_api::doctor::{Cause, Diagnosis, Finding, Place};
use netnode_plan::host::{
    firewall::Opening,
    paths::{self, Advice, Remedy, Side},
};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{duplicates, endpoints::Endpoints, networks::Networks, wireguard::WireGuard};

/// After a start, the other hosts have their tunnels by then.
const AFTER_START: Duration = Duration::from_secs(15);

/// Examines this host, in some seconds. `of_containers` is what was found out about endpoints and their engines.
pub(crate) async fn examine(
    db: &NetDb,
    (networks, endpoints, wireguard): (&Networks, &Endpoints, &WireGuard),
    of_containers: impl Future<Output = Vec<Finding>>,
) -> Result<Diagnosis, Stopped> {
    let members = db.members().await?;
    let (tested, others, of_containers) = tokio::join!(
        endpoints.test_paths(),
        look_around(db, (networks, endpoints, wireguard), &members),
        of_containers
    );
    let ((paths, advice), (others, down)) = (tested?, others?);
    let mut findings: Vec<Finding> = advice.iter().map(of_advice).collect();
    let here = findings.iter().filter(|finding| finding.is_safe);
    let named: String = here.filter_map(|finding| finding.command.clone()).collect();
    // A test of the tunnels has named that rule already.
    let is_new = |finding: &Finding| {
        !finding.is_safe || finding.command.as_ref().is_none_or(|it| !named.contains(it))
    };
    findings.extend(others.into_iter().filter(is_new).chain(of_containers));
    if findings.iter().any(|finding| finding.is_fault && finding.cause == Cause::Conntrack) {
        // A host with a full table drops packets of every kind.
        findings.retain(|finding| finding.cause != Cause::Blocked);
    }
    findings.sort_by_key(|finding| (!finding.is_fault, finding.cause));
    // A firewall that drops all ports shows more than once.
    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert(finding.told()));
    // Gossip takes a while to notice that a host is down.
    let is_up = |info: &&MemberInfo| {
        let node = info.member.id;
        info.state == MemberState::Alive && node != db.id() && !down.contains(&node)
    };
    let members = members.iter().filter(is_up).count();
    Ok(Diagnosis { findings, members, down: down.len(), paths })
}

/// All findings but those about tunnels, and the members that can't be reached at all.
async fn look_around(
    db: &NetDb,
    (networks, endpoints, wireguard): (&Networks, &Endpoints, &WireGuard),
    members: &[MemberInfo],
) -> Result<(Vec<Finding>, BTreeSet<NodeId>), Stopped> {
    let (mut reach, mut back, of_host, of_kernel) = tokio::join!(
        reach::reach(db, members, endpoints),
        back::reached(db, members),
        host::examine(db, networks, endpoints),
        host::kernel(),
    );
    let info = db.info().await?;
    let mut findings = of_node(db, &info, members, reach.refused_by.as_deref()).await?;
    let port = info.node.member.addr.port();
    let (udp, tcp) = (Opening::Udp(port), Opening::Tcp(port));
    let mut needs = firewall::needs(port, endpoints, &networks.catalog());
    needs.retain(|_| members.len() > 1);
    let missing = reach.no_udp.as_ref().map(|_| udp).into_iter().chain(back.as_ref().map(|_| tcp));
    let closed =
        firewall::closed(db, needs.iter().map(|need| need.0).collect(), missing.collect()).await?;
    // What follows from this host's own firewall would only send people to other hosts.
    let drops =
        |opening| closed.iter().any(|closed| closed.is_certain && closed.opening == opening);
    if drops(udp) && reach.refused_by.is_none() {
        reach.no_udp = None;
        findings.retain(|finding| finding.cause != Cause::CutOff);
    }
    if drops(tcp) {
        (reach.no_tcp, back) = (None, None);
    }
    if drops(udp) && drops(tcp) {
        (reach.unreached, reach.down) = (Vec::new(), BTreeSet::new());
    }
    for (opening, needed, is_used) in needs {
        let closed = closed.iter().filter(|closed| closed.opening == opening);
        findings.extend(closed.map(|closed| closed.finding(needed, is_used)));
    }
    findings.extend([reach.no_tcp, reach.no_udp, back].into_iter().flatten());
    findings.extend(reach.unreached.into_iter().chain(reach.told_by_others));
    findings.extend(of_host?.into_iter().chain(of_kernel));
    findings.extend(wireguard::examine(wireguard, members, &reach.down).await?);
    findings.extend(of_planned(db, (networks, endpoints), members).await?);
    Ok((findings, reach.down))
}

/// Findings about what this host has planned, and about its place in the cluster.
async fn of_planned(
    db: &NetDb,
    (networks, endpoints): (&Networks, &Endpoints),
    members: &[MemberInfo],
) -> Result<Vec<Finding>, Stopped> {
    let copies = duplicates::warnings(db, members).await?;
    let mut findings: Vec<_> = copies.into_iter().map(|copy| fault(Cause::Copy, copy)).collect();
    findings.extend(routing::examine(endpoints).await);
    findings.extend(networks::removed(endpoints));
    findings.extend(roster::minority(db, networks.ipam(), members).await?);
    findings.extend(endpoints.given_away().into_iter().map(|told| warning(Cause::Network, told)));
    findings.extend(networks::conflicts(&networks.catalog()));
    findings.extend(networks::set_aside(&db.networks().await?));
    findings.extend(ports::of_programs(endpoints));
    Ok(findings)
}

/// Examines this host once after its start, and logs what is wrong. What is wrong with tunnels is logged as soon as it is
/// known.
pub(crate) async fn examine_once(
    db: NetDb,
    networks: Networks,
    endpoints: Endpoints,
    wireguard: WireGuard,
) {
    sleep(AFTER_START).await;
    let Ok(members) = db.members().await else { return };
    let Ok((found, _)) = look_around(&db, (&networks, &endpoints, &wireguard), &members).await
    else {
        return;
    };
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

fn of_advice(Advice { cause, what, remedy }: &Advice) -> Finding {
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
    // What gets in is checked by netnode itself: who sent it, and what it is for.
    let is_safe = cause == Cause::Firewall && place == Place::Here;
    Finding { command: Some(command.clone()), place: Some(place), is_safe, ..fault(cause, what) }
}

async fn is_open(at: SocketAddr, limit: Duration) -> bool {
    matches!(timeout(limit, TcpStream::connect(at)).await, Ok(Ok(_)))
}

/// Faults in the state of the node, which these members may refuse. Its status shows them as well.
pub(crate) async fn of_node(
    db: &NetDb,
    info: &Info,
    members: &[MemberInfo],
    refused_by: Option<&str>,
) -> Result<Vec<Finding>, Stopped> {
    let mut findings = Vec::new();
    findings.extend(cut_off::examine(db, info, members, refused_by).await?);
    if let StorageState::Failing { error, unsaved, .. } = &info.storage {
        findings.push(fault(Cause::Disk, format!("{unsaved} changes are not on disk: {error}")));
    }
    let alive = members.iter().filter(|member| member.state == MemberState::Alive).count();
    findings.extend(identity::clock(info.node.clock_offset, alive.saturating_sub(1)));
    findings.extend(identity::namesakes(db, members).await?);
    findings.extend(identity::unusable_addresses(info.node.member.addr, members));
    findings.extend(keys::examine(db, members).await?);
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_has_its_place_in_the_manual() {
        let manual = include_str!("../../docs/troubleshooting.md");
        let headings: Vec<&str> =
            manual.lines().filter_map(|line| line.strip_prefix("### ")).collect();
        let causes: Vec<&str> = Cause::ALL.iter().map(|cause| cause.name()).collect();
        assert_eq!(headings, causes);
    }
}
