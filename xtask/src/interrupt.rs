//! Runs work with real nodes that a user may interrupt, and leaves no process behind.

use std::process::ExitCode;

use anyhow::{Context, Result};
use tokio::signal::unix::{SignalKind, signal};

/// The exit code of a program that Ctrl-C ended.
const INTERRUPTED: u8 = 130;

/// Runs `work` until it completes or until Ctrl-C or SIGTERM arrives. On an interruption, calls `tell` and returns the
/// exit code 130.
pub fn unless_interrupted(
    work: impl Future<Output = Result<ExitCode>>,
    tell: impl FnOnce(),
) -> Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new().context("starting a runtime")?;
    runtime.block_on(async {
        // `select!` drops `work` when it is interrupted, which stops the nodes and removes their files before this
        // function returns.
        tokio::select! {
            code = work => code,
            () = interrupted() => {
                tell();
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    })
}

async fn interrupted() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        caught = tokio::signal::ctrl_c() => {
            if caught.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
