//! Warnings and faults of this host's containers and of the plugin's background tasks, kept for `endpoint ls` and `doctor`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::{Arc, Mutex},
    time::Duration,
};

use netnode_api::doctor::Cause;
use netnode_runtime::{
    fallbacks::{self, Fallback},
    lock,
};

/// The subject under which the runtime records the failures of the plugin's background tasks.
pub(crate) const SUBJECT: &str = "the Docker plugin";
/// How long a background task must keep failing before `doctor` reports it. Most failures end with the next retry.
const FAILURE_GRACE: Duration = Duration::from_secs(3);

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
    /// Notes about the networks that Docker no longer uses, and that remain in the cluster.
    unused_networks: Vec<Note>,
}

impl Notes {
    /// The notes about the endpoint with this key.
    pub fn of_endpoint(&self, key: &str) -> Vec<Note> {
        lock(&self.0).by_endpoint.get(key).map_or_default(|(_, notes)| notes.clone())
    }

    /// All notes, each with the name of its container.
    pub fn all(&self) -> Vec<Note> {
        let all = lock(&self.0);
        let by_endpoint = all.by_endpoint.values().flat_map(|(container, notes)| {
            notes.iter().map(move |note| note.about(&format!("container {container}")))
        });
        let failing = fallbacks::older_than(SUBJECT, FAILURE_GRACE).into_iter().map(Note::fault);
        let others = all.unattached.iter().chain(&all.unused_networks).cloned();
        by_endpoint.chain(others).chain(failing).collect()
    }

    /// Replaces the notes about an endpoint, and logs the new ones.
    pub(crate) fn set(&self, key: &str, container: &str, notes: Vec<Note>) {
        let mut all = lock(&self.0);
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
        let mut all = lock(&self.0);
        for note in notes.iter().filter(|note| !all.unattached.contains(note)) {
            tracing::warn!("{}", note.what);
        }
        all.unattached = notes;
    }

    /// Replaces the notes about unused networks.
    pub(crate) fn set_unused_networks(&self, notes: Vec<Note>) {
        lock(&self.0).unused_networks = notes;
    }

    /// Forgets all notes. A task that keeps failing is reported again.
    pub(crate) fn clear(&self) {
        *lock(&self.0) = Inner::default();
        fallbacks::forget(SUBJECT);
    }

    /// Keys of the endpoints that have notes.
    pub(crate) fn keys(&self) -> BTreeSet<String> {
        lock(&self.0).by_endpoint.keys().cloned().collect()
    }

    pub(crate) fn forget(&self, key: &str) {
        lock(&self.0).by_endpoint.remove(key);
    }
}

/// Records whether a background task's latest attempt failed, for `doctor`. `task` is a verb phrase that is
/// inserted into the message "failed to TASK".
pub(crate) fn record_attempt(task: &str, error: Option<impl Display>) {
    Fallback::retried(Cause::Container, task).check_for(SUBJECT, error.map_or(Ok(()), Err));
}
