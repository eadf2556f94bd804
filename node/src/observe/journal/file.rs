//! Stores the event journal as JSON Lines. Events are appended, and the file is rewritten when most lines are
//! obsolete.
//!
//! A damaged file must not prevent netnode from starting, so unparsable lines, such as after a power cut, are
//! skipped.

use std::{
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
};

use netnode_api::files::{self, Fsync};

use super::{Journal, JournalEntry, MAX_EVENTS};
use crate::runtime::state_dir::StateEntry;

/// The file is rewritten when it would exceed this number of lines.
const MAX_LINES: usize = 4 * MAX_EVENTS;
/// The maximum number of bytes to load.
const MAX_BYTES: u64 = 64 << 20;

/// Tracks how much of the journal has been saved.
#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    /// The sequence number of the last saved event.
    saved: u64,
    /// The number of lines in the file; `None` if the next save must rewrite it.
    lines: Option<usize>,
}

impl JournalFile {
    /// Reads the events of this node into a journal.
    pub(super) fn load(state_dir: &Path, node: &str, journal: &Journal) -> Self {
        let path = state_dir.join(StateEntry::Events);
        let lines = File::open(&path).map(|file| BufReader::new(file.take(MAX_BYTES)).split(b'\n'));
        let events = lines.into_iter().flatten().map_while(Result::ok);
        let events = events.filter_map(|line| serde_json::from_slice::<JournalEntry>(&line).ok());
        let saved = events
            .filter(|noted| noted.event.host.id == node)
            .map(|noted| journal.restore(noted))
            .last();
        // Make the first save rewrite the file (`lines: None`), because appending after a truncated last line would
        // corrupt the new event.
        Self { path, saved: saved.unwrap_or_default(), lines: None }
    }

    /// Writes the unsaved events. They then survive a process crash, but a power cut can lose the last few
    /// seconds.
    pub(super) fn save(&mut self, journal: &Journal) -> io::Result<()> {
        let unsaved = journal.since(self.saved, 0, MAX_EVENTS);
        if unsaved.is_empty() {
            return Ok(());
        }
        let lines = self
            .lines
            .take()
            .map(|lines| lines + unsaved.len())
            .filter(|lines| *lines <= MAX_LINES);
        let events = if lines.is_some() { unsaved } else { journal.since(0, 0, MAX_EVENTS) };
        let mut text = Vec::new();
        for noted in &events {
            serde_json::to_writer(&mut text, noted)?;
            text.push(b'\n');
        }
        if lines.is_some() {
            OpenOptions::new().append(true).open(&self.path)?.write_all(&text)?;
        } else {
            files::replace(&self.path, &text, Fsync::File)?;
        }
        self.saved = events.last().map_or(self.saved, |last| last.number);
        self.lines = lines.or(Some(events.len()));
        Ok(())
    }
}
