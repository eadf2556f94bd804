//! Tests whether other members are reachable over TCP and UDP, and compares the results with their gossip
//! state. Also reports the faults of the tunnels to those members.

use std::{collections::BTreeSet, time::Duration};

use netdb::{AskError, MemberInfo, MemberState, NetDb, NodeId, RequestFailure, Stopped, may_name};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::host::{
    firewall::Opening,
    paths::{self, Advice, Remedy, Side},
};
use tokio::time::sleep;

use super::{
    Inputs, back, fault, other_members, refused,
    remote::{self, BlockedTransport, HostDiagnosis},
    underlay, warning, wireguard, with_command,
};
use crate::{
    cluster::{
        members::{host_list, host_name},
        rpc,
    },
    diagnose::{Context, probe::is_port_open, survivors::hosts, uplink},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a member that gossip has already declared failed. It only tells a blocked UDP port from a host that
/// is off.
const FAILED_CONNECT_TIMEOUT: Duration = Duration::from_millis(600);
/// A member that acknowledges nothing for this long is not receiving this host's packets.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// A request topic that deliberately has no handler. A reachable node replies with a refusal, so a request on this
/// topic works as a ping.
pub(super) const PING_TOPIC: &str = "nothing";
/// Maximum number of concurrent connection attempts.
const MAX_CONCURRENT_CONNECTS: usize = 32;
/// Maximum number of members tested. Unresponsive members come first.
const MAX_MEMBERS: usize = 256;
/// Maximum number of members asked for their own diagnosis. Members with a fault come first.
const MAX_DIAGNOSED_HOSTS: usize = 48;

/// The results of the reachability tests.
#[derive(Default)]
pub(super) struct Reach {
    /// The members as they were when the tests started.
    pub(super) members: Vec<MemberInfo>,
    /// Describes the members that can't connect to this host.
    no_inbound_tcp: Option<String>,
    /// Describes the members that are reachable only over UDP.
    no_tcp: Option<String>,
    /// Describes the members that are reachable only over TCP.
    no_udp: Option<String>,
    /// Reports members that are completely unreachable.
    unreached: Vec<Finding>,
    /// The IDs of the completely unreachable members.
    down: BTreeSet<NodeId>,
    /// Members that are unreachable through WireGuard, but accept connections outside it.
    pub(super) running_outside: BTreeSet<NodeId>,
    /// Causes that other members have found on their own hosts.
    remote_findings: Vec<Finding>,
    /// The members that reject this host. Set only if no other member responds.
    pub(super) refused_by: Option<String>,
}

impl Reach {
    /// Whether a fault in this host's own route or interface prevents it from reaching other members.
    pub(super) fn has_broken_uplink(&self) -> bool {
        self.unreached.iter().any(|it| it.is_fault)
    }

    /// Whether the tests have reached none of the other members, which gossip takes a while to notice.
    pub(super) fn is_isolated(&self, own: NodeId) -> bool {
        let is_down = |it: &MemberInfo| {
            it.state != MemberState::Restarting && self.down.contains(&it.member.id)
        };
        !self.down.is_empty() && other_members(&self.members, own).all(is_down)
    }

    /// Whether every member that gossip considers alive has responded.
    pub(super) fn is_complete(&self) -> bool {
        let mut alive = self.members.iter().filter(|it| it.state == MemberState::Alive);
        alive.all(|it| !self.down.contains(&it.member.id))
    }
}

/// Connects to the other members, and asks some of them to connect back.
pub(super) async fn test(context: &Context, members: Vec<MemberInfo>) -> Reach {
    let inbound = back::test_inbound(&context.db, &members);
    // Test the members that are known to be absent outside the tunnel at the same time, so that the timeouts overlap.
    let absent =
        members.iter().filter(|it| !matches!(it.state, MemberState::Alive | MemberState::Left));
    let absent = absent.map(|it| it.member.id).collect();
    let outside = |down| wireguard::running_outside(&context.wireguard, &members, down);
    let (reach, no_inbound_tcp, mut running_outside) =
        tokio::join!(check_reachability(context, &members), inbound, outside(&absent));
    if !reach.down.is_subset(&absent) {
        running_outside = outside(&reach.down).await;
    }
    Reach { members, no_inbound_tcp, running_outside, ..reach }
}

/// Reports the results of [`test()`]. Omits the symptoms of this host's own firewall, which would wrongly point the
/// user to other hosts.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (reach, (blocks_udp, blocks_tcp)) = (&inputs.reach, missing_gossip_rules(inputs).await?);
    let tcp = merge_directions(reach.no_inbound_tcp.as_deref(), reach.no_tcp.as_deref());
    let udp = reach.no_udp.as_deref().filter(|_| !blocks_udp || reach.refused_by.is_some());
    let blocked = tcp.filter(|_| !blocks_tcp).into_iter().chain(udp.map(blocked_port));
    let mut blocked: Vec<_> = blocked.collect();
    underlay::explain_nat(&inputs.context.db, &inputs.members, &mut blocked).await;
    let unreached = reach.unreached.iter().filter(|_| !(blocks_udp && blocks_tcp));
    Ok(blocked.into_iter().chain(unreached.chain(&reach.remote_findings).cloned()).collect())
}

