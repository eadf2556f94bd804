//! Notifies systemd's watchdog for as long as the essential tasks make progress.
//!
//! The watchdog asks each task for a [`Heartbeat`]. A task responds whenever it waits for input, or completes a step
//! of long work. Idle, failing and slow tasks therefore all respond, and only a stalled task does not.

use std::{
    convert::Infallible,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb::NetDb;
use netnode_runtime::lock;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::systemd;

/// The stall limit if systemd sets no watchdog timeout.
const DEFAULT_LIMIT: Duration = Duration::from_mins(1);
/// How many times within the stall limit systemd is notified while the watchdog waits for a task's response.
const TIMEOUTS_PER_LIMIT: u32 = 4;

static STATE: Mutex<State> = Mutex::new(State { tasks: Vec::new(), stall: None });

struct State {
    tasks: Vec<(&'static str, Heartbeat)>,
    stall: Option<String>,
}

/// A task's connection to the watchdog. A default `Heartbeat` is not registered, so the watchdog ignores it.
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    request: Arc<Notify>,
    /// Notified whenever the task makes progress.
    pub(crate) progress: Arc<Notify>,
}

impl Heartbeat {
    /// Starts watching a task, which must poll [`Self::respond`] from now on.
    pub(crate) fn register(name: &'static str) -> Self {
        let heartbeat = Self::default();
        lock(&STATE).tasks.push((name, heartbeat.clone()));
        heartbeat
    }

    /// Responds to the watchdog. Poll this in the `select!` in which the task waits for input.
    pub(crate) async fn respond(&self) -> Infallible {
        loop {
            self.request.notified().await;
            self.progress.notify_waiters();
        }
    }

    async fn wait_for_progress(&self) {
        let progress = self.progress.notified();
        self.request.notify_one();
        progress.await;
    }
}

/// Runs the watchdog: keeps checking that the table store (if given) and all registered tasks respond, and notifies
/// systemd while they do.
pub(crate) async fn run(db: Option<&NetDb>) -> Infallible {
    let limit = systemd::watchdog_timeout().unwrap_or(DEFAULT_LIMIT);
    loop {
        systemd::notify_watchdog();
        if let Some(db) = db {
            wait_for("the table store", db.info(), limit).await;
        }
        let tasks = lock(&STATE).tasks.clone();
        for (name, heartbeat) in tasks {
            wait_for(name, heartbeat.wait_for_progress(), limit).await;
        }
        sleep(limit / 2).await;
    }
}

/// Describes the task that is stalled, if any.
pub(crate) fn stall() -> Option<String> {
    lock(&STATE).stall.clone()
}

/// Waits for a task's response. After `limit`, reports a stall and stops notifying systemd.
async fn wait_for(name: &str, response: impl Future, limit: Duration) {
    let mut response = pin!(response);
    // Count several short timeouts instead of measuring the elapsed time, so that a freeze of the whole process doesn't
    // count as a stall.
    for _ in 0..TIMEOUTS_PER_LIMIT {
        let has_responded = timeout(limit / TIMEOUTS_PER_LIMIT, &mut response).await.is_ok();
        systemd::notify_watchdog();
        if has_responded {
            return;
        }
    }
    let limit = humantime::format_duration(limit);
    let message = format!(
        "{name} has made no progress for {limit}. Check that the disk responds, and restart netnode"
    );
    tracing::error!("{message}");
    lock(&STATE).stall = Some(message);
    response.await;
    lock(&STATE).stall = None;
    tracing::info!("{name} is making progress again");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_does_not_report_idle_or_slow_tasks_as_stalled() {
        let heartbeat = Heartbeat::register("the test task");
        let task = async {
            let _ = timeout(DEFAULT_LIMIT * 10, heartbeat.respond()).await;
            assert_eq!(stall(), None);
            // Simulate long work in steps that each take almost as long as the stall limit. It must not count as a
            // stall.
            for _ in 0..10 {
                sleep(DEFAULT_LIMIT * 9 / 10).await;
                assert_eq!(stall(), None);
                heartbeat.progress.notify_waiters();
            }
            sleep(DEFAULT_LIMIT * 2).await;
            assert!(stall().unwrap().starts_with("the test task has made no progress for 1m"));
            let _ = timeout(DEFAULT_LIMIT, heartbeat.respond()).await;
            assert_eq!(stall(), None);
        };
        tokio::select! {
            () = task => {}
            never = run(None) => match never {},
        }
    }
}
