//! What other members answer by TCP and by UDP, compared with what gossip says of them.

use std::{collections::BTreeSet, time::Duration};

use netdb::{AskError, MemberInfo, MemberState, NetDb, NodeId, RequestFailure};
use netnode_api::doctor::{Cause, Finding};
use tokio::{task::JoinSet, time::sleep};

use super::{fault, is_open, refused, warning};
use crate::members::{called, in_short};

/// Longest wait for a connection.
const CONNECTING: Duration = Duration::from_secs(2);
/// Who has not answered for so long does not hear this host.
const SILENCE: Duration = Duration::from_secs(2);
/// A topic of requests that nobody serves: whoever is there says so.
pub(super) const NO_TOPIC: &str = "nothing";
/// Connections that are tried at a time.
const AT_ONCE: usize = 32;
/// The most members that connections to are tried, those that don't answer first.
const MAX_MEMBERS: usize = 256;

/// What was found out about the ways to other members.
#[derive(Default)]
pub(super) struct Reach {
    /// Members that answer by UDP alone.
    pub(super) no_tcp: Option<Finding>,
    /// Members that answer by TCP alone.
    pub(super) no_udp: Option<Finding>,
    /// Members that don't answer at all.
    pub(super) unreached: Option<Finding>,
    /// The same.
    pub(super) down: BTreeSet<NodeId>,
    /// Members that refuse this host, if no other one answers.
    pub(super) refused_by: Option<String>,
}

/// Connects to the other members by TCP, and compares that with what gossip says of them.
pub(super) async fn reach(db: &NetDb, members: &[MemberInfo]) -> Reach {
    let others = members.iter().filter(|info| info.member.id != db.id());
    let mut others: Vec<&MemberInfo> =
        others.filter(|info| info.state != MemberState::Left).collect();
    others.sort_by_key(|info| info.state == MemberState::Alive);
    others.truncate(MAX_MEMBERS);
    let mut connected = connected(db, &others).await;
    // A connection says nothing of a dead member whose address another one has.
    let alive = members.iter().filter(|info| info.state == MemberState::Alive);
    let in_use: BTreeSet<_> = alive.map(|info| info.member.addr).collect();
    for info in others.iter().filter(|info| info.state == MemberState::Failed) {
        if in_use.contains(&info.member.addr) {
            connected.remove(&info.member.id);
        }
    }
    let mut silent = silent(db).await;
    let closed = others.iter().filter(|info| !connected.contains(&info.member.id));
    silent.extend(unheard(db, closed.map(|info| info.member.id)).await);
    let those = |alive: bool, open: bool| {
        let is_so = |info: &&&MemberInfo| {
            let is_up = !matches!(info.state, MemberState::Failed | MemberState::Suspect);
            let answers = is_up && !silent.contains(&info.member.id);
            answers == alive && connected.contains(&info.member.id) == open
        };
        others.iter().filter(is_so).copied().collect::<Vec<_>>()
    };
    let (no_tcp, mut no_udp, down) = (those(true, false), those(false, true), those(false, false));
    // A node that restarts listens before it takes part, and may be back with a release that is left out.
    no_udp.retain(|info| info.state != MemberState::Restarting);
    let is_alone = no_tcp.is_empty() && those(true, true).is_empty();
    let refused_by = if is_alone { refusing(db, &no_udp).await } else { None };
    let port = |found: &[&MemberInfo]| Some(found.first()?.member.addr.port());
    Reach {
        no_tcp: port(&no_tcp).map(|port| {
            let (hosts, what) = (named(&no_tcp), "joining and long answers need it");
            let what = format!("{hosts} can't be reached by TCP port {port}; {what}");
            fault(Cause::Blocked, format!("{what}: let it in there, and pass between the hosts"))
        }),
        no_udp: port(&no_udp).filter(|_| refused_by.is_none()).map(|port| {
            let what = format!("{} can be reached by TCP port {port}", named(&no_udp));
            let help = "but not by UDP: let it in there, and pass between the hosts";
            fault(Cause::Blocked, format!("{what}, {help}"))
        }),
        unreached: (!down.is_empty()).then(|| {
            let hosts = named(&down);
            let what = format!("{hosts} can't be reached at all: down, or cut off from here");
            warning(Cause::Down, what)
        }),
        down: down.iter().map(|info| info.member.id).collect(),
        refused_by,
    }
}

fn named(found: &[&MemberInfo]) -> String {
    in_short(found.iter().map(|info| called(info)))
}

/// Those of these members that take connections by TCP.
async fn connected(db: &NetDb, others: &[&MemberInfo]) -> BTreeSet<NodeId> {
    let routes = db.routes().await.unwrap_or_default();
    let (mut connecting, mut connected) = (JoinSet::new(), BTreeSet::new());
    for info in others {
        if connecting.len() >= AT_ONCE
            && let Some(Ok((node, true))) = connecting.join_next().await
        {
            connected.insert(node);
        }
        let node = info.member.id;
        let at = routes.get(&node).copied().unwrap_or(info.member.addr);
        connecting.spawn(async move { (node, is_open(at, CONNECTING).await) });
    }
    let rest = connecting.join_all().await.into_iter();
    connected.extend(rest.filter(|(_, is_open)| *is_open).map(|(node, _)| node));
    connected
}

/// Those of these members that answer no request. Some may have ended just now.
async fn unheard(db: &NetDb, members: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
    let mut asking = JoinSet::new();
    for node in members {
        let db = db.clone();
        asking.spawn(async move {
            let answer = db.ask(node, NO_TOPIC, Vec::new()).await;
            let is_heard = answer == Err(AskError::Unanswered(RequestFailure::Refused));
            (!is_heard).then_some(node)
        });
    }
    asking.join_all().await.into_iter().flatten().collect()
}

/// Members that confirm no packets of this host, though others may still hear them.
async fn silent(db: &NetDb) -> BTreeSet<NodeId> {
    let look = async || {
        let links = db.insides().await.map(|insides| insides.node.links).unwrap_or_default();
        let silent = links.into_iter().filter(|(_, link)| !link.responsive);
        silent.map(|(node, _)| node).collect::<BTreeSet<_>>()
    };
    let before = look().await;
    if before.is_empty() {
        return before;
    }
    // A single packet may be lost by chance.
    sleep(SILENCE).await;
    before.intersection(&look().await).copied().collect()
}

/// The names of those among these members that refuse a stream of this host.
async fn refusing(db: &NetDb, members: &[&MemberInfo]) -> Option<String> {
    let mut asking = JoinSet::new();
    for node in members.iter().take(AT_ONCE).map(|info| info.member.id) {
        let db = db.clone();
        // The answer doesn't matter, only whether there is a stream for the request.
        asking.spawn(async move { db.ask_privately(node, NO_TOPIC, Vec::new()).await.is_ok() });
    }
    asking.join_all().await;
    refused::among(db, members.iter().copied()).await.ok()?
}
