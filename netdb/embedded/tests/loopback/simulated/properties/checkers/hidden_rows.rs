//! An `Owner` row that a watcher saw removed doesn't return after its owner's restart, until it is written again.
//!
//! Slow watchers are left out, because the time of their events doesn't show when the row returned.

use std::{collections::BTreeSet, time::Duration};

use netdb::DeleteReason;

use crate::simulated::properties::history::History;

/// The time within which a watcher sees the effect of a packet.
const TRANSIT_TIME: Duration = Duration::from_millis(50);

pub(super) fn check(history: &History) -> Result<(), String> {
    for watch in history.watches.iter().filter(|watch| !watch.is_slow) {
        let mut hidden = BTreeSet::new();
        for change in &watch.changes {
            if change.reason.is_some_and(|reason| reason != DeleteReason::Deleted) {
                hidden.insert(&change.row);
            }
            let Some(value) = change.new.filter(|_| hidden.remove(&change.row)) else { continue };
            let Some(write) = history.writes.iter().find(|it| it.serial == Some(value.serial))
            else {
                continue;
            };
            // The row rightly returns if the last packets of its own run show that the run had not failed.
            if history.ends.get(&write.run).is_none_or(|end| change.time < *end + TRANSIT_TIME) {
                continue;
            }
            let mut later_runs = history.starts[write.run + 1..].iter();
            if later_runs.any(|start| start.node == write.node && start.time < change.time) {
                return Err(format!(
                    "run {} saw a row of run {} return: {change:?}",
                    watch.run, write.run
                ));
            }
        }
    }
    Ok(())
}
