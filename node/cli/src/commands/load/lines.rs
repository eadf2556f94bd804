//! Parses the input of `table load`: `key<TAB>value` lines, or the JSON and CSV output of `table dump`.
//!
//! Keys and values are arbitrary bytes. Line terminators and a leading byte order mark are stripped, and UTF-16
//! is converted to UTF-8.

use std::io::{BufRead, Read};

use netnode_api::{
    Payload,
    rows::{Lifetime, LoadRow},
    text_input,
};
use serde::Deserialize;

use crate::{args::table::RowFormat, commands::sheet, failure::Failure};

/// The maximum size of a TSV line: the largest key, a tab, the largest value and CRLF.
const MAX_LINE: u64 = 256 + 1 + 65_536 + 2;
/// The maximum size of a JSON or CSV record, which allows for escaping.
const MAX_RECORD: u64 = 512 * 1024;

/// The result of parsing one input line.
#[derive(Debug)]
pub(super) enum Line {
    Row(LoadRow),
    /// A line that has no row, or continues the previous record.
    Blank,
    /// An invalid line, with its error message. Parsing can continue.
    Bad(String),
}

/// A row with the table that it was dumped from.
#[derive(Debug, Default, Deserialize)]
pub(in crate::commands) struct DumpedRow {
    pub(in crate::commands) network: Option<String>,
    pub(in crate::commands) table: Option<String>,
    pub(in crate::commands) lifetime: Option<Lifetime>,
    pub(in crate::commands) key: Payload,
    pub(in crate::commands) value: Payload,
    /// Whether a CSV record has text beyond the header's last column.
    #[serde(skip)]
    pub(in crate::commands) has_extra_cells: bool,
}

/// The number of input lines with one kind of problem, and the first such line, for a single summary warning.
#[derive(Clone, Copy, Default)]
pub(super) struct Occurrences {
    pub(super) count: u64,
    pub(super) first_line: Option<u64>,
}

impl Occurrences {
    fn add(&mut self, line: u64) {
        self.count += 1;
        self.first_line.get_or_insert(line);
    }
}

type Origin = (Option<String>, Option<String>, Option<Lifetime>);

pub(super) struct Lines<'a> {
    input: Box<dyn BufRead + 'a>,
    from: RowFormat,
    /// The file name prefix for error messages.
    source: String,
    /// The number of the last line read.
    number: u64,
    /// The number of extra lines that the last multi-line record occupied and that `next` still has to report as blank
    /// lines, so that line numbers match the file.
    continuations: u64,
    /// The columns of a CSV file.
    columns: Option<sheet::Columns>,
    /// The network, table and lifetime that the rows read so far were dumped from, if the file records them. All rows
    /// must agree.
    origin: Option<Origin>,
    /// The lifetime that the rows get by default, or `None` if the user passed `--lifetime`. A row dumped with a
    /// different lifetime is rejected.
    default_lifetime: Option<Lifetime>,
    /// Lines that have a value and no key.
    pub(super) keyless: Occurrences,
    /// Rows that have more cells than the header.
    pub(super) extra_cells: Occurrences,
}

impl<'a> Lines<'a> {
    pub(super) fn new(
        input: &'a mut dyn BufRead,
        source: String,
        from: RowFormat,
        default_lifetime: Option<Lifetime>,
    ) -> Self {
        Self {
            input: Box::new(text_input::reader(input)),
            from,
            source,
            number: 0,
            continuations: 0,
            columns: None,
            origin: None,
            default_lifetime,
            keyless: Occurrences::default(),
            extra_cells: Occurrences::default(),
        }
    }

