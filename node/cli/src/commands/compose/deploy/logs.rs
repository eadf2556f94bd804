//! `netdbctl compose logs`, which runs `docker compose logs` on the hosts of the services.

use std::collections::BTreeSet;

use netnode_api::client::Client;
use serde_json::json;

use super::{
    hosts::Cluster,
    links::Links,
    messages::{Reply, Request},
    tell,
};
use crate::{Io, args::compose::Logs, commands::print_json_line, failure::Failure};

/// Compose 2.26 prints this before each line, which would erase the host's name.
const ERASE_LINE: &str = "\x1b[2K";

pub(in crate::commands::compose) fn run(
    (project, logs, is_json): (&str, &Logs, bool),
    (client, cluster): (&Client, &Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let hosts = cluster.running(project, &logs.services)?;
    let mut links = Links::new(client.socket());
    let mut failures: Vec<_> = links.connect(&hosts, io).into_values().collect();
    // The other hosts' logs may never end.
    failures.iter().filter(|_| logs.follow).for_each(|it| tell(io, &format!("warning: {it}")));
    let wanted: BTreeSet<_> = logs.services.iter().cloned().collect();
    for host in &hosts {
        let mut words =
            ["compose", "-p", project, "--ansi=never", "logs"].map(String::from).to_vec();
        let flags = [(logs.follow, "--follow"), (logs.timestamps, "--timestamps")];
        words.extend(flags.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        let values = [("tail", &logs.tail), ("since", &logs.since), ("until", &logs.until)];
        words.extend(
            values.iter().filter_map(|(name, it)| Some(format!("--{name}={}", it.as_ref()?))),
        );
        words.push("--".into());
        words.extend(&host.services & &wanted);
        links.send(&host.id, &Request::Logs(words));
    }
    let width = hosts.iter().map(|it| it.name.len()).max().unwrap_or(0);
    while let Some((host, reply)) = links.receive() {
        match reply {
            // Like Docker, this command leaves the colours of a log as they are.
            Reply::Line(line) if is_json => {
                let line = line.trim_start_matches(ERASE_LINE);
                print_json_line(io.out, &json!({ "host": links.name(&host), "line": line }))?;
            }
            Reply::Line(line) => {
                if hosts.len() > 1 {
                    write!(io.out, "{:width$} ", links.name(&host))?;
                }
                writeln!(io.out, "{}", line.trim_start_matches(ERASE_LINE))?;
            }
            Reply::Done => {}
            reply => {
                let why = links.failure(&host, reply);
                if logs.follow {
                    tell(io, &format!("warning: {why}"));
                }
                failures.push(why);
            }
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::Failed(failures.join("\n"))) }
}
