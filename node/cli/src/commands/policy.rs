//! The `policy` commands, which add, remove and list the rules of network policies.

use std::collections::BTreeSet;

use netnode_api::{
    client::Client,
    naming::HostNames,
    policies::{ChangeRules, Policy as ApiPolicy},
};

use super::{
    hosts::{self, warn_unresponsive},
    policy_records as records, print_fields, print_json, print_list, print_notes, warn,
};
use crate::{
    Io,
    args::{
        Format,
        policy::{Policy, Selection},
    },
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

const COLUMNS: [Column; 8] = [
    Column::new("NETWORK", 7),
    Column::new("SUBJECT", 8),
    Column::new("TYPE", 6),
    Column::new("RULES", 12).essential(),
    Column::new("ORIGIN", 7),
    Column::new("ENDPOINTS", 4).right().low_priority(),
    Column::new("STATUS", 8).essential(),
    Column::new("DENIED", 6).essential().right(),
];

pub(super) async fn run(command: Policy, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (changed, json) = match command {
        Policy::Ls { network, format } => {
            return list(client, io, network.as_deref(), format).await;
        }
        Policy::Denied { network, format } => {
            return records::denied(client, io, network.as_deref(), format).await;
        }
        Policy::Learn { network, duration, stop, json } => {
            return records::learn(
                client,
                io,
                (&network, if stop { 0 } else { duration }),
                json.json,
            )
            .await;
        }
        Policy::Suggest { network, json } => {
            return records::suggest(client, io, &network, json.json).await;
        }
        Policy::Isolate { network, off: false, json } => {
            (client.add_rules(&network, &ingress_rule("none", "any")?).await?, json)
        }
        Policy::Isolate { network, off: true, json } => {
            (client.remove_rules(&network, &ingress_rule("none", "any")?).await?, json)
        }
        Policy::Allow { network, client: from, server, json } => {
            (client.add_rules(&network, &ingress_rule(&from, &server)?).await?, json)
        }
        Policy::Egress { of, destinations: egress, json } => {
            let rules = ChangeRules { subject: of.subject, egress, ..ChangeRules::default() };
            (client.add_rules(&of.network, &rules).await?, json)
        }
        Policy::Rm { of, rules: Selection { allow, egress, all }, json } => {
            let rules = ChangeRules { subject: of.subject, allow, egress, all };
            (client.remove_rules(&of.network, &rules).await?, json)
        }
    };
    if json.json {
        return print_json(io, &changed);
    }
    // The rules have already changed, so a failure to get the names must not fail the command.
    let allow = show_rules(&changed.allow, &hosts::names(client).await.unwrap_or_default());
    let mut fields = vec![("allow", allow), ("egress", changed.egress.join(" "))];
    fields.retain(|(_, rules)| !rules.is_empty());
    let printed = print_fields(io, 7, &fields);
    warn(io, &changed.warnings).and(printed)
}

/// Translates `CLIENT SERVER:PORTS` into the server's rule `CLIENT:PORTS`.
fn ingress_rule(client: &str, server: &str) -> Result<ChangeRules, Failure> {
    // Reject lists of names, because the port would apply only to the last client in the list.
    let is_list = [client, server].concat().contains(|it: char| it == ',' || it.is_whitespace());
    if is_list || client.matches(':').count() == 1 {
        let usage = "specify one client, and at most one port or range after the server, as in `web db:5432`";
        return Err(Failure::Usage(usage.to_owned()));
    }
    let (subject, rule) = match server.split_once(':') {
        Some((name, ports)) if client.contains(':') && !client.starts_with('[') => {
            (name, format!("[{client}]:{ports}"))
        }
        Some((name, ports)) => (name, format!("{client}:{ports}")),
        None => (server, client.to_owned()),
    };
    Ok(ChangeRules { subject: subject.to_owned(), allow: vec![rule], ..ChangeRules::default() })
}

async fn list(
    client: &Client,
    io: &mut Io<'_>,
    network: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let (all, hosts) = (client.policies(network).await?, hosts::names(client).await?);
    print_list(io, format, &COLUMNS, &all.policies, |it| cells(it, &hosts))?;
    print_notes(io, format, all.policies.iter().map(|it| (hosts.show(&it.subject), &it.notes)))?;
    if !format.json && !format.jsonl {
        for gap in all.policies.iter().flat_map(|it| &it.gaps).collect::<BTreeSet<_>>() {
            writeln!(io.err, "fault: {}", text::escape_controls(gap))?;
        }
    }
    for learning in &all.learning {
        writeln!(io.err, "{}.", records::describe(learning))?;
    }
    warn_unresponsive(io, &all.silent)
}

fn show_rules(rules: &[String], hosts: &HostNames) -> String {
    rules.iter().map(|it| hosts.show(it)).collect::<Vec<_>>().join(" ")
}

fn cells(policy: &ApiPolicy, hosts: &HostNames) -> Vec<Cell> {
    let tone = if policy.denied == 0 { Tone::Dimmed } else { Tone::Warning };
    vec![
        Cell::new(&*policy.network),
        Cell::new(hosts.show(&policy.subject)),
        Cell::new(&*policy.direction),
        Cell::new(show_rules(&policy.rules, hosts)),
        Cell::new(&*policy.origin),
        Cell::new(policy.endpoints.to_string()),
        Cell::new(&*policy.status).tone(if policy.gaps.is_empty() {
            Tone::Dimmed
        } else {
            Tone::Warning
        }),
        Cell::new(policy.denied.to_string()).tone(tone),
    ]
}
