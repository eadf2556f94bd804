//! Decides which host has the names of a service with writable volumes, in a project of `netdbctl compose`.
//!
//! Each host records its [`Instance`] of the service with a rank, and the lowest rank has the names. A container on
//! another host is a *copy*: it runs, but registers no shared name and is no backend. [`Projects`] interprets the rows,
//! and this module decides what to write. A host writes only its own rows, because its view of the others may be days
//! old.
//!
//! | module | contents |
//! | --- | --- |
//! | `commands` | `promote` and `allow-copies` |
//! | `containers` | the rows for this host's containers |
//!
//! [`Projects`]: netnode_api::compose::Projects

mod commands;
mod containers;

use netnode_api::compose::{Instance, Participation};

pub use self::{
    commands::{Command, Refusal, command},
    containers::{DataContainer, record},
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
}
