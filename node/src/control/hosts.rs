//! Collects endpoints, events and traffic statistics from all hosts, and serves the same requests for this
//! host.
//!
//! Responses are JSON, as in the control API. They are paginated because messages between nodes have a size
//! limit.

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State};
use futures_util::future::join_all;
use netdb::{MAX_REQUEST, MemberState, NetDb, NodeId, Stopped};
use netnode_api::{
    endpoints::{Endpoint, MAX_ALIASES},
    hosts::{AllEndpoints, HostEndpoint, Kind},
};
use netnode_lifecycle::removal::Contact;
use netnode_plan::records::{EndpointId, NetworkId, is_for_host};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{Control, dashboard::report::ReportCursor, endpoints, names::Names, problem::ApiError};
use crate::{
    cluster::rpc::{self, HOSTS_TOPIC as TOPIC, Reply},
    observe::journal::JournalEntry,
};

/// Maximum number of pages fetched from one host. Only a faulty host would send more.
const MAX_PAGES: usize = 256;
/// How long one host may take for all of its pages.
const HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes reserved for the JSON that encloses the items of a page.
const PAGE_OVERHEAD: usize = 64;
/// Maximum number of DNS aliases that are sent with an endpoint; the rest need a separate request. This many aliases of
/// maximum length fill half of a response.
const MAX_INLINE_ALIASES: usize = 128;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HostRequest {
    /// The host's endpoints with an ID greater than `after`.
    Endpoints {
        after: String,
        /// The ID of the only network of interest, which keeps the response small.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        network: Option<String>,
    },
    /// The aliases of one endpoint, starting at index `from`.
    Aliases { endpoint: String, from: usize },
    /// Requests up to `most` journal events whose sequence number is greater than `after`, and that are no older than
    /// `since_us`.
    Events { after: u64, since_us: u64, most: usize },
    /// Requests the round-trip time and packet loss from the queried host to each host whose ID is greater than
    /// `after`.
    Links { after: String },
    /// The rates of outgoing traffic from the host's endpoints.
    Flows,
    /// Requests a histogram of replication latency: the time that table writes took to reach the queried host.
    Spread,
    /// Requests the queried host's data for the dashboard. That report is split into parts for pagination, and `from`
    /// is the index of the first part to return.
    Report { have: ReportCursor, from: usize },
    /// Requests the network paths from the queried host to each host whose ID is greater than `after`.
    Ways { after: String },
    /// The policy labels and denied connections of the endpoints with an ID greater than `after`.
    Policies { after: Option<EndpointId> },
    /// Requests the connections that the host's network policies have denied since `since_us` on the cluster clock.
    /// `from` is the index of the first item to return.
    Denials { since_us: u64, from: usize },
    /// Makes the queried host record its containers' current connections for policy learning, which suggests rules from
    /// observed traffic. The response is the number of observations for this network.
    Learned { network: String },
    /// Whether the host has the authority key.
    AuthorityKey,
}

/// An endpoint in a response, with a possibly truncated alias list.
#[derive(Serialize, Deserialize)]
struct PagedEndpoint {
    #[serde(flatten)]
    endpoint: Endpoint,
    /// Whether more aliases must be fetched with a separate request.
    #[serde(default)]
    more_aliases: bool,
}

impl PagedEndpoint {
    fn with_inline_aliases(mut endpoint: Endpoint) -> Self {
        let more_aliases = endpoint.aliases.len() > MAX_INLINE_ALIASES;
        endpoint.aliases.truncate(MAX_INLINE_ALIASES);
        Self { endpoint, more_aliases }
    }
}

#[derive(Deserialize)]
struct Page<T> {
    items: Vec<T>,
    more: bool,
}

/// The collected responses of all hosts.
pub(super) struct HostResponses<T> {
    pub(super) names: Names,
    pub(super) items: Vec<(NodeId, Vec<T>)>,
    /// The members that did not respond.
    pub(super) silent: Vec<NodeId>,
}

