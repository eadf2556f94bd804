//! Explains why the WireGuard interface is unavailable, or why a path is relayed or broken.

use std::collections::{BTreeMap, BTreeSet};

use netdb::{MemberInfo, MemberState, NodeId, Stopped, may_name};
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::wireguard::{Announcement, DEFAULT_PORT, Detour, PairState, PeerPath, Stage};

use super::{Inputs, fault, reach, warning};
use crate::{
    cluster::{
        members::{host_label, host_list, host_name},
        rpc,
    },
    diagnose::probe::is_port_open,
    wireguard::{LinkStatus, WireGuard},
};

/// The maximum number of hosts whose ports are tested at once. Each test needs a file descriptor.
const MAX_PORT_TESTS: usize = 128;

/// Reports an unavailable WireGuard interface or a duplicate of this host. `netdbctl status` also shows these
/// faults.
pub(super) fn link_findings(wireguard: &WireGuard) -> Vec<Finding> {
    let describe = |why| format!("the WireGuard interface is unavailable on this host: {why}");
    let obstacle = wireguard.status().obstacle.map(|why| fault(Cause::WireGuard, describe(why)));
    let what = "another host is running with a copy of this host's state directory, which disrupts WireGuard traffic \
         to both. On the host with the copy, stop netnode, run `netnode cleanup`, remove the state directory, and \
         join the cluster again";
    obstacle.into_iter().chain(wireguard.is_copied().then(|| fault(Cause::Copy, what))).collect()
}

/// Tells the user of each path whose MTU netnode has lowered.
fn narrow_paths(inputs: &Inputs<'_>) -> Vec<Finding> {
    let limits = inputs.context.wireguard.narrow_paths.borrow().clone();
    let notes = inputs.members.iter().filter_map(|info| {
        let address = inputs.context.wireguard.announcement(info.member.id)?.addresses().cluster();
        let (host, mtu) = (host_name(info), limits.get(&address)?);
        let what = format!("the WireGuard path to {host} loses large packets, so netnode uses an MTU of {mtu} for it");
        Some(warning(Cause::Mtu, what))
    });
    notes.collect()
}

/// The evidence that another host is switched on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// It answers inside the tunnel.
    Answers,
    /// It only accepts connections to netnode's TCP port outside the tunnel.
    Runs,
    Unknown,
}

/// Returns those of the members in `down` whose TCP port is open outside the tunnel.
pub(super) async fn running_outside(
    wireguard: &WireGuard,
    members: &[MemberInfo],
    down: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let address = |info: &MemberInfo| wireguard.shown_address(&info.member);
    if wireguard.status().own.stage == Stage::Off {
        return BTreeSet::new();
    }
    // An address that another member uses now says nothing about the member that had it before.
    let (silent, others): (Vec<_>, Vec<_>) =
        members.iter().partition(|info| down.contains(&info.member.id));
    let taken: BTreeSet<_> = others.into_iter().map(address).collect();
    // The member has announced its address, which must not make this host contact itself or a metadata service.
    let own = wireguard.status().own.addresses().cluster().into();
    let may_test = |info: &&MemberInfo| {
        let at = address(info);
        may_name(own, at.ip()) && !taken.contains(&at)
    };
    let targets = silent.into_iter().filter(may_test);
    let targets: Vec<_> = targets.map(|it| (it.member.id, address(it), it.state)).collect();
    let test = |(_, at, state)| is_port_open(at, reach::connect_timeout(state));
    let tested = rpc::ask_all(targets, MAX_PORT_TESTS, test).await;
    tested.into_iter().filter_map(|((id, ..), is_open)| is_open.then_some(id)).collect()
}

/// Reports relayed and broken WireGuard paths.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (wireguard, members) = (&inputs.context.wireguard, &inputs.reach.members);
    let down = reach::down(inputs).await?;
    let (shown, mut findings) = (wireguard.status(), Vec::new());
    // Another check reports the pairs that are not encrypted yet.
    let is_clear = |node| wireguard.is_on() && wireguard.pair_state(node) != PairState::Encrypted;
    let mut waits_for = wireguard.waits_for().await?;
    waits_for.retain(|info| !is_clear(info.member.id));
    if !waits_for.is_empty() {
        let hosts = host_list(waits_for.iter().map(host_name));
        let what = format!(
            "the switch to or from WireGuard is waiting for {hosts}. Run `netdbctl wireguard status` on each \
             affected host to check its interface and its paths to other hosts"
        );
        findings.push(warning(Cause::WireGuard, what));
    }
    if shown.own.stage == Stage::Off || shown.obstacle.is_some() {
        return Ok(findings);
    }
    findings.extend(narrow_paths(inputs));
    let mut reasons: BTreeMap<(bool, String), Vec<String>> = BTreeMap::new();
    let all = shown.paths.keys().filter_map(|node| wireguard.announcement(*node));
    let has_public = all.chain([shown.own.clone()]).any(|host| host.is_public);
    let running = &down & &inputs.reach.running_outside;
    for info in members.iter().filter(|info| !is_clear(info.member.id)) {
        let node = info.member.id;
        let (Some(path), Some(other)) = (shown.paths.get(&node), wireguard.announcement(node))
        else {
            continue;
        };
        let answers = info.state == MemberState::Alive && !down.contains(&node);
        let presence = match (answers, running.contains(&node)) {
            (true, _) => Presence::Answers,
            (false, true) => Presence::Runs,
            (false, false) => Presence::Unknown,
        };
        let reason = explain_no_public_host(&shown.own, (*path, &other)).filter(|_| !has_public);
        let reason = reason.or_else(|| self::reason(&shown, (*path, &other), presence, members));
        if let Some(reason) = reason {
            reasons.entry(reason).or_default().push(host_name(info));
        }
    }
    findings.extend(reasons.into_iter().map(|((is_fault, reason), hosts)| {
        let what = format!("{}: {reason}", host_list(hosts.into_iter()));
        Finding { is_fault, ..fault(Cause::WireGuard, what) }
    }));
    Ok(findings)
}

