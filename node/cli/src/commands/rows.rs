//! The commands that read rows: `table ls`, `table dump` and `table get`.

mod fitted;

use std::io::{self, Write};

use netnode_api::{
    client::Client,
    rows::{Row, RowQuery, RowState},
};

use super::{
    print_json_line, print_list,
    row_keys::{self, Selection, printed},
    scope_names::ScopeNames,
    sheet,
};
use crate::{
    Io,
    args::{
        Format,
        table::{RowArgs, Select},
    },
    failure::Failure,
    layout::{Cell, Column, Layout},
    terminal::{Terminal, Tone},
    text,
};
use fitted::Fitted;

/// The decoded fields that come first on a terminal, where the end of a value may be truncated.
const LEADING_FIELDS: [&str; 5] = ["name", "address", "addresses", "subnets", "vips"];

/// The columns of a dump that is piped or printed with `--wide`.
const COLUMNS: [Column; 10] = [
    Column::new("NETWORK", 5),
    Column::new("TABLE", 5),
    Column::new("LIFE", 5),
    Column::new("KEY", 6),
    Column::new("VALUE", 10),
    Column::new("OWNER", 6),
    Column::new("DOT", 7).titled("WRITE ID"),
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
            Cell::new(text::size(table.bytes as u64)),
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
    let selection = Selection::new(client, io, select, false).await?;
    let fitted = |limit| Printer::Fitted(Fitted::new(limit, io.terminal.color, &selection.query));
    let printer = Printer::new(format, io.terminal, fitted);
    print_rows(client, &selection, io, printer, raw).await.map(|_| ())
}

pub(super) async fn dump_csv(
    client: &Client,
    io: &mut Io<'_>,
    select: Select,
) -> Result<(), Failure> {
    let selection = Selection::new(client, io, select, false).await?;
    let mut rows = client.rows(&selection.query).await?;
    sheet::write_header(io.out)?;
    while let Some(row) = rows.next().await? {
        if selection.includes(&row) {
            sheet::row(io.out, &row)?;
        }
    }
    Ok(())
}

pub(super) async fn get(
    client: &Client,
    io: &mut Io<'_>,
    place: &RowArgs,
    tables: RowQuery,
    format: Format,
    value: bool,
) -> Result<(), Failure> {
    let key = row_keys::to_read(client, io, place, &tables).await?;
    let query = tables.with_key(&key);
    let missing = || {
        let (key, table, network) = (text::payload(&key), &place.table, &place.network);
        Failure::NotFound(format!("key {key} was not found in table {table} of network {network}"))
    };
    if !value {
        let printer = Printer::new(format, io.terminal, |_| Printer::Fields);
        let count = print_rows(client, &query.into(), io, printer, false).await?;
        return if count == 0 { Err(missing()) } else { Ok(()) };
    }
    let rows = client.rows(&query).await?.collect().await?;
    match rows.as_slice() {
        [] => Err(missing()),
        [row] => {
            // The output doesn't contain the key, so nothing else would show that it was not read literally.
            if !place.hex && !place.as_printed && key.0 != place.key.as_bytes() {
                let (given, found) = (text::escape_controls(&place.key), key.to_hex());
                writeln!(
                    io.err,
                    "note: no row has the literal key {given}; reading --hex 0x{found}"
                )?;
            }
            match io.terminal.width {
                Some(_) => Ok(write!(io.out, "{}", text::multiline(&row.value))?),
                None => Ok(io.out.write_all(&row.value.0)?),
            }
        }
        several => Err(Failure::Failed(format!(
            "{} hosts have a row with this key, but --value can print only one; omit --value to list them all",
            several.len()
        ))),
    }
}

/// Prints rows as they come and counts them.
async fn print_rows(
    client: &Client,
    selection: &Selection,
    io: &mut Io<'_>,
    mut printer: Printer,
    raw: bool,
) -> Result<u64, Failure> {
    let mut rows = client.rows(&selection.query).await?;
    let mut names = ScopeNames::default();
    let mut count = 0;
    if matches!(printer, Printer::Json) {
        write!(io.out, "[")?;
    }
    while let Some(mut row) = rows.next().await? {
        if !selection.includes(&row) {
            continue;
        }
        if raw {
            row.decoded = None;
        } else if !matches!(printer, Printer::Json | Printer::JsonLines) {
            names.rename(client, &mut row.network).await;
        }
        match &mut printer {
            Printer::Json => {
                write!(io.out, "{}", if count == 0 { "\n" } else { ",\n" })?;
                write!(io.out, "{}", text::json(&serde_json::to_string(&row)?))?;
            }
            Printer::JsonLines => print_json_line(io.out, &row)?,
            Printer::Full(layout) => layout.row(io.out, cells(&row))?,
            Printer::Fitted(fitted) => fitted.row(io.out, row)?,
            Printer::Fields => {
                write!(io.out, "{}", if count == 0 { "" } else { "\n" })?;
                write_fields(io.out, &row, io.terminal.color)?;
            }
        }
        count += 1;
    }
    match printer {
        Printer::Json => writeln!(io.out, "\n]")?,
        Printer::Full(layout) => layout.finish(io.out)?,
        Printer::Fitted(fitted) => fitted.finish(io.out)?,
        Printer::JsonLines | Printer::Fields => {}
    }
    Ok(count)
}