/// Serves requests from other hosts until the node stops.
pub(crate) async fn serve(control: Arc<Control>) {
    let purpose = "serving endpoint and event requests from other hosts";
    let Some(requests) = rpc::listen(&control.db, TOPIC, purpose).await else { return };
    rpc::serve(requests, |body| Some(rpc::from_json(body)), |_, request| handle(&control, request))
        .await;
}

/// Responds with one page, or with an empty body if the request is unknown or malformed (`None`).
async fn handle(control: &Control, request: Option<HostRequest>) -> Result<Reply, Stopped> {
    let Some(request) = request else { return Ok(Reply::Now(Vec::new())) };
    Ok(Reply::Now(match request {
        HostRequest::Endpoints { after, network } => {
            let mut own = endpoints::all(control);
            own.retain(|it| it.id > after && network.as_ref().is_none_or(|id| *id == it.network));
            own.sort_by(|one, other| one.id.cmp(&other.id));
            encode_page(own.into_iter().map(PagedEndpoint::with_inline_aliases), true)
        }
        HostRequest::Aliases { endpoint, from } => {
            let found = endpoint.parse().ok().and_then(|id| control.endpoints.get(id));
            encode_page(found.iter().flat_map(|it| it.local.aliases.iter()).skip(from), true)
        }
        // Omit membership events, because every host observes them directly.
        HostRequest::Events { after, since_us, most } => {
            let events = control.journal.since(after, since_us, most).into_iter();
            encode_page(events.filter(|JournalEntry { event, .. }| event.kind != Kind::Host), true)
        }
        HostRequest::Links { after } => {
            encode_page(control.own_links().await?.into_iter().filter(|link| link.to > after), true)
        }
        HostRequest::Policies { after } => {
            let own = control.policies.own_members_with_counts().await;
            encode_page(own.iter().filter(|it| Some(it.id) > after), true)
        }
        HostRequest::Denials { since_us, from } => {
            encode_page(control.own_denials(since_us).await.into_iter().skip(from), true)
        }
        HostRequest::Learned { network } => {
            encode_page([control.policies.learning.flush(&network).await?], false)
        }
        HostRequest::AuthorityKey => encode_page([control.has_authority_key().await], false),
        HostRequest::Flows => encode_page(control.own_flows(), false),
        HostRequest::Spread => encode_page(control.propagation_histogram().await?, false),
        HostRequest::Report { have, from } => {
            encode_page(control.report(have).into_iter().skip(from), true)
        }
        HostRequest::Ways { after } => encode_page(
            control.own_paths().await?.into_iter().filter(|way| way.link.to > after),
            true,
        ),
    }))
}

/// Encodes as many items as fit in one response. `resumable` is true if another request can fetch the remainder.
fn encode_page<T: Serialize>(items: impl IntoIterator<Item = T>, resumable: bool) -> Vec<u8> {
    let (mut text, mut more) = (String::from("{\"items\":["), false);
    for item in items {
        // Serialising plain data cannot fail.
        let item = serde_json::to_string(&item).unwrap_or_default();
        if item.len() + PAGE_OVERHEAD > MAX_REQUEST {
            continue;
        }
        if text.len() + item.len() + PAGE_OVERHEAD > MAX_REQUEST {
            more = resumable;
            break;
        }
        if !text.ends_with('[') {
            text.push(',');
        }
        text.push_str(&item);
    }
    format!("{text}],\"more\":{more}}}").into_bytes()
}

/// Fetches all pages from one host, or returns `None` on failure or timeout. `next` builds each request from
/// the last item received.
pub(super) async fn query_host<T: DeserializeOwned>(
    db: &NetDb,
    node: NodeId,
    next: impl Fn(Option<&T>) -> HostRequest,
) -> Option<Vec<T>> {
    let all = async {
        let (mut all, mut before) = (Vec::new(), Vec::new());
        for _ in 0..MAX_PAGES {
            let request = rpc::to_json(&next(all.last()));
            // Stop if the next request would repeat the previous request, which happens only if the host is faulty.
            if request == before {
                break;
            }
            let response = db.ask(node, TOPIC, request.clone()).await.ok()?;
            let Page { items, more } = rpc::from_json::<Page<T>>(&response)?;
            all.extend(items);
            if !more {
                break;
            }
            before = request;
        }
        Some(all)
    };
    timeout(HOST_TIMEOUT, all).await.ok().flatten()
}

