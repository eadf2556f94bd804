//! API handler for `netdbctl host confirm`, and the guard of requests that a held host must not execute.

use std::sync::Arc;

use axum::{Json, extract::State};
use netdb::Stopped;
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    machine::{ConfirmMachine, ConfirmedMachine, MachineRole},
};
use tokio::sync::oneshot;

use super::{
    Control, DaemonCommand,
    problem::{ApiError, JsonBody},
};

pub(super) async fn confirm(
    State(control): State<Arc<Control>>,
    JsonBody(ConfirmMachine { role, .. }): JsonBody<ConfirmMachine>,
) -> Result<Json<ConfirmedMachine>, ApiError> {
    let (reply, answer) = oneshot::channel();
    control.commands.send(DaemonCommand::Confirm(role, reply)).await.map_err(|_| Stopped)?;
    let Some((confirmed, stopped)) = answer.await.map_err(|_| Stopped)? else {
        let message =
            "netnode has not detected that this machine is a clone, so nothing was changed";
        let hint = "run the command on the machine whose `netdbctl status` asks for it";
        return Err(Problem::new(Code::Conflict, message).with_hint(hint).into());
    };
    stopped.map_err(|error| ApiError::from(error).with_warnings(&confirmed.warnings))?;
    if role == MachineRole::Restored && confirmed.is_changed {
        let subject = (Kind::Host, control.db.name().as_str(), None);
        control.record_event(subject, Action::Other, "restored on another machine").await;
    }
    Ok(Json(confirmed))
}

impl Control {
    /// Fails while the host is held on standby, because the request would act in the original's name.
    pub(super) fn refuse_while_held(&self) -> Result<(), ApiError> {
        self.machine.fault().map_or(Ok(()), |it| Err(Problem::new(Code::Conflict, it).into()))
    }
}
