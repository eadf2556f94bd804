//! Spawns and supervises the daemon's tasks, so that no task fails unnoticed.
//!
//! | Function | Use it for | After a panic |
//! | --- | --- | --- |
//! | [`essential`] | state that the whole daemon relies on | the daemon exits, also if the task returns |
//! | [`exit_on_panic`] | work that can end, but can't be repeated | the daemon exits |
//! | [`restartable`], [`stateless`], [`periodic`] | all other long-running work | the task restarts, and `doctor` reports it |
//! | [`job`] | short work that nothing waits for | `doctor` reports it |
//!
//! A task's name is a noun phrase for messages. Like the log, the supervisor belongs to the process.
//!
//! All functions box their work, because tokio generates several kilobytes of code for each type of task.

#[cfg(debug_assertions)]
mod injection;
#[cfg(test)]
mod tests;

use std::{
    any::Any,
    collections::BTreeMap,
    future::pending,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{LazyLock, Mutex, OnceLock},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::watch,
    task::{JoinError, JoinHandle},
    time::{Instant, sleep, sleep_until},
};

use crate::{
    lock,
    timers::{Retry, next_poll},
};

/// The initial delay before a panicked task is restarted. It gives the task's cancelled subtasks time to end.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(200);
const MAX_RESTART_DELAY: Duration = Duration::from_mins(1);
/// How long a panic is reported, and how long a task must run to reset its backoff.
const RECOVERY_TIME: Duration = Duration::from_mins(10);
/// How long to wait before reporting that an essential task has returned. The task may have returned only because a
/// panic in another task closed a channel. The delay lets that panic be caught and reported first, as the real cause.
const UNWIND_TIME: Duration = Duration::from_secs(2);

/// Describes the first failure that the daemon can't survive.
static FATAL: LazyLock<watch::Sender<Option<String>>> = LazyLock::new(watch::Sender::default);
/// Describes the first essential task that has returned, even before [`UNWIND_TIME`] has passed.
static RETURNED: OnceLock<String> = OnceLock::new();
/// The time and description of each task's latest panic.
static PANICS: Mutex<BTreeMap<&'static str, (Instant, String)>> = Mutex::new(BTreeMap::new());

/// Spawns a task that must run for as long as the daemon does.
pub fn essential(name: &'static str, task: impl Future + Send + 'static) {
    exit_on_panic(name, async move {
        task.await;
        let reason = RETURNED.get_or_init(|| format!("{name} stopped unexpectedly"));
        sleep(UNWIND_TIME).await;
        exit(reason.clone());
    });
}

/// Spawns a task whose panic stops the daemon.
pub fn exit_on_panic(name: &'static str, task: impl Future + Send + 'static) -> JoinHandle<()> {
    supervise(name, task.map(drop).boxed(), |_, failure| exit(failure))
}

/// Spawns `run`, and calls it again with backoff whenever it panics. `state` survives the restarts.
pub fn restartable<S: Send + 'static, T: 'static>(
    name: &'static str,
    mut state: S,
    run: impl Fn(&mut S) -> BoxFuture<'_, T> + Send + 'static,
) -> JoinHandle<()> {
    let restarts = async move {
        let mut retry = Retry::with_backoff(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
        while retry.next().await {
            let (started, task) = (Instant::now(), run(&mut state).map(drop).boxed());
            let Err(failure) = catch_panic(name, task).await else { return };
            report(name, format!("{failure}. netnode restarts it automatically"));
            if started.elapsed() >= RECOVERY_TIME {
                retry.reset_backoff();
            }
        }
    };
    tokio::spawn(restarts.boxed())
}

/// Spawns a [`restartable`] task that gets a new clone of `handles` each time it starts.
pub fn stateless<H: Clone + Send + 'static, F: Future + Send + 'static>(
    name: &'static str,
    handles: &H,
    run: impl Fn(H) -> F + Send + 'static,
) -> JoinHandle<()> {
    restartable(name, handles.clone(), move |it| Box::pin(run(it.clone())))
}

/// Spawns a [`restartable`] task that waits for `period` before each `step`, until `step` returns `None`.
pub fn periodic<S: Send + 'static>(
    name: &'static str,
    period: Duration,
    state: S,
    step: fn(&mut S) -> BoxFuture<'_, Option<()>>,
) {
    restartable(name, state, move |state| {
        Box::pin(async move {
            sleep(period).await;
            while step(state).await.is_some() {
                sleep_until(next_poll(period)).await;
            }
        })
    });
}

/// Spawns short work in the background.
pub fn job(name: &'static str, task: impl Future + Send + 'static) -> JoinHandle<()> {
    supervise(name, task.map(drop).boxed(), report)
}

/// Starts blocking work at once, as tokio's function of the same name does.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = tokio::task::spawn_blocking(work);
    async {
        let Ok(result) = task.await?.downcast() else { unreachable!("the work returns a T") };
        Ok(*result)
    }
}

/// Runs blocking work for a task, and passes its panic on to that task.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and is about to drop the caller.
        Err(Err(_)) => pending().await,
    }
}

/// Waits until the daemon has to exit, and returns the reason.
pub async fn fatal_failure() -> String {
    let mut fatal = FATAL.subscribe();
    // The sender is static, so the wait can't fail.
    let reason = fatal.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
    reason.unwrap_or_default()
}

/// Like [`fatal_failure`], but doesn't wait for a failure or for its most likely cause.
pub fn failure_so_far() -> Option<String> {
    FATAL.borrow().as_ref().or(RETURNED.get()).cloned()
}

/// Describes the recent panics that the daemon has survived.
pub fn recent_panics() -> Vec<String> {
    let mut panics = lock(&PANICS);
    panics.retain(|_, (time, _)| time.elapsed() < RECOVERY_TIME);
    panics.values().map(|(_, message)| message.clone()).collect()
}

fn supervise(
    name: &'static str,
    task: BoxFuture<'static, ()>,
    on_panic: fn(&'static str, String),
) -> JoinHandle<()> {
    let task = catch_panic(name, task);
    tokio::spawn(task.map(move |result| result.unwrap_or_else(|failure| on_panic(name, failure))))
}

async fn catch_panic(name: &'static str, task: BoxFuture<'_, ()>) -> Result<(), String> {
    #[cfg(debug_assertions)]
    let task = injection::with_faults(name, task);
    AssertUnwindSafe(task).catch_unwind().await.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref().copied()).unwrap_or("unknown panic");
        format!("{name} failed with an internal error: {text}")
    })
}

fn exit(reason: String) {
    // Keep only the first reason, because later failures are consequences of the first.
    FATAL.send_modify(|fatal| _ = fatal.get_or_insert(reason));
}

fn report(name: &'static str, mut message: String) {
    message.push_str(". This is a bug in netnode; please report it with the daemon's log");
    tracing::error!("{message}");
    lock(&PANICS).insert(name, (Instant::now(), message));
}
