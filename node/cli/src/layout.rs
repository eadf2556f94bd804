//! Lays out tables. On a terminal, the columns are aligned and fitted to its width. Other output is separated by tabs.
//!
//! Scripts parse piped output, so a pipe always gets every column, with the same headings as in earlier releases.
//! Memory stays bounded: widths are chosen from the first [`LOOK_AHEAD_ROWS`] rows and then kept.

mod columns;

use std::io::{self, Write};

use crate::{
    terminal::{Terminal, Tone},
    text::{escape_controls, fit, width, wrap},
};
pub(crate) use columns::Column;

/// The number of rows that are buffered to choose column widths.
pub(crate) const LOOK_AHEAD_ROWS: usize = 1000;

/// The text and style of one table cell.
#[derive(Clone, Debug)]
pub(crate) struct Cell {
    text: String,
    terminal_text: Option<String>,
    tone: Tone,
}

impl Cell {
    /// Escapes control characters, so that no table can pass them to the terminal.
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self { text: escape_controls(&text.into()), terminal_text: None, tone: Tone::Plain }
    }

    /// Overrides the text on a terminal only. Piped output stays stable for scripts.
    pub(crate) fn on_terminal(mut self, text: &str) -> Self {
        self.terminal_text = Some(escape_controls(text));
        self
    }

    fn displayed(&self) -> &str {
        self.terminal_text.as_ref().unwrap_or(&self.text)
    }

    pub(crate) fn tone(mut self, tone: Tone) -> Self {
        self.tone = tone;
        self
    }
}

/// A streaming table printer.
pub(crate) struct Layout<'c> {
    columns: &'c [Column],
    /// The maximum table width; `None` disables truncation.
    limit: Option<usize>,
    aligned: bool,
    color: bool,
    buffered: Vec<Vec<Cell>>,
    /// The width of each column, once chosen. A hidden column has no width.
    widths: Option<Vec<Option<usize>>>,
    is_truncated: bool,
    /// The flag that the footer recommends when something is not shown.
    full_output_flag: &'static str,
}

impl<'c> Layout<'c> {
    /// Creates a table that fits `terminal`. `wide` disables truncation.
    pub(crate) fn new(columns: &'c [Column], terminal: Terminal, wide: bool) -> Self {
        Self {
            columns,
            limit: terminal.width.filter(|_| !wide),
            aligned: terminal.width.is_some(),
            color: terminal.color,
            buffered: Vec::new(),
            widths: None,
            is_truncated: false,
            full_output_flag: "--wide",
        }
    }

    /// Adds a row; it may be written later.
    pub(crate) fn row(&mut self, out: &mut dyn Write, cells: Vec<Cell>) -> io::Result<()> {
        if self.widths.is_some() {
            return self.write_row(out, &cells);
        }
        self.buffered.push(cells);
        let enough = if self.aligned { LOOK_AHEAD_ROWS } else { 1 };
        if self.buffered.len() < enough { Ok(()) } else { self.flush_buffered(out) }
    }

    /// Writes the buffered rows and the footer. An empty table still gets its heading.
    pub(crate) fn finish(mut self, out: &mut dyn Write) -> io::Result<()> {
        if self.widths.is_none() {
            self.flush_buffered(out)?;
        }
        let (Some(limit), Some(footer)) = (self.limit, self.footer()) else { return Ok(()) };
        let lines = wrap(&footer, limit);
        lines.iter().try_for_each(|line| writeln!(out, "{}", Tone::Dimmed.paint(line, self.color)))
    }

    /// Explains what did not fit and how to see it.
    fn footer(&self) -> Option<String> {
        let columns = self.columns.iter().zip(self.widths.as_ref()?);
        let hidden: Vec<_> =
            columns.filter(|(_, room)| room.is_none()).map(|(column, _)| column.title()).collect();
        let flag = self.full_output_flag;
        if hidden.is_empty() {
            return self
                .is_truncated
                .then(|| format!("Use {flag} to show truncated values in full."));
        }
        Some(format!("Hidden columns: {}. Use {flag} to show everything.", hidden.join(", ")))
    }

    fn flush_buffered(&mut self, out: &mut dyn Write) -> io::Result<()> {
        let buffered = std::mem::take(&mut self.buffered);
        self.widths =
            Some(columns::widths(self.columns, &buffered, self.limit.unwrap_or(usize::MAX)));
        self.write_row(out, &self.columns.iter().map(Column::heading).collect::<Vec<_>>())?;
        buffered.iter().try_for_each(|row| self.write_row(out, row))
    }

    fn write_row(&mut self, out: &mut dyn Write, cells: &[Cell]) -> io::Result<()> {
        let widths = self.widths.as_deref().unwrap_or_default();
        let last = widths.iter().rposition(Option::is_some).unwrap_or(0);
        let mut line = String::new();
        for (i, ((cell, column), room)) in cells.iter().zip(self.columns).zip(widths).enumerate() {
            if !self.aligned {
                line.push_str(&cell.tone.paint(&cell.text, self.color));
                line.push_str(if i == last { "" } else { "\t" });
                continue;
            }
            let Some(room) = *room else { continue };
            // Later rows may be wider than the rows that determined the column widths.
            let text = fit(cell.displayed(), self.limit.map_or(usize::MAX, |_| room), column.cut);
            self.is_truncated |= text != cell.displayed();
            let padding = " ".repeat(room.saturating_sub(width(&text)));
            if column.right {
                line.push_str(&padding);
            }
            line.push_str(&cell.tone.paint(&text, self.color));
            if !column.right && i != last {
                line.push_str(&padding);
            }
            line.push_str(if i == last { "" } else { "  " });
        }
        writeln!(out, "{line}")
    }
}

/// Prints a whole table.
pub(crate) fn print_table(
    out: &mut dyn Write,
    columns: &[Column],
    terminal: Terminal,
    wide: bool,
    rows: impl IntoIterator<Item = Vec<Cell>>,
) -> io::Result<()> {
    let mut layout = Layout::new(columns, terminal, wide);
    for row in rows {
        layout.row(out, row)?;
    }
    layout.finish(out)
}

/// Prints a whole table for a command that has `--json` but no `--wide`.
pub(crate) fn print_fitted(
    out: &mut dyn Write,
    columns: &[Column],
    terminal: Terminal,
    rows: impl IntoIterator<Item = Vec<Cell>>,
) -> io::Result<()> {
    let mut layout = Layout { full_output_flag: "--json", ..Layout::new(columns, terminal, false) };
    rows.into_iter().try_for_each(|row| layout.row(out, row))?;
    layout.finish(out)
}

#[cfg(test)]
mod tests;
