//! The messages between a command and its agents. Each is one line of JSON, so no name or path passes through a shell.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use netnode_api::compose::Revision;
use serde::{Deserialize, Serialize};

use super::{
    moves::steps::Step,
    versions::{Found, Stamp, Versions},
};

/// The version of these messages. Both ends must have the same.
pub(super) const PROTOCOL: u32 = 2;

/// The argument with which an agent refuses to work without root's privileges.
pub(super) const AS_ROOT: &str = "root";

/// The agent's first message. Its fields never change, so that any release can report a mismatch.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) netdbctl_protocol: u32,
    pub(super) host_id: String,
    pub(super) host: String,
}

/// An agent handles one request at a time, and ends each with a [`Reply`] other than `Line`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Locks the host's copy of the project, and describes it. The requests up to `Finish` refer to that copy.
    Inspect(Inspection),
    Write(Update),
    /// Runs `netdbctl compose` with these words. If that leaves no placement, the files that `Write` has created are
    /// removed.
    Place {
        project: String,
        words: Vec<String>,
    },
    /// Updates the networks and the override file, and compares the containers with the files.
    Prepare(Preparation),
    /// Creates or updates the containers of services. Each has the least [age](Report::age_us) of its dependencies with
    /// `restart: true`, and is restarted if it has run for longer.
    Start(BTreeMap<String, Option<i64>>),
    /// Waits briefly for started services to reach their goals.
    Await(BTreeSet<String>),
    /// Saves the records. The value tells whether all of the host's services have started.
    Finish(bool),
    /// Runs `docker` with these words until it ends, or the connection closes.
    Logs(Vec<String>),
    /// Runs a step of `netdbctl compose move`, and replies with an `Answer`.
    Move(Step),
    /// Precedes this many bytes of an archive.
    Chunk(usize),
    /// Tells both sides of a copy that the archive has ended.
    End,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// Progress, or a line of a log.
    Line(String),
    Done,
    Failed(String),
    Inventory(Inventory),
    /// The output of `netdbctl compose place`.
    Placed(String),
    /// The services for which `Start` or `Await` has a result.
    Outcomes(BTreeMap<String, Report>),
    /// The result of a [`Step`].
    Answer(serde_json::Value),
    /// Precedes this many bytes of an archive. A chunk without bytes ends the archive.
    Chunk(usize),
}

/// The word `compose`, the options and the variables with which Compose reads all services, in any copy of the project.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Unplaced {
    pub(super) words: Vec<String>,
    pub(super) variables: Vec<(String, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Inspection {
    pub(super) directory: PathBuf,
    /// The project's directory on the sender, which may be a symbolic link to `directory` on this host too.
    pub(super) sender_directory: PathBuf,
    /// The word `compose` and the options that select the project in `directory`.
    pub(super) compose: Vec<String>,
    /// The paths to describe, each with whether a symbolic link at that path is followed.
    pub(super) paths: BTreeMap<PathBuf, bool>,
    /// The paths of which only the existence matters.
    pub(super) probes: BTreeSet<PathBuf>,
    pub(super) images: BTreeSet<String>,
    pub(super) asks_for_profiles: bool,
}

/// A host's copy of a project.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// `None` if the host has no copy.
    pub(super) directory: Option<Directory>,
    /// The requested paths that exist, and all paths with a record.
    pub(super) files: BTreeMap<PathBuf, Found>,
    /// The probes that exist.
    pub(super) probes: BTreeSet<PathBuf>,
    /// The requested images that exist.
    pub(super) images: BTreeSet<String>,
    /// The value of `COMPOSE_PROFILES`, if it was requested and the copy has an environment file.
    pub(super) profiles: Option<BTreeSet<String>>,
    pub(super) revision: Option<Revision>,
    /// The last [shape](Preparation::shape) that the host has accepted.
    pub(super) shape: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Directory {
    pub(super) user: u32,
    pub(super) mode: u32,
    /// Whether all users can enter it and its parents.
    pub(super) is_public: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Update {
    /// The permissions of the project's directory, if it has to be created.
    pub(super) mode: u32,
    pub(super) revision: Revision,
    pub(super) changes: BTreeMap<PathBuf, PathUpdate>,
    /// The name and text of an override file that removes all services. A host without a placement gets it before the
    /// Compose files, so that nothing can start there if the command ends before `place`.
    pub(super) empty_placement: Option<(PathBuf, String)>,
    /// The mounted paths whose changes wait until one of these services starts, because its dependencies may fail. No
    /// path is inside another.
    pub(super) held: BTreeMap<PathBuf, BTreeSet<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PathUpdate {
    pub(super) versions: Versions,
    pub(super) is_read_by_compose: bool,
    pub(super) action: Action,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Action {
    /// Only the record changes.
    Keep,
    Put {
        stamp: Stamp,
        /// Whether the file gets the owner of the project's directory, instead of the owner in `stamp`.
        follows_directory: bool,
        /// The file's bytes or the link's target, in Base64.
        content: String,
    },
    SetAside,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Preparation {
    pub(super) project: String,
    /// A digest of everything that the networks and the override file depend on.
    pub(super) shape: String,
    pub(super) services: BTreeMap<String, Task>,
    /// The options for `docker compose up`. With any of them, Compose decides about every service.
    pub(super) options: Vec<String>,
}

/// A service that the host is to run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) goal: Goal,
    /// Whether a service on another host depends on it.
    pub(super) has_remote_client: bool,
    /// The files and directories of the definition that it mounts.
    pub(super) mounted: BTreeSet<PathBuf>,
}

/// The strictest condition for which another service waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Goal {
    #[default]
    Started,
    Healthy,
    Completed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Unchanged,
    Started,
    Recreated,
    Restarted,
    /// The service has reached its goal.
    Reached,
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) outcome: Outcome,
    /// How long before the request the service was replaced or got new files. Unlike a date, that means the same on
    /// every host.
    pub(super) age_us: Option<i64>,
}

/// The argument of an agent that only runs `docker` on the user's terminal.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Execution {
    pub(super) host_id: String,
    pub(super) words: Vec<String>,
}
