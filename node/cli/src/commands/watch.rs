//! `table watch` prints a line for each change to a table.

use std::collections::{BTreeMap, VecDeque};

use netnode_api::{
    client::Client,
    rows::{Row, WatchEvent},
};

use super::{
    print_json_line,
    row_keys::{Selection, printed},
    rows::{owner, value},
    scope_names::ScopeNames,
};
use crate::{
    Io,
    args::table::Select,
    failure::Failure,
    terminal::{Terminal, Tone},
    text,
};

/// The number of endpoints whose names a watch remembers. At the limit, it forgets the name that it learnt first.
const MAX_NAMES: usize = 65_536;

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
    let selection = Selection::new(client, io, select, true).await?;
    let mut events = client.watch(&selection.query).await?;
    let mut endpoints = EndpointNames::default();
    let mut left = view.count;
    let mut quiet = view.changes;
    let mut names = ScopeNames::default();
    while left != Some(0) {
        let Some(mut event) = events.next().await? else { return Err(Failure::Stopped) };
        if let WatchEvent::Created { row }
        | WatchEvent::Updated { row, .. }
        | WatchEvent::Deleted { row, .. } = &event
        {
            if !selection.includes(row) {
                continue;
            }
            endpoints.learn(row);
        }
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
            writeln!(io.out, "{}", format_event(&event, view.raw, io.terminal, &endpoints))?;
        }
        // Flush, so that a pipe receives each event immediately.
        io.out.flush()?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

fn format_event(
    event: &WatchEvent,
    raw: bool,
    terminal: Terminal,
    endpoints: &EndpointNames,
) -> String {
    // Scripts parse piped and raw lines, so those must not change.
    let is_exact = raw || terminal.width.is_none();
    let of = |row: &Row| {
        let table = text::escaped(&row.table);
        let key = if is_exact { text::payload(&row.key) } else { printed::shortened(row, &[]) };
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
            let name = name(row).or_else(|| endpoints.of(row)).filter(|_| !is_exact);
            let name = name.map_or_default(|it| format!(": name={}", text::escaped(it)));
            (Tone::Bad, format!("- {} {}{name}", of(row), reason.as_str()))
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

fn name(row: &Row) -> Option<&String> {
    row.decoded.as_ref()?.get("name")
}

/// The names of the endpoints that a watch has seen. The rows with an endpoint's aliases and policies contain only its
/// ID, and are deleted after the row that contains its name.
#[derive(Default)]
struct EndpointNames {
    by_id: BTreeMap<[u8; 16], String>,
    oldest_first: VecDeque<[u8; 16]>,
}

impl EndpointNames {
    fn learn(&mut self, row: &Row) {
        let ("endpoints", Some(id), Some(name)) = (&*row.table, row.key.0.first_chunk(), name(row))
        else {
            return;
        };
        if self.by_id.insert(*id, name.clone()).is_none() {
            self.oldest_first.push_back(*id);
        }
        if self.by_id.len() > MAX_NAMES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.by_id.remove(&oldest);
        }
    }

    /// The name of the endpoint whose ID starts the key of one of netnode's own rows.
    fn of(&self, row: &Row) -> Option<&String> {
        self.by_id.get(row.key.0.first_chunk()?).filter(|_| row.decoded.is_some())
    }
}

#[cfg(test)]
mod tests {
    use netnode_api::rows::DeleteReason;

    use super::*;
    use crate::commands::rows::tests::endpoint;

    #[test]
    fn a_deletion_names_its_container_on_a_terminal_only() {
        let own = endpoint(0xab, "web\x1b");
        let mut policies = own.clone();
        (policies.table, policies.decoded) = ("endpoint-policies".into(), Some(BTreeMap::new()));
        let mut endpoints = EndpointNames::default();
        endpoints.learn(&own);
        for row in [own, policies] {
            let event = WatchEvent::Deleted { row: Box::new(row), reason: DeleteReason::Deleted };
            let line = |raw, width| {
                format_event(&event, raw, Terminal { width, ..Terminal::default() }, &endpoints)
            };
            assert!(
                line(false, Some(80)).ends_with("0xabababab… (host-3) deleted: name=web\\u{1b}")
            );
            assert!(line(false, None).ends_with("abab (host-3) deleted"));
            assert_eq!(line(true, Some(80)), line(false, None));
        }
    }

    #[test]
    fn the_oldest_name_is_forgotten_at_the_limit() {
        let (mut endpoints, first) = (EndpointNames::default(), endpoint(0xff, "web"));
        endpoints.learn(&first);
        let mut row = first.clone();
        for id in 0..MAX_NAMES as u128 {
            assert!(endpoints.of(&first).is_some());
            row.key.0 = id.to_be_bytes().into();
            endpoints.learn(&row);
        }
        assert!(endpoints.of(&first).is_none() && endpoints.of(&row).is_some());
    }
}
