//! One function per command: asks the daemon, prints the answer.

mod config;
mod debug;
mod diff;
mod dns;
mod doctor;
mod endpoint;
mod evict;
mod generated;
mod hosts;
mod ipam;
mod keys;
mod lb;
mod load;
mod network;
mod node;
mod rows;
mod scope;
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
    node::Who,
    why::WhyRequest,
};
use serde::Serialize;
use serde_json::json;

use crate::{
    Io,
    args::{
        Command, Config, Format,
        dns::Dns,
        evict::Host,
        lb::Lb,
        table::{LifetimeArg, Table},
    },
    failure::Failure,
    layout::{Cell, Column, print_table},
    terminal::Look,
    text,
};

pub(crate) async fn run(command: Command, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Command::Status { json } => node::status(client, io, json.json).await,
        Command::Ps(list) => endpoint::list(list, client, io).await,
        Command::Version { json } => version::version(client, io, json.json).await,
        Command::Members { format } | Command::Node { command: Host::Ls { format } } => {
            node::members(client, io, format).await
        }
        Command::Stats { json } => node::stats(client, io, json.json).await,
        Command::Metrics { json } => node::metrics(client, io, json.json).await,
        Command::Completions { shell } => generated::completions(io, shell),
        Command::Man { dir } => generated::man(io, &dir),
        Command::Join { json } => keys::join(client, io, json.json).await,
        Command::Leave { yes, json } => node::leave(client, io, yes, json.json).await,
        Command::Diff { left, right, network, wide, json } => {
            let query = netnode_api::diff::DiffQuery { left, right, network };
            diff::diff(client, io, &query, wide, json.json).await
        }
        Command::Find { what, format } => hosts::find(client, io, &what, format).await,
        Command::Events { since, count, no_follow, follow, json } => {
            // `tail` and `sort` wait for the end. Programs, which read JSON or count, go on as they asked.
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
            let view = top::View { interval: Duration::from_secs(interval), once, json: json.json };
            top::top(client, io, view).await
        }
        Command::Config { command: Config::Show { said, format } } => {
            config::show(client, io, said, format).await
        }
        Command::Reload { json } => node::reload(client, io, json.json).await,
        Command::Network { command } => network::run(command, client, io).await,
        Command::Service { command } => service::run(command, client, io).await,
        Command::Endpoint { command } => endpoint::run(command, client, io).await,
        Command::Dns { network, command } => dns_as(command, network.as_deref(), client, io).await,
        Command::Lb { network, command } => lb_as(command, network.as_deref(), client, io).await,
        Command::Ipam { command } => ipam::run(command, client, io).await,
        Command::Scope { command, format } => scope::run(command, format, client, io).await,
        Command::Complete { network, json } => {
            scope::complete(client, io, &network, json.json).await
        }
        Command::Node { command: Host::Eviction(command) } => {
            evict::node(command, client, io).await
        }
        Command::Authority { command } => evict::authority(command, client, io).await,
        Command::Keys { command } => keys::run(command, client, io).await,
        Command::Upgrade { command } => upgrade::run(command, client, io).await,
        Command::WireGuard { command } => wireguard::run(command, client, io).await,
        Command::Token { command } => keys::token(command, client, io).await,
        Command::Table { command } => table(command, client, io).await,
    }
}

/// Runs a DNS command for the container that `--as` selects.
async fn dns_as(
    command: Dns,
    network: Option<&str>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Dns::Query { endpoint, name, kind, trace, json } = command;
    let query = |endpoint| dns::run(Dns::Query { endpoint, name, kind, trace, json }, client, io);
    endpoint::lookup::run_as(client, &endpoint, network, query).await
}

