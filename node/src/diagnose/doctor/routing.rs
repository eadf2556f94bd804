//! Reports routing rules and addresses on this host that netnode cannot work around automatically.

use netnode_api::doctor::{Cause, Finding, Place};
use netnode_kernel::{host_nets, rejects_marked};
use netnode_plan::{
    host::policy::{Fit, ForeignRule},
    records::{Family, MAX_HOST_ADDRESSES},
};
use netnode_runtime::tasks::spawn_blocking;

use super::{warning, with_command};
use crate::{diagnose::list, endpoints::Endpoints};

/// Returns the findings for the latest plan.
pub(super) async fn examine(endpoints: &Endpoints) -> Vec<Finding> {
    let shown = endpoints.watch().borrow().clone();
    let mut findings: Vec<Finding> = shown.fit.too_early.iter().map(precedence_warning).collect();
    findings.extend(shown.fit.bans.iter().map(reject_rule_warning));
    if !shown.fit.unmarked.is_empty() {
        let addresses = list(&shown.fit.unmarked);
        let what = format!(
            "too many addresses on this host have their own routing rules, so replies from published ports on \
             {addresses} use the main routing table. Assign the same priority to all rules that use the same table"
        );
        findings.push(warning(Cause::Routes, what));
    }
    if let Some(first) = shown.setup.addresses.iter().nth(MAX_HOST_ADDRESSES) {
        let what = format!(
            "this host has more than {MAX_HOST_ADDRESSES} addresses. Connections from {first} and higher addresses \
             to another host's published port fail if the backend runs on this host. Connect to the published port \
             on this host instead"
        );
        findings.push(warning(Cause::Address, what));
    }
    if !shown.fit.uplinks.marks.is_empty() {
        findings.extend(
            spawn_blocking(move || strict_rp_filter_warnings(&shown.fit)).await.unwrap_or_default(),
        );
    }
    findings
}

fn precedence_warning((rule, free): &(ForeignRule, u32)) -> Finding {
    let ForeignRule { family, priority, table, .. } = rule;
    let ip = ip_command(*family);
    let what = format!(
        "routing rule {priority} (see `{ip} rule`) takes precedence over netnode's rules, so table {table} may \
         divert container traffic; change the rule's priority to {free} or higher"
    );
    warning(Cause::Routes, what)
}

fn reject_rule_warning(ForeignRule { family, priority, .. }: &ForeignRule) -> Finding {
    let ip = ip_command(*family);
    let what = format!(
        "routing rule {priority} (see `{ip} rule`) rejects packets, so netnode does not insert its own rules ahead \
         of it. As a result, earlier rules may divert container traffic. Move the rule ahead of all rules that look \
         up a table"
    );
    warning(Cause::Routes, what)
}

fn ip_command(family: Family) -> &'static str {
    if family == Family::V4 { "ip" } else { "ip -6" }
}

/// Warns about interfaces with source-based routing and a strict `rp_filter`, which drops connections to published
/// ports if the main routing table reaches the client another way. netnode doesn't apply the fix (`src_valid_mark=1`)
/// itself, because it also affects other software's packet marks.
fn strict_rp_filter_warnings(fit: &Fit) -> Vec<Finding> {
    let addresses = host_nets().map_or_default(|nets| nets.addresses);
    let strict = addresses.iter().filter(|(link, net)| {
        net.addr().is_ipv4() && fit.uplinks.marks.contains_key(&net.addr()) && rejects_marked(link)
    });
    let findings = strict.map(|(link, _)| {
        let what = format!(
            "interface {link} uses source-based routing with strict rp_filter, so connections to published ports are \
             dropped if the main routing table reaches the client through a different interface"
        );
        let command = format!("sysctl -w net/ipv4/conf/{link}/src_valid_mark=1");
        with_command(warning(Cause::Routes, what), Place::Here, command)
    });
    findings.collect()
}
