//! Limits the effect of a panic in one request or one container's work. Any other panic ends [`crate::run`].

use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt;
use tokio::task::JoinError;

/// Converts a panic of `work` into an error message, and logs it. The panic hook prints the details.
pub(crate) async fn catch<T>(subject: &str, work: impl Future<Output = T>) -> Result<T, String> {
    AssertUnwindSafe(work).catch_unwind().await.map_err(|_| {
        tracing::error!(subject, "a task of the Docker plugin panicked");
        "internal error; see netnode's log".to_owned()
    })
}

/// Returns a task's result, or continues its panic in the caller. Returns `None` if the task was cancelled.
pub(crate) fn propagate<T>(joined: Result<T, JoinError>) -> Option<T> {
    joined.map_err(|error| error.try_into_panic().map(resume_unwind)).ok()
}
