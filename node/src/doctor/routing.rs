//! Routing rules and addresses of this host that netnode can't make up for by itself.

use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::{
    host::policy::{Fit, ForeignRule},
    records::{Family, MAX_HOST_ADDRESSES},
};
use tokio::task::spawn_blocking;

use super::warning;
use crate::{
    endpoints::Endpoints,
    kernel::{host_nets, rejects_marked},
    members::in_short,
};

/// The findings, by the last plan.
pub(super) async fn examine(endpoints: &Endpoints) -> Vec<Finding> {
    let shown = endpoints.watch().borrow().clone();
    let mut findings: Vec<Finding> = shown.fit.too_early.iter().map(too_early).collect();
    findings.extend(shown.fit.bans.iter().map(ban));
    if !shown.fit.unmarked.is_empty() {
        let addresses = in_short(shown.fit.unmarked.iter().map(ToString::to_string));
        let what = format!(
            "too many addresses of this host have routing rules of their own: published ports at {addresses} answer by \
             the main table. Give rules for the same table the same priority"
        );
        findings.push(warning(Cause::Routes, what));
    }
    if let Some(first) = shown.setup.addresses.iter().nth(MAX_HOST_ADDRESSES) {
        let what = format!(
            "this host has more than {MAX_HOST_ADDRESSES} addresses: from {first} on, they get no answer from published \
             ports of other hosts that lead back here. Use the ports of this host"
        );
        findings.push(warning(Cause::Address, what));
    }
    if !shown.fit.uplinks.marks.is_empty() {
        findings.extend(spawn_blocking(move || strict(&shown.fit)).await.unwrap_or_default());
    }
    findings
}

fn too_early((rule, free): &(ForeignRule, u32)) -> Finding {
    let ForeignRule { family, priority, table, .. } = rule;
    let ip = ip(*family);
    let what = format!(
        "routing rule {priority} (`{ip} rule`) comes before those of netnode, so table {table} can take packets for \
         containers: give it a priority of {free} or more"
    );
    warning(Cause::Routes, what)
}

fn ban(ForeignRule { family, priority, .. }: &ForeignRule) -> Finding {
    let ip = ip(*family);
    let what = format!(
        "routing rule {priority} (`{ip} rule`) refuses packets, so netnode adds no rules before it, and earlier tables can \
         take packets of containers: move it before all rules that look up a table"
    );
    warning(Cause::Routes, what)
}

fn ip(family: Family) -> &'static str {
    if family == Family::V4 { "ip" } else { "ip -6" }
}

/// Uplinks whose reverse path filter looks for clients in the main table. The setting concerns marks of other programs
/// as well, so it is left to the administrator.
fn strict(fit: &Fit) -> Vec<Finding> {
    let addresses = host_nets().map(|nets| nets.addresses).unwrap_or_default();
    let strict = addresses.iter().filter(|(link, net)| {
        net.addr().is_ipv4() && fit.uplinks.marks.contains_key(&net.addr()) && rejects_marked(link)
    });
    let told = strict.map(|(link, _)| {
        let what = format!(
            "{link} is routed by source and has a strict rp_filter, which drops clients of published ports that the \
             main table reaches by another link"
        );
        let command = Some(format!("sysctl -w net/ipv4/conf/{link}/src_valid_mark=1"));
        Finding { command, place: Some(Place::Here), ..warning(Cause::Routes, what) }
    });
    told.collect()
}
