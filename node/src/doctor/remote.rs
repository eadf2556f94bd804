//! Causes on other hosts: each is asked what it knows of itself.
//!
//! Commands are built here from typed answers, never taken from another host's text.

use std::{collections::BTreeMap, sync::Arc};

use netdb::{AskError, MemberInfo, NetDb, NodeId, RequestFailure, Stopped};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::{
    host::{
        firewall::{Barrier, MAX_BARRIERS, Opening},
        planner::State,
    },
    records::NetworkId,
    wireguard::is_inside,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::{fault, firewall, host, warning};
use crate::{
    endpoints::Endpoints,
    kernel::Freshness,
    members::{called, in_short},
    rpc::{self, Reply},
};

const TOPIC: &str = "doctor";
/// Questions that are answered at a time; further ones are refused.
const AT_ONCE: usize = 4;
/// The most networks in an answer, and notes about endpoints of other hosts.
const MAX_LISTED: usize = 8;
/// The most characters of another host's text.
const MAX_TEXT: usize = 300;

/// Which packets of gossip don't get to the host that is asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Missing {
    #[default]
    Nothing,
    Tcp,
    Udp,
}

/// What a host knows of itself.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Facts {
    /// Its packet filters that drop what is missing.
    barriers: Vec<Barrier>,
    /// The host only suspects them. Earlier releases read rules in place of testing them.
    is_guess: bool,
    conntrack_is_full: bool,
    /// Networks on which one of its endpoints does not work, and why.
    broken: Vec<(NetworkId, String)>,
}

/// The answers of hosts that have proven who they are. Those of earlier releases have no facts.
pub(super) type Answers = BTreeMap<NodeId, Facts>;

impl Missing {
    fn opening(self, port: u16) -> Option<Opening> {
        match self {
            Self::Nothing => None,
            Self::Tcp => Some(Opening::Tcp(port)),
            Self::Udp => Some(Opening::Udp(port)),
        }
    }
}

impl Facts {
    /// Whether the host knows why packets don't get to it.
    pub(super) fn explain_loss(&self) -> bool {
        self.conntrack_is_full || !self.barriers.is_empty()
    }
}

/// Answers other hosts until the node stops.
pub(crate) async fn serve(db: NetDb, endpoints: Endpoints) {
    let purpose = "the handler for `netdbctl doctor` requests from other hosts";
    let Some(requests) = rpc::listen(&db, TOPIC, purpose).await else { return };
    let permits = Arc::new(Semaphore::new(AT_ONCE));
    let handle = async |from, missing| {
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { return Ok(Reply::Ignore) };
        let (db, endpoints) = (db.clone(), endpoints.clone());
        let response = async move {
            Some(rpc::to_json(&own_facts(&db, &endpoints, from, missing).await.ok()?))
        };
        Ok(Reply::Later(permit, Box::pin(response)))
    };
    rpc::serve(requests, |body| Some(rpc::from_json(body).unwrap_or_default()), handle).await;
}

async fn own_facts(
    db: &NetDb,
    endpoints: &Endpoints,
    asker: NodeId,
    missing: Missing,
) -> Result<Facts, Stopped> {
    let openings = missing.opening(db.local_addr().port()).into_iter().collect();
    let closed = firewall::closed(db, Some(asker), openings, Freshness::Recent).await?;
    let barriers = closed.iter().flatten().filter_map(|it| it.dropper.barrier()).collect();
    let broken = endpoints.list().into_iter().filter_map(|endpoint| match endpoint.state {
        State::Pending(why) | State::Error(why) => Some((endpoint.local.network, cut(&why))),
        State::Ready | State::Conflict(_) => None,
    });
    let broken = broken.collect::<BTreeMap<_, _>>().into_iter().take(MAX_LISTED).collect();
    let conntrack_is_full = host::conntrack().is_some_and(|finding| finding.is_fault);
    Ok(Facts { barriers, is_guess: false, conntrack_is_full, broken })
}

