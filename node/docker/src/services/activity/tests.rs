//! Tests of the states that a host derives from Docker's containers and events.

use netnode_api::compose::ServiceActivity;
use serde_json::{Value, json};

use super::*;

/// A host with one container of the service `db`. Times are in seconds.
#[derive(Default)]
struct Host {
    container: Option<Value>,
    runs: Runs,
    row: Option<ProjectActivity>,
    writes: usize,
}

fn time(at_s: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(at_s)
}

impl Host {
    fn event(&mut self, at_s: u64, action: &str, attributes: &Value) {
        let event = json!({ "Action": action, "timeNano": at_s * 1_000_000_000, "Actor": { "Attributes": attributes } });
        self.runs.record(&serde_json::from_value(event).unwrap());
    }

    fn start(&mut self, at_s: u64, restarts: u64) {
        let started = humantime::format_rfc3339(time(at_s)).to_string();
        let state = json!({ "Status": "running", "Running": true, "StartedAt": started });
        self.container = Some(json!({ "State": state, "RestartCount": restarts }));
        self.event(at_s, "start", &json!({}));
    }

    fn exit(&mut self, at_s: u64, status: &str, code: u64) {
        let state = &mut self.container.as_mut().unwrap()["State"];
        (state["Status"], state["Running"]) = (json!(status), json!(status == "restarting"));
        state["FinishedAt"] = json!(humantime::format_rfc3339(time(at_s)).to_string());
        state["ExitCode"] = json!(code);
        self.event(at_s, "die", &json!({ "exitCode": code.to_string() }));
    }

    fn update(&mut self, at_s: u64) -> ServiceActivity {
        let labels = json!({
            "com.docker.compose.project": "shop", "com.docker.compose.service": "db", "com.docker.compose.oneoff": "False",
        });
        let parsed = self.container.clone().map(|it| {
            let listed = json!({ "Labels": labels, "State": it["State"]["Status"] });
            (serde_json::from_value(listed).unwrap(), serde_json::from_value(it).unwrap())
        });
        let runs = Some(&self.runs);
        let all = parsed.iter().map(|(listed, it)| Observed { listed, inspected: Some(it), runs });
        let (project, services) = ("shop".into(), ["db".to_owned()].into());
        let placement = Placement { project, services, ..Placement::default() };
        let row = states::describe(&placement, &Vec::from_iter(all), self.row.as_ref(), time(at_s));
        self.writes += usize::from(self.row.as_ref() != Some(&row));
        self.row.insert(row).services["db"].clone()
    }

    fn state(&mut self, at_s: u64) -> RunState {
        self.update(at_s).containers[0].state
    }
}

#[test]
fn a_stopped_server_differs_from_a_finished_job_even_after_a_restart_of_netnode() {
    for (signal, code, expected) in [
        (None, 0, RunState::Finished),
        (Some("1"), 0, RunState::Finished),
        (None, 3, RunState::Exited),
        (Some("15"), 0, RunState::Stopped),
        (Some("9"), 137, RunState::Stopped),
    ] {
        let mut host = Host::default();
        host.start(100, 0);
        assert_eq!(host.state(101), RunState::Running);
        if let Some(signal) = signal {
            host.event(102, "kill", &json!({ "signal": signal }));
        }
        host.exit(103, "exited", code);
        assert_eq!(host.state(104), expected, "{signal:?}");
        host.runs = Runs::default();
        assert_eq!((host.state(200), host.writes), (expected, 2), "{signal:?}");
        host.container = None;
        let removed = host.update(201);
        assert_eq!(
            (removed.had_finished, removed.is_awaited),
            (expected == RunState::Finished, false)
        );
    }
}

#[test]
fn without_events_only_a_short_run_that_was_never_published_is_a_job() {
    for (is_published, run_s, policy, expected) in [
        (false, 5, "no", RunState::Finished),
        (false, 5, "unless-stopped", RunState::Stopped),
        (false, 5000, "no", RunState::Stopped),
        (true, 5, "no", RunState::Stopped),
    ] {
        let mut host = Host::default();
        host.start(100, 0);
        host.container.as_mut().unwrap()["HostConfig"] =
            json!({ "RestartPolicy": { "Name": policy } });
        if is_published {
            host.update(101);
        }
        host.exit(100 + run_s, "exited", 0);
        host.runs = Runs::default();
        assert_eq!(host.state(9000), expected, "{is_published} {run_s} {policy}");
    }
}

#[test]
fn a_crash_loop_causes_no_further_writes_and_ends_with_a_longer_run() {
    for run_s in [1, 30] {
        let (mut host, period_s) = (Host::default(), run_s + 2);
        for restarts in 0..50 {
            let at_s = 100 + restarts * period_s;
            host.start(at_s, restarts);
            host.update(at_s);
            host.update(at_s + run_s - 1);
            host.exit(at_s + run_s, "restarting", restarts + 1);
            assert_eq!(host.state(at_s + run_s), RunState::Restarting);
        }
        assert!(host.writes <= 4, "{} writes", host.writes);
        host.start(9000, 50);
        assert_eq!(host.state(9009), RunState::Restarting);
        assert_eq!(host.state(9000 + (2 * run_s).max(10)), RunState::Running);
    }
}

#[test]
fn a_periodic_task_is_not_in_a_crash_loop() {
    for run_s in [15, 3600] {
        let mut host = Host::default();
        for restarts in 0..4 {
            let at_s = 100 + restarts * (run_s + 1);
            host.start(at_s, restarts);
            assert_eq!(host.state(at_s), RunState::Running);
            host.exit(at_s + run_s, "restarting", 0);
            assert_eq!(host.state(at_s + run_s), RunState::Starting);
        }
    }
}

#[test]
fn a_server_that_shuts_itself_down_is_not_a_finished_job() {
    for (health, run_s) in [("healthy", 5), ("none", 5000)] {
        let mut host = Host::default();
        host.start(100, 0);
        host.container.as_mut().unwrap()["State"]["Health"] = json!({ "Status": health });
        host.update(101);
        host.exit(100 + run_s, "exited", 0);
        assert_eq!(host.state(9000), RunState::Exited, "{health}");
        host.runs = Runs::default();
        assert_eq!(host.state(9001), RunState::Exited, "{health}");
    }
}

#[test]
fn a_service_that_was_just_placed_or_created_is_awaited_for_a_limited_time() {
    let mut host = Host::default();
    assert_eq!(
        [100, 699, 700, 100].map(|it| host.update(it).is_awaited),
        [true, true, false, false]
    );
    host.container = Some(json!({ "State": { "Status": "created" } }));
    host.event(1000, "create", &json!({}));
    assert_eq!([1059, 1060].map(|it| host.update(it).is_awaited), [true, false]);
}
