//! `ipam reclaim` reassigns the ranges of permanently failed hosts. It asks for confirmation, and then waits
//! for the new owners.

use std::time::Duration;

use netnode_api::{
    client::Client,
    ipam::{Reclaim, Takeover, Takeovers},
    node::{MemberState, Who},
};

use super::super::{
    confirm, host_name, join_host_names, print_items, print_json, require_terminal,
};
use crate::{
    Io, args,
    failure::Failure,
    layout::{Cell, Column},
    text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

const COLUMNS: [Column; 6] = [
    Column::new("NETWORK", 8),
    Column::new("SPACE", 16),
    Column::new("FROM", 8),
    Column::new("TO", 8),
    Column::new("NUMBERS", 7).titled("SIZE").right(),
    Column::new("RANGES", 6).right(),
];

/// Lists the failed members by name, or by ID if the name is missing or ambiguous.
async fn failed_hosts(client: &Client) -> Result<Vec<String>, Failure> {
    let members = client.members().await?;
    let is_unique = |name: &&String| {
        members.iter().filter(|member| member.name.as_ref() == Some(name)).count() == 1
    };
    let failed = members.iter().filter(|member| member.state == MemberState::Failed);
    Ok(failed
        .map(|member| member.name.as_ref().filter(is_unique).unwrap_or(&member.id).clone())
        .collect())
}

pub(super) async fn reclaim(
    client: &Client,
    io: &mut Io<'_>,
    args::ipam::Reclaim { nodes, failed, yes, no_wait, json }: args::ipam::Reclaim,
) -> Result<(), Failure> {
    let nodes = if failed { failed_hosts(client).await? } else { nodes };
    if nodes.is_empty() {
        let none = Takeovers { ranges: Vec::new(), waits_for: Vec::new() };
        return print_result(io, &none, json.json, "nothing to reclaim: no host has failed");
    }
    let wanted = Reclaim { nodes, check: true };
    let lost = client.reclaim(&wanted).await?;
    if !yes {
        confirm_reclaim(io, &wanted.nodes, &lost)?;
    }
    let taken = client.reclaim(&Reclaim { check: false, ..wanted }).await?;
    let outcome = if taken.ranges.is_empty() {
        "nothing to reclaim: the specified hosts own no address, subnet or VNI ranges"
    } else if no_wait {
        "the ranges will be reassigned once all remaining hosts are up"
    } else {
        wait_for_takeover(client, io, &taken).await?;
        "the ranges have been reclaimed"
    };
    print_result(io, &taken, json.json, outcome)
}

/// Explains the risk, lists the affected ranges, and asks for confirmation.
fn confirm_reclaim(io: &mut Io<'_>, nodes: &[String], lost: &Takeovers) -> Result<(), Failure> {
    require_terminal(io, "only if these hosts are permanently down")?;
    let verb = if nodes.len() == 1 { "Is" } else { "Are" };
    let nodes = text::escaped(&nodes.join(", "));
    let ranges: u64 = lost.ranges.iter().map(|takeover| takeover.ranges).sum();
    writeln!(
        io.err,
        "Only reclaim from hosts that are permanently down. A host that is unreachable\n\
         but still running would allocate duplicate addresses, subnets and VNIs.\n\n\
         This marks {nodes} as having left the cluster and reassigns {}:\n",
        text::counted(ranges, "range")
    )?;
    let mut shown = Vec::new();
    let terminal = io.terminal;
    let mut aside = Io { out: &mut shown, err: &mut *io.err, input: &mut *io.input, terminal };
    print_takeovers(&mut aside, &lost.ranges)?;
    io.err.write_all(&shown)?;
    confirm(io, &format!("\n{verb} {nodes} permanently down?"))
}

/// Waits until the new owners have taken over the ranges. Interrupting the command does not stop the
/// takeover.
async fn wait_for_takeover(
    client: &Client,
    io: &mut Io<'_>,
    taken: &Takeovers,
) -> Result<(), Failure> {
    let from: Vec<&Who> = taken.ranges.iter().map(|takeover| &takeover.from).collect();
    let mut last_printed = String::new();
    loop {
        let now = client.takeovers().await?;
        let left = now.ranges.iter().filter(|takeover| from.contains(&&takeover.from));
        let left: u64 = left.map(|takeover| takeover.ranges).sum();
        if left == 0 {
            return Ok(());
        }
        let what = if now.waits_for.is_empty() {
            "waiting until all remaining hosts have been up long enough to sync".to_owned()
        } else {
            format!("waiting for {} to come online", join_host_names(&now.waits_for))
        };
        if what != last_printed {
            writeln!(io.err, "{what}")?;
            last_printed = what;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_result(io: &mut Io<'_>, taken: &Takeovers, json: bool, what: &str) -> Result<(), Failure> {
    if json {
        return print_json(io, taken);
    }
    writeln!(io.err, "{what}")?;
    if taken.ranges.is_empty() { Ok(()) } else { print_takeovers(io, &taken.ranges) }
}

fn print_takeovers(io: &mut Io<'_>, ranges: &[Takeover]) -> Result<(), Failure> {
    // Show all columns, because the user cannot rerun the reclaim to see hidden columns.
    print_items(io, &COLUMNS, true, ranges, |takeover| {
        vec![
            Cell::new(takeover.network.as_deref().unwrap_or("-")),
            Cell::new(&*takeover.space),
            Cell::new(host_name(&takeover.from)),
            Cell::new(takeover.heir.as_ref().map_or_else(|| "-".to_owned(), host_name)),
            Cell::new(text::count(&takeover.numbers)),
            Cell::new(takeover.ranges.to_string()),
        ]
    })
}