/// Returns the members that are completely unreachable, unless this host's own firewall explains that.
pub(super) async fn down(inputs: &Inputs<'_>) -> Result<BTreeSet<NodeId>, Stopped> {
    let is_explained = missing_gossip_rules(inputs).await? == (true, true);
    Ok(if is_explained { BTreeSet::new() } else { inputs.reach.down.clone() })
}

/// Returns two flags: whether this host's firewall lacks a rule that allows the gossip port over UDP, and whether it
/// lacks such a rule for TCP.
async fn missing_gossip_rules(inputs: &Inputs<'_>) -> Result<(bool, bool), Stopped> {
    let (firewall, port) = (inputs.firewall().await?, inputs.gossip_port());
    Ok((firewall.lacks_rule(Opening::Udp(port)), firewall.lacks_rule(Opening::Tcp(port))))
}

/// Reports a TCP port that is blocked in both directions as one finding.
fn merge_directions(inbound: Option<&str>, outbound: Option<&str>) -> Option<Finding> {
    let both =
        inbound.zip(outbound).map(|(inbound, outbound)| format!("{inbound}, and {outbound}"));
    both.as_deref().or(inbound).or(outbound).map(blocked_port)
}

/// Builds the fault for a port that an unknown firewall blocks.
pub(super) fn blocked_port(what: &str) -> Finding {
    let advice = "Open the port on each host and in any firewall between the hosts";
    fault(Cause::Blocked, format!("{what}. {advice}"))
}

/// Reports the faults from the latest path tests, except for a closed port that the firewall check reports.
pub(super) async fn path_faults(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (firewall, endpoints) = (inputs.firewall().await?, &inputs.context.endpoints);
    let is_closed = endpoints.tunnel_openings().iter().flatten().any(|it| firewall.blocks(*it));
    let all = endpoints.path_advice();
    let is_explained = |it: &Finding| {
        let is_local = it.cause == Cause::Firewall && it.place == Some(Place::Here);
        is_closed && (is_local || (it.cause == Cause::Blocked && firewall.blocks_outbound()))
    };
    let mut faults: Vec<_> = all.iter().map(path_finding).filter(|it| !is_explained(it)).collect();
    underlay::explain_nat(&inputs.context.db, &inputs.members, &mut faults).await;
    Ok(faults)
}

/// Converts the result of a path test, for both `doctor` and `why`.
pub(crate) fn path_finding(Advice { cause, what, remedy }: &Advice) -> Finding {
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
    with_command(fault(cause, what), place, command)
}

