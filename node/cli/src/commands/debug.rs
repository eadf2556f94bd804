//! `debug` prints the node's internal queues, replication progress, links and timers.

use netnode_api::{
    client::Client,
    debug::{Debug, NetworkDebug},
};

use super::{
    heading, host_name, print_items, print_json, scope_names::ScopeNames, sync_state_cell,
};
use crate::{
    Io,
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

/// The number of entries to show from long lists.
const MAX_ROWS: usize = 20;

/// Prints the node's internal state, optionally limited to one network.
pub(super) async fn debug(
    client: &Client,
    io: &mut Io<'_>,
    network: Option<&str>,
    wide: bool,
    json: bool,
) -> Result<(), Failure> {
    let mut debug = client.debug().await?;
    if let Some(wanted) = network {
        let (mut scope, mut names) = (wanted.to_owned(), ScopeNames::default());
        for network in &debug.networks {
            let mut shown = network.name.clone();
            names.rename(client, &mut shown).await;
            if shown == wanted {
                scope.clone_from(&network.name);
            }
        }
        debug.networks.retain(|network| network.name == scope);
        debug.timers.retain(|timer| timer.network.as_ref() == Some(&scope));
        if debug.networks.is_empty() {
            let message = format!(
                "this host is not attached to network {wanted}; run `netdbctl scope ls` to list the attached networks"
            );
            return Err(Failure::NotFound(message));
        }
    }
    if json {
        return print_json(io, &debug);
    }
    let whole = network.is_none();
    if whole {
        print_queues(io, &debug, wide)?;
        print_drops(io, &debug, wide)?;
    }
    print_networks(io, &debug, wide)?;
    print_writers(io, &debug, wide, if whole { MAX_ROWS } else { usize::MAX })?;
    print_deferred_writes(io, &debug, wide)?;
    print_children(io, &debug, wide)?;
    if whole {
        print_links(io, &debug, wide)?;
    }
    print_timers(io, &debug, wide)
}

/// A cell that shows whether a peer has responded recently.
fn responsiveness_cell(answers: bool) -> Cell {
    if answers {
        Cell::new("answers").on_terminal("responsive").tone(Tone::Good)
    } else {
        Cell::new("silent").on_terminal("unresponsive").tone(Tone::Bad)
    }
}

/// Prints the number of entries that were omitted from a table.
fn print_omitted(io: &mut Io<'_>, shown: usize, all: usize) -> Result<(), Failure> {
    if shown < all {
        writeln!(io.out, "and {} more (use --json for a longer list)", all - shown)?;
    }
    Ok(())
}

fn print_queues(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 3] = [
        Column::new("WAITING", 10).titled("QUEUE"),
        Column::new("NOW", 3).titled("LENGTH").right(),
        Column::new("LIMIT", 5).right(),
    ];
    print_items(io, &COLUMNS, wide, &debug.queues, |queue| {
        let limit = queue.limit.map_or_else(|| "-".to_owned(), |limit| limit.to_string());
        let busy = queue.limit.is_some_and(|limit| queue.depth > limit / 2);
        let tone = if busy { Tone::Bad } else { Tone::Plain };
        let depth = Cell::new(queue.depth.to_string()).tone(tone);
        vec![Cell::new(&*queue.name).on_terminal(queue_title(&queue.name)), depth, Cell::new(limit)]
    })
}

/// Translates a queue's name into a clearer title. The daemon's own names can't change, because scripts use them as
/// keys.
fn queue_title(name: &str) -> &str {
    match name {
        "calls for the node's task" => "database calls",
        "callers for the disk" => "calls waiting for the disk",
        "records for the disk" => "records to be saved",
        "writes until it is known to whom" => "writes waiting for the peer list",
        "questions to members" => "requests to other hosts",
        name => name,
    }
}

fn print_drops(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 2] = [Column::new("REASON", 10), Column::new("PACKETS", 5).right()];
    let some: Vec<_> = debug.drops.iter().filter(|(_, count)| **count > 0).collect();
    if some.is_empty() {
        return heading(io, "no packets were dropped");
    }
    heading(io, "packets dropped")?;
    print_items(io, &COLUMNS, wide, &some, |(reason, count)| {
        vec![Cell::new(reason.as_str()), Cell::new(count.to_string())]
    })
}

fn print_networks(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 8] = [
        Column::new("NETWORK", 10),
        Column::new("STATE", 7),
        Column::new("WRITERS", 4).right(),
        Column::new("RETIRED", 4).right(),
        Column::new("ASIDE", 4).right(),
        Column::new("COMPARE IN", 5).titled("NEXT SYNC").right(),
        Column::new("EVERY", 5).titled("INTERVAL").right(),
        Column::new("FETCHES", 7).titled("FETCHING"),
    ];
    heading(io, "networks")?;
    print_items(io, &COLUMNS, wide, &debug.networks, |network| {
        let fetches = match (&network.pull, &network.gap) {
            (Some(pull), _) if pull.all => format!("all from {}", host_name(&pull.from)),
            (Some(pull), _) => format!("some from {}", host_name(&pull.from)),
            (None, Some(gap)) => format!("soon from {}", host_name(&gap.from)),
            (None, None) => "-".to_owned(),
        };
        vec![
            Cell::new(&*network.name),
            sync_state_cell(network.synced, network.aside.len()),
            Cell::new(network.writer_count.to_string()),
            Cell::new(network.retired.to_string()),
            Cell::new(network.aside_count.to_string()),
            Cell::new(text::time_until(network.next_compare_us)),
            Cell::new(text::time_until(network.compare_interval_us)),
            Cell::new(fetches),
        ]
    })
}