/// Asks a host whether it has endpoints on a network, apart from those that are removed with the network.
pub(super) async fn ask_for_use(db: &NetDb, node: NodeId, network: NetworkId) -> Contact {
    let network = network.to_string();
    let Some(listed) = query_host(db, node, |last| endpoints_after(last, Some(&network))).await
    else {
        return Contact::Absent;
    };
    let mut endpoints = listed.iter().map(|it| &it.endpoint);
    if endpoints.any(|it| it.network == network && !is_for_host(node, &it.name, &it.netns)) {
        Contact::InUse
    } else {
        Contact::Idle
    }
}

impl Control {
    /// Queries every other member that has not failed or left, and adds `own` as this host's response. `next`
    /// builds each request from the last item received from that member.
    pub(super) async fn query_hosts<T: DeserializeOwned>(
        &self,
        own: Vec<T>,
        next: impl Fn(NodeId, Option<&T>) -> HostRequest,
    ) -> Result<HostResponses<T>, Stopped> {
        self.query_hosts_if(|state| state != MemberState::Failed, own, next).await
    }

    /// Like [`Self::query_hosts`], but queries only the members whose state `may_respond` accepts. The other members
    /// are listed as not responding.
    pub(super) async fn query_hosts_if<T: DeserializeOwned>(
        &self,
        may_respond: fn(MemberState) -> bool,
        own: Vec<T>,
        next: impl Fn(NodeId, Option<&T>) -> HostRequest,
    ) -> Result<HostResponses<T>, Stopped> {
        let members = self.db.members().await?;
        let others = members
            .iter()
            .filter(|info| info.member.id != self.db.id() && info.state != MemberState::Left);
        let others = others.map(|info| (info.member.id, info.state));
        let ask = async |(node, state)| {
            if may_respond(state) {
                query_host(&self.db, node, |last| next(node, last)).await
            } else {
                None
            }
        };
        let responses = rpc::ask_all(others, rpc::MAX_CONCURRENT_HOSTS, ask).await;
        let mut responses: Vec<_> =
            responses.into_iter().map(|((node, _), items)| (node, items)).collect();
        responses.sort_by_key(|(node, _)| *node);
        let silent = responses.iter().filter(|(_, items)| items.is_none());
        let silent = silent.map(|(node, _)| *node).collect();
        let responses = responses.into_iter().filter_map(|(node, items)| Some((node, items?)));
        let items = responses.chain([(self.db.id(), own)]).collect();
        Ok(HostResponses { names: Names::from_members(&members), items, silent })
    }

    /// The endpoints of all hosts.
    pub(super) async fn all_endpoints(&self) -> Result<AllEndpoints, Stopped> {
        let next = |_, last: Option<&PagedEndpoint>| endpoints_after(last, None);
        let own = endpoints::all(self).into_iter();
        let own = own.map(|endpoint| PagedEndpoint { endpoint, more_aliases: false }).collect();
        let HostResponses { names, items, mut silent } = self.query_hosts(own, next).await?;
        let whole = items.into_iter().map(async |(node, listed)| {
            (node, timeout(HOST_TIMEOUT, self.with_all_aliases(node, listed)).await.ok().flatten())
        });
        let whole = join_all(whole.collect::<Vec<_>>()).await;
        silent.extend(whole.iter().filter(|(_, all)| all.is_none()).map(|(node, _)| *node));
        let mut items: Vec<_> =
            whole.into_iter().filter_map(|(of, all)| Some((of, all?))).collect();
        let ids = items.iter().flat_map(|(_, all)| all.iter().map(|it| it.id.clone())).collect();
        let of_absent = self.endpoints_from_rows(&silent, &ids).await?;
        items.extend(of_absent.into_iter().map(|(node, endpoint)| (node, vec![endpoint])));
        let all = items.into_iter().flat_map(|(node, endpoints)| {
            let host = names.who(node);
            endpoints.into_iter().map(move |endpoint| HostEndpoint { host: host.clone(), endpoint })
        });
        let mut endpoints: Vec<HostEndpoint> = all.collect();
        endpoints.sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
        Ok(AllEndpoints { endpoints, silent: names.all(silent) })
    }

