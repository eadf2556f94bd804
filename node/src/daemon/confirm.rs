//! Executes `netdbctl host confirm` on a machine whose state comes from another machine.
//!
//! A clone must never end its standby, because the cluster would take its farewell for the original's.

use std::path::Path;

use netdb::{AuthorityError, StopError};
use netnode_api::machine::{ConfirmedMachine, MachineRole};
use tokio::sync::oneshot;

use super::cleanup;
use crate::{control::Confirmation, diagnose::Context, runtime::systemd};

/// Executes the command and responds. Returns whether the node has left, so that the daemon must exit.
pub(super) async fn execute(
    parts: &Context,
    state_dir: &Path,
    role: MachineRole,
    reply: oneshot::Sender<Confirmation>,
) -> bool {
    let mut confirmed = ConfirmedMachine::default();
    let result = match role {
        MachineRole::Restored => {
            // Without a reply, the client is told that the node has stopped.
            let Ok(was_held) = parts.machine.take_over(&parts.db).await else { return false };
            confirmed.is_changed = was_held;
            Some(Ok(()))
        }
        MachineRole::Clone if parts.machine.is_held() => {
            confirmed.is_changed = true;
            Some(discard_identity(parts, state_dir, &mut confirmed.warnings).await)
        }
        MachineRole::Clone => None,
    };
    let has_left = role == MachineRole::Clone && result.is_some();
    // The client may have gone away.
    let _ = reply.send(result.map(|result| (confirmed, result)));
    has_left
}

/// Leaves the cluster while on standby, which deletes the host's identity and notifies no other host.
async fn discard_identity(
    parts: &Context,
    state_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<(), StopError> {
    tracing::info!("this machine is a clone; deleting the copied identity and keys");
    systemd::notify_stopping();
    if let Some(docker) = &parts.docker {
        warnings.extend(netnode_docker::remove_networks(docker).await);
    }
    parts.devices.forget_all().await;
    match parts.db.forget_authority().await {
        Ok(()) | Err(AuthorityError::NotHere) => {}
        Err(error) => warnings.push(format!("failed to delete the copied authority key: {error}")),
    }
    cleanup::leave(&parts.db, &parts.endpoints, state_dir, warnings).await
}
