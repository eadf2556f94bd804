//! Dispatches commands, and provides their shared output helpers. Each command calls the daemon and prints
//! the response.

mod compose;
mod config;
mod debug;
mod device;
mod diff;
mod dns;
mod doctor;
mod endpoint;
mod evict;
mod firewalld;
mod fix;
mod generated;
mod hosts;
mod ipam;
mod keys;
mod lb;
mod load;
mod machine;
mod network;
mod node;
mod policy;
mod policy_records;
mod row_keys;
mod rows;
mod scope;
mod scope_names;
mod service;
mod sheet;
mod top;
mod upgrade;
mod version;
mod watch;
mod why;
mod wireguard;
mod write;

use std::{io::Write, time::Duration};

use netnode_api::{
    client::{Client, ClientError},
    diff::DiffQuery,
    node::Who,
    rows::{RowQuery, RowState},
    why::WhyRequest,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    Io,
    args::{
        Command, Config, Format,
        evict::Host,
        ipam::Ipam,
        table::{LifetimeArg, Table},
    },
    failure::Failure,
    layout::{Cell, Column, print_table},
    terminal::Tone,
    text,
};

/// The gossip scope that every host replicates.
const CLUSTER_SCOPE: &str = "_cluster";

pub(crate) async fn run(command: Command, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Command::Status { json } => node::status(client, io, json.json).await,
        Command::Ps(list) => endpoint::list(list, client, io).await,
        Command::Version { json } => version::version(client, io, json.json).await,
        Command::Members { format } => node::members(client, io, format).await,
        Command::Stats { json } => node::stats(client, io, json.json).await,
        Command::Metrics { json } => node::metrics(client, io, json.json).await,
        Command::Completions { shell } => generated::completions(io, shell),
        Command::Man { dir } => generated::man(io, &dir),
        Command::Join { json } => keys::join(client, io, json.json).await,
        Command::Leave { yes, force, json } => {
            node::leave(client, io, (yes, force), json.json).await
        }
        Command::Diff { left, right, network, wide, json } => {
            diff::diff(client, io, &DiffQuery { left, right, network }, wide, json.json).await
        }
        Command::Find { what, format } => hosts::find(client, io, &what, format).await,
        Command::Events { since, count, no_follow, follow, json } => {
            // When `events --since` is piped, exit after the past events by default, because `tail` and `sort` wait for
            // EOF. With `--json` or `--count`, keep streaming new events.
            let is_piped = since.is_some() && io.terminal.width.is_none();
            let no_follow = no_follow || (is_piped && !follow && !json.json && count.is_none());
            let view =
                hosts::Events { since_s: since.unwrap_or(0), count, no_follow, json: json.json };
            hosts::events(client, io, view).await
        }
        Command::Dashboard { port, json } => hosts::dashboard(client, io, port, json.json).await,
        Command::Doctor { fix, json } => doctor::doctor(client, io, fix, json.json).await,
        Command::Why { from, to, json } => {
            why::why(client, io, &WhyRequest::new(from, to), json.json).await
        }
        Command::Debug { network, wide, json } => {
            debug::debug(client, io, network.as_deref(), wide, json.json).await
        }
        Command::Top { interval, once, json } => {
            let interval = Duration::from_secs(interval);
            top::top(client, io, top::Options { interval, once, json: json.json }).await
        }
        Command::Config { command: Config::Show { said, format } } => {
            config::show(client, io, said, format).await
        }
        Command::Reload { json } => node::reload(client, io, json.json).await,
        Command::Compose(options) => compose::run(options, client, io).await,
        Command::Network { command } => network::run(command, client, io).await,
        Command::Service { command } => service::run(command, client, io).await,
        Command::Device { command } => device::run(command, client, io).await,
        Command::Policy { command } => policy::run(command, client, io).await,
        Command::Endpoint { command } => endpoint::run(command, client, io).await,
        Command::Dns { network, command } => {
            dns::run(command, network.as_deref(), client, io).await
        }
        Command::Lb { network, command } => lb::run(command, network.as_deref(), client, io).await,
        Command::Ipam { command } => ipam::run(command, client, io).await,
        Command::Scope { command, format } => scope::run(command, format, client, io).await,
        Command::Complete { network, json } => {
            scope::complete(client, io, &network, json.json).await
        }
        Command::Node { command } => host(command, client, io).await,
        Command::Authority { command } => evict::authority(command, client, io).await,
        Command::Keys { command } => keys::run(command, client, io).await,
        Command::Upgrade { command } => upgrade::run(command, client, io).await,
        Command::WireGuard { command } => wireguard::run(command, client, io).await,
        Command::Token { command } => keys::token(command, client, io).await,
        Command::Table { command } => table(command, client, io).await,
    }
}

