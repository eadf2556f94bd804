//! Types for a host whose state directory comes from another machine. Such a host stays out of its cluster until the
//! user says what the machine is.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request that says what this machine is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ConfirmMachine {
    /// How this machine relates to the machine that its state comes from.
    pub role: MachineRole,
}

impl ConfirmMachine {
    /// Creates a request.
    pub fn new(role: MachineRole) -> Self {
        Self { role }
    }
}

/// How a machine relates to the machine that its state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachineRole {
    /// This machine replaces the other machine, and joins the cluster in its place.
    Restored,
    /// The other machine remains the host. This machine deletes the copied identity and keys without contacting the
    /// cluster, and netnode exits.
    Clone,
}

/// The result of saying what this machine is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ConfirmedMachine {
    /// Whether anything has changed. It is false if a restored machine was already the host's machine.
    pub is_changed: bool,
    /// Descriptions of problems that need attention.
    pub warnings: Vec<String>,
}
