//! Table columns, and the choice of which to hide or truncate on a narrow terminal.
//!
//! A heading means the same in every table, so it determines a column's default title and priority.

use std::cmp::Reverse;

use super::Cell;
use crate::{
    terminal::Tone,
    text::{Cut, width},
};

/// Spaces between two columns.
const GAP: usize = 2;
/// When a table is too wide, free-text columns shrink to this width before any column of normal priority is hidden.
const READABLE_WIDTH: usize = 24;
/// Free text is truncated to this width before any name or address is truncated. Every one-word state fits.
const WORD_WIDTH: usize = 10;
/// A list of addresses is truncated to this width before any name is truncated. One IPv4 address with its prefix length
/// fits.
const FIRST_ADDRESS_WIDTH: usize = 19;

/// Determines which columns are hidden first when a table is too wide: earlier variants go first, and among equal
/// priorities the rightmost column goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Empty,
    Low,
    Normal,
    /// Never hidden.
    Essential,
}

/// A column's heading, alignment and truncation rules.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Column {
    /// The heading in piped output.
    name: &'static str,
    title: Option<&'static str>,
    priority: Option<Priority>,
    /// The column is never truncated below this width.
    min: usize,
    pub(super) cut: Cut,
    pub(super) right: bool,
}

impl Column {
    pub(crate) const fn new(name: &'static str, min: usize) -> Self {
        Self { name, title: None, priority: None, min, cut: Cut::End, right: false }
    }

    /// Uses a different heading on a terminal.
    pub(crate) const fn titled(mut self, title: &'static str) -> Self {
        self.title = Some(title);
        self
    }

    /// Truncates values at the start, because their end matters more.
    pub(crate) const fn cut_at_start(mut self) -> Self {
        self.cut = Cut::Start;
        self
    }

    /// Hides this column before others when the terminal is too narrow.
    pub(crate) const fn low_priority(mut self) -> Self {
        self.priority = Some(Priority::Low);
        self
    }

    /// Never hides this column unless it is empty.
    pub(crate) const fn essential(mut self) -> Self {
        self.priority = Some(Priority::Essential);
        self
    }

    /// Aligns values to the right, for numbers.
    pub(crate) const fn right(mut self) -> Self {
        self.right = true;
        self
    }

    pub(super) fn heading(&self) -> Cell {
        Cell::new(self.name).on_terminal(self.title()).tone(Tone::Heading)
    }

    /// The heading on a terminal.
    pub(super) fn title(&self) -> &'static str {
        self.title.unwrap_or(match self.name {
            "NODE" => "HOST",
            "NODES" => "HOSTS",
            "IS" => "HOST STATE",
            "WAY" => "PATH",
            "TASK" => "BACKEND",
            "LIFE" | "WRITES" => "LIFETIME",
            "ASIDE" => "DEFERRED",
            "SPACE" => "POOL",
            "VERDICT" => "RESULT",
            name => name,
        })
    }

    fn priority(&self, is_first: bool) -> Priority {
        self.priority.unwrap_or(match self.name {
            "ID" | "GENERATION" | "HASH" | "INTERFACE" | "NETNS" => Priority::Low,
            "NAME" | "ADDRESS" | "ADDRESSES" | "VIP" | "SUBNETS" | "SPACE" | "KEY" | "VALUE"
            | "STATE" | "READY" | "VERDICT" => Priority::Essential,
            _ if is_first => Priority::Essential,
            _ => Priority::Normal,
        })
    }

    /// Whether the column holds free text, which remains useful when truncated, unlike a name, an address or a number.
    fn is_free_text(&self) -> bool {
        matches!(self.name, "STATE" | "VALUE" | "DEFAULT" | "PORTS" | "TOLD" | "WHY NOT")
    }
}

/// A column with its current width and priority, used while fitting a table to the terminal.
struct MeasuredColumn<'c> {
    index: usize,
    column: &'c Column,
    priority: Priority,
    width: usize,
}

impl<'c> MeasuredColumn<'c> {
    fn measure(index: usize, column: &'c Column, rows: &[Vec<Cell>]) -> Self {
        let texts = || rows.iter().filter_map(|row| row.get(index)).map(Cell::displayed);
        let is_empty = !rows.is_empty() && texts().all(|text| matches!(text, "" | "-"));
        let priority = if is_empty { Priority::Empty } else { column.priority(index == 0) };
        let width = texts().map(width).fold(width(column.title()), usize::max);
        Self { index, column, priority, width }
    }

    fn width_with_text_limit(&self, text_limit: usize) -> usize {
        if self.column.is_free_text() {
            self.width.min(text_limit.max(self.column.min))
        } else {
            self.width
        }
    }
}

/// The width of each column in a table of at most `limit` characters; `None` hides the column.
///
/// If even the minimum widths of the essential columns don't fit, the terminal wraps the lines.
pub(super) fn widths(columns: &[Column], rows: &[Vec<Cell>], limit: usize) -> Vec<Option<usize>> {
    let mut slots: Vec<_> = columns
        .iter()
        .enumerate()
        .map(|(index, column)| MeasuredColumn::measure(index, column, rows))
        .collect();
    slots.sort_by_key(|slot| (Reverse(slot.priority), slot.index));
    while let [_, .., least_important] = slots.as_slice() {
        let text_limit = match least_important.priority {
            Priority::Empty | Priority::Low => usize::MAX,
            Priority::Normal => READABLE_WIDTH,
            Priority::Essential => break,
        };
        if table_width(&slots, text_limit) <= limit {
            break;
        }
        slots.pop();
    }
    shrink(&mut slots, limit, |slot| slot.width_with_text_limit(WORD_WIDTH));
    shrink(&mut slots, limit, |slot| match slot.column.name {
        "ADDRESSES" | "VIP" | "SUBNETS" => FIRST_ADDRESS_WIDTH,
        _ => slot.width,
    });
    shrink(&mut slots, limit, |slot| slot.column.min);
    let width_of = |index| slots.iter().find(|slot| slot.index == index).map(|slot| slot.width);
    (0..columns.len()).map(width_of).collect()
}

fn table_width(slots: &[MeasuredColumn<'_>], text_limit: usize) -> usize {
    let widths = slots.iter().map(|slot| slot.width_with_text_limit(text_limit) + GAP);
    widths.sum::<usize>().saturating_sub(GAP)
}

/// Narrows the widest columns until the table fits, or until every column has reached the minimum width that `floor`
/// returns for it.
fn shrink(
    slots: &mut [MeasuredColumn<'_>],
    limit: usize,
    floor: impl Fn(&MeasuredColumn<'_>) -> usize,
) {
    for _ in limit..table_width(slots, usize::MAX) {
        let shrinkable = slots.iter_mut().filter(|slot| slot.width > floor(slot));
        let Some(widest) = shrinkable.max_by_key(|slot| slot.width) else { return };
        widest.width -= 1;
    }
}
