//! The record of the states of a host's containers, for the services that are placed on that host.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HostRow;

/// The states of the services of a project that are placed on a host. Only that host writes the record. It also applies
/// all timeouts, so that no reader compares the clocks of two hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProjectActivity {
    /// The name of the project.
    pub project: String,
    /// Whether Docker doesn't respond. If so, `services` has the last known states.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub lacks_docker: bool,
    /// The services, by their names in the Compose file.
    pub services: BTreeMap<String, ServiceActivity>,
}

impl HostRow for ProjectActivity {
    const TABLE: &str = "compose-activity";

    fn subject(&self) -> String {
        self.project.clone()
    }
}

/// The containers of a service on one host, without those of `docker compose run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceActivity {
    /// The containers, grouped by state.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerGroup>,
    /// Whether the service was placed or created so recently that it needn't run yet.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub is_awaited: bool,
    /// If the service has had no container since it was placed, the time of the placement by the host's clock, in
    /// microseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placed_us: Option<u64>,
    /// Whether the service's containers had finished by themselves before they were removed.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub had_finished: bool,
}

/// Containers of one service that are in the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerGroup {
    /// The state of the containers.
    pub state: RunState,
    /// The number of containers.
    pub count: usize,
    /// The exit code of the last run, if it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    /// When the last of the containers ended by the host's clock, in microseconds since the Unix epoch. The host
    /// recognises by it the runs that it has already classified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_us: Option<u64>,
}

/// The state of a container or of a placed service. A service with several containers has the greatest of their states.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// The container has ended by itself with exit code 0.
    Finished,
    /// The container runs, and passes its health check.
    Healthy,
    /// The container runs, and has no health check.
    Running,
    /// The container runs, and has not passed its health check yet.
    Starting,
    /// The container is paused.
    Paused,
    /// The container exists, but has never been started.
    Created,
    /// The container runs, but fails its health check.
    Unhealthy,
    /// A user has stopped or killed the container, or Docker has stopped it during a shutdown.
    Stopped,
    /// The container has failed, and Docker doesn't restart it.
    Exited,
    /// The container keeps exiting, and Docker keeps restarting it.
    Restarting,
    /// The service has no container.
    NoContainer,
    /// The service has a profile, and no container.
    Disabled,
    /// The service's host was shut down in an orderly way.
    HostShutDown,
    /// The service's host has failed.
    HostDown,
    /// The host doesn't report the state: its netnode or its Docker doesn't run, or it has release 0.5.0.
    #[serde(other)]
    Unknown,
}

impl RunState {
    /// Whether a container in this state has a process that isn't paused or about to exit again.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Healthy | Self::Running | Self::Starting | Self::Unhealthy)
    }
}

/// The reason why a host's [`ProjectActivity`] is missing or out of date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum HostSilence {
    /// The host was shut down in an orderly way.
    ShutDown,
    /// The host has failed.
    Down,
    /// The host has a release that doesn't report its containers.
    OldRelease,
    /// netnode is restarting or stopped, but the host's containers may run.
    #[serde(other)]
    NoDaemon,
}
