//! Examines this host for causes of lost connections, with the commands that help.

pub(crate) mod back;
pub(crate) mod networks;
mod ports;
mod reach;
pub(crate) mod refused;
pub(crate) mod roster;
mod routing;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use ipnet::IpNet;
use netdb::{Info, MemberInfo, MemberState, NetDb, NodeId, Stopped, StorageState};
use netnode_api::doctor::{Cause, Diagnosis, Finding, Place};
use netnode_plan::{
    firewall::{Barrier, Family, Opening},
    paths::{self, Advice, Remedy, Side},
    records::LinkName,
};
use tokio::{
    net::TcpStream,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    duplicates,
    endpoints::Endpoints,
    kernel::{host_nets, input_filters, missing_features, uplinks},
    networks::Networks,
};

/// With less free space in the state directory there is a warning: a network may take that much.
const LEAST_SPACE: u64 = 256 << 20;
/// A clock that is further off is a fault: stamps settle concurrent writes, and tokens expire by it.
const CLOCK_OFF_US: u64 = 60_000_000;
/// After a start, the other hosts have their tunnels by then.
const AFTER_START: Duration = Duration::from_secs(15);

/// Examines this host, in some seconds. `of_engines` is what was found out about networks of container engines.
pub(crate) async fn examine(
    db: &NetDb,
    networks: &Networks,
    endpoints: &Endpoints,
    of_engines: impl Future<Output = Vec<Finding>>,
) -> Result<Diagnosis, Stopped> {
    let members = db.members().await?;
    let (tested, others, of_engines) = tokio::join!(
        endpoints.test_paths(),
        look_around(db, networks, endpoints, &members),
        of_engines
    );
    let ((paths, advice), (others, down)) = (tested?, others?);
    let advice = advice.iter().map(of_advice);
    let mut findings: Vec<Finding> = advice.chain(others).chain(of_engines).collect();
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
    networks: &Networks,
    endpoints: &Endpoints,
    members: &[MemberInfo],
) -> Result<(Vec<Finding>, BTreeSet<NodeId>), Stopped> {
    let (mut reach, mut back, closed, of_host) = tokio::join!(
        reach::reach(db, members),
        back::reached(db, members),
        closed_ports(db, members),
        look_at_host(db, networks, endpoints),
    );
    let closed = closed?;
    let mut findings = look_at_node(db, members, reach.refused_by.as_deref()).await?;
    // What follows from this host's own firewall would only send people to other hosts.
    let drops = |is_it: fn(&Opening) -> bool| closed.iter().any(|(opening, _)| is_it(opening));
    let drops_udp = drops(|opening| matches!(opening, Opening::Udp(_)));
    let drops_tcp = drops(|opening| matches!(opening, Opening::Tcp(_)));
    if drops_udp && reach.refused_by.is_none() {
        reach.no_udp = None;
        findings.retain(|finding| finding.cause != Cause::CutOff);
    }
    if drops_tcp {
        (reach.no_tcp, back) = (None, None);
    }
    if drops_udp && drops_tcp {
        (reach.unreached, reach.down) = (None, BTreeSet::new());
    }
    findings.extend([reach.no_tcp, reach.no_udp, reach.unreached, back].into_iter().flatten());
    findings.extend(closed.into_iter().map(|(_, finding)| finding));
    findings.extend(of_host?);
    findings.extend(routing::examine(endpoints).await);
    findings.extend(networks::removed(endpoints));
    findings.extend(roster::minority(db, members).await?);
    findings.extend(endpoints.given_away().into_iter().map(|told| warning(Cause::Network, told)));
    findings.extend(networks::conflicts(&networks.catalog()));
    findings.extend(networks::set_aside(&db.networks().await?));
    findings.extend(ports::of_programs(endpoints));
    Ok((findings, reach.down))
}

/// Examines this host once after its start, and logs what is wrong. What is wrong with tunnels is logged as soon as it is
/// known.
pub(crate) async fn examine_once(db: NetDb, networks: Networks, endpoints: Endpoints) {
    sleep(AFTER_START).await;
    let Ok(members) = db.members().await else { return };
    let Ok((found, _)) = look_around(&db, &networks, &endpoints, &members).await else { return };
    for finding in found.iter().filter(|finding| finding.is_fault) {
        tracing::warn!(cause = finding.cause.name(), "{}", finding.told());
    }
}

pub(crate) fn fault(cause: Cause, what: impl Into<String>) -> Finding {
    let (what, is_fault) = (what.into(), true);
    Finding { cause, is_fault, what, command: None, place: None, is_safe: false }
}

fn warning(cause: Cause, what: impl Into<String>) -> Finding {
    Finding { is_fault: false, ..fault(cause, what) }
}

