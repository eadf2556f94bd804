//! The record of `netdbctl compose move`, and how far an unfinished move has come.
//!
//! The source and the target each keep the record in their own [`Placement`]. The target writes it first and removes it
//! last. The move is committed once the target's placement has the services, so one write decides which host may run them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{OnHost, Placement, Projects, shell_word};

/// A move of services with their data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Move {
    /// The time of the command, such as `20270108-213000`. It becomes part of the old data's names.
    pub id: String,
    /// The services that move together.
    pub services: BTreeSet<String>,
    /// The host that the services leave.
    pub source: MoveHost,
    /// The host that gets the services.
    pub target: MoveHost,
    /// The progress of the host that has this record.
    pub phase: MovePhase,
    /// The services that were running, and start again at the end.
    pub running: BTreeSet<String>,
    /// The services whose names belong to one host.
    pub held: BTreeSet<String>,
    /// The source's containers.
    pub containers: Vec<MovedContainer>,
    /// The data that is copied.
    pub stores: BTreeSet<DataStore>,
    /// The volumes and paths that the Compose files give each service, by their paths in the container.
    pub mounts: BTreeMap<String, BTreeMap<String, DataStore>>,
}

/// The source or the target of a [`Move`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveHost {
    /// The host ID, in hexadecimal.
    pub id: String,
    /// The name of the host.
    pub name: String,
}

/// The progress of one host in a [`Move`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The target has no complete copy.
    #[default]
    Copying,
    /// The copy equals the source's data. From here on, only the target knows whether the move is committed.
    Verified,
    /// The target's override file has the services.
    Placed,
}

/// A container of a service that moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MovedContainer {
    /// The name of the container.
    pub name: String,
    /// The name of the service in the Compose file.
    pub service: String,
    /// The container's number within its service.
    pub number: String,
    /// The name of its image.
    pub image: String,
    /// Its restart policy before the move, as `docker update --restart` takes it.
    pub restart: String,
    /// The names of its anonymous volumes, by their paths in the container.
    pub anonymous_volumes: BTreeMap<String, String>,
}

/// A place where a service keeps data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DataStore {
    /// A Docker volume with this name.
    Volume(String),
    /// A file or directory. The path is relative if it is in the project's directory.
    Path(PathBuf),
}

impl fmt::Display for DataStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Path(path) => write!(f, "{}", PathBuf::from(".").join(path).display()),
        }
    }
}

impl Move {
    /// Whether both records move the same services between the same hosts.
    pub fn is_same(&self, other: &Self) -> bool {
        (&self.services, &self.source.id, &self.target.id)
            == (&other.services, &other.source.id, &other.target.id)
    }

    /// The command that moves these services to a host.
    pub fn command(&self, host: &str) -> String {
        let service = self.services.first().map_or("", String::as_str);
        format!("netdbctl compose move {} {}", shell_word(service), shell_word(host))
    }

    /// Judges the placements of the source and the target. Returns `None` if neither has a record of this move.
    pub fn stage(
        &self,
        source: Option<&Placement>,
        target: Option<&Placement>,
    ) -> Option<MoveStage> {
        let phase = |it: &Placement| Some(it.moving.as_ref().filter(|it| it.is_same(self))?.phase);
        let is_placed = target.is_some_and(|it| !it.services.is_disjoint(&self.services));
        Some(match (source.and_then(phase), target.and_then(phase)) {
            (_, Some(MovePhase::Placed)) => MoveStage::Cleanup,
            (_, Some(MovePhase::Verified)) if is_placed => MoveStage::Committed,
            (Some(_), _) => MoveStage::Open,
            (None, Some(_)) => MoveStage::Cancelled,
            (None, None) => return None,
        })
    }
}

/// How far a [`Move`] has come on both hosts together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveStage {
    /// The source has the valid data, and the move can be resumed or cancelled.
    Open,
    /// The target has the valid data, but may not be ready to start the services.
    Committed,
    /// The services belong to the target. Their first start, or the renaming of the old data, is left.
    Cleanup,
    /// The source has given the move up, and the target may still have a part of the copy.
    Cancelled,
}

/// A move of which a host still has a record.
#[derive(Clone, Copy, Debug)]
pub struct UnfinishedMove<'a> {
    /// The placement with the record. It is the source's, if that has one.
    pub placement: &'a OnHost<Placement>,
    /// The record.
    pub record: &'a Move,
    /// How far the move has come.
    pub stage: MoveStage,
    /// The host on which the services are placed, or else the source.
    home: &'a str,
}

impl UnfinishedMove<'_> {
    /// Whether no host may start the services.
    pub fn is_blocking(&self) -> bool {
        matches!(self.stage, MoveStage::Open | MoveStage::Committed)
    }

    /// The state of the move, as a clause.
    pub fn what(&self) -> String {
        let Move { services, source, target, .. } = self.record;
        format!(
            "the move of {} of project {} from host {} to host {} is unfinished",
            Vec::from_iter(services.iter().map(String::as_str)).join(", "),
            self.placement.record.project,
            source.name,
            target.name
        )
    }

    /// The next step, as a sentence without a full stop.
    pub fn advice(&self) -> String {
        let Move { source, target, .. } = self.record;
        let (resume, cancel) =
            (self.record.command(&target.name), self.record.command(&source.name));
        let run = "Unless that command is still running, go to the project's directory, and run";
        match self.stage {
            MoveStage::Open => format!("{run} `{resume}` to resume it, or `{cancel}` to cancel it"),
            MoveStage::Committed | MoveStage::Cleanup => format!("{run} `{resume}`"),
            MoveStage::Cancelled => format!(
                "{run} `{}` to remove the rest of the copy from host {}",
                self.record.command(self.home),
                target.name
            ),
        }
    }
}

impl Projects {
    /// The unfinished moves of all projects. The records of removed and replaced hosts don't count.
    pub fn unfinished_moves(&self) -> impl Iterator<Item = UnfinishedMove<'_>> {
        let present = || self.placements.iter().filter(|it| !it.is_lost);
        present().filter_map(move |placement| {
            let (record, project) = (placement.record.moving.as_ref()?, &placement.record.project);
            let of_project = || present().filter(|it| it.record.project == *project);
            let [source, target] = [&record.source, &record.target]
                .map(|host| of_project().find(|it| it.host_id == host.id).map(|it| &it.record));
            let on_source =
                source.and_then(|it| it.moving.as_ref()).filter(|it| it.is_same(record));
            if on_source.is_some() && placement.host_id != record.source.id {
                return None;
            }
            let home = of_project().find(|it| !it.record.services.is_disjoint(&record.services));
            let home = home.map_or(&record.source.name, |it| &it.host);
            Some(UnfinishedMove { placement, record, stage: record.stage(source, target)?, home })
        })
    }
}
