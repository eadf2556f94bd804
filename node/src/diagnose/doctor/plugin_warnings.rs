//! Keeps configuration warnings from plugins in memory for `doctor`. A plugin exits after each call, and
//! runtimes hide the output of successful calls.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use netnode_api::doctor::{Cause, Finding, PluginWarnings};

use super::{fault, warning};
use crate::cluster::former;

/// Maximum number of sources whose warnings are kept. At the limit, the oldest source is evicted.
const MAX_SOURCES: usize = 16;
/// Maximum number of messages per source, and of characters per message. An ellipsis marks truncation.
const MAX_MESSAGES: usize = 8;
const MAX_CHARACTERS: usize = 400;
/// How long a plugin's warning is shown after it was last reported. It has to expire, because the configuration that
/// caused it may have been deleted.
const WARNING_TTL: Duration = Duration::from_hours(24);

/// A shared list of the latest warnings from each source, oldest first.
#[derive(Clone, Default)]
pub(crate) struct WarningStore(Arc<Mutex<VecDeque<(Instant, PluginWarnings)>>>);

impl WarningStore {
    pub(crate) fn set(
        &self,
        PluginWarnings { source, messages }: &PluginWarnings,
    ) -> PluginWarnings {
        let more = messages.len().saturating_sub(MAX_MESSAGES - 1);
        let mut messages: Vec<String> = messages.iter().take(MAX_MESSAGES).map(truncate).collect();
        if let Some(last) = messages.last_mut().filter(|_| more > 1) {
            *last = format!("… and {more} more warnings, which are shown when these are fixed");
        }
        let new = PluginWarnings { source: truncate(source), messages };
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(_, old)| old.source != new.source);
        if !new.messages.is_empty() {
            all.push_back((Instant::now(), new.clone()));
        }
        if all.len() > MAX_SOURCES {
            all.pop_front();
        }
        new
    }

    /// Returns the plugins' warnings, and the fault that netnode's Kubernetes pod has recorded.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let current = all.iter().filter(|(at, _)| at.elapsed() < WARNING_TTL);
        let texts = current.flat_map(|(_, PluginWarnings { source, messages })| {
            messages.iter().map(move |message| format!("{source}: {message}"))
        });
        let membership = former::fault().map(|what| fault(Cause::Setting, what));
        texts.map(|text| warning(Cause::Network, text)).chain(membership).collect()
    }
}

fn truncate(text: impl AsRef<str>) -> String {
    let text = text.as_ref();
    if text.chars().count() <= MAX_CHARACTERS {
        return text.to_owned();
    }
    text.chars().take(MAX_CHARACTERS - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_warnings_are_limited_in_number_and_length_and_an_empty_report_clears_them() {
        let board = WarningStore::default();
        let set = |source: usize, count| {
            let messages = vec!["é".repeat(MAX_CHARACTERS + 1); count];
            board.set(&PluginWarnings { source: source.to_string(), messages })
        };
        for source in 0..=MAX_SOURCES {
            assert_eq!(set(source, MAX_MESSAGES + 1).messages[0].chars().count(), MAX_CHARACTERS);
        }
        assert_eq!(board.findings().len(), MAX_SOURCES * MAX_MESSAGES);
        assert!(board.findings()[MAX_MESSAGES - 1].what.contains("and 2 more warnings"));
        set(1, 0);
        assert!(board.findings()[0].what.starts_with("2: "));
    }
}
