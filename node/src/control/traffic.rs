//! API handlers that collect link quality, traffic flows and write propagation latency from all hosts.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Json, extract::State};
use netdb::{CLUSTER_NETWORK, Lifetime, Stopped, diagnostics::Times};
use netnode_api::traffic::{
    AllFlows, AllLinks, AllSpread, Flow, HostLink, HostLinks, HostSpread, Uncounted,
};
use serde::{Deserialize, Serialize};

use super::{
    Control, convert,
    hosts::{HostRequest, HostResponses},
    problem::ApiError,
};

/// The table for a test row, which is rewritten periodically to measure replication latency while a client monitors
/// that latency.
pub(super) const PROBE_TABLE: &str = "spread";
/// Minimum interval between two writes of the test row that measures replication latency.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A flow that a host has measured, or the reason why the host cannot count flows.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FlowReportItem {
    Flow(Flow),
    Uncounted(String),
}

impl Control {
    /// Returns the round-trip time and packet loss to each live member, sorted by node ID.
    pub(super) async fn own_links(&self) -> Result<Vec<HostLink>, Stopped> {
        let cut_off = self.endpoints.cut_off();
        let links = self.db.insides().await?.node.links.into_iter();
        let mut links: Vec<HostLink> = links
            .map(|(node, link)| HostLink {
                to: node.to_string(),
                rtt_us: link.rtt.map(convert::micros),
                loss_permille: link.loss,
                cut_off: cut_off.contains(&node),
            })
            .collect();
        links.sort_by(|one, other| one.to.cmp(&other.to));
        Ok(links)
    }

    pub(super) fn own_flows(&self) -> Vec<FlowReportItem> {
        match self.endpoints.flows.rates() {
            Ok(flows) => flows.into_iter().map(FlowReportItem::Flow).collect(),
            Err(why) => vec![FlowReportItem::Uncounted(why)],
        }
    }

    /// Returns a histogram of the time that writes took to reach this host.
    pub(super) async fn propagation_histogram(&self) -> Result<Vec<u64>, Stopped> {
        let times = self.db.stats().await?.node.arrivals;
        let up_to = times.within().map(|(_, count)| count).chain([times.count()]);
        let mut before = 0;
        Ok(up_to.map(|count| count - std::mem::replace(&mut before, count)).collect())
    }

    /// Writes a cluster-wide test row, so that replication latency can be measured even in an idle cluster. Does
    /// nothing if the row was written recently.
    async fn write_probe_row(&self) -> Result<(), ApiError> {
        let is_due = {
            let mut last_probe_write = self.last_probe_write.lock().await;
            let is_due = last_probe_write.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
            if is_due {
                *last_probe_write = Some(Instant::now());
            }
            is_due
        };
        if is_due {
            let network = self.db.network_unsynced(CLUSTER_NETWORK).await?;
            let Some(network) = network else { return Ok(()) };
            // Ignore a failed write, which only costs one latency measurement.
            let _ = network.table(PROBE_TABLE, Lifetime::Owner)?.upsert("written", "").await;
        }
        Ok(())
    }
}

pub(super) async fn links(State(control): State<Arc<Control>>) -> Result<Json<AllLinks>, ApiError> {
    let after = |_, last: Option<&HostLink>| HostRequest::Links {
        after: last.map_or_default(|last| last.to.clone()),
    };
    let HostResponses { names, items, silent } =
        control.query_hosts(control.own_links().await?, after).await?;
    let hosts = items.into_iter().map(|(node, links)| HostLinks { host: names.who(node), links });
    let mut hosts: Vec<HostLinks> = hosts.collect();
    hosts.sort_by(|one, other| {
        (&one.host.name, &one.host.id).cmp(&(&other.host.name, &other.host.id))
    });
    Ok(Json(AllLinks { hosts, silent: names.all(silent) }))
}

pub(super) async fn flows(State(control): State<Arc<Control>>) -> Result<Json<AllFlows>, ApiError> {
    let HostResponses { names, items, silent } =
        control.query_hosts(control.own_flows(), |_, _| HostRequest::Flows).await?;
    let mut all = AllFlows::default();
    for (node, counted) in items {
        for one in counted {
            match one {
                FlowReportItem::Flow(flow) => all.flows.push(flow),
                FlowReportItem::Uncounted(why) => {
                    all.uncounted.push(Uncounted { host: names.who(node), why });
                }
            }
        }
    }
    all.flows = sum_flows(all.flows);
    all.silent = names.all(silent);
    Ok(Json(all))
}

/// Sums flows by network, source and destination, and sorts the busiest first.
pub(super) fn sum_flows(flows: Vec<Flow>) -> Vec<Flow> {
    let mut sums = BTreeMap::<_, Flow>::new();
    for flow in flows {
        let pair = (flow.network.clone(), flow.from.clone(), flow.to.clone());
        let none = Flow { bytes_per_s: 0, opened_per_1000_s: 0, ..flow.clone() };
        let sum = sums.entry(pair).or_insert(none);
        sum.bytes_per_s = sum.bytes_per_s.saturating_add(flow.bytes_per_s);
        sum.opened_per_1000_s = sum.opened_per_1000_s.saturating_add(flow.opened_per_1000_s);
    }
    let mut all: Vec<Flow> = sums.into_values().collect();
    all.sort_by_key(|flow| std::cmp::Reverse(flow.bytes_per_s));
    all
}

pub(super) async fn spread(
    State(control): State<Arc<Control>>,
) -> Result<Json<AllSpread>, ApiError> {
    control.write_probe_row().await?;
    let HostResponses { names, items, .. } = control
        .query_hosts(control.propagation_histogram().await?, |_, _| HostRequest::Spread)
        .await?;
    let hosts =
        items.into_iter().map(|(node, counts)| HostSpread { host: names.who(node), counts });
    let bounds = Times::default();
    let bounds = bounds.within().map(|(bound, _)| convert::micros(bound));
    Ok(Json(AllSpread { bounds_us: bounds.collect(), hosts: hosts.collect() }))
}
