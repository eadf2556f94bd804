//! Injects faults into the tasks of a debug build, for tests of the real process.
//!
//! `$NETDB_TEST_FAULTS` names a directory. The file `NAME.panic` there makes that task panic once, and the task
//! is suspended for as long as the file `NAME.stall` exists.

use std::{env, fs, path::PathBuf, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn with_faults(name: &str, mut task: BoxFuture<'_, ()>) {
    let Some(dir) = env::var_os("NETDB_TEST_FAULTS").map(PathBuf::from) else { return task.await };
    while timeout(POLL_INTERVAL, &mut task).await.is_err() {
        assert!(fs::remove_file(dir.join(format!("{name}.panic"))).is_err(), "injected panic");
        while dir.join(format!("{name}.stall")).exists() {
            sleep(POLL_INTERVAL).await;
        }
    }
}
