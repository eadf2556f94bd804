//! Hands a service's anonymous volumes to Compose.
//!
//! Compose can't be told which anonymous volume to use, but it keeps the volumes of a container that it replaces. A
//! *carrier* is a container that has only those volumes, and can't run.

use std::collections::BTreeSet;

use netnode_api::compose::{Move, MovedContainer};
use netnode_lifecycle::docker::COMPOSE_PROJECT;

use super::{
    super::containers::{self, Container, NUMBER_LABEL, SERVICE_LABEL},
    lifecycle::service_of,
    survey::anonymous_volumes,
};
use crate::{commands::compose::docker, failure::Failure};

const HASH_LABEL: &str = "com.docker.compose.config-hash";
/// The hash of a carrier. No service has it, so Compose always replaces the carrier.
const CARRIER_HASH: &str = "netnode-carrier";

/// Creates a carrier for each missing container with anonymous volumes.
pub(in crate::commands::compose) fn create(project: &str, record: &Move) -> Result<(), Failure> {
    let found = super::containers_of(project, record)?;
    let is_missing =
        |it: &&MovedContainer| !it.anonymous_volumes.is_empty() && successor(it, &found).is_none();
    let missing: Vec<_> = record.containers.iter().filter(is_missing).collect();
    let images = containers::inspect_images(&missing.iter().map(|it| &it.image).collect())?;
    for container in missing {
        let image = images.get(&container.image).ok_or_else(|| {
            Failure::Failed(format!(
                "image {} has been removed. Pull it, or load it from the other host",
                container.image
            ))
        })?;
        let labels = [
            (COMPOSE_PROJECT, project),
            (SERVICE_LABEL, &container.service),
            (NUMBER_LABEL, &container.number),
            (HASH_LABEL, CARRIER_HASH),
            ("com.docker.compose.oneoff", "False"),
        ];
        let mut options = Vec::from(labels.map(|(name, value)| format!("--label={name}={value}")));
        let volumes = &container.anonymous_volumes;
        options.extend(volumes.iter().map(|(path, name)| format!("--volume={name}:{path}:nocopy")));
        // Otherwise Docker creates a further volume for each of the image's paths.
        let paths = image.config.volumes.keys();
        let paths = paths.filter(|it| !volumes.contains_key(it.trim_end_matches('/')));
        options.extend(paths.map(|it| format!("--tmpfs={it}")));
        let fixed = [
            "create",
            "--network=none",
            "--entrypoint=/run-docker-compose-up",
            "--name",
            &container.name,
        ];
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        docker::run(&[&fixed, &*options, &["--", &container.image]].concat())?;
    }
    Ok(())
}

pub(super) fn is_carrier(container: &Container) -> bool {
    container.config.labels.get(HASH_LABEL).is_some_and(|it| it == CARRIER_HASH)
}

/// The container that has the service and the number of a recorded container.
fn successor<'a>(recorded: &MovedContainer, found: &'a [Container]) -> Option<&'a Container> {
    let is_same = |it: &&Container| {
        (service_of(it), it.config.labels.get(NUMBER_LABEL))
            == (Some(&recorded.service), Some(&recorded.number))
    };
    found.iter().find(is_same)
}

/// Fails if an anonymous volume of these services has no container that mounts it.
pub(super) fn check_volumes(
    record: &Move,
    services: &BTreeSet<&String>,
    found: &[Container],
) -> Result<(), String> {
    for recorded in record.containers.iter().filter(|it| services.contains(&it.service)) {
        let mounted = successor(recorded, found).map_or_default(anonymous_volumes);
        if let Some((path, name)) =
            recorded.anonymous_volumes.iter().find(|it| mounted.get(it.0) != Some(it.1))
        {
            return Err(format!(
                "container {0} lacks its data, the volume {name} at {path}. Remove the container with `docker rm -f {0}`",
                recorded.name
            ));
        }
    }
    Ok(())
}
