//! The commands that read rows: `table ls`, `table dump` and `table get`.

use netnode_api::{
    Payload,
    client::{Client, RowStream},
    payload::Encoding,
    rows::{Row, RowQuery, RowState},
};

use super::{
    print_json_line, print_list,
    scope_names::{ID_LEN, ScopeNames},
    sheet,
};
use crate::{
    Io,
    args::{
        Format,
        table::{LifetimeArg, RowArgs, Select},
    },
    failure::Failure,
    layout::{Cell, Column, Layout},
    terminal::Tone,
    text,
};

/// The width of a decoded row's key on a terminal. Most such keys are IDs, and the fields need the space.
const SHORT_KEY_WIDTH: usize = 11;

/// The columns of a dump.
const COLUMNS: [Column; 10] = [
    Column::new("NETWORK", 5),
    Column::new("TABLE", 5).essential(),
    Column::new("LIFE", 5),
    Column::new("KEY", 6),
    Column::new("VALUE", 10),
    Column::new("OWNER", 6),
    Column::new("DOT", 7).titled("WRITE ID").low_priority(),
    Column::new("STAMP", 8).titled("WRITTEN"),
    Column::new("AGE", 4).right(),
    Column::new("STATE", 6),
];

const SUMMARY_COLUMNS: [Column; 6] = [
    Column::new("NETWORK", 8),
    Column::new("TABLE", 8),
    Column::new("LIFE", 7),
    Column::new("ROWS", 4).right(),
    Column::new("SIZE", 4).right(),
    Column::new("OWNERS", 6).right(),
];

impl From<Select> for RowQuery {
    fn from(select: Select) -> Self {
        let Select { prefix, owner, lifetime, failed, .. } = select;
        let network = select.network.or(select.in_network);
        let table = select.table.or(select.in_table);
        let (lifetime, encoding) = (lifetime.map(Into::into), Encoding::Text);
        Self { network, table, lifetime, prefix, key: None, encoding, owner, failed }
    }
}

pub(super) async fn ls(
    client: &Client,
    io: &mut Io<'_>,
    network: Option<String>,
    format: Format,
) -> Result<(), Failure> {
    let mut tables = client.tables(&RowQuery { network, ..RowQuery::default() }).await?;
    let mut names = ScopeNames::default();
    for table in tables.iter_mut().filter(|_| !format.json && !format.jsonl) {
        names.rename(client, &mut table.network).await;
    }
    print_list(io, format, &SUMMARY_COLUMNS, &tables, |table| {
        vec![
            Cell::new(&*table.network),
            Cell::new(&*table.table),
            Cell::new(table.lifetime.as_str()),
            Cell::new(table.rows.to_string()),
            Cell::new(text::size(table.bytes)),
            Cell::new(if table.owners == 0 { "-".to_owned() } else { table.owners.to_string() }),
        ]
    })
}

pub(super) async fn dump(
    client: &Client,
    io: &mut Io<'_>,
    select: Select,
    format: Format,
    raw: bool,
) -> Result<(), Failure> {
    print_rows(client, client.rows(&select.into()).await?, io, format, raw).await.map(|_| ())
}

pub(super) async fn dump_csv(
    client: &Client,
    io: &mut Io<'_>,
    select: Select,
) -> Result<(), Failure> {
    let mut rows = client.rows(&select.into()).await?;
    sheet::write_header(io.out)?;
    while let Some(row) = rows.next().await? {
        sheet::row(io.out, &row)?;
    }
    Ok(())
}

pub(super) async fn get(
    client: &Client,
    io: &mut Io<'_>,
    place: &RowArgs,
    lifetime: Option<LifetimeArg>,
    format: Format,
    value: bool,
) -> Result<(), Failure> {
    let key = bytes(&place.key, place.hex, "key")?;
    let query = RowQuery {
        network: Some(place.network.clone()),
        table: Some(place.table.clone()),
        lifetime: lifetime.map(Into::into),
        ..RowQuery::default()
    };
    let rows = client.rows(&query.with_key(&key)).await?;
    let missing = || {
        let (key, table, network) = (text::payload(&key), &place.table, &place.network);
        Failure::NotFound(format!("key {key} was not found in table {table} of network {network}"))
    };
    if !value {
        let count = print_rows(client, rows, io, format, false).await?;
        return if count == 0 { Err(missing()) } else { Ok(()) };
    }
    let rows = rows.collect().await?;
    match rows.as_slice() {
        [] => Err(missing()),
        [row] => Ok(io.out.write_all(&row.value.0)?),
        several => Err(Failure::Failed(format!(
            "{} hosts have a row with this key, but --value can print only one; omit --value to list them all",
            several.len()
        ))),
    }
}

