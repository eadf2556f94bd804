//! Restartable tasks that keep no state between restarts.

use tokio::task::JoinHandle;

use super::tasks;

/// Spawns a [`tasks::restartable`] task that gets a new clone of `handles` each time it starts.
pub(crate) fn spawn<H: Clone + Send + 'static, F: Future + Send + 'static>(
    name: &'static str,
    handles: &H,
    run: impl Fn(H) -> F + Send + 'static,
) -> JoinHandle<()> {
    tasks::restartable(name, handles.clone(), move |it| Box::pin(run(it.clone())))
}