async fn host(command: Host, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Host::Ls { format } => node::members(client, io, format).await,
        Host::Rm(reclaim) => ipam::run(Ipam::Reclaim(reclaim), client, io).await,
        Host::Confirm { command } => machine::run(command, client, io).await,
        Host::Eviction(command) => evict::node(command, client, io).await,
    }
}

async fn table(command: Table, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    use netnode_api::rows::Operation;
    match command {
        Table::Ls { network, format } => rows::ls(client, io, network, format).await,
        Table::Dump { select, csv: true, .. } => rows::dump_csv(client, io, select).await,
        Table::Dump { select, format, raw, .. } => {
            rows::dump(client, io, select, format, raw).await
        }
        Table::Watch { select, jsonl, raw, changes, count } => {
            let view = watch::Options { jsonl, raw, changes, count };
            watch::watch(client, io, select, view).await
        }
        Table::Get { place, lifetime, failed, format, value } => {
            let tables = RowQuery { failed, ..place.tables(lifetime) };
            rows::get(client, io, &place, tables, format, value).await
        }
        Table::Create(args) => write::write(client, io, args, Operation::Create).await,
        Table::Update(args) => write::write(client, io, args, Operation::Update).await,
        Table::Upsert(args) => write::write(client, io, args, Operation::Upsert).await,
        Table::Delete { place, lifetime, json } => {
            write::send(client, io, &place, lifetime, Operation::Delete, None, json.json).await
        }
        Table::Load { network, table, input, file, from, lifetime, create, keep_going, json } => {
            let file = file.or(input).filter(|path| path.as_os_str() != "-");
            let operation = if create { Operation::Create } else { Operation::Upsert };
            let file = load::Input {
                file: file.as_deref(),
                from,
                has_explicit_lifetime: lifetime.is_some(),
            };
            let lifetime = lifetime.unwrap_or(LifetimeArg::Cluster).into();
            let load = netnode_api::rows::Load { network, table, lifetime, operation, keep_going };
            load::load(client, io, load, file, json.json).await
        }
    }
}

/// Prints JSON, indented on a terminal and compact in a pipe.
fn print_json(io: &mut Io<'_>, document: &impl Serialize) -> Result<(), Failure> {
    let document = if io.terminal.width.is_some() {
        serde_json::to_string_pretty(document)?
    } else {
        serde_json::to_string(document)?
    };
    Ok(writeln!(io.out, "{}", text::json(&document))?)
}

/// Prints one line of JSON Lines output.
fn print_json_line(out: &mut dyn Write, object: &impl Serialize) -> Result<(), Failure> {
    Ok(writeln!(out, "{}", text::json(&serde_json::to_string(object)?))?)
}

/// Prints an in-memory list as a table, JSON or JSON Lines.
fn print_list<T: Serialize>(
    io: &mut Io<'_>,
    format: Format,
    columns: &[Column],
    items: &[T],
    cells: impl Fn(&T) -> Vec<Cell>,
) -> Result<(), Failure> {
    if format.json {
        return print_json(io, &items);
    }
    if format.jsonl {
        return items.iter().try_for_each(|item| print_json_line(io.out, item));
    }
    print_items(io, columns, format.wide, items, cells)
}

/// Prints notes below a table, where they are not truncated. JSON output already includes them in the items.
fn print_notes<'a>(
    io: &mut Io<'_>,
    format: Format,
    items: impl IntoIterator<Item = (impl std::fmt::Display, &'a Vec<String>)>,
) -> Result<(), Failure> {
    io.out.flush()?;
    for (name, notes) in items.into_iter().filter(|_| !format.json && !format.jsonl) {
        for note in notes {
            writeln!(io.err, "{}", text::escape_controls(&format!("note: {name}: {note}")))?;
        }
    }
    Ok(())
}

