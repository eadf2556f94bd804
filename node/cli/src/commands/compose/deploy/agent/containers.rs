//! Reads the state of a project's containers, and judges it as Compose does.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use netnode_api::compose::MountContent;
use netnode_lifecycle::docker::or_default;
use serde::{Deserialize, Serialize};

use super::super::{
    super::docker::{self, Object},
    digest,
    messages::{Goal, Outcome},
};
pub(super) use crate::commands::compose::docker::SERVICE_LABEL;
use crate::failure::Failure;

pub(super) const NUMBER_LABEL: &str = "com.docker.compose.container-number";
/// The exit code after `SIGKILL`.
const KILLED: i64 = 137;

/// The containers of each service.
pub(super) type Containers = BTreeMap<String, Vec<Container>>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    /// Its name, after a slash.
    name: String,
    /// The ID of its image.
    pub(super) image: String,
    created: String,
    pub(super) restart_count: u64,
    pub(super) state: State,
    pub(super) config: Config,
    #[serde(deserialize_with = "or_default")]
    pub(super) mounts: Vec<Mount>,
    network_settings: NetworkSettings,
    host_config: HostConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    restart_policy: RestartPolicy,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
    maximum_retry_count: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct State {
    pub(super) status: String,
    pub(super) started_at: String,
    exit_code: i64,
    health: Option<Health>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Config {
    /// The name of its image.
    pub(super) image: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
    stop_signal: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mount {
    pub(super) source: PathBuf,
    pub(super) destination: PathBuf,
    /// The name of a volume.
    pub(super) name: Option<String>,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl Mount {
    /// The volume's name or the host's path, if the container can write data there.
    pub(super) fn written(&self) -> Option<String> {
        let is_data =
            || self.name.is_some() || MountContent::of_bind(&self.source) == MountContent::Data;
        (self.is_writable && is_data())
            .then(|| self.name.clone().unwrap_or_else(|| self.source.display().to_string()))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(deserialize_with = "or_default")]
    networks: BTreeMap<String, Attachment>,
}

#[derive(Debug, Default, Deserialize)]
struct Attachment {
    #[serde(default, rename = "EndpointID")]
    endpoint: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Image {
    id: String,
    pub(super) size: u64,
    #[serde(rename = "RootFS")]
    files: RootFs,
    #[serde(deserialize_with = "or_default")]
    pub(super) config: ImageConfig,
}

/// The settings of an image that decide where and as which user a program keeps its data.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageConfig {
    #[serde(deserialize_with = "or_default")]
    env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    cmd: Vec<String>,
    user: String,
    working_dir: String,
    /// The paths at which Docker creates anonymous volumes.
    #[serde(deserialize_with = "or_default")]
    pub(super) volumes: serde_json::Map<String, serde_json::Value>,
}

impl Image {
    pub(super) fn digest(&self) -> String {
        digest(serde_json::json!([self.files.layers, self.config]).to_string())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RootFs {
    #[serde(deserialize_with = "or_default")]
    layers: Vec<String>,
}

impl Container {
    pub(super) fn is_running(&self) -> bool {
        self.state.status == "running"
    }

    pub(super) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Whether it has processes, or gets new ones without a command.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.state.status.as_str(), "running" | "paused" | "restarting")
    }

    /// Whether it has ended with `SIGKILL`, although that isn't its stop signal.
    pub(super) fn was_killed(&self) -> bool {
        self.state.exit_code == KILLED
            && !matches!(self.config.stop_signal.trim_start_matches("SIG"), "KILL" | "9")
    }

    /// Its restart policy, as `docker update --restart` takes it.
    pub(super) fn restart_policy(&self) -> String {
        match &self.host_config.restart_policy {
            RestartPolicy { name, .. } if name.is_empty() => "no".into(),
            RestartPolicy { name, maximum_retry_count: 0 } => name.clone(),
            RestartPolicy { name, maximum_retry_count } => format!("{name}:{maximum_retry_count}"),
        }
    }

    pub(super) fn has_health_check(&self) -> bool {
        self.state.health.is_some()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.state.health.as_ref().is_some_and(|it| it.status == "healthy")
    }

    /// The time of its last start, in microseconds since the Unix epoch.
    pub(super) fn started_us(&self) -> Option<i64> {
        unix_us(&self.state.started_at)
    }

    pub(super) fn created_us(&self) -> Option<i64> {
        unix_us(&self.created)
    }

    /// The directory in which Compose has created it.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.config.labels.get("com.docker.compose.project.working_dir").map(Path::new)
    }

    /// Docker's IDs of its endpoints.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &str> {
        let all = self.network_settings.networks.values().map(|it| it.endpoint.as_str());
        all.filter(|it| !it.is_empty())
    }

    /// Whether the container has reached a goal or has missed it, or `None` while that is open.
    pub(super) fn outcome(&self, goal: Goal) -> Option<Outcome> {
        let State { status, exit_code, health, .. } = &self.state;
        let health = health.as_ref().map(|it| it.status.as_str());
        let why = match (goal, status.as_str(), health) {
            (Goal::Started, ..) | (Goal::Healthy, "running", Some("healthy")) => None,
            (Goal::Completed, "exited", _) if *exit_code == 0 => None,
            (Goal::Completed, "running" | "restarting", _)
            | (Goal::Healthy, "running", Some("starting")) => return None,
            (_, "exited" | "restarting", _) => Some(format!("it exited with code {exit_code}")),
            (_, "running", None) => {
                Some("another service waits until it is healthy, but it has no health check".into())
            }
            (_, "running", Some(state)) | (_, state, _) => Some(format!("it is {state}")),
        };
        Some(why.map_or(Outcome::Reached, Outcome::Failed))
    }
}

fn unix_us(time: &str) -> Option<i64> {
    let since = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    since.as_micros().try_into().ok()
}

/// Whether all containers of a service have reached a goal or one has missed it, or `None` while that is open.
pub(super) fn outcome(containers: &[Container], goal: Goal) -> Option<Outcome> {
    let outcomes: Vec<_> = containers.iter().map(|it| it.outcome(goal)).collect();
    let failed = outcomes.iter().flatten().find(|it| **it != Outcome::Reached).cloned();
    failed.or_else(|| outcomes.iter().all(Option::is_some).then_some(Outcome::Reached))
}

/// The containers of a project, without those of `docker compose run`.
pub(super) fn of_project(project: &str) -> Result<Containers, Failure> {
    inspect(docker::container_ids(project)?.iter())
}

/// Omits the containers that have been removed meanwhile.
pub(super) fn inspect<'a>(ids: impl Iterator<Item = &'a String>) -> Result<Containers, Failure> {
    let mut all = Containers::new();
    for container in docker::inspect::<Container>(Object::Container, ids)?.into_values() {
        if let Some(service) = container.config.labels.get(SERVICE_LABEL) {
            all.entry(service.clone()).or_default().push(container);
        }
    }
    Ok(all)
}

/// The IDs of the images with these names, as far as they exist.
pub(super) fn images(names: &BTreeSet<&String>) -> Result<BTreeMap<String, String>, Failure> {
    Ok(inspect_images(names)?.into_iter().map(|(name, it)| (name, it.id)).collect())
}

/// The images with these names, as far as they exist.
pub(super) fn inspect_images(
    names: &BTreeSet<&String>,
) -> Result<BTreeMap<String, Image>, Failure> {
    docker::inspect(Object::Image, names.iter().copied())
}
