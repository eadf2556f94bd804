//! Streams the events of all hosts to API clients. Each host keeps its own journal, which is polled while a
//! client is connected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{body::Bytes, extract::State, response::Response};
use netdb::{EventsError, MemberInfo, MemberState, NodeEvent, NodeId, Stopped};
use netnode_api::{
    client::HEARTBEAT,
    endpoints::{Endpoint, EndpointState},
    hosts::{Action, EventsQuery, HostEvent, Kind},
};
use netnode_plan::records::NetworkId;
use tokio::time::sleep;

use super::{
    Control, convert, endpoints,
    names::Names,
    problem::{ApiError, Params},
    stopped,
    stream::{self, Source, respond, sse_event},
};
use crate::{cluster::clock, observe::journal::is_provisional, runtime::timers};

/// One poll fetches at most `MAX_EVENTS_PER_POLL` events, divided equally among the hosts, except that each host may
/// always return `MIN_EVENTS_PER_HOST`.
const MAX_EVENTS_PER_POLL: usize = 20_000;
const MIN_EVENTS_PER_HOST: usize = 32;
/// Interval between checks for rejected join attempts.
const JOIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between polls of all hosts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The event stream of one client.
struct EventStream {
    control: Arc<Control>,
    /// The sequence number of the last event received from each host.
    cursors: BTreeMap<NodeId, u64>,
    since_us: u64,
    /// The time of the last event or heartbeat sent.
    sent: Instant,
    is_first: bool,
    /// Whether the stream ends after the first poll.
    once: bool,
}

pub(super) async fn follow(
    State(control): State<Arc<Control>>,
    Params(EventsQuery { since_s, once }): Params<EventsQuery>,
) -> Result<Response, ApiError> {
    let slot = control.streams.reserve()?;
    let since_us = since_s.saturating_mul(1_000_000);
    let since_us = clock::now_us(&control.db).await.saturating_sub(since_us);
    let (cursors, sent) = (BTreeMap::new(), Instant::now());
    let source = EventStream { control, cursors, since_us, sent, is_first: true, once };
    Ok(respond(slot, source, Some(sse_event("end", &None::<HostEvent>))))
}

impl Source for EventStream {
    async fn next(&mut self) -> Option<Bytes> {
        let mut stopping = self.control.stopping.clone();
        loop {
            if !std::mem::take(&mut self.is_first) {
                if self.once {
                    return None;
                }
                tokio::select! {
                    () = sleep(POLL_INTERVAL) => {}
                    () = stopped(&mut stopping) => return None,
                }
            }
            let events = self.poll_hosts().await.ok()?;
            if !events.is_empty() {
                self.sent = Instant::now();
                let texts: Vec<Bytes> =
                    events.iter().map(|event| sse_event("event", event)).collect();
                return Some(texts.concat().into());
            }
            if self.sent.elapsed() >= HEARTBEAT {
                self.sent = Instant::now();
                return Some(stream::HEARTBEAT);
            }
        }
    }
}

impl EventStream {
    /// Fetches the events since the last poll from all hosts that respond.
    async fn poll_hosts(&mut self) -> Result<Vec<HostEvent>, Stopped> {
        let (cursors, since_us) = (self.cursors.clone(), self.since_us);
        let after = move |node| cursors.get(&node).copied().unwrap_or(0);
        let members = self.control.db.members().await?;
        retain_members(&mut self.cursors, &members);
        let limits =
            (since_us, (MAX_EVENTS_PER_POLL / members.len().max(1)).max(MIN_EVENTS_PER_HOST));
        let own = self.control.db.id();
        let here = self.control.journal.since(after(own), since_us, limits.1);
        let all = self.control.all_events(here, after, limits).await?;
        for (node, events) in &all {
            if let Some(last) = events.last() {
                self.cursors.insert(*node, last.number);
            }
        }
        let all = all.into_iter().flat_map(|(_, events)| events);
        let mut news: Vec<HostEvent> = all.map(|noted| noted.event).collect();
        news.sort_by_key(|event| event.at_us);
        Ok(news)
    }
}

