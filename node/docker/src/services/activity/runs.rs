//! Remembers what only Docker's events say about a container: whether it was told to stop, and how long its runs were.
//! This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use nix::sys::signal::Signal;

use crate::{
    engine::{Container, Event},
    health::{Signals, stop_signal},
};

/// The number of starts and exits that are kept.
const MAX_RUNS: usize = 3;
/// A container whose runs are longer is not in a crash loop. It may be a periodic task.
pub(super) const MAX_CRASH_RUN: Duration = Duration::from_mins(2);

/// The latest events of a container. They may be recorded twice, and in any order.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs {
    starts: BTreeSet<SystemTime>,
    /// The exit codes, by time.
    exits: BTreeMap<SystemTime, Option<i64>>,
    signals: Signals,
    stopped_at: Option<SystemTime>,
    /// The time of the latest event.
    pub(super) changed_at: Option<SystemTime>,
}

impl Runs {
    /// Whether an event can change a container's state.
    pub(super) fn is_relevant(event: &Event) -> bool {
        let action = event.action.split(':').next().unwrap_or_default();
        ["create", "start", "kill", "die", "stop", "pause", "unpause", "health_status"]
            .contains(&action)
    }

    pub(super) fn record(&mut self, event: &Event) {
        let at = UNIX_EPOCH + Duration::from_nanos(event.time_ns);
        let attribute = |name| event.actor.attributes.get(name);
        self.changed_at = self.changed_at.max(Some(at));
        match &*event.action {
            "start" => self.starts.extend([at]),
            "die" => {
                self.exits.insert(at, attribute("exitCode").and_then(|it| it.parse().ok()));
            }
            "stop" => self.stopped_at = self.stopped_at.max(Some(at)),
            "kill" => {
                if let Some(signal) = attribute("signal").and_then(|it| it.parse().ok()) {
                    let last = self.signals.entry(signal).or_insert(at);
                    *last = at.max(*last);
                }
            }
            _ => {}
        }
        if self.starts.len() > MAX_RUNS {
            self.starts.pop_first();
        }
        if self.exits.len() > MAX_RUNS {
            self.exits.pop_first();
        }
    }

    /// Whether the container was told to stop after `started`. Other signals, such as that for a reload, don't count.
    pub(super) fn was_stopped(&self, container: &Container, started: SystemTime) -> bool {
        let signals = [stop_signal(&container.config.stop_signal), Signal::SIGKILL as i32];
        let sent = signals.iter().filter_map(|it| self.signals.get(it));
        sent.chain(&self.stopped_at).any(|at| *at >= started)
    }

    pub(super) fn has_exit_after(&self, started: SystemTime) -> bool {
        self.exits.keys().any(|at| *at >= started)
    }

    pub(super) fn last_exit_code(&self) -> Option<i64> {
        *self.exits.values().next_back()?
    }

    /// The longer of the last two completed runs, if both were short.
    pub(super) fn crash_run(&self) -> Option<Duration> {
        let length =
            |end: &SystemTime| end.duration_since(*self.starts.range(..=*end).next_back()?).ok();
        let mut last = self.exits.keys().rev().map(length);
        Some(last.next()??.max(last.next()??)).filter(|it| *it <= MAX_CRASH_RUN)
    }
}
