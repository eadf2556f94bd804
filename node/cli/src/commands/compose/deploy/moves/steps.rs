//! The steps that an agent runs for a move, and their results.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
};

use netnode_api::compose::{DataStore, Move};
use serde::{Deserialize, Serialize};

use super::super::messages::Unplaced;

/// A step that names no services or data takes them from the host's record of the move. Every step can be repeated.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Selects the project, and returns the host's placement.
    Open {
        project: String,
        unplaced: Unplaced,
    },
    /// Completes the record on the source, and returns a [`Survey`].
    Survey(Box<Move>),
    /// Checks the target, and returns its [`Readiness`].
    Examine(Box<Survey>),
    /// Creates or removes a file of this name in each of these directories.
    Mark {
        name: String,
        directories: Vec<PathBuf>,
        is_wanted: bool,
    },
    /// Returns the [`Layout`] of these services. It has only the shared directories that contain the marker.
    Layout {
        services: BTreeSet<String>,
        marker: String,
    },
    /// Returns an [`Audit`].
    Audit,
    /// Saves or removes the host's record.
    Record(Option<Box<Move>>),
    /// Runs `netdbctl compose` with these words.
    Run(Vec<String>),
    Pull(String),
    /// Stops the containers so that a reboot doesn't start them. Returns the services that had to be killed.
    Stop,
    Send(Cargo),
    /// Unpacks data beside its destination, or loads an image.
    Receive(Cargo),
    /// Returns the [`Digests`] of the source's data, or of the received copy once that is on the disk.
    Digest,
    /// Removes the source's containers and pins, unless a container has run since `Stop`.
    Seal,
    /// Gives the received data its final names.
    Install,
    /// Makes sure that Compose will give the services their anonymous volumes.
    Carry,
    /// Gives the source's containers their restart policies back.
    Restore,
    /// Starts the services that were running, and returns a [`Launch`].
    Start,
    /// Returns why a started container without a health check hasn't kept running, if so.
    Watch,
    /// Returns whether these netnode services have come to lead to the host with this ID.
    AwaitNames {
        host_id: String,
        services: BTreeSet<String>,
    },
    /// Renames the source's data, and returns the [`Remains`].
    Retire,
    /// Removes an unverified copy from the target, and renames a verified copy. Returns the [`Remains`].
    Discard,
}

/// The content of an archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Cargo {
    Image { name: String, bytes: u64 },
    Data(Measured),
}

/// The source as a move finds it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Survey {
    pub(crate) record: Move,
    pub(crate) data: Vec<Measured>,
    pub(crate) layout: Layout,
    pub(crate) engine: Engine,
    /// The images that have written the data, by name.
    pub(crate) images: BTreeMap<String, Image>,
    /// The files that each container has changed outside its mounts.
    pub(crate) own_files: BTreeMap<String, Vec<String>>,
    pub(crate) obstacles: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) store: DataStore,
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
    /// The labels of a volume, by which Compose recognises it.
    pub(crate) labels: BTreeMap<String, String>,
    /// Whether only a directory above a path keeps other users from reading it.
    pub(crate) is_sheltered: bool,
}

/// What a host's Compose files give the services. Another directory, home or environment file can change that.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The name of each service's image.
    pub(crate) images: BTreeMap<String, String>,
    /// The data to copy, by service and path in the container.
    pub(crate) copied: Mounts<DataStore>,
    /// The read-only paths that have content on the host.
    pub(crate) provided: Mounts<String>,
    /// The directories to which the services write, and which a label declares to be the same on all hosts.
    pub(crate) shared: Mounts<PathBuf>,
    /// The paths in the containers of all other mounts.
    pub(crate) uncopied: BTreeSet<String>,
    /// The addresses on the host at which each service publishes a port, each with whether it is for UDP.
    pub(crate) ports: BTreeMap<String, Vec<(SocketAddr, bool)>>,
    pub(crate) obstacles: Vec<String>,
}

pub(crate) type Mounts<T> = BTreeMap<String, BTreeMap<String, T>>;

/// The properties of Docker that data depends on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Engine {
    pub(crate) architecture: String,
    /// The user and group ID that root in a container has on the host, as `UID.GID`.
    pub(crate) root: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Image {
    /// A digest of its files and settings. Unlike its ID, it is the same in each of Docker's image stores.
    pub(crate) digest: String,
    pub(crate) bytes: u64,
    /// Whether its name still means this image on the source.
    pub(crate) has_name: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Readiness {
    pub(crate) engine: Engine,
    /// The images of the source's layout that the target has, by name.
    pub(crate) images: BTreeMap<String, Image>,
    pub(crate) obstacles: Vec<String>,
}

/// The changes on a host that would make the services start on other data than the record's.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Audit {
    pub(crate) missing: Vec<String>,
    /// The services whose mounts have been changed in the Compose files.
    pub(crate) edited: Vec<String>,
}

/// For each of the record's stores in order, the digest of each aspect of its files.
pub(crate) type Digests = Vec<BTreeMap<String, String>>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Launch {
    /// Why Compose has not started the containers.
    pub(crate) failure: Option<String>,
    /// Why a container that has started doesn't work.
    pub(crate) illness: Option<String>,
    /// The netnode services of which the containers have become backends.
    pub(crate) services: BTreeSet<String>,
}

/// Old data under its new names.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Remains {
    pub(crate) volumes: Vec<String>,
    pub(crate) paths: Vec<String>,
    pub(crate) images: Vec<String>,
}
