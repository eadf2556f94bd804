//! Keeps a service with data on one host, and a value of the label `netnode.service` in one project.
//!
//! Each host records its [`Instance`] of the service with a rank, and the lowest rank *holds* the service. Another host's
//! container is refused. If it runs anyway, as after a partition, it is a *copy*: it registers no shared name and is no
//! backend. [`Projects`] interprets the rows, and this module decides what to write. A host writes only its own rows,
//! because its view of the others may be days old.
//!
//! | module | contents |
//! | --- | --- |
//! | `commands` | `promote` and `allow-copies`, and the check before `undo` and `leave` |
//! | `containers` | the rows for this host's containers |
//! | `starts` | whether a container may start |
//!
//! [`Projects`]: netnode_api::compose::Projects

mod commands;
mod containers;
mod starts;
#[cfg(test)]
mod tests;

use netnode_api::compose::{Decision, Instance, Participation};

pub use self::{
    commands::{Command, Refusal, Target, command, needed_elsewhere},
    containers::{Activity, DataContainer, Host, RECREATION_TIMEOUT_US, record},
    starts::{admit, placed_elsewhere},
};
use crate::ids::HostId;

/// A change to one of a host's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Store the record that the host takes part in a project.
    Participation(HostId, Participation),
    /// Store the record that the host has run a service.
    Instance(HostId, Instance),
    /// Delete that record.
    EraseInstance(HostId, Instance),
    /// Store the record of a command.
    Decision(HostId, Decision),
    /// Delete that record, if it exists.
    EraseDecision(HostId, Decision),
}