/// The output format of rows.
enum Printer {
    Json,
    JsonLines,
    /// A table with every column in full.
    Full(Layout<'static>),
    /// A table that fits the terminal.
    Fitted(Fitted),
    /// One field on each line.
    Fields,
}

impl Printer {
    /// `on_terminal` creates the command's default format from the terminal's width.
    fn new(format: Format, terminal: Terminal, on_terminal: impl FnOnce(usize) -> Self) -> Self {
        match terminal.width {
            _ if format.json => Self::Json,
            _ if format.jsonl => Self::JsonLines,
            Some(limit) if !format.wide => on_terminal(limit),
            _ => Self::Full(Layout::new(&COLUMNS, terminal, true)),
        }
    }
}

fn cells(row: &Row) -> Vec<Cell> {
    vec![
        Cell::new(&*row.network),
        Cell::new(&*row.table),
        Cell::new(row.lifetime.as_str()),
        Cell::new(text::payload(&row.key)).on_terminal(&printed::on_terminal(&row.key)),
        Cell::new(value(row, false)),
        Cell::new(owner(row)),
        Cell::new(row.dot.to_string()).tone(Tone::Dimmed),
        Cell::new(text::timestamp(row.stamp_us)).tone(Tone::Dimmed),
        Cell::new(text::age(row.age_ms)),
        Cell::new(row.state.as_str()).tone(tone(row.state)),
    ]
}

/// Writes a row with one field on each line. The terminal wraps a long line, so that it can be copied in one piece.
fn write_fields(out: &mut dyn Write, row: &Row, color: bool) -> io::Result<()> {
    let mut line = |label: &str, text: &str, tone: Tone| {
        let label = Tone::Heading.paint(&format!("{label:<9}"), color);
        writeln!(out, "{label} {}", tone.paint(&text::escape_controls(text), color))
    };
    line("Network", &row.network, Tone::Plain)?;
    line("Table", &row.table, Tone::Plain)?;
    line("Lifetime", row.lifetime.as_str(), Tone::Plain)?;
    line("Key", &printed::on_terminal(&row.key), Tone::Plain)?;
    let mut fields = fields_by_importance(row).into_iter();
    line("Value", &fields.next().unwrap_or_default(), Tone::Plain)?;
    fields.try_for_each(|field| line("", &field, Tone::Plain))?;
    if row.owner.is_some() {
        line("Owner", &owner(row), Tone::Plain)?;
        line("State", row.state.as_str(), tone(row.state))?;
    }
    let written = format!("{} ({} ago)", text::timestamp(row.stamp_us), text::age(row.age_ms));
    line("Written", &written, Tone::Plain)?;
    line("Write ID", &row.dot.to_string(), Tone::Plain)
}

/// Formats each decoded field for a terminal. A value that is not decoded counts as one field.
fn fields_by_importance(row: &Row) -> Vec<String> {
    let Some(decoded) = &row.decoded else { return vec![text::payload(&row.value)] };
    let mut fields: Vec<_> = decoded.iter().collect();
    fields.sort_by_key(|(name, _)| {
        let rank = LEADING_FIELDS.iter().position(|it| it == name).unwrap_or(LEADING_FIELDS.len());
        // Times in microseconds are the hardest to read.
        (rank, name.ends_with("_us"))
    });
    fields.into_iter().map(|(name, it)| text::escaped(&format!("{name}={it}"))).collect()
}

/// Formats a row's value as decoded fields if the daemon provides them, or else as raw bytes.
pub(super) fn value(row: &Row, raw: bool) -> String {
    match &row.decoded {
        Some(fields) if !raw => {
            let mut shown: Vec<_> =
                fields.iter().map(|(name, it)| format!("{name}={it}")).collect();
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
pub(super) mod tests;
