//! `table watch` prints a line for each change to a table.

use netnode_api::{
    client::Client,
    rows::{Row, WatchEvent},
};

use super::{
    print_json_line,
    rows::{key, owner, value},
    scope_names::ScopeNames,
};
use crate::{
    Io,
    args::table::Select,
    failure::Failure,
    terminal::{Terminal, Tone},
    text,
};

/// Format and duration of a watch.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) jsonl: bool,
    pub(super) raw: bool,
    /// Whether to skip the initial snapshot of existing rows.
    pub(super) changes: bool,
    pub(super) count: Option<u64>,
}

pub(super) async fn watch(
    client: &Client,
    io: &mut Io<'_>,
    select: Select,
    view: Options,
) -> Result<(), Failure> {
    let mut events = client.watch(&select.into()).await?;
    let mut left = view.count;
    let mut quiet = view.changes;
    let mut names = ScopeNames::default();
    while left != Some(0) {
        let Some(mut event) = events.next().await? else { return Err(Failure::Stopped) };
        if quiet {
            quiet = event != WatchEvent::Snapshot;
            continue;
        }
        if view.jsonl {
            print_json_line(io.out, &event)?;
        } else {
            if let WatchEvent::Created { row }
            | WatchEvent::Updated { row, .. }
            | WatchEvent::Deleted { row, .. } = &mut event
                && !view.raw
            {
                names.rename(client, &mut row.network).await;
            }
            writeln!(io.out, "{}", format_event(&event, view.raw, io.terminal))?;
        }
        // Flush, so that a pipe receives each event immediately.
        io.out.flush()?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

fn format_event(event: &WatchEvent, raw: bool, terminal: Terminal) -> String {
    let of = |row: &Row| {
        let (table, key) = (text::escaped(&row.table), key(row, raw || terminal.width.is_none()));
        format!("{} {table} {key} ({})", row.network, owner(row))
    };
    let (tone, text) = match event {
        WatchEvent::Created { row } => (Tone::Good, format!("+ {} = {}", of(row), value(row, raw))),
        WatchEvent::Updated { row, old } if old.dot == row.dot => {
            (Tone::Warning, format!("~ {} owner is {}", of(row), row.state.as_str()))
        }
        // The daemon doesn't decode the previous value.
        WatchEvent::Updated { row, .. } if row.decoded.is_some() && !raw => {
            (Tone::Warning, format!("~ {} = {}", of(row), value(row, raw)))
        }
        WatchEvent::Updated { row, old } => {
            let was = text::payload(&old.value);
            (Tone::Warning, format!("~ {} = {} (was {was})", of(row), value(row, raw)))
        }
        WatchEvent::Deleted { row, reason } => {
            (Tone::Bad, format!("- {} {}", of(row), reason.as_str()))
        }
        WatchEvent::Snapshot => {
            // Scripts wait for this exact line in piped output, so it must not change.
            let released = "= everything that was there has been told";
            let text = terminal.wording(released, "= end of existing rows; watching for changes");
            (Tone::Dimmed, text.to_owned())
        }
        WatchEvent::End => {
            (Tone::Dimmed, terminal.wording("= netnode stops", "= netnode is stopping").to_owned())
        }
    };
    tone.paint(&text, terminal.color)
}
