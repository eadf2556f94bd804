//! The record of `netdbctl compose place`.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HostRow;

/// The services of a project that the user has placed on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Placement {
    /// The name of the project.
    pub project: String,
    /// The names of the services in the Compose file.
    pub services: BTreeSet<String>,
}

impl HostRow for Placement {
    const TABLE: &str = "compose-placements";

    fn subject(&self) -> String {
        self.project.clone()
    }
}
