//! Writes and reads rows as CSV, losslessly and without formula injection in spreadsheets.
//!
//! A cell that looks like a formula is prefixed with an apostrophe. Binary data is written in hexadecimal, as
//! indicated by the `encoding` column.

use std::io::Write;

use netnode_api::{
    Payload,
    payload::Encoding,
    rows::{Lifetime, Row},
};

use super::load::DumpedRow;
use crate::{failure::Failure, text};

/// The header row of a dump.
const COLUMNS: [&str; 9] =
    ["network", "table", "lifetime", "key", "value", "encoding", "owner", "written", "state"];
/// Separators that spreadsheets use, depending on the language.
const SEPARATORS: [u8; 3] = *b",;\t";
/// The leading characters that make a spreadsheet evaluate a cell.
const FORMULA_PREFIXES: [char; 11] = ['=', '+', '-', '@', '\t', '\r', '\n', '＝', '＋', '－', '＠'];

/// Prints the heading.
pub(super) fn write_header(out: &mut dyn Write) -> Result<(), Failure> {
    write(out, &COLUMNS.map(ToOwned::to_owned))
}

/// Prints a row.
pub(super) fn row(out: &mut dyn Write, row: &Row) -> Result<(), Failure> {
    let plain = |payload: &Payload| payload.as_text().filter(|text| text::is_plain(text)).map(cell);
    let (encoding, key, value) = match (plain(&row.key), plain(&row.value)) {
        (Some(key), Some(value)) => ("text", key, value),
        _ => ("hex", row.key.to_hex(), row.value.to_hex()),
    };
    let lifetime = row.lifetime.as_str().to_owned();
    let owner = row.owner_name.as_deref().or(row.owner.as_deref()).unwrap_or_default();
    let (network, table, owner) = (cell(&row.network), cell(&row.table), cell(owner));
    let (written, state) = (text::timestamp(row.stamp_us), row.state.as_str().to_owned());
    write(out, &[network, table, lifetime, key, value, encoding.into(), owner, written, state])
}

fn write(out: &mut dyn Write, cells: &[String]) -> Result<(), Failure> {
    let mut writer = csv::Writer::from_writer(out);
    writer
        .write_record(cells)
        .map_err(|error| Failure::Failed(format!("failed to write CSV: {error}")))?;
    Ok(writer.flush()?)
}

fn cell(text: &str) -> String {
    if needs_apostrophe(text) { format!("'{text}") } else { text.to_owned() }
}

/// Whether a CSV cell needs an apostrophe prefix: either `text` looks like a spreadsheet formula, or it is a formula
/// with leading apostrophes, one of which `table load` would strip.
fn needs_apostrophe(text: &str) -> bool {
    let rest = text.trim_start_matches('\'');
    rest.starts_with(FORMULA_PREFIXES)
}

/// Removes the apostrophe that [`cell`] adds.
fn unescape_cell(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|rest| needs_apostrophe(rest)).unwrap_or(cell)
}

/// The separator and column indices of a CSV file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Columns {
    separator: u8,
    count: usize,
    key: usize,
    value: usize,
    network: Option<usize>,
    table: Option<usize>,
    lifetime: Option<usize>,
    encoding: Option<usize>,
}

impl Columns {
    /// Detects the separator and columns from the header row.
    pub(super) fn from_header(heading: &[u8]) -> Result<Self, String> {
        let found = SEPARATORS.into_iter().find_map(|separator| {
            let names = cells(heading, separator).ok()?;
            let index = |wanted: &str| {
                names.iter().position(|name| name.trim().eq_ignore_ascii_case(wanted))
            };
            let (network, table, encoding) = (index("network"), index("table"), index("encoding"));
            Some(Self {
                separator,
                count: names.len(),
                key: index("key")?,
                value: index("value")?,
                network,
                table,
                lifetime: index("lifetime"),
                encoding,
            })
        });
        found.ok_or_else(|| {
            "the first line must name the columns, including `key` and `value`".to_owned()
        })
    }