/// Connects to the other members over TCP, and compares the results with their gossip state.
async fn check_reachability(context: &Context, members: &[MemberInfo]) -> Reach {
    let Context { db, endpoints, .. } = context;
    let mut others: Vec<_> = other_members(members, db.id()).collect();
    others.sort_by_key(|info| info.state == MemberState::Alive);
    others.truncate(MAX_MEMBERS);
    // Skip a failed member whose address a live member has taken, because the probe would reach the wrong host.
    let alive = members.iter().filter(|info| info.state == MemberState::Alive);
    let in_use: BTreeSet<_> = alive.map(|info| info.member.addr).collect();
    let is_replaced = |info: &&MemberInfo| {
        info.state == MemberState::Failed && in_use.contains(&info.member.addr)
    };
    let replaced: Vec<_> = others.extract_if(.., |info| is_replaced(info)).collect();
    let Groups { healthy, mut no_tcp, mut no_udp, down } = probe(db, &others).await;
    // Don't report restarting members as unreachable over UDP. A restart may have begun or ended during the probes.
    let excused = not_gossiping(db).await.unwrap_or_default();
    no_udp
        .retain(|info| info.state != MemberState::Restarting && !excused.contains(&info.member.id));

    let is_alone = no_tcp.is_empty() && healthy.is_empty();
    let asked = no_udp.iter().map(|it| (*it, BlockedTransport::Udp));
    let asked = asked.chain(no_tcp.iter().map(|it| (*it, BlockedTransport::Tcp)));
    let asked = asked.chain(healthy.iter().map(|it| (*it, BlockedTransport::Nothing)));
    let asked: Vec<_> = asked.take(MAX_DIAGNOSED_HOSTS).collect();
    let requests = asked.iter().map(|(info, missing)| (info.member.id, *missing));
    let answers = remote::request_diagnoses(db, requests).await;
    let rejecting = refused::rejecting_hosts(db, no_udp.iter().copied()).await;
    let refused_by = rejecting.ok().flatten().filter(|_| is_alone);
    // Treat a queried host that sent no diagnosis as hung. Its open TCP port may belong to a stuck or different node.
    no_udp.truncate(MAX_DIAGNOSED_HOSTS);
    let hung: Vec<_> =
        no_udp.extract_if(.., |info| !answers.contains_key(&info.member.id)).collect();
    for group in [&mut no_tcp, &mut no_udp] {
        group
            .retain(|info| !answers.get(&info.member.id).is_some_and(HostDiagnosis::explains_loss));
    }
    // Don't report a host as hung if its containers still answer, because a separate check reports its dead daemon.
    let is_silent = |it: &&MemberInfo| context.count_survivors(it.member.id) == 0;
    let silent: Vec<_> = hung.iter().copied().filter(is_silent).collect();
    let hanging = reinstalled(&silent, describe_hung).filter(|_| refused_by.is_none());
    let explained = hosts::absences(context, members).await.unwrap_or_default();
    let mut vanished = down.clone();
    vanished.retain(|it| !explained.contains_key(&it.member.id) && is_silent(it));
    let unreached = [
        reinstalled(&replaced, describe_replaced),
        hanging,
        explain_down(context, &vanished).await,
    ];
    Reach {
        no_tcp: describe_blocked(&no_tcp, |port| {
            format!("cannot be reached on TCP port {port}, which is needed to join and sync")
        }),
        no_udp: describe_blocked(&no_udp, |port| {
            format!("can be reached on TCP port {port} but not on UDP port {port}")
        }),
        unreached: unreached.into_iter().flatten().collect(),
        down: down.iter().chain(&hung).chain(&replaced).map(|info| info.member.id).collect(),
        remote_findings: remote::findings(&asked, &answers, endpoints),
        refused_by,
        ..Reach::default()
    }
}

/// Members, by the transports over which they respond.
#[derive(Default)]
struct Groups<'a> {
    healthy: Vec<&'a MemberInfo>,
    no_tcp: Vec<&'a MemberInfo>,
    no_udp: Vec<&'a MemberInfo>,
    down: Vec<&'a MemberInfo>,
}

async fn probe<'a>(db: &NetDb, others: &[&'a MemberInfo]) -> Groups<'a> {
    // Ping the members that gossip lists as alive too. That state may come from other members without any direct
    // contact, for example just after a join.
    let (failed, expected): (Vec<_>, Vec<_>) =
        others.iter().copied().partition(|info| info.state == MemberState::Failed);
    let ids = || expected.iter().map(|info| info.member.id);
    let (mut connected, mut silent, unresponsive) = tokio::join!(
        connected_members(db, others),
        silent_members(db, ids().collect()),
        unresponsive_members(db, ids())
    );
    let doubtful = expected.iter().filter(|info| {
        let node = &info.member.id;
        unresponsive.contains(node)
            && (info.state == MemberState::Alive || !connected.contains(node))
    });
    silent.extend(doubtful.chain(&failed).map(|info| info.member.id));
    // Retry TCP for the members that answered over UDP, because they may have been restarting during the first attempt.
    let mut again = others.to_vec();
    again.retain(|info| !connected.contains(&info.member.id) && !silent.contains(&info.member.id));
    connected.extend(connected_members(db, &again).await);
    let mut groups = Groups::default();
    for info in others {
        let is_up = !matches!(info.state, MemberState::Failed | MemberState::Suspect);
        match (is_up && !silent.contains(&info.member.id), connected.contains(&info.member.id)) {
            (true, true) => groups.healthy.push(info),
            (true, false) => groups.no_tcp.push(info),
            (false, true) => groups.no_udp.push(info),
            (false, false) => groups.down.push(info),
        }
    }
    groups
}

/// Returns the members that are expected to accept TCP connections without responding to gossip, because they are
/// restarting or their release is too old.
async fn not_gossiping(db: &NetDb) -> Result<BTreeSet<NodeId>, Stopped> {
    let (members, versions) = (db.members().await?, db.versions().await?);
    let restarting = members.iter().filter(|info| info.state == MemberState::Restarting);
    let too_old = versions.behind.iter().filter(|(_, speaks)| *speaks < versions.agreed);
    Ok(restarting.map(|info| info.member.id).chain(too_old.map(|(node, _)| *node)).collect())
}