/// Collects up to `limit` items from each network, paired with the network's name.
fn items_by_network<'d, T>(
    debug: &'d Debug,
    limit: usize,
    of: impl Fn(&'d NetworkDebug) -> &'d [T],
) -> Vec<(&'d str, &'d T)> {
    let networks = debug.networks.iter();
    let all = networks.flat_map(|n| of(n).iter().take(limit).map(|item| (n.name.as_str(), item)));
    all.collect()
}

fn print_writers(io: &mut Io<'_>, debug: &Debug, wide: bool, limit: usize) -> Result<(), Failure> {
    const COLUMNS: [Column; 7] = [
        Column::new("NETWORK", 8),
        Column::new("WRITER", 8),
        Column::new("WRITES", 7),
        Column::new("GENERATION", 4).low_priority(),
        Column::new("RECEIVED", 4).right(),
        Column::new("MISSING", 7),
        Column::new("PURGED", 4).right(),
    ];
    let shown = items_by_network(debug, limit, |network| &network.writers);
    heading(io, "replication progress by writer")?;
    print_items(io, &COLUMNS, wide, &shown, |(network, writer)| {
        let missing = match writer.missing {
            Some(missing) => {
                Cell::new(format!("{}-{}", missing.from, missing.through)).tone(Tone::Bad)
            }
            None => Cell::new("-"),
        };
        vec![
            Cell::new(*network),
            Cell::new(host_name(&writer.writer)),
            Cell::new(writer.lifetime.as_str()),
            Cell::new(writer.generation.to_string()),
            Cell::new(writer.contiguous.to_string()),
            missing,
            Cell::new(writer.purged.to_string()),
        ]
    })?;
    print_omitted(io, shown.len(), debug.networks.iter().map(|network| network.writer_count).sum())
}

fn print_deferred_writes(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 5] = [
        Column::new("NETWORK", 8),
        Column::new("TABLE", 8),
        Column::new("KEY", 8),
        Column::new("WRITE", 12).titled("WRITE ID"),
        Column::new("AHEAD", 5).right(),
    ];
    let shown = items_by_network(debug, MAX_ROWS, |network| &network.aside);
    if shown.is_empty() {
        return Ok(());
    }
    heading(io, "writes deferred because their timestamps are in the future")?;
    print_items(io, &COLUMNS, wide, &shown, |(network, aside)| {
        vec![
            Cell::new(*network),
            Cell::new(&*aside.table),
            Cell::new(text::payload(&aside.key)),
            Cell::new(aside.dot.to_string()),
            Cell::new(text::duration(aside.ahead_ms)),
        ]
    })?;
    print_omitted(io, shown.len(), debug.networks.iter().map(|network| network.aside_count).sum())
}

fn print_children(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 4] = [
        Column::new("NETWORK", 8),
        Column::new("SENT TO", 8),
        Column::new("PASSES ON TO", 6).titled("RELAYS TO").right(),
        Column::new("STATE", 8),
    ];
    let shown = items_by_network(debug, usize::MAX, |network| &network.children);
    heading(io, "hosts that receive writes directly from this host")?;
    print_items(io, &COLUMNS, wide, &shown, |(network, child)| {
        let others = Cell::new(child.passes_on_to.to_string());
        vec![
            Cell::new(*network),
            Cell::new(host_name(&child.node)),
            others,
            responsiveness_cell(child.trusted),
        ]
    })
}

fn print_links(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 8] = [
        Column::new("LINK TO", 8),
        Column::new("RTT", 6).right(),
        Column::new("QUEUED", 4).right(),
        Column::new("BYTES", 4).right(),
        Column::new("IN FLIGHT", 4).right(),
        Column::new("WINDOW", 4).right(),
        Column::new("LATE", 4).titled("OVERDUE").right(),
        Column::new("STATE", 7),
    ];
    let mut links: Vec<_> = debug.links.iter().collect();
    links.sort_by_key(|link| (std::cmp::Reverse((link.late, link.bytes)), link.rtt_us));
    let shown = links.get(..MAX_ROWS).unwrap_or(&links);
    heading(io, "links (busiest first)")?;
    print_items(io, &COLUMNS, wide, shown, |link| {
        vec![
            Cell::new(host_name(&link.node)),
            Cell::new(link.rtt_us.map_or_else(|| "-".to_owned(), text::millis)),
            Cell::new(link.queued.to_string()),
            Cell::new(text::size(link.bytes as u64)),
            Cell::new(link.in_flight.to_string()),
            Cell::new(link.window.to_string()),
            Cell::new(link.late.to_string()),
            responsiveness_cell(link.responsive),
        ]
    })?;
    print_omitted(io, shown.len(), links.len())
}

fn print_timers(io: &mut Io<'_>, debug: &Debug, wide: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 3] = [
        Column::new("IN", 6).titled("DUE IN").right(),
        Column::new("DUE", 10).titled("TIMER").essential(),
        Column::new("NETWORK", 8),
    ];
    let next = debug.next_deadline_us.map_or_else(|| "none".to_owned(), text::time_until);
    heading(io, &format!("timers (next deadline: {next})"))?;
    let shown = debug.timers.get(..MAX_ROWS).unwrap_or(&debug.timers);
    print_items(io, &COLUMNS, wide, shown, |timer| {
        vec![
            Cell::new(text::time_until(timer.within_us)),
            Cell::new(&*timer.what),
            Cell::new(timer.network.as_deref().unwrap_or("-")),
        ]
    })
}
