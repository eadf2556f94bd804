//! Builds the report that a host sends to a dashboard. One response carries all data, and includes the
//! endpoints only if they have changed.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use netdb::Stopped;
use netnode_api::{
    endpoints::{Endpoint, EndpointState},
    traffic::HostLink,
    wireguard::Way,
};
use netnode_runtime::lock;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::{
    control::{Control, endpoints, traffic::FlowReportItem, wireguard},
    diagnose::doctor::{self, ReportedFinding},
    observe::journal::JournalEntry,
    runtime::tasks,
};

/// A request triggers a new diagnosis if the cached findings are older than this.
const REFRESH_AFTER: Duration = Duration::from_secs(3);
/// Cached findings older than this are from a previous dashboard session, and are not shown.
const DISCARD_AFTER: Duration = Duration::from_secs(40);
/// How long a successful inbound TCP test is cached.
const TCP_TEST_TTL: Duration = Duration::from_secs(20);
/// The limit on each list in a report: diagnostic findings, traffic flows and blocked hosts.
const MAX_LISTED: usize = 64;
/// The number of an endpoint's aliases that are reported, so that the endpoint fits into one response.
const MAX_ALIASES: usize = 64;

/// Describes the data that a dashboard already has from a host, so that the report can omit it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(in crate::control) struct ReportCursor {
    /// The hash of the host's endpoints.
    pub(super) endpoints: Option<u64>,
    /// The sequence number of the last event that the dashboard has received from the host. The report contains at most
    /// `most` events after that one, and omits events older than `since_us`.
    pub(super) event: u64,
    pub(super) since_us: u64,
    pub(super) most: usize,
}

/// One item in a host's dashboard report. Reports are paginated by item.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::control) enum ReportPart {
    /// The host has no recent findings, and a diagnosis is in progress.
    Examining,
    Finding(ReportedFinding),
    /// Container traffic is blocked between the reporting host and the node with this ID.
    CutOff(String),
    /// Some container packets to or from the node with this ID are lost or corrupted.
    Impaired(String),
    Counted(FlowReportItem),
    Event(JournalEntry),
    /// The endpoints have changed, and the complete list follows.
    Endpoints,
    Endpoint(EndpointSummary),
}

/// The endpoint properties that the dashboard displays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::control) struct EndpointSummary {
    id: String,
    name: String,
    /// The other DNS names, which include the short ID of a Docker container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<String>,
    /// The path of the network namespace. Endpoints with the same path belong to the same container.
    netns: String,
    network: String,
    addresses: Vec<String>,
    published: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    /// Whether the endpoint receives requests for its service.
    serves: bool,
    /// The reason why the endpoint is not working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
    /// Describes an abnormal state that is not a fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    /// Whether the endpoint has policy rules of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_rules: bool,
}

impl From<Endpoint> for EndpointSummary {
    fn from(it: Endpoint) -> Self {
        let is_ready = it.state == EndpointState::Ready;
        let is_faulty =
            !it.works && !matches!(it.state, EndpointState::Ready | EndpointState::Pending(_));
        let state = (!is_ready || !it.degraded.is_empty()).then(|| it.describe_state());
        let (fault, note) = if is_faulty { (state, None) } else { (None, state) };
        let serves =
            it.backend.as_ref().is_some_and(|backend| (is_ready || it.works) && backend.is_ready());
        Self {
            id: it.id,
            name: it.name,
            aliases: it.aliases.into_iter().take(MAX_ALIASES).collect(),
            netns: it.netns,
            network: it.network_name.unwrap_or(it.network),
            addresses: it.addresses,
            published: [it.published, it.docker_ports].concat(),
            service: it.backend.map(|backend| backend.service),
            serves,
            fault,
            note,
            has_rules: it.policy.has_rules(),
        }
    }
}

/// The path from one host to another.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::control) struct HostPath {
    #[serde(flatten)]
    pub(in crate::control) link: HostLink,
    way: Option<Way>,
}

/// A shared cache of this host's latest diagnostic findings.
#[derive(Clone, Debug, Default)]
pub(in crate::control) struct DiagnosisCache(Arc<Mutex<CachedDiagnosis>>);