/// Runs a load balancer command for the container that `--as` selects, if any.
async fn lb_as(
    command: Lb,
    network: Option<&str>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Lb::Show { service, endpoint, json } = command;
    let show = |endpoint| lb::run(Lb::Show { service, endpoint, json }, client, io);
    match (endpoint, network) {
        (Some(name), _) => {
            endpoint::lookup::run_as(client, &name, network, |name| show(Some(name))).await
        }
        (None, None) => show(None).await,
        (None, Some(_)) => {
            Err(Failure::Usage("--network can only be used with --as ENDPOINT".to_owned()))
        }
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
            let view = watch::View { jsonl, raw, changes, count };
            watch::watch(client, io, select, view).await
        }
        Table::Get { place, lifetime, format, value } => {
            rows::get(client, io, &place, lifetime, format, value).await
        }
        Table::Create(args) => write::write(client, io, args, Operation::Create).await,
        Table::Update(args) => write::write(client, io, args, Operation::Update).await,
        Table::Upsert(args) => write::write(client, io, args, Operation::Upsert).await,
        Table::Delete { place, lifetime, json } => {
            write::delete(client, io, &place, lifetime, json.json).await
        }
        Table::Load { network, table, input, file, from, lifetime, create, keep_going, json } => {
            let file = file.or(input).filter(|path| path.as_os_str() != "-");
            let operation = if create { Operation::Create } else { Operation::Upsert };
            let file = load::Input { file: file.as_deref(), from, is_sure: lifetime.is_some() };
            let lifetime = lifetime.unwrap_or(LifetimeArg::Cluster).into();
            let load = netnode_api::rows::Load { network, table, lifetime, operation, keep_going };
            load::load(client, io, load, file, json.json).await
        }
    }
}

/// One JSON document, on several lines for a reader, on one for a pipe.
fn print_json(io: &mut Io<'_>, document: &impl Serialize) -> Result<(), Failure> {
    let document = if io.terminal.width.is_some() {
        serde_json::to_string_pretty(document)?
    } else {
        serde_json::to_string(document)?
    };
    Ok(writeln!(io.out, "{}", text::json(&document))?)
}

/// One JSON object on one line.
fn print_line(out: &mut dyn Write, object: &impl Serialize) -> Result<(), Failure> {
    Ok(writeln!(out, "{}", text::json(&serde_json::to_string(object)?))?)
}

/// A short list in the format asked for.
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
        return items.iter().try_for_each(|item| print_line(io.out, item));
    }
    print_items(io, columns, format.wide, items, cells)
}

/// Notes about the items of a table, below it, where no column cuts them. JSON has them in the items.
fn print_notes<'a>(
    io: &mut Io<'_>,
    format: Format,
    items: impl IntoIterator<Item = (&'a String, &'a Vec<String>)>,
) -> Result<(), Failure> {
    io.out.flush()?;
    for (name, notes) in items.into_iter().filter(|_| !format.json && !format.jsonl) {
        for note in notes {
            writeln!(io.err, "{}", text::harmless(&format!("note: {name}: {note}")))?;
        }
    }
    Ok(())
}

/// Items as the rows of a table.
fn print_items<T>(
    io: &mut Io<'_>,
    columns: &[Column],
    wide: bool,
    items: &[T],
    cells: impl Fn(&T) -> Vec<Cell>,
) -> Result<(), Failure> {
    Ok(print_table(io.out, columns, io.terminal, wide, items.iter().map(cells))?)
}

/// Properties of one thing, a line each, behind labels of one width.
fn print_facts(io: &mut Io<'_>, width: usize, facts: &[(&str, String)]) -> Result<(), Failure> {
    for (label, text) in facts {
        let label = Look::Heading.paint(&format!("{label:<width$}"), io.terminal.color);
        writeln!(io.out, "{label} {}", text::escaped(text))?;
    }
    Ok(())
}

/// Removes one thing after the other, also after one that can't be: scripts clean up by one such command.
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
                    before.tell(io.err, io.terminal)?;
                }
            }
        }
    }
    if json {
        print_json(io, &json!({ "removed": removed }))?;
    }
    failed.map_or(Ok(()), Err)
}

/// A heading.
fn heading(io: &mut Io<'_>, text: &str) -> Result<(), Failure> {
    Ok(writeln!(io.out, "\n{}", Look::Heading.paint(&text::harmless(text), io.terminal.color))?)
}

/// The name of a node.
fn called(who: &Who) -> String {
    who.name.as_deref().map_or_else(|| text::short(&who.id).to_owned(), text::escaped)
}

/// Asks somebody at the terminal; anything but a yes ends the command.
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

/// Progress of a node's copy of a network.
fn sync_state(synced: bool, aside: usize) -> Cell {
    if aside > 0 {
        Cell::new("rows set aside").on_terminal("rows deferred").look(Look::Bad)
    } else if synced {
        Cell::new("in sync").look(Look::Good)
    } else {
        Cell::new("syncing").look(Look::Doubtful)
    }
}
