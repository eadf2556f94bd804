//! Reunites the state directory with the namespaces of running overlays, after a copy has replaced that directory.

use std::path::Path;

use netnode_api::doctor::Cause;
use netnode_kernel::recover_moved_namespaces;
use netnode_runtime::{fallbacks::Fallback, state_dir::StateEntry, tasks};

const RECOVER: Fallback = Fallback::note(
    Cause::Disk,
    "look for the mounts of an earlier state directory",
    "if you replace the state directory with a copy, reboot this host",
);

/// Must finish before anything opens the namespaces.
pub(super) async fn recover(state_dir: &Path) {
    let folder = state_dir.join(StateEntry::Namespaces);
    let moved =
        tasks::blocking(move || recover_moved_namespaces(&folder, StateEntry::Location.name()));
    for from in RECOVER.check(moved.await).unwrap_or_default() {
        tracing::info!(from = %from.display(), "moved the mounts of the overlays back into the state directory");
    }
}