fn of_advice(Advice { cause, what, remedy }: &Advice) -> Finding {
    let cause = match cause {
        paths::Cause::Firewall => Cause::Firewall,
        paths::Cause::Between => Cause::Blocked,
        paths::Cause::Mtu => Cause::Mtu,
        paths::Cause::Checksums => Cause::Checksums,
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
pub(crate) fn of_node(
    info: &Info,
    members: &[MemberInfo],
    refused_by: Option<&str>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(hosts) = refused_by {
        findings.push(fault(Cause::CutOff, refused::told(hosts)));
    } else if info.node.isolated {
        findings.push(fault(Cause::CutOff, "cut off: no other node of the cluster answers"));
    }
    if let StorageState::Failing { error, unsaved, .. } = &info.storage {
        findings.push(fault(Cause::Disk, format!("{unsaved} changes are not on disk: {error}")));
    }
    if info.node.clock_offset.unsigned_abs() > CLOCK_OFF_US {
        let what = "this host's clock is more than a minute off from the others': set the one that is wrong";
        findings.push(fault(Cause::Clock, what));
    }
    for member in members.iter().filter(|member| member.conflict) {
        let name = member.name.as_ref().map_or("-", |name| name.as_str());
        let (id, addr) = (member.member.id, member.member.addr);
        let what = format!("{name} ({id}, {addr}) shares its name or address with another node");
        findings.push(fault(Cause::Copy, what));
    }
    findings
}

async fn look_at_node(
    db: &NetDb,
    members: &[MemberInfo],
    refused_by: Option<&str>,
) -> Result<Vec<Finding>, Stopped> {
    let mut findings = of_node(&db.info().await?, members, refused_by);
    let copies = duplicates::warnings(db, members).await?;
    findings.extend(copies.into_iter().map(|copy| fault(Cause::Copy, copy)));
    Ok(findings)
}

/// Faults of the host: addresses, disk, kernel.
async fn look_at_host(
    db: &NetDb,
    networks: &Networks,
    endpoints: &Endpoints,
) -> Result<Vec<Finding>, Stopped> {
    let Info { node, state_dir, .. } = db.info().await?;
    let (own, further) = (node.member.addr, endpoints.further_addresses().to_vec());
    let catalog = networks.catalog();
    let used = catalog.iter().filter(|(id, _)| endpoints.is_used(*id));
    let used: Vec<_> = used.map(|(_, listed)| listed.record.clone()).collect();
    let look = move || {
        let mut findings = Vec::new();
        findings.extend(little_space(&state_dir));
        if let Ok(nets) = host_nets() {
            let has = |ip: IpAddr| nets.addresses.iter().any(|(_, net)| net.addr() == ip);
            for own in further.into_iter().filter(|own| !has(*own)) {
                let what = format!(
                    "advertise_further has {own}, which none of this host's links has: other nodes try it in vain"
                );
                findings.push(warning(Cause::Address, what));
            }
            if !has(own.ip()) && !own.ip().is_loopback() {
                let what = format!(
                    "this host advertises {}, which none of its links has: tunnels of other hosts end there; set \
                     `advertise` to an address of this host",
                    own.ip()
                );
                findings.push(fault(Cause::Address, what));
            }
            for record in &used {
                for subnet in record.subnets.iter().map(|subnet| subnet.prefix) {
                    // The host's link to a bridge has the network's own route.
                    let is_inside = |route: &&IpNet| subnet.contains(*route) && **route != subnet;
                    let inside = nets.routes.iter().find(is_inside);
                    findings.extend(inside.map(|route| {
                        let name = &record.name;
                        let what = format!(
                            "network {name} ({subnet}) has addresses that this host reaches by a route of its own \
                             ({route}): its containers don't reach those"
                        );
                        warning(Cause::Routes, what)
                    }));
                }
            }
        }
        findings.extend(
            missing_features()
                .into_iter()
                .flatten()
                .map(|lack| warning(Cause::Kernel, lack.to_string())),
        );
        findings
    };
    Ok(spawn_blocking(look).await.unwrap_or_default())
}

/// A disk that is nearly full: changes of tables would soon be refused.
fn little_space(state_dir: &Path) -> Option<Finding> {
    let disk = rustix::fs::statvfs(state_dir).ok()?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let what = || format!("only {} MB are free in {}", free >> 20, state_dir.display());
    (free < LEAST_SPACE).then(|| warning(Cause::Disk, what()))
}

/// Ports of gossip that this host's packet filter certainly drops.
async fn closed_ports(
    db: &NetDb,
    members: &[MemberInfo],
) -> Result<Vec<(Opening, Finding)>, Stopped> {
    let own = db.info().await?.node.member.addr;
    let has_others = members.iter().any(|info| info.member.id != db.id());
    if !has_others || own.ip().is_loopback() {
        return Ok(Vec::new());
    }
    let look = move || {
        let (Ok(others), Ok(uplinks)) = (input_filters(), uplinks(&[])) else { return Vec::new() };
        let links: Vec<LinkName> = uplinks.foreign.into_keys().collect();
        let openings = [Opening::Udp(own.port()), Opening::Tcp(own.port())];
        let closed = openings.into_iter().filter_map(|opening| {
            let barrier = Barrier::certain(&others, &links, Family::of(own.ip()), opening)?;
            let name = barrier.name();
            let what = format!("{name} drops what comes by {opening}, which gossip needs");
            let (command, place) = (Some(barrier.command(opening)), Some(Place::Here));
            let fault = fault(Cause::Firewall, what);
            Some((opening, Finding { command, place, is_safe: true, ..fault }))
        });
        closed.collect()
    };
    Ok(spawn_blocking(look).await.unwrap_or_default())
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