    /// The next line; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Line>, Failure> {
        if self.continuations > 0 {
            self.continuations -= 1;
            return Ok(Some(Line::Blank));
        }
        let number = self.number + 1;
        let record =
            self.read_record().map_err(|what| Failure::Failed(self.error_at(number, &what)))?;
        let Some(record) = record else { return Ok(None) };
        self.continuations = self.number.saturating_sub(number);
        if self.from == RowFormat::Tsv && is_text_dump(&record) {
            let what = "the text output of `table dump` can't be loaded, because it doesn't contain the exact \
                keys and values; dump with `--jsonl`, and load with `--from jsonl`";
            return Err(Failure::Failed(self.error_at(number, what)));
        }
        let is_heading = self.from == RowFormat::Csv && self.columns.is_none();
        let row = match self.row(&record) {
            Ok(row) => row,
            Err(what) if is_heading => return Err(Failure::Failed(self.error_at(number, &what))),
            Err(what) => return Ok(Some(Line::Bad(self.error_at(number, &what)))),
        };
        let Some(DumpedRow { network, table, lifetime, key, value, has_extra_cells }) = row else {
            return Ok(Some(Line::Blank));
        };
        if !key.0.is_empty() {
            self.check_origin((network, table, lifetime))
                .map_err(|what| Failure::Failed(self.error_at(number, &what)))?;
            if has_extra_cells {
                self.extra_cells.add(number);
            }
            return Ok(Some(Line::Row(LoadRow { key, value })));
        }
        if !value.0.is_empty() {
            self.keyless.add(number);
        }
        Ok(Some(Line::Blank))
    }

    /// Prefixes an error message with the file name and line number.
    fn error_at(&self, number: u64, what: &str) -> String {
        format!("{}line {number}: {what}", self.source)
    }

    /// Reads one record, which spans several lines if a quoted cell contains newlines. Returns `None` at the
    /// end of the file.
    fn read_record(&mut self) -> Result<Option<Vec<u8>>, String> {
        let limit = if self.from == RowFormat::Tsv { MAX_LINE } else { MAX_RECORD };
        let (mut record, mut is_open) = (Vec::new(), false);
        loop {
            let before = record.len();
            let room = (limit + 1).saturating_sub(record.len() as u64);
            let read = self.input.by_ref().take(room).read_until(b'\n', &mut record);
            let read = read.map_err(|error| error.to_string())?;
            if record.is_empty() {
                return Ok(None);
            }
            self.number += u64::from(read > 0);
            if self.number == 1 {
                text_input::check_first_line(&record).map_err(|error| error.to_string())?;
            }
            if self.number == 1 && has_cr_line_endings(&record) {
                return Err(
                    "lines end in a carriage return (CR) without a line feed; pipe the input \
                    through `tr '\\r' '\\n'`"
                        .to_owned(),
                );
            }
            if record.len() as u64 > limit {
                return Err(format!("the line is longer than {limit} bytes"));
            }
            // An odd number of quotes means that a cell is still open. Quotes within a quoted cell are doubled, so they
            // don't affect the result.
            let appended = record.iter().skip(before);
            is_open = appended.fold(is_open, |open, byte| open ^ (*byte == b'"'));
            if self.from != RowFormat::Csv || !is_open {
                return Ok(Some(record));
            }
            if read == 0 {
                return Err("a quoted cell has no closing quote".to_owned());
            }
        }
    }

    /// Parses a record. Returns `None` for blank lines, headings and array brackets.
    fn row(&mut self, record: &[u8]) -> Result<Option<DumpedRow>, String> {
        let record = record.strip_suffix(b"\n").unwrap_or(record);
        let record = record.strip_suffix(b"\r").unwrap_or(record);
        if record.trim_ascii().is_empty() {
            return Ok(None);
        }
        match self.from {
            RowFormat::Tsv => {
                let tab = record.iter().position(|byte| *byte == b'\t');
                let (key, value) = tab
                    .and_then(|tab| record.split_at_checked(tab))
                    .ok_or("no tab between key and value; for other formats, use `--from csv` or `--from jsonl`")?;
                let value = value.get(1..).unwrap_or_default();
                let (key, value) = (key.into(), value.into());
                Ok(Some(DumpedRow { key, value, ..DumpedRow::default() }))
            }
            RowFormat::Jsonl => match record.trim_ascii() {
                // `--json` output also has one row per line, inside array brackets.
                b"[" | b"]" | b"[]" => Ok(None),
                b"{" | [b'[', ..] => {
                    Err("expected one JSON object per line; convert the file with \
                    `jq -c .`, or with `jq -c '.[]'` if it contains an array"
                        .to_owned())
                }
                record => serde_json::from_slice(record.strip_suffix(b",").unwrap_or(record))
                    .map(Some)
                    .map_err(|error| error.to_string()),
            },
            RowFormat::Csv if sheet::is_filler(record, self.columns.as_ref()) => Ok(None),
            RowFormat::Csv => {
                let Some(columns) = &self.columns else {
                    self.columns = Some(sheet::Columns::from_header(record)?);
                    return Ok(None);
                };
                columns.row(record).map(Some)
            }
        }
    }

    /// Rejects a row that was dumped from a different table than the earlier rows, because they could overwrite each
    /// other. Also rejects a row whose lifetime the import would change without an explicit `--lifetime`.
    fn check_origin(&mut self, origin: Origin) -> Result<(), String> {
        if let (Some(lifetime), Some(default_lifetime)) = (origin.2, self.default_lifetime)
            && lifetime != default_lifetime
        {
            let (was, other) = (lifetime.as_str(), default_lifetime.as_str());
            return Err(format!(
                "the row was dumped with lifetime `{was}`; pass `--lifetime {was}` to keep that \
                 lifetime, or `--lifetime {other}` to change it"
            ));
        }
        if self.origin.as_ref().is_some_and(|first| *first != origin) {
            return Err(
                "the file contains rows from more than one table; dump each table separately \
                    with `--network`, `--table` and `--lifetime`"
                    .to_owned(),
            );
        }
        self.origin = Some(origin);
        Ok(())
    }
}