/// Decodes a key or value argument from text or hexadecimal.
pub(super) fn bytes(text: &str, hex: bool, what: &str) -> Result<Payload, Failure> {
    let encoding = if hex { Encoding::Hex } else { Encoding::Text };
    let usage = |error| Failure::Usage(format!("invalid {what} {}: {error}", text::escaped(text)));
    encoding.decode(text).map(Payload).map_err(usage)
}

/// Prints rows as they come and counts them.
async fn print_rows(
    client: &Client,
    mut rows: RowStream,
    io: &mut Io<'_>,
    format: Format,
    raw: bool,
) -> Result<u64, Failure> {
    let view = RowView { full: format.wide || io.terminal.width.is_none(), raw };
    let mut layout = Layout::new(&COLUMNS, io.terminal, format.wide);
    let mut names = ScopeNames::default();
    let mut count = 0;
    if format.json {
        write!(io.out, "[")?;
    }
    while let Some(mut row) = rows.next().await? {
        if raw {
            row.decoded = None;
        } else if !format.json && !format.jsonl {
            names.rename(client, &mut row.network).await;
        }
        if format.json {
            write!(io.out, "{}", if count == 0 { "\n" } else { ",\n" })?;
            write!(io.out, "{}", text::json(&serde_json::to_string(&row)?))?;
        } else if format.jsonl {
            print_json_line(io.out, &row)?;
        } else {
            layout.row(io.out, view.cells(&row))?;
        }
        count += 1;
    }
    if format.json {
        writeln!(io.out, "\n]")?;
    } else if !format.jsonl {
        layout.finish(io.out)?;
    }
    Ok(count)
}

/// The format of a row's cells.
#[derive(Clone, Copy)]
struct RowView {
    /// Whether to show full keys and timestamps.
    full: bool,
    raw: bool,
}

impl RowView {
    fn cells(self, row: &Row) -> Vec<Cell> {
        let stamp = if self.full {
            text::timestamp(row.stamp_us)
        } else {
            text::short_timestamp(row.stamp_us, row.age_ms)
        };
        vec![
            Cell::new(&*row.network),
            Cell::new(&*row.table),
            Cell::new(row.lifetime.as_str()),
            Cell::new(key(row, self.full)),
            Cell::new(value(row, self.raw)),
            Cell::new(owner(row)),
            Cell::new(row.dot.to_string()).tone(Tone::Dimmed),
            Cell::new(stamp).tone(Tone::Dimmed),
            Cell::new(text::age(row.age_ms)),
            Cell::new(row.state.as_str()).tone(tone(row.state)),
        ]
    }
}

/// Formats a row's key, which is shortened if it is long and the row is decoded, unless `full` is set.
pub(super) fn key(row: &Row, full: bool) -> String {
    let key = text::payload(&row.key);
    if full || row.decoded.is_none() || key.len() < ID_LEN {
        return key;
    }
    text::fit(&key, SHORT_KEY_WIDTH, text::Cut::End)
}

/// Formats a row's value as decoded fields if the daemon provides them, or else as raw bytes.
pub(super) fn value(row: &Row, raw: bool) -> String {
    match &row.decoded {
        Some(fields) if !raw => {
            let mut shown: Vec<_> =
                fields.iter().map(|(name, it)| format!("{name}={it}")).collect();
            // The name comes first, because a terminal truncates the value.
            shown.sort_by_key(|field| !field.starts_with("name="));
            text::escaped(&shown.join(" "))
        }
        _ => text::payload(&row.value),
    }
}

/// The owner's name or short ID, or a dash if the row has no owner.
pub(super) fn owner(row: &Row) -> String {
    match (&row.owner_name, &row.owner) {
        (Some(name), _) => text::escaped(name),
        (None, Some(id)) => text::short_id(id).to_owned(),
        (None, None) => "-".to_owned(),
    }
}

fn tone(state: RowState) -> Tone {
    match state {
        RowState::Alive => Tone::Good,
        RowState::Suspect | RowState::Restarting => Tone::Warning,
        RowState::Failed => Tone::Bad,
        RowState::Unknown => Tone::Dimmed,
    }
}

#[cfg(test)]
mod tests;
