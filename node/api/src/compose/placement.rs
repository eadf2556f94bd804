//! The record of `netdbctl compose place`.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt,
    path::Path,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{HostRow, Move, OnHost, Projects};

/// The services of a project that the user has placed on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Placement {
    /// The name of the project.
    pub project: String,
    /// The names of the services in the Compose file.
    pub services: BTreeSet<String>,
    /// The services that the override file removes. Any other service can start on the host.
    pub removed: BTreeSet<String>,
    /// The services of the project that need no container, such as those with a profile.
    pub optional: BTreeSet<String>,
    /// The names that Docker has for the project's networks.
    pub networks: BTreeSet<String>,
    /// The path of the override file on the host. It is empty if the user keeps the file's text elsewhere.
    pub file: String,
    /// The paths of the Compose files from which `file` was derived, each with its modification time in microseconds.
    pub inputs: BTreeMap<String, i64>,
    /// Whether the user has turned off the pinning of addresses.
    pub has_no_pins: bool,
    /// The services of the project that another service waits for with `service_completed_successfully`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub jobs: BTreeSet<String>,
    /// Whether the user starts the project with `netdbctl compose up`, which orders the services across hosts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_ordered: bool,
    /// The version of the project's files that `netdbctl compose up` has last started on the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<Revision>,
    /// A later version that the host has received, but whose services have not all started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_revision: Option<Revision>,
    /// The unfinished `netdbctl compose move` of which the host is the source or the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
}

/// A version of a project's files. It is not derived from their content, so it reveals nothing about a secret.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct Revision {
    /// Counts the versions from 1.
    pub number: u64,
    /// A random value, which distinguishes two versions that different hosts have given the same number.
    pub id: String,
}

impl Placement {
    /// The start of the line that identifies an override file.
    pub const FILE_MARKER: &str = "# netnode-placement:";

    /// Reads the modification time of a file, in the unit of [`Self::inputs`]. Blocks the thread.
    pub fn modified_us(path: &Path) -> Option<i64> {
        let file = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
        Some(file.mtime().saturating_mul(1_000_000).saturating_add(file.mtime_nsec() / 1000))
    }
}

impl HostRow for Placement {
    const TABLE: &str = "compose-placements";

    fn subject(&self) -> String {
        self.project.clone()
    }
}

impl Projects {
    /// This host's placement of a project.
    pub fn own_placement(&self, project: &str) -> Option<&Placement> {
        let mut own = self.placements.iter().filter(|it| it.is_self).map(|it| &it.record);
        own.find(|it| it.project == project)
    }

    /// Whether the user starts a project with `netdbctl compose up`.
    pub fn is_ordered(&self, project: &str) -> bool {
        let mut all = self.placements.iter().filter(|it| it.record.project == project);
        all.any(|it| it.record.is_ordered || it.record.revision.is_some())
    }

    /// The hosts on which a service is placed.
    pub fn hosts_of(
        &self,
        project: &str,
        service: &str,
    ) -> impl Iterator<Item = &OnHost<Placement>> {
        let all = self.placements.iter();
        all.filter(move |it| it.record.project == project && it.record.services.contains(service))
    }
}