/// Whether a line is the heading or a row of a text dump. A filter such as `grep` may have removed the heading.
fn is_text_dump(line: &[u8]) -> bool {
    match line.split(|byte| *byte == b'\t').collect::<Vec<_>>().as_slice() {
        [b"NETWORK", b"TABLE", b"LIFE", ..] => true,
        [_, _, b"owner" | b"cluster", _, _, _, write_id, _, _, _] => write_id.contains(&b'#'),
        _ => false,
    }
}

/// Whether the file's first line shows that its lines end with CR alone. Such a file would silently be parsed into
/// wrong rows.
fn has_cr_line_endings(first: &[u8]) -> bool {
    !first.ends_with(b"\n") && first.strip_suffix(b"\r").unwrap_or(first).contains(&b'\r')
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// A parsed row: its line number, key and value.
    type Numbered = (u64, Vec<u8>, Vec<u8>);

    fn read(input: &[u8]) -> Result<Vec<Numbered>, String> {
        let mut input = Cursor::new(input);
        let mut lines = Lines::new(&mut input, String::new(), RowFormat::Tsv, None);
        let mut rows = Vec::new();
        while let Some(line) = lines.next().map_err(|failure| failure.to_string())? {
            match line {
                Line::Row(row) => rows.push((lines.number, row.key.0, row.value.0)),
                Line::Bad(what) => return Err(what),
                Line::Blank => {}
            }
        }
        Ok(rows)
    }

    #[test]
    fn tsv_lines_are_split_into_key_and_value() {
        let rows = read(b"a\t1\n\nb\tx\ty\r\n\xff\t").unwrap();
        let expected: Vec<Numbered> = vec![
            (1, b"a".to_vec(), b"1".to_vec()),
            (3, b"b".to_vec(), b"x\ty".to_vec()),
            (4, vec![0xff], vec![]),
        ];
        assert_eq!(rows, expected);
        assert_eq!(read(b""), Ok(vec![]));
    }

    #[test]
    fn tsv_input_accepts_bom_crlf_and_utf16() {
        let rows = vec![(1, b"k1".to_vec(), b"v1".to_vec()), (2, b"k2".to_vec(), b"v2".to_vec())];
        assert_eq!(read(b"\xef\xbb\xbfk1\tv1\r\nk2\tv2\r\n"), Ok(rows));
        assert_eq!(read(b"\xef\xbb\xbf"), Ok(vec![]));
        // After the start of the file, a byte order mark is ordinary data.
        assert_eq!(read(b"a\t\n\xef\xbb\xbf\t").unwrap()[1].1, b"\xef\xbb\xbf");
        let utf16: Vec<u8> = "\u{feff}k\tv\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16), read(b"k\tv\n"));
        assert!(read(&utf16[2..]).unwrap_err().contains("without a byte order mark"));
        assert!(read(b"k1\tv1\rk2\tv2\r").unwrap_err().contains("carriage return"));
        assert_eq!(read(b"k\tv\r"), Ok(vec![(1, b"k".to_vec(), b"v".to_vec())]));
    }

    #[test]
    fn lines_without_a_key_are_counted_and_skipped() {
        let mut input = Cursor::new(b"\t\n\t#\na\t1\n\t#\n");
        let mut lines = Lines::new(&mut input, String::new(), RowFormat::Tsv, None);
        let mut rows = 0;
        while let Some(line) = lines.next().unwrap() {
            rows += usize::from(matches!(line, Line::Row(_)));
        }
        assert_eq!((rows, lines.keyless.count, lines.keyless.first_line), (1, 2, Some(2)));
    }

    #[test]
    fn invalid_line_is_reported_with_its_line_number() {
        assert_eq!(
            read(b"a\t1\nb 2\n"),
            Err("line 2: no tab between key and value; for other formats, use `--from csv` or \
                `--from jsonl`"
                .to_owned())
        );
        let limit = usize::try_from(MAX_LINE).unwrap();
        let mut line = vec![b'x'; limit];
        line[0] = b'\t';
        line[limit - 1] = b'\n';
        assert!(read(&line).is_ok());
        line.insert(1, b'x');
        assert_eq!(read(&line), Err(format!("line 1: the line is longer than {MAX_LINE} bytes")));
    }

    #[test]
    fn parsing_continues_after_an_invalid_line() {
        let mut input = Cursor::new(b"a\t1\nb 2\nc\t3\n");
        let mut lines = Lines::new(&mut input, String::new(), RowFormat::Tsv, None);
        let kinds = [(); 4].map(|()| match lines.next().unwrap() {
            Some(Line::Row(row)) => row.key.as_text().unwrap().to_owned(),
            Some(Line::Bad(why)) => why,
            Some(Line::Blank) => "blank".into(),
            None => "end".into(),
        });
        assert!(kinds[1].starts_with("line 2: no tab"), "{kinds:?}");
        assert_eq!([&*kinds[0], &*kinds[2], &*kinds[3]], ["a", "c", "end"]);
    }

    fn rows_of(from: RowFormat, input: &[u8]) -> Result<Vec<Numbered>, String> {
        let mut input = Cursor::new(input);
        let mut lines = Lines::new(&mut input, String::new(), from, Some(Lifetime::Cluster));
        let (mut rows, mut number) = (Vec::new(), 0);
        while let Some(line) = lines.next().map_err(|failure| failure.to_string())? {
            number += 1;
            match line {
                Line::Row(row) => rows.push((number, row.key.0, row.value.0)),
                Line::Bad(what) => return Err(what),
                Line::Blank => {}
            }
        }
        Ok(rows)
    }

    #[test]
    fn csv_dialects_are_parsed_and_malformed_csv_is_rejected() {
        let rows = vec![(2, b"a".to_vec(), b"x\ny".to_vec()), (4, b"b".to_vec(), b"1,2".to_vec())];
        for text in [
            "key,value\na,\"x\ny\"\nb,\"1,2\"\n",
            "\u{feff}Key;Value;;\r\na;\"x\ny\";;\r\nb;1,2;;\r\n;;;\r\n",
            "n\tvalue\tkey\n1\t\"x\ny\"\ta\n2\t1,2\tb",
        ] {
            assert_eq!(rows_of(RowFormat::Csv, text.as_bytes()).unwrap(), rows, "{text}");
        }
        for (text, why) in [
            (&b"a,1\n"[..], "line 1: the first line must name the columns"),
            (b"key,value\na,\"1\n", "line 2: a quoted cell has no closing quote"),
            (b"key,value\nk,\xfc\n", "line 2: invalid UTF-8"),
            (b"key,value\na,5\" pipe\nb,6\" pipe\n", "line 2: unexpected quote in a cell"),
            (b"key,value,encoding\nk,x,hex\n", "line 2: invalid key:"),
            (b"table,key,value\na,k,1\nb,k,2\n", "line 3: the file contains rows from more"),
            (b"lifetime,key,value\nowner,k,1\n", "line 2: the row was dumped with lifetime"),
        ] {
            let message = rows_of(RowFormat::Csv, text).unwrap_err();
            assert!(message.starts_with(why), "{message}");
        }
    }

    #[test]
    fn json_rows_are_parsed_with_or_without_an_enclosing_array() {
        let row = |key: &str| {
            format!(
                r#"{{"table":"t","key":{{"encoding":"text","data":"{key}"}},"value":{{"encoding":"hex","data":"ff"}}}}"#
            )
        };
        let rows = |first| {
            vec![(first, b"a".to_vec(), vec![0xff]), (first + 1, b"b".to_vec(), vec![0xff])]
        };
        let (a, b) = (row("a"), row("b"));
        assert_eq!(rows_of(RowFormat::Jsonl, format!("{a}\n{b}\n").as_bytes()), Ok(rows(1)));
        assert_eq!(rows_of(RowFormat::Jsonl, format!("[\n{a},\n{b}\n]\n").as_bytes()), Ok(rows(2)));
        assert!(rows_of(RowFormat::Jsonl, b"{\"key\":1}\n").unwrap_err().starts_with("line 1: "));
    }
}