    /// Parses one CSV record into a row.
    pub(super) fn row(&self, record: &[u8]) -> Result<DumpedRow, String> {
        let cells = cells(record, self.separator)?;
        let at = |index: usize| cells.get(index).map_or("", |cell| unescape_cell(cell));
        let encoding = match self.encoding.map_or("", at) {
            "hex" => Encoding::Hex,
            "text" | "" => Encoding::Text,
            other => {
                return Err(format!(
                    "unknown encoding {}: expected text or hex",
                    text::escaped(other)
                ));
            }
        };
        let lifetime = match self.lifetime.map_or("", at) {
            "owner" => Some(Lifetime::Owner),
            "cluster" => Some(Lifetime::Cluster),
            _ => None,
        };
        let decoded = |index| encoding.decode(at(index)).map(Payload);
        let named = |index: Option<usize>| index.map(|index| at(index).to_owned());
        Ok(DumpedRow {
            network: named(self.network),
            table: named(self.table),
            lifetime,
            key: decoded(self.key).map_err(|error| format!("invalid key: {error}"))?,
            value: decoded(self.value).map_err(|error| format!("invalid value: {error}"))?,
            has_extra_cells: cells.iter().skip(self.count).any(|cell| !cell.trim().is_empty()),
        })
    }
}

/// Whether a record has only blank cells, or is the `sep=;` line that Excel accepts above the header.
pub(super) fn is_filler(record: &[u8], columns: Option<&Columns>) -> bool {
    let is_blank =
        |separator| record.iter().all(|byte| *byte == separator || byte.is_ascii_whitespace());
    match columns {
        Some(columns) => is_blank(columns.separator),
        None => {
            SEPARATORS.into_iter().any(is_blank)
                || matches!(record.strip_prefix(b"sep="), Some([_]))
        }
    }
}

/// The cells of one record.
fn cells(record: &[u8], separator: u8) -> Result<Vec<String>, String> {
    let mut reader = csv::ReaderBuilder::new();
    let mut reader =
        reader.has_headers(false).flexible(true).delimiter(separator).from_reader(record);
    let mut records = reader.records();
    let first = records.next();
    if records.next().is_some() {
        return Err("unexpected quote in a cell; enclose the cell in quotes and double each quote inside it".to_owned());
    }
    match first {
        Some(Ok(record)) => Ok(record.iter().map(ToOwned::to_owned).collect()),
        Some(Err(error)) if matches!(error.kind(), csv::ErrorKind::Utf8 { .. }) => {
            Err("invalid UTF-8; save the file with UTF-8 encoding".to_owned())
        }
        Some(Err(error)) => Err(error.to_string()),
        None => Ok(Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use netnode_api::rows::{Dot, Lifetime, RowState};

    use super::*;

    #[test]
    fn csv_cells_escape_formulas_and_round_trip() {
        let texts =
            ["=1+1", "-5", "'=x", "''", "'tis", "@SUM(A1)", "a,b\n\"c\"", "0xff", "+49", "\tx", ""];
        let others = [&b"\xff\x00"[..], b"\x1b[31m", "\u{202e}x".as_bytes()];
        for value in texts.iter().map(|text| text.as_bytes()).chain(others) {
            let one = Row {
                network: "blue".into(),
                table: "t".into(),
                lifetime: Lifetime::Cluster,
                key: "k".into(),
                value: value.into(),
                decoded: None,
                owner: None,
                owner_name: None,
                dot: Dot { node: "a".into(), generation: 1, attachment: 1, sequence: 1 },
                stamp_us: 0,
                age_ms: 0,
                state: RowState::Alive,
            };
            let (mut heading, mut record) = (Vec::new(), Vec::new());
            write_header(&mut heading).unwrap();
            row(&mut record, &one).unwrap();
            let shown = cells(&record, b',').unwrap();
            assert!(shown.iter().all(|cell| !cell.starts_with(FORMULA_PREFIXES)), "{shown:?}");
            let read = Columns::from_header(&heading).unwrap().row(&record).unwrap();
            assert_eq!((read.key, read.value), (one.key, one.value));
            assert_eq!(read.table.as_deref(), Some("t"));
        }
    }
}