/// Prints a table with one row per item.
fn print_items<T>(
    io: &mut Io<'_>,
    columns: &[Column],
    wide: bool,
    items: &[T],
    cells: impl Fn(&T) -> Vec<Cell>,
) -> Result<(), Failure> {
    Ok(print_table(io.out, columns, io.terminal, wide, items.iter().map(cells))?)
}

/// Prints one label and value per line, with labels padded to `width`.
fn print_fields(io: &mut Io<'_>, width: usize, facts: &[(&str, String)]) -> Result<(), Failure> {
    for (label, text) in facts {
        let label = Tone::Heading.paint(&format!("{label:<width$}"), io.terminal.color);
        writeln!(io.out, "{label} {}", text::escaped(text))?;
    }
    Ok(())
}

/// Removes each named object. Continues after failures, so that a script can clean up with a single command.
async fn remove_each(
    io: &mut Io<'_>,
    names: &[String],
    json: bool,
    remove: impl AsyncFn(&str) -> Result<(), ClientError>,
) -> Result<(), Failure> {
    let (mut removed, mut failed) = (Vec::new(), None);
    for name in names {
        match remove(name).await {
            Ok(()) if json => removed.push(name),
            Ok(()) => writeln!(io.out, "{}", text::escaped(name))?,
            Err(error) => {
                if let Some(before) = failed.replace(Failure::from(error)) {
                    before.report(io.err, io.terminal)?;
                }
            }
        }
    }
    if json {
        print_json(io, &json!({ "removed": removed }))?;
    }
    failed.map_or(Ok(()), Err)
}

/// Prints a section heading after a blank line.
fn heading(io: &mut Io<'_>, text: &str) -> Result<(), Failure> {
    Ok(writeln!(
        io.out,
        "\n{}",
        Tone::Heading.paint(&text::escape_controls(text), io.terminal.color)
    )?)
}

/// The escaped name of a host, or its short ID if it has no name.
fn host_name(who: &Who) -> String {
    who.name.as_deref().map_or_else(|| text::short_id(&who.id).to_owned(), text::escaped)
}

/// Prompts for confirmation, and cancels the command unless the user answers yes.
fn confirm(io: &mut Io<'_>, question: &str) -> Result<(), Failure> {
    write!(io.err, "{question} [y/N] ")?;
    io.err.flush()?;
    let mut answer = String::new();
    io.input.read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure::Failed("cancelled; no changes were made".to_owned())),
    }
}

/// A cell that shows the state of a backend's host.
fn host_state_cell(state: RowState) -> Cell {
    Cell::new(state.as_str()).tone(match state {
        RowState::Alive => Tone::Good,
        RowState::Failed => Tone::Bad,
        _ => Tone::Warning,
    })
}

/// A cell that shows whether a network's replica is in sync.
fn sync_state_cell(synced: bool, aside: usize) -> Cell {
    if aside > 0 {
        Cell::new("rows set aside").on_terminal("rows deferred").tone(Tone::Bad)
    } else if synced {
        Cell::new("in sync").tone(Tone::Good)
    } else {
        Cell::new("syncing").tone(Tone::Warning)
    }
}

fn join_host_names(hosts: &[Who]) -> String {
    hosts.iter().map(host_name).collect::<Vec<_>>().join(", ")
}

/// Prints warnings to standard error, after the output that they refer to, even if that output can't be written.
fn warn(io: &mut Io<'_>, warnings: &[String]) -> Result<(), Failure> {
    let flushed = io.out.flush();
    for warning in warnings {
        writeln!(io.err, "warning: {}", text::escape_controls(warning))?;
    }
    Ok(flushed?)
}

/// Fails if nobody can answer a question. `advice` continues the words "pass --yes".
fn require_terminal(io: &Io<'_>, advice: &str) -> Result<(), Failure> {
    let refused = format!("cannot ask for confirmation without a terminal; pass --yes {advice}");
    if io.terminal.interactive { Ok(()) } else { Err(Failure::Usage(refused)) }
}