fn describe_blocked(hosts: &[&MemberInfo], what: impl Fn(u16) -> String) -> Option<String> {
    let what = what(hosts.first()?.member.addr.port());
    Some(format!("{} {what}", describe_hosts(hosts)))
}

/// Returns a note about unreachable hosts, or a fault if this host's own route or interface is the cause.
async fn explain_down(context: &Context, hosts: &[&MemberInfo]) -> Option<Finding> {
    let first = hosts.first()?;
    if let Some(cause) = uplink::check_member(context, &first.member).await {
        let what = format!("{} cannot be reached, because {cause}", describe_hosts(&[first]));
        return Some(fault(Cause::Routes, what));
    }
    let what = format!(
        "{} cannot be reached and may be switched off or disconnected. Otherwise, check that netnode runs there",
        describe_hosts(hosts)
    );
    Some(warning(Cause::Down, what))
}

/// Builds a note about hosts that may have been reinstalled. `describe` completes its text up to the advice.
fn reinstalled(hosts: &[&MemberInfo], describe: fn(&str) -> String) -> Option<Finding> {
    let what = describe(&describe_hosts(hosts));
    let id = match hosts {
        [] => return None,
        [one] => one.member.id.to_string(),
        _ => "OLD-HOST-ID".to_owned(),
    };
    let purpose = "to release the address ranges of the old installation";
    Some(warning(Cause::Down, format!("{what}, run `netdbctl ipam reclaim {id}` {purpose}")))
}

fn describe_hung(hosts: &str) -> String {
    format!(
        "no response from {hosts}, although the TCP port is open. netnode may be hung, so first run `systemctl restart \
         netnode` on each affected host. If a host was reinstalled instead"
    )
}

fn describe_replaced(hosts: &str) -> String {
    format!(
        "{hosts} cannot be reached, and another host now uses the same address. If the host was reinstalled"
    )
}

fn describe_hosts(found: &[&MemberInfo]) -> String {
    host_list(found.iter().map(|info| host_name(info)))
}

/// Returns the members in `others` that accept TCP connections.
async fn connected_members(db: &NetDb, others: &[&MemberInfo]) -> BTreeSet<NodeId> {
    let routes = db.routes().await.unwrap_or_default();
    let Ok(own) = db.info().await.map(|info| info.node.member.addr.ip()) else {
        return BTreeSet::new();
    };
    let connect = async |(node, advertised, state)| {
        let at = routes.get(&node).copied().unwrap_or(advertised);
        may_name(own, at.ip()) && is_port_open(at, connect_timeout(state)).await
    };
    let targets = others.iter().map(|info| (info.member.id, info.member.addr, info.state));
    let results = rpc::ask_all(targets, MAX_CONCURRENT_CONNECTS, connect).await;
    results.into_iter().filter_map(|((node, ..), is_open)| is_open.then_some(node)).collect()
}

pub(super) fn connect_timeout(state: MemberState) -> Duration {
    if state == MemberState::Failed { FAILED_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT }
}

/// Pings `members` and returns the nodes that do not respond, which may have only just stopped.
pub(crate) async fn unresponsive_members(
    db: &NetDb,
    members: impl Iterator<Item = NodeId>,
) -> BTreeSet<NodeId> {
    let results = rpc::ask_all(members, rpc::UNLIMITED, |node| db.ask(node, PING_TOPIC, [])).await;
    let refused = Err(AskError::Unanswered(RequestFailure::Refused));
    results.into_iter().filter_map(|(node, result)| (result != refused).then_some(node)).collect()
}

/// Returns those of `members` that do not acknowledge this host's packets, even if other hosts can reach them.
async fn silent_members(db: &NetDb, members: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let look = async || {
        let links = db.insides().await.map_or_default(|insides| insides.node.links);
        let silent =
            links.into_iter().filter(|(node, link)| !link.responsive && members.contains(node));
        silent.map(|(node, _)| node).collect::<BTreeSet<_>>()
    };
    let before = look().await;
    if before.is_empty() {
        return before;
    }
    // Check again after a delay, because a single packet may be lost by chance.
    sleep(ACK_TIMEOUT).await;
    before.intersection(&look().await).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_reports_a_port_that_is_blocked_in_both_directions_only_once() {
        let blocked = |what| Some(blocked_port(what));
        assert_eq!(merge_directions(Some("in"), Some("out")), blocked("in, and out"));
        assert_eq!(merge_directions(Some("in"), None), blocked("in"));
        assert_eq!(merge_directions(None, Some("out")), blocked("out"));
    }
}
