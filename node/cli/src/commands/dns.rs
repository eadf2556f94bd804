//! `dns query` resolves a name as a container would, and can explain the result.

use netnode_api::{
    client::Client,
    dns::{DnsAnswer, DnsNetwork, DnsPart},
};

use super::{
    endpoint::lookup::find_container, heading, host_name, host_state_cell, print_fields, print_json,
};
use crate::{
    Io,
    args::dns::Dns,
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
    text,
};

const MATCH_COLUMNS: [Column; 7] = [
    Column::new("NETWORK", 8).low_priority(),
    Column::new("WHAT", 8).titled("TYPE"),
    Column::new("NAME", 8),
    Column::new("ADDRESSES", 12),
    Column::new("NODE", 6),
    Column::new("IS", 5),
    Column::new("TOLD", 12).titled("IN ANSWER").essential(),
];

pub(super) async fn run(
    command: Dns,
    network: Option<&str>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Dns::Query { endpoint, name, kind, trace, json } = command;
    let endpoint = find_container(client, &endpoint, network).await?;
    let answer = client.dns_query(&endpoint, &name, &kind).await?;
    if json.json {
        return print_json(io, &answer);
    }
    if !trace {
        if answer.records.is_empty() {
            return Ok(writeln!(io.out, "{}", text::escaped(&answer.status))?);
        }
        return print_records(io, &answer);
    }
    print_trace(io, &answer)
}

fn print_records(io: &mut Io<'_>, answer: &DnsAnswer) -> Result<(), Failure> {
    for record in &answer.records {
        writeln!(io.out, "{}", text::escaped(record))?;
    }
    Ok(())
}

fn print_trace(io: &mut Io<'_>, answer: &DnsAnswer) -> Result<(), Failure> {
    let resolvers = answer.resolvers.join(", ");
    let source = match (answer.ours, answer.resolvers.is_empty()) {
        (true, _) => "netnode".to_owned(),
        // The daemon reports SERVFAIL both when the upstream resolvers time out and when they return an error, so this
        // message covers both cases.
        (false, false) if answer.status == "SERVFAIL" => {
            format!("none (no usable response from {resolvers})")
        }
        (false, false) => resolvers,
        (false, true) => "none (internal networks have no upstream resolver)".to_owned(),
    };
    let mut facts = vec![("status", answer.status.clone()), ("answered by", source)];
    facts.extend(answer.networks.iter().map(|on| ("network", describe_network(on))));
    print_fields(io, 12, &facts)?;
    if !answer.parts.is_empty() {
        heading(io, "matches")?;
        print_fitted(io.out, &MATCH_COLUMNS, io.terminal, answer.parts.iter().map(match_cells))?;
    }
    if !answer.records.is_empty() {
        heading(io, "answer")?;
    }
    print_records(io, answer)
}

fn describe_network(on: &DnsNetwork) -> String {
    let synced = if on.synced { "" } else { ", still syncing (NXDOMAIN is not returned yet)" };
    let internal = if on.internal { ", internal" } else { "" };
    format!("{}{internal}{synced}", on.name)
}

fn match_cells(part: &DnsPart) -> Vec<Cell> {
    let (in_answer, answer_tone) = match (&part.why, part.told) {
        (_, true) => ("yes".to_owned(), Tone::Good),
        (Some(why), false) => (format!("no: {why}"), Tone::Warning),
        (None, false) => ("no".to_owned(), Tone::Warning),
    };
    vec![
        Cell::new(&*part.network),
        Cell::new(&*part.kind),
        Cell::new(&*part.name),
        Cell::new(part.addresses.join(" ")),
        Cell::new(part.node.as_ref().map_or_default(host_name)),
        part.node_state.map_or_else(|| Cell::new("").tone(Tone::Good), host_state_cell),
        Cell::new(in_answer).tone(answer_tone),
    ]
}
