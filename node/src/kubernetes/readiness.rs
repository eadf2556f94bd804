//! Passes the pod's state to its readiness probe, whose output `kubectl describe pod` shows.
//!
//! The probe must not query the control socket, because another pod's daemon may be serving it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use netnode_api::files::{self, Fsync};

use crate::{Failure, settings::escape_message};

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

    /// Keeps the old pod of an update ready. Otherwise, Kubernetes would delete it and continue with the next
    /// node, even if the new pod never works.
    pub(super) fn stand_by(&mut self) {
        if self.was_ready {
            self.set(Ok(()));
        }
    }

    /// Records the result of a check, and logs it if it has changed.
    pub(super) fn set(&mut self, checked: Result<(), Failure>) {
        self.was_ready |= checked.is_ok();
        let state = match checked {
            Ok(()) => READY.to_owned(),
            Err(Failure { message, hint: None, .. }) => format!("not ready: {message}"),
            Err(Failure { message, hint: Some(hint), .. }) => {
                format!("not ready: {message}; {hint}")
            }
        };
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