#[derive(Debug, Default)]
struct CachedDiagnosis {
    latest: Option<(Instant, Vec<ReportedFinding>)>,
    is_running: bool,
    /// The time of the last successful inbound TCP test.
    tcp_verified_at: Option<Instant>,
}

impl Control {
    /// Returns the parts of this host's report, each with its index for pagination.
    pub(in crate::control) fn report(&self, have: ReportCursor) -> Vec<(usize, ReportPart)> {
        let mut parts: Vec<ReportPart> = match self.findings() {
            Some(findings) => {
                findings.into_iter().take(MAX_LISTED).map(ReportPart::Finding).collect()
            }
            None => vec![ReportPart::Examining],
        };
        let cut_off = self.endpoints.cut_off().into_iter().take(MAX_LISTED);
        parts.extend(cut_off.map(|node| ReportPart::CutOff(node.to_string())));
        let impaired = self.endpoints.impaired().into_iter().take(MAX_LISTED);
        parts.extend(impaired.map(|node| ReportPart::Impaired(node.to_string())));
        parts.extend(self.own_flows().into_iter().take(MAX_LISTED).map(ReportPart::Counted));
        let events = self.journal.since(have.event, have.since_us, have.most);
        parts.extend(events.into_iter().map(ReportPart::Event));
        let own: Vec<EndpointSummary> =
            endpoints::all(self).into_iter().map(EndpointSummary::from).collect();
        if have.endpoints != Some(hash_endpoints(&own)) {
            parts.push(ReportPart::Endpoints);
            parts.extend(own.into_iter().map(ReportPart::Endpoint));
        }
        parts.into_iter().enumerate().collect()
    }

    /// Returns the cached findings and refreshes them in the background, because a diagnosis takes seconds
    /// when endpoints are failing.
    fn findings(&self) -> Option<Vec<ReportedFinding>> {
        let mut state = lock(&self.diagnosis_cache.0);
        let age = state.latest.as_ref().map_or(Duration::MAX, |(at, _)| at.elapsed());
        if age > REFRESH_AFTER && !std::mem::replace(&mut state.is_running, true) {
            tasks::job("the dashboard's diagnosis", self.clone().refresh_diagnosis());
        }
        state.latest.as_ref().filter(|_| age < DISCARD_AFTER).map(|(_, findings)| findings.clone())
    }

    async fn refresh_diagnosis(self) {
        let mut found = doctor::own_findings(&self.components).await.ok();
        let mut tcp_verified_at =
            lock(&self.diagnosis_cache.0).tcp_verified_at.filter(|at| at.elapsed() < TCP_TEST_TTL);
        // Test inbound TCP connectivity only if no other finding reports a missing firewall rule, because such a
        // finding would already explain a failed test.
        let unexplained = found.as_mut().filter(|all| all.iter().all(|it| it.rule.is_none()));
        if let Some(findings) = unexplained.filter(|_| tcp_verified_at.is_none()) {
            let closed = doctor::back::check_inbound_tcp(&self.db).await;
            tcp_verified_at = closed.is_none().then(Instant::now);
            findings.extend(closed);
        }
        let latest = found.map(|mut findings| {
            findings.sort_by_key(|it| !it.finding.is_fault);
            (Instant::now(), findings)
        });
        *lock(&self.diagnosis_cache.0) =
            CachedDiagnosis { latest, is_running: false, tcp_verified_at };
    }

    /// Returns the paths from this host to other hosts, sorted by host ID.
    pub(in crate::control) async fn own_paths(&self) -> Result<Vec<HostPath>, Stopped> {
        let (shown, members) = (self.wireguard.status(), self.db.members().await?);
        let way = |link: HostLink| {
            let way = link.to.parse().ok().and_then(|to| wireguard::path_to(&shown, to, &members));
            HostPath { link, way }
        };
        Ok(self.own_links().await?.into_iter().map(way).collect())
    }
}

pub(super) fn hash_endpoints(endpoints: &[EndpointSummary]) -> u64 {
    SipHasher13::new().hash(&serde_json::to_vec(endpoints).unwrap_or_default())
}
