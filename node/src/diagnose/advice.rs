//! Wording that all diagnoses share for remedies that can interrupt containers or lose data.

/// Without a service and `--no-deps`, Compose would also start the services that belong on other hosts.
pub(super) const RECREATE_SERVICE: &str = "docker compose up -d --force-recreate --no-deps SERVICE";
/// A restart replaces the container's network namespace, and leaves its other users in the old one.
pub(super) const RESTART_CONTAINER: &str =
    "Restart the container, and then any containers that join it with `network_mode`";
pub(super) const DOCKER_RESTART_WARNING: &str =
    "A restart of Docker can stop all containers, and those without a restart policy stay stopped";