    /// Fetches the remainder of truncated alias lists. Returns `None` if the host does not respond.
    async fn with_all_aliases(
        &self,
        node: NodeId,
        listed: Vec<PagedEndpoint>,
    ) -> Option<Vec<Endpoint>> {
        let mut all = Vec::new();
        for PagedEndpoint { mut endpoint, mut more_aliases } in listed {
            while more_aliases && endpoint.aliases.len() < MAX_ALIASES {
                let from = endpoint.aliases.len();
                let request = HostRequest::Aliases { endpoint: endpoint.id.clone(), from };
                let response = self.db.ask(node, TOPIC, rpc::to_json(&request)).await;
                let Page::<String> { items, more } = rpc::from_json(&response.ok()?)?;
                more_aliases = more && !items.is_empty();
                endpoint.aliases.extend(items);
            }
            all.push(endpoint);
        }
        Some(all)
    }

    /// Fetches from each host the journal events whose sequence number is greater than `after(host)`. `own` contains
    /// this host's events.
    pub(super) async fn all_events(
        &self,
        own: Vec<JournalEntry>,
        after: impl Fn(NodeId) -> u64 + Clone + Send + Sync + 'static,
        (since_us, most): (u64, usize),
    ) -> Result<Vec<(NodeId, Vec<JournalEntry>)>, Stopped> {
        let known = after.clone();
        let next = move |node, last: Option<&JournalEntry>| HostRequest::Events {
            after: last.map_or_else(|| after(node), |last| last.number),
            since_us,
            most,
        };
        let HostResponses { names, mut items, .. } = self.query_hosts(own, next).await?;
        for (node, events) in &mut items {
            let before = known(*node);
            events.retain(|noted| noted.number > before);
            // Attribute events to their sender, so that a host cannot impersonate another host.
            for noted in events {
                noted.event.host = names.who(*node);
            }
        }
        Ok(items)
    }
}

/// The request for the page of endpoints that follows `last`.
fn endpoints_after(last: Option<&PagedEndpoint>, network: Option<&str>) -> HostRequest {
    let after = last.map_or_default(|it| it.endpoint.id.clone());
    HostRequest::Endpoints { after, network: network.map(str::to_owned) }
}

/// The sort key: host, then network, then name.
fn sort_key(it: &HostEndpoint) -> (&Option<String>, &str, &Option<String>, &str) {
    let HostEndpoint { host, endpoint } = it;
    (&host.name, &host.id, &endpoint.network_name, &endpoint.name)
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
) -> Result<Json<AllEndpoints>, ApiError> {
    Ok(Json(control.all_endpoints().await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_fits_the_size_limit_and_loses_no_items() {
        let items: Vec<(usize, String)> = (0..3000).map(|n| (n, "ü".repeat(n % 90))).collect();
        let mut read: Vec<(usize, String)> = Vec::new();
        loop {
            let rest = items.iter().filter(|(n, _)| read.last().is_none_or(|(last, _)| n > last));
            let bytes = encode_page(rest, true);
            assert!(bytes.len() <= MAX_REQUEST);
            let Page { items, more } = serde_json::from_slice(&bytes).unwrap();
            read.extend::<Vec<(usize, String)>>(items);
            if !more {
                break;
            }
        }
        assert_eq!(read, items);
        let Page::<String> { items, more } =
            serde_json::from_slice(&encode_page(["x".repeat(MAX_REQUEST)], true)).unwrap();
        assert!(items.is_empty() && !more);
    }
}
