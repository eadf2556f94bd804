//! Passes the pod's state to its readiness probe, whose output `kubectl describe pod` shows.
//!
//! The readiness probe must not query the control socket, because another pod's daemon may be serving it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use netnode_api::{
    client::{Client, ClientError},
    files::{self, Fsync},
};

use super::explain;
use crate::{
    Failure,
    settings::{Resolved, escape_message},
};

/// This file is in the container's own file system, so it is absent after a restart.
const FILE: &str = "tmp/netnode-readiness";
const READY: &str = "ready";

/// The readiness probe. Fails with the reason why the pod is not ready.
pub(crate) fn check(root: &Path) -> Result<(), Failure> {
    match fs::read_to_string(root.join(FILE)) {
        Ok(state) if state == READY => Ok(()),
        Ok(state) => Err(Failure::new(state)),
        Err(_) => Err(Failure::new("not ready: netnode is starting")),
    }
}

/// The liveness probe. It succeeds if no daemon is running, because the pod is then still waiting to join the cluster,
/// and restarting it would not help.
pub(crate) async fn check_daemon(resolved: &Resolved) -> Result<(), Failure> {
    match Client::new(&resolved.settings.socket).status().await {
        Ok(_) | Err(ClientError::Unreachable { .. } | ClientError::Refused(_)) => Ok(()),
        Err(error) => Err(Failure::new(error)),
    }
}

pub(super) struct Readiness {
    path: PathBuf,
    written: String,
    was_ready: bool,
}

impl Readiness {
    pub(super) fn new(root: &Path) -> Self {
        Self { path: root.join(FILE), written: String::new(), was_ready: false }
    }

    /// Whether this pod has ever been ready.
    pub(super) fn was_ready(&self) -> bool {
        self.was_ready
    }

    /// Reports the old pod as ready while a new pod runs the daemon during a rolling update. If the old pod became
    /// unready, Kubernetes would delete it and continue with the next node, even if the new pod never works.
    pub(super) fn stand_by(&mut self) {
        if self.was_ready {
            self.set(Ok(()));
        }
    }

    /// Records the result of a check, and logs it if it has changed.
    pub(super) fn set(&mut self, checked: Result<(), Failure>) {
        self.was_ready |= checked.is_ok();
        let state = checked.map_or_else(
            |failure| format!("not ready: {}", explain(&failure)),
            |()| READY.to_owned(),
        );
        if state == self.written {
            return;
        }
        tracing::info!("{}", escape_message(&state));
        match files::replace(&self.path, state.as_bytes(), Fsync::Never) {
            Ok(()) => self.written = state,
            Err(error) => tracing::warn!("failed to write {}: {error}", self.path.display()),
        }
    }
}
