//! The journal on disk: a line of JSON for each event. Lines are appended, and the file is written anew when most of them
//! are outdated.
//!
//! Must never keep netnode from starting: a line that can't be read, as after a power loss, is passed over.

use std::{
    fs::{File, OpenOptions},
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
};

use netnode_api::files::{self, Fsync};

use super::{Journal, MAX_EVENTS, Noted};

/// Its name in the state directory.
pub(crate) const FILE: &str = "events.jsonl";
/// The most lines in it.
const MAX_LINES: usize = 4 * MAX_EVENTS;
/// The most bytes that are read of it.
const MAX_BYTES: u64 = 64 << 20;

/// The file, and how much of the journal it has.
#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    /// The number of the last event in it.
    saved: u64,
    /// Its lines; `None` if it has to be written anew.
    lines: Option<usize>,
}

impl JournalFile {
    /// Reads the events of this node into a journal.
    pub(super) fn load(state_dir: &Path, node: &str, journal: &Journal) -> Self {
        let path = state_dir.join(FILE);
        let lines = File::open(&path).map(|file| BufReader::new(file.take(MAX_BYTES)).split(b'\n'));
        let events = lines.into_iter().flatten().map_while(Result::ok);
        let events = events.filter_map(|line| serde_json::from_slice::<Noted>(&line).ok());
        let saved = events
            .filter(|noted| noted.event.host.id == node)
            .map(|noted| journal.restore(noted))
            .last();
        // Its last line may be cut off.
        Self { path, saved: saved.unwrap_or_default(), lines: None }
    }

    /// Adds the events that it lacks. They survive a kill from then on; a power loss takes those of the last seconds.
    pub(super) fn save(&mut self, journal: &Journal) -> io::Result<()> {
        let news = journal.since(self.saved, 0, MAX_EVENTS);
        if news.is_empty() {
            return Ok(());
        }
        let lines =
            self.lines.take().map(|lines| lines + news.len()).filter(|lines| *lines <= MAX_LINES);
        let events = if lines.is_some() { news } else { journal.since(0, 0, MAX_EVENTS) };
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
