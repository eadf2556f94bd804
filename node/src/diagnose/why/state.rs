//! Explains the state of a Docker container that can't be reached by a name. A cause that can last must never get the
//! advice to try again.

use netnode_docker::{ContainerDetails, FoundContainer};

use crate::diagnose::{Fault, Reason};

/// The time within which netnode registers a new container, even on a busy host.
const REGISTRATION_TIMEOUT_S: u64 = 10;
const LOGS_ADVICE: &str = "Run `docker logs` on that host to see why the container stopped";

/// Explains a container that is stopped, or that runs only briefly between its restarts.
pub(super) fn check_running(found: &FoundContainer) -> Option<Fault> {
    let ContainerDetails { is_new, restarts, restarts_after, start_error, .. } = &found.details;
    let fault = |what: &str, advice| Some(Reason::NotRunning.fault(what, advice));
    if found.is_running {
        let what = format!("exited, and Docker has just restarted it (restart {restarts})");
        return fault(&what, LOGS_ADVICE).filter(|_| *restarts > 0 && is_young(found));
    }
    if let Some(code) = restarts_after {
        let what = format!(
            "is not running, because it keeps exiting with code {code} and restarting (restart {restarts})"
        );
        return fault(&what, LOGS_ADVICE);
    }
    if !start_error.is_empty() {
        let what = format!("is not running, because Docker failed to start it: {start_error}");
        return fault(&what, "Correct that error, and start this container again");
    }
    if *is_new {
        let advice = "Compose leaves a container in this state if a service in its `depends_on` fails. Run \
             `docker ps --all` on that host to find such a service";
        return fault("is not running, and has never been started", advice);
    }
    fault("is not running", LOGS_ADVICE)
}

/// Explains a running container that has its endpoints, but lacks a name. If `is_backend` is set, the container should
/// be a backend of a service.
pub(super) fn explain_unregistered(found: &FoundContainer, is_backend: bool) -> Fault {
    let ContainerDetails { is_one_off, is_unhealthy, .. } = found.details;
    if is_one_off {
        return Reason::UnknownName.fault(
            "was started by `docker compose run`, so it doesn't have its service's name",
            "Use the container's name, or add `--use-aliases` to `docker compose run`",
        );
    }
    if found.is_paused {
        return Reason::NotRunning.fault("is paused", "Run `docker unpause` on that host");
    }
    if is_backend && is_unhealthy {
        return Reason::NoReadyBackend.fault(
            "is unhealthy, and becomes a backend only when its health check passes",
            "Run `docker inspect` on that host to see the output of its health check",
        );
    }
    if is_young(found) {
        return Reason::NotChecked.fault("has just started", "Run this command again");
    }
    let what = if is_backend {
        "is running, but is not a backend of the service"
    } else {
        "is running, but netnode has not registered it under that name"
    };
    let advice = "Run `netdbctl doctor` on that host to see why, and `netdbctl ps --all` to list the registered names";
    Reason::Endpoint.fault(what, advice)
}

fn is_young(found: &FoundContainer) -> bool {
    found.details.uptime_s.is_some_and(|it| it < REGISTRATION_TIMEOUT_S)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn explain(is_running: bool, details: Option<Value>) -> String {
        let mut sent = json!({
            "name": "db", "is_running": is_running, "is_paused": false, "networks": [], "ports": [],
        });
        sent.as_object_mut().unwrap().extend(details.map(|it| ("details".to_owned(), it)));
        let found = serde_json::from_value(sent).unwrap();
        check_running(&found).unwrap_or_else(|| explain_unregistered(&found, true)).what
    }

    #[test]
    fn a_container_has_just_started_only_in_the_first_seconds_after_a_normal_start() {
        for (details, text) in [
            (json!({ "uptime_s": 9 }), "has just started"),
            (json!({ "uptime_s": 10 }), "is not a backend"),
            (json!({ "uptime_s": 10, "restarts": 3 }), "is not a backend"),
            (json!({ "uptime_s": 1, "restarts": 3 }), "(restart 3)"),
            (json!({ "uptime_s": 1, "is_one_off": true }), "docker compose run"),
            (json!({ "uptime_s": 1, "is_unhealthy": true }), "is unhealthy"),
        ] {
            let said = explain(true, Some(details));
            assert!(said.contains(text), "{said}");
        }
    }

    #[test]
    fn a_container_between_two_restarts_is_explained_with_its_exit_code() {
        let said = explain(false, Some(json!({ "restarts": 7, "restarts_after": 3 })));
        assert!(said.ends_with("keeps exiting with code 3 and restarting (restart 7)"), "{said}");
    }

    #[test]
    fn a_container_on_a_host_with_an_older_release_is_explained_without_details() {
        assert_eq!(explain(true, None), "is running, but is not a backend of the service");
        assert_eq!(explain(false, None), "is not running");
    }
}