/// If this host and a peer are behind different NATs, describes the effect of having no publicly reachable host in the
/// cluster. The returned flag is true for a fault, and false for a warning.
fn explain_no_public_host(
    own: &Announcement,
    (path, other): (PeerPath, &Announcement),
) -> Option<(bool, String)> {
    let is_apart = own.is_behind_nat() && other.is_behind_nat() && !own.shares_router(other);
    let is_lost = path == PeerPath::None;
    let effect = if is_lost {
        "no connection is possible"
    } else {
        "the connection may be lost after a restart or an address change"
    };
    let what = format!(
        "{effect}, because both hosts are behind NAT and the cluster has no publicly reachable host. Configure one \
         router to forward UDP port {DEFAULT_PORT} and netnode's TCP port, set `wireguard_port = {DEFAULT_PORT}` and \
         `wireguard_endpoint` on the host behind that router, and run `netnode join` with that address on the other \
         hosts"
    );
    is_apart.then_some((is_lost, what))
}

/// Explains why the WireGuard connection to a host is relayed or down. The returned flag is true for a fault, and false
/// for a warning.
fn reason(
    shown: &LinkStatus,
    (path, other): (PeerPath, &Announcement),
    presence: Presence,
    members: &[MemberInfo],
) -> Option<(bool, String)> {
    let host = |node| members.iter().find(|info| info.member.id == node).map_or_default(host_label);
    let port = other.port;
    let what = match path {
        PeerPath::By(relay, _) if presence != Presence::Answers => format!(
            "traffic is relayed through {0} but gets no response; run `netdbctl doctor` on {0} to check whether its \
             firewall drops the traffic",
            host(relay)
        ),
        PeerPath::By(relay, Detour::Failed) => {
            let (relay, why) = (host(relay), why_no_direct_path(shown, other));
            return Some((false, format!("traffic is relayed through {relay} because {why}")));
        }
        PeerPath::None if presence == Presence::Runs => format!(
            "netnode's TCP port is open, but WireGuard gets no response on UDP port {port}. Run `netdbctl doctor` on \
             that host, and open the port in any firewall or cloud security group between the hosts. If it is open, \
             the hosts don't know each other: run `netnode join` on the one that was offline or reinstalled"
        ),
        PeerPath::None if presence == Presence::Answers => format!(
            "there is no direct path, and no other host can act as a relay. Open UDP port {port} on the remote \
             host, or UDP port {} on this host",
            shown.own.port
        ),
        PeerPath::None if other.is_public && !shown.reaches_public => {
            let what = format!(
                "no response on WireGuard's UDP port {port}. If that host is switched on, a firewall or cloud \
                 security group may block the port. This host cannot fall back to public hosts that joined while it \
                 was offline"
            );
            return Some((shown.own.is_behind_nat(), what));
        }
        PeerPath::Direct(_) | PeerPath::By(..) | PeerPath::None => return None,
    };
    Some((true, what))
}

fn why_no_direct_path(shown: &LinkStatus, other: &Announcement) -> String {
    let help = format!(
        "For a direct connection, configure one router to forward UDP port {DEFAULT_PORT}, and set `wireguard_port = \
         {DEFAULT_PORT}` and `wireguard_endpoint` on the host behind that router"
    );
    let blocked = |port, host| {
        format!("UDP port {port} is blocked by a firewall on {host} or between the hosts")
    };
    if other.is_public {
        blocked(other.port, "the remote host")
    } else if shown.own.is_public {
        blocked(shown.own.port, "this host")
    } else if shown.own.shares_router(other) {
        "the hosts are behind the same router but cannot reach each other's local addresses"
            .to_owned()
    } else if shown.has_varying_port {
        format!(
            "this host's router uses a different source port for each destination (symmetric NAT). {help}"
        )
    } else {
        format!("both hosts are behind NAT, and NAT traversal failed. {help}")
    }
}
