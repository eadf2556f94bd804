//! Warnings and faults of this host's containers, kept for `endpoint ls` and `doctor`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// A warning or fault about a container setting that was ignored, shortened or rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The problem, its cause and the remedy.
    pub what: String,
    /// Whether the problem breaks functionality, as opposed to being a warning.
    pub is_fault: bool,
}

impl Note {
    pub(crate) fn fault(what: impl Into<String>) -> Self {
        Self { what: what.into(), is_fault: true }
    }

    pub(crate) fn warning(what: impl Into<String>) -> Self {
        Self { what: what.into(), is_fault: false }
    }

    /// Returns a copy with `subject` prefixed to the message.
    #[must_use]
    pub fn about(&self, subject: &str) -> Self {
        Self { what: format!("{subject}: {}", self.what), is_fault: self.is_fault }
    }
}

/// The notes about this host's containers. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Notes(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The container name and notes for each endpoint key.
    by_endpoint: BTreeMap<String, (String, Vec<Note>)>,
    /// Notes about containers without an endpoint.
    unattached: Vec<Note>,
}

impl Notes {
    /// The notes about the endpoint with this key.
    pub fn of_endpoint(&self, key: &str) -> Vec<Note> {
        self.lock().by_endpoint.get(key).map(|(_, notes)| notes.clone()).unwrap_or_default()
    }

    /// All notes, each with the name of its container.
    pub fn all(&self) -> Vec<Note> {
        let all = self.lock();
        let by_endpoint = all.by_endpoint.values().flat_map(|(container, notes)| {
            notes.iter().map(move |note| note.about(&format!("container {container}")))
        });
        by_endpoint.chain(all.unattached.iter().cloned()).collect()
    }

    /// Replaces the notes about an endpoint, and logs the new ones.
    pub(crate) fn set(&self, key: &str, container: &str, notes: Vec<Note>) {
        let mut all = self.lock();
        let (_, before) = all.by_endpoint.remove(key).unwrap_or_default();
        for note in notes.iter().filter(|note| !before.contains(note)) {
            tracing::warn!(container, "{}", note.what);
        }
        if !notes.is_empty() {
            all.by_endpoint.insert(key.to_owned(), (container.to_owned(), notes));
        }
    }

    /// Replaces the notes about containers without an endpoint, and logs the new ones.
    pub(crate) fn set_unattached(&self, notes: Vec<Note>) {
        let mut all = self.lock();
        for note in notes.iter().filter(|note| !all.unattached.contains(note)) {
            tracing::warn!("{}", note.what);
        }
        all.unattached = notes;
    }

    /// Keys of the endpoints that have notes.
    pub(crate) fn keys(&self) -> BTreeSet<String> {
        self.lock().by_endpoint.keys().cloned().collect()
    }

    pub(crate) fn forget(&self, key: &str) {
        self.lock().by_endpoint.remove(key);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