/// Asks these members. Where UDP is missing the question takes a stream, whose handshake shows who listens there.
pub(super) async fn ask(db: &NetDb, members: impl Iterator<Item = (NodeId, Missing)>) -> Answers {
    let ask = async |(node, missing)| {
        let question = rpc::to_json(&missing);
        let answer = match missing {
            Missing::Udp => db.ask_privately(node, TOPIC, question).await,
            Missing::Tcp | Missing::Nothing => db.ask(node, TOPIC, question).await,
        };
        let mut facts: Facts = match answer {
            Ok(bytes) => rpc::from_json(&bytes).unwrap_or_default(),
            Err(AskError::Unanswered(RequestFailure::Refused)) => Facts::default(),
            Err(_) => return None,
        };
        facts.barriers.retain(Barrier::is_sound);
        facts.barriers.truncate(MAX_BARRIERS);
        Some(facts)
    };
    let answers = rpc::ask_all(members, rpc::UNLIMITED, ask).await;
    answers.into_iter().filter_map(|((node, _), facts)| Some((node, facts?))).collect()
}

/// Findings from the answers. Hosts with the same trouble are named together.
pub(super) fn findings(
    asked: &[(&MemberInfo, Missing)],
    answers: &Answers,
    endpoints: &Endpoints,
) -> Vec<Finding> {
    let mut filters = BTreeMap::<_, Vec<String>>::new();
    let (mut full, mut broken) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    for (info, missing) in asked {
        let Some(facts) = answers.get(&info.member.id) else { continue };
        if let Some(opening) = missing.opening(info.member.addr.port()) {
            for barrier in &facts.barriers {
                let command = barrier.command(opening, is_inside(info.member.addr.ip()));
                filters
                    .entry((opening.to_string(), barrier.name(), facts.is_guess, command))
                    .or_default()
                    .push(called(info));
            }
        }
        full.extend(facts.conntrack_is_full.then(|| called(info)));
        let shared = facts.broken.iter().find(|(network, _)| endpoints.is_used(*network));
        if let Some((_, why)) = shared {
            broken.entry(cut(without_remedy(why))).or_default().push(called(info));
        }
    }
    let full = (!full.is_empty()).then(|| {
        let hosts = in_short(full.into_iter());
        let what = format!(
            "the connection tracking table is full on {hosts}, so new connections are dropped"
        );
        let (command, place) = (Some("netdbctl doctor".to_owned()), Some(Place::There));
        Finding { command, place, ..fault(Cause::Conntrack, what) }
    });
    let filters = filters.into_iter().map(|((opening, firewall, is_guess, command), hosts)| {
        let hosts = in_short(hosts.into_iter());
        let what = if is_guess {
            format!("either {firewall} on {hosts} or a firewall between the hosts blocks {opening}")
        } else {
            format!("{firewall} on {hosts} blocks {opening}")
        };
        Finding {
            command: Some(command),
            place: Some(Place::There),
            ..fault(Cause::Firewall, what)
        }
    });
    let broken = broken.into_iter().take(MAX_LISTED).map(|(why, hosts)| {
        let hosts = in_short(hosts.into_iter());
        warning(
            Cause::Endpoint,
            format!("some endpoints on {hosts} are not working ({why}). For details, run `netdbctl doctor` on {hosts}"),
        )
    });
    full.into_iter().chain(filters).chain(broken).collect()
}

fn cut(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

/// Strips the remedy from another host's message. It applies only to that host, and its command may be truncated.
fn without_remedy(text: &str) -> &str {
    text.split_once("; ").map_or(text, |(cause, _)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_from_other_hosts_are_not_quoted() {
        assert_eq!(without_remedy("blocked by ufw; to let it pass: ipta"), "blocked by ufw");
        assert_eq!(without_remedy("the bridge is full"), "the bridge is full");
    }
}