/// Records events that no API request causes, such as membership changes and endpoints that terminate or
/// fail. Runs until the node stops.
pub(crate) async fn record_events(control: Arc<Control>, rejected_joins: &mut u64) {
    let Ok(mut events) = control.db.events().await else { return };
    let (mut shown, mut ends) =
        (control.endpoints.watch(), control.endpoints.sandboxes.watch_ended());
    let mut given_away = control.endpoints.addresses.watch_reassigned();
    let (mut members, mut faults) = (BTreeMap::new(), BTreeMap::new());
    let mut joins = timers::polls(JOIN_CHECK_INTERVAL);
    loop {
        tokio::select! {
            _ = joins.tick() => {
                let Ok(stats) = control.db.stats().await else { return };
                let Ok(known) = control.db.members().await else { return };
                retain_members(&mut members, &known);
                let news = stats.transport.joins_refused.saturating_sub(*rejected_joins);
                *rejected_joins = stats.transport.joins_refused;
                if news > 0 {
                    let what = format!("refused {news} because the join token was invalid, expired or for a \
                     different cluster");
                    let subject = (Kind::Cluster, "joins", None);
                    control.record_event(subject, Action::Refused, &what).await;
                }
            }
            event = events.next() => match event {
                Ok(NodeEvent::Member { node, state }) => {
                    let before = members.insert(node, state);
                    if before != Some(state) {
                        record_member_state(&control, node, before, state).await;
                    }
                }
                Ok(_) | Err(EventsError::Missed(_)) => {}
                Err(EventsError::Stopped(_)) => return,
            },
            Ok((network, name)) = ends.recv() => record_sandbox_exit(&control, network, name.as_str()).await,
            Ok(report) = given_away.recv() => {
                let network = control.networks.catalog().get(report.network).map(|on| on.record.name.to_string());
                let subject = (Kind::Endpoint, report.name.as_str(), network.as_deref());
                control.record_event(subject, Action::Other, &report.message).await;
            }
            changed = shown.changed() => {
                if changed.is_err() {
                    return;
                }
                let may_be_faulty = control.endpoints.may_be_faulty();
                let all = control.endpoints.select(|id, local| faults.contains_key(&id) || may_be_faulty(id, local));
                let mut all: Vec<_> = all.iter().map(|it| (it.id, endpoints::to_api(&control, it))).collect();
                // Skip endpoints that still have a placeholder name. If the fault persists, it is recorded later under
                // the container's name.
                all.retain(|(_, it)| !(it.handed_over && is_provisional(Kind::Endpoint, &it.name)));
                let now = all.iter().filter(|(_, it)| is_faulty(it)).map(|(id, it)| (*id, it.describe_state()));
                let now: BTreeMap<_, String> = now.collect();
                for (id, endpoint) in &all {
                    let (was, is) = (faults.get(id), now.get(id));
                    if was != is {
                        record_fault(&control, endpoint, is).await;
                    }
                }
                faults = now;
            }
        }
    }
}

/// Drops the entries of hosts that are no longer in the member list.
fn retain_members<T>(of_hosts: &mut BTreeMap<NodeId, T>, members: &[MemberInfo]) {
    let known: BTreeSet<NodeId> = members.iter().map(|info| info.member.id).collect();
    of_hosts.retain(|node, _| known.contains(node));
}

async fn record_member_state(
    control: &Control,
    node: NodeId,
    before: Option<MemberState>,
    state: MemberState,
) {
    let Ok(names) = Names::load(&control.db).await else { return };
    let name = names.name_or_short_id(node);
    let subject = (Kind::Host, name.as_str(), None);
    let text = |state| convert::member_state(state).as_str();
    // A host that was only suspected, or that this host meets again after its own restart, has not come up. The journal
    // remembers that across restarts.
    let settled =
        [MemberState::Alive, MemberState::Failed, MemberState::Restarting, MemberState::Left];
    let short_id = node.short();
    let last_settled = control.journal.find_latest(|event| {
        let is_about_host =
            event.kind == Kind::Host && (event.name == name || event.name == short_id);
        settled.into_iter().find(|it| is_about_host && text(*it) == event.what)
    });
    let was_up = matches!(last_settled.or(before), Some(MemberState::Alive | MemberState::Suspect));
    let what = if state == MemberState::Alive && was_up { "responds again" } else { text(state) };
    control.journal.record_without_logging(&control.db, subject, Action::Other, what, None).await;
}

async fn record_sandbox_exit(control: &Control, network: NetworkId, name: &str) {
    let (db, journal, networks) = (&control.db, &control.journal, &control.networks);
    if !is_provisional(Kind::Endpoint, name) {
        let on = networks.catalog().get(network).map(|it| it.record.name.to_string());
        let subject = (Kind::Endpoint, name, on.as_deref());
        let what = "detached because its container has exited";
        journal.record_without_logging(db, subject, Action::Detached, what, None).await;
    }
}

/// Records the new fault of an endpoint, or its recovery.
async fn record_fault(control: &Control, endpoint: &Endpoint, fault: Option<&String>) {
    let action = match endpoint.state {
        _ if fault.is_none() => Action::Recovered,
        EndpointState::Ready | EndpointState::Pending(_) => Action::Degraded,
        EndpointState::Error(_) => Action::Failed,
        EndpointState::Conflict(_) => Action::Other,
    };
    let subject = (Kind::Endpoint, endpoint.name.as_str(), endpoint.network_name.as_deref());
    control.record_event(subject, action, fault.map_or("works again", String::as_str)).await;
}

fn is_faulty(endpoint: &Endpoint) -> bool {
    let works = matches!(endpoint.state, EndpointState::Ready | EndpointState::Pending(_));
    !works || !endpoint.degraded.is_empty()
}

/// Records an event whenever another program has removed the host's rules. Runs until the node stops.
pub(super) async fn record_flushes(control: Arc<Control>) -> Option<()> {
    let mut snapshots = control.endpoints.watch();
    loop {
        let before = snapshots.borrow().flushes;
        snapshots.wait_for(|it| it.flushes != before).await.map(drop).ok()?;
        let what =
            "rules were removed by another program, as by `nft flush ruleset`, and were restored";
        control.record_event((Kind::Cluster, "firewall", None), Action::Other, what).await;
    }
}
