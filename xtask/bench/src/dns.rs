//! `bench dns`: compares the cost of looking up a local name with unbound and dnsmasq.
//!
//! The servers run on the loopback interface with the same names and load. They alternate for several rounds,
//! so that background load affects all of them.
//!
//! The benchmark also measures how soon other hosts resolve a changed name. The hosts are network namespaces,
//! each with a real netnode.

mod changes;
mod load;
mod servers;
mod table;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use netdb_tests::address::Addresses;
use xtask::{
    netns,
    shell::{cargo, target_dir},
};

use self::{
    changes::ChangeTimes,
    load::{Load, Measured},
    servers::{Server, Work},
};
use super::programs::{Programs, build_shell};

pub(super) const ABOUT: &str =
    "the cost of a lookup of a local name, beside unbound and dnsmasq; how soon a change is known";

#[derive(Args)]
pub(crate) struct Options {
    /// Number of names to serve and query
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=60_000))]
    names: u32,
    /// Number of measurements per server; 0 skips the comparison
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(..=100))]
    rounds: u16,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Number of endpoints to attach and detach; 0 skips this measurement
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(..=2_000))]
    changes: u16,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: run as the child process in the new namespaces, and write the results to this file
    #[arg(long, hide = true, value_name = "FILE")]
    apart: Option<PathBuf>,
}

/// The measurements of one server.
pub(super) struct Row {
    name: &'static str,
    rounds: Vec<Measured>,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if let Some(file) = &options.apart {
        return changes::apart(file, &options.programs, options.changes);
    }
    let missing = (options.rounds > 0).then(servers::missing).flatten();
    if let Some(why) = missing.or_else(|| (options.changes > 0).then(netns::missing).flatten()) {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    let rows = if options.rounds > 0 { rows(options)? } else { Vec::new() };
    let told = if options.changes > 0 { Some(changes::measure(&options.programs)?) } else { None };
    println!(
        "{}",
        if options.json { table::json(&rows, told.as_ref())? } else { text(&rows, told.as_ref()) }
    );
    let held = (rows.is_empty() || table::is_held(&rows)) && told.is_none_or(|told| told.held);
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn text(rows: &[Row], told: Option<&ChangeTimes>) -> String {
    let rows = (!rows.is_empty()).then(|| table::table(rows));
    let told = told.map(|told| told.text.clone());
    rows.into_iter().chain(told).collect::<Vec<_>>().join("\n\n")
}

/// Measures all servers, several times in turn.
fn rows(options: &Options) -> Result<Vec<Row>> {
    eprintln!("Building the example server (release).");
    let example = ["--package=netnode-dns", "--example=names"];
    build_shell().run(cargo(["build", "--release"]).args(example))?;
    let work = Work::new(&target_dir().join("bench-dns"), options.names)?;
    let load = Load { queries: work.queries.clone(), time: Duration::from_secs(options.seconds) };
    let mut addresses = Addresses::apart();
    let mut rows: Vec<Row> =
        servers::NAMES.map(|name| Row { name, rounds: Vec::new() }).into_iter().collect();
    for round in 1..=options.rounds {
        for row in &mut rows {
            eprintln!("{} of {}: {}", round, options.rounds, row.name);
            let server = Server::start(row.name, &work, addresses.free()?)
                .with_context(|| format!("starting {}", row.name))?;
            row.rounds.push(load.put_on(&server)?);
        }
    }
    Ok(rows)
}
