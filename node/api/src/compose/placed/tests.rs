//! Tests of the judgement of placed services.

use super::{
    RunState::{
        Created, Disabled, Exited, Finished, Healthy, HostDown, HostShutDown, NoContainer, Paused,
        Restarting, Running, Starting, Stopped, Unhealthy, Unknown,
    },
    *,
};
use crate::compose::Revision;

fn on<T>(host: &str, record: T) -> OnHost<T> {
    let (host_id, host) = (host.to_owned(), host.to_owned());
    OnHost { host_id, host, is_self: false, is_expired: false, is_lost: false, record }
}

/// Places the services on a host, with containers in these states. `job` is awaited, and `tool` has a profile.
fn place(all: &mut Projects, host: &str, services: &[(&str, &[RunState])]) {
    let placement = Placement {
        project: "shop".into(),
        services: services.iter().map(|it| it.0.to_owned()).collect(),
        jobs: ["job".to_owned()].into(),
        optional: ["tool".to_owned()].into(),
        ..Placement::default()
    };
    let group = |&state: &RunState| {
        let exit_code = matches!(state, Exited | Restarting).then_some(3);
        ContainerGroup { state, count: 1, exit_code, ended_us: None }
    };
    let services = services.iter().map(|(name, states)| {
        let containers = states.iter().map(group).collect();
        ((*name).to_owned(), ServiceActivity { containers, ..ServiceActivity::default() })
    });
    let row = ProjectActivity {
        project: "shop".into(),
        lacks_docker: false,
        services: services.collect(),
    };
    all.placements.push(on(host, placement));
    all.activity.push(on(host, row));
}

fn on_b(services: &[(&str, &[RunState])]) -> Projects {
    let mut all = Projects::default();
    place(&mut all, "b", services);
    all
}

fn db(all: &mut Projects) -> &mut ServiceActivity {
    all.activity[0].record.services.get_mut("db").unwrap()
}

fn first(all: &Projects) -> (RunState, Severity) {
    let found = &all.placed_services().services[0];
    (found.state, found.severity)
}

#[test]
fn each_state_has_its_status_and_its_problem() {
    let cases: [(&str, &[RunState], &str, Severity, &str); 14] = [
        ("db", &[Healthy], "running (healthy)", Severity::Ok, ""),
        ("db", &[Starting], "running (starting)", Severity::Ok, ""),
        ("db", &[Finished], "finished", Severity::Ok, ""),
        ("job", &[], "no container", Severity::Ok, ""),
        ("tool", &[], "no container (optional)", Severity::Ok, ""),
        ("tool", &[Stopped], "stopped", Severity::Note, "Service tool is stopped"),
        ("db", &[Paused], "paused", Severity::Note, "Service db is paused"),
        ("db", &[], "no container", Severity::Fault, "Service db has no container"),
        ("db", &[Stopped], "stopped", Severity::Fault, "Service db is stopped"),
        ("db", &[Created], "created", Severity::Fault, "Service db was created but not started"),
        ("db", &[Unhealthy], "running (unhealthy)", Severity::Fault, "Service db is unhealthy"),
        ("job", &[Exited], "exited (3)", Severity::Fault, "Service job has exited with code 3"),
        (
            "db",
            &[Restarting],
            "restarting (3)",
            Severity::Fault,
            "Service db keeps exiting with code 3 and restarting",
        ),
        (
            "db",
            &[Running, Stopped],
            "stopped, 1 of 2 running",
            Severity::Fault,
            "1 of 2 containers of service db is stopped",
        ),
    ];
    for (service, states, status, severity, title) in cases {
        let PlacedServices { services, problems } = on_b(&[(service, states)]).placed_services();
        assert_eq!((&*services[0].status, services[0].severity), (status, severity));
        let titles: String = problems.iter().map(|it| it.title.replace(" on host b", "")).collect();
        assert_eq!(titles, title);
    }
}

#[test]
fn an_absent_host_is_one_problem_that_omits_its_finished_jobs_and_disabled_services() {
    let mut all =
        on_b(&[("db", &[Running]), ("init", &[Finished]), ("redis", &[Stopped]), ("tool", &[])]);
    for (silence, state, severity, title) in [
        (
            HostSilence::ShutDown,
            HostShutDown,
            Severity::ShutDown,
            "Host b was shut down; db and redis don't run",
        ),
        (HostSilence::Down, HostDown, Severity::Fault, "Host b is down; db and redis don't run"),
    ] {
        all.silent_hosts.insert("b".into(), silence);
        let PlacedServices { services, problems } = all.placed_services();
        assert!(services.iter().map(|it| it.state).eq([state, Finished, state, Disabled]));
        assert!(problems.iter().map(|it| (it.severity, &*it.title)).eq([(severity, title)]));
    }
}

#[test]
fn an_unknown_state_is_a_problem_only_if_docker_is_not_running() {
    let mut all = on_b(&[("db", &[Stopped])]);
    all.activity[0].record.lacks_docker = true;
    assert_eq!(first(&all), (Unknown, Severity::Fault));
    assert_eq!(all.placed_services().problems[0].command, Some("systemctl start docker"));
    all.silent_hosts.insert("b".into(), HostSilence::NoDaemon);
    assert_eq!(first(&all), (Unknown, Severity::Ok));
    all.activity.clear();
    all.silent_hosts.insert("b".into(), HostSilence::OldRelease);
    assert_eq!(all.placed_services().services[0].status, "unknown (netnode is too old)");
}

#[test]
fn a_service_that_was_just_placed_or_is_being_recreated_is_no_fault() {
    let mut all = on_b(&[("db", &[])]);
    (db(&mut all).is_awaited, db(&mut all).placed_us) = (true, Some(1));
    assert_eq!(first(&all), (NoContainer, Severity::Note));
    db(&mut all).is_awaited = false;
    assert_eq!(first(&all), (NoContainer, Severity::Fault));

    let mut all = on_b(&[("db", &[Created, Stopped])]);
    db(&mut all).is_awaited = true;
    assert_eq!(first(&all), (Created, Severity::Ok));
    for (job, severity) in [(Running, Severity::Note), (Finished, Severity::Fault)] {
        let mut all = on_b(&[("db", &[Created])]);
        place(&mut all, "a", &[("job", &[job])]);
        assert_eq!(first(&all), (Created, severity));
    }
}

#[test]
fn a_job_that_hangs_does_not_excuse_a_stopped_service() {
    let mut all = on_b(&[("db", &[Stopped])]);
    place(&mut all, "a", &[("job", &[Running]), ("web", &[Created])]);
    assert_eq!(first(&all), (Stopped, Severity::Fault));
    all.activity[1].record.services.get_mut("web").unwrap().is_awaited = true;
    assert_eq!(first(&all), (Stopped, Severity::Note));
}

#[test]
fn a_host_is_behind_if_another_host_has_a_later_revision() {
    for (revisions, expected) in [
        ([None, None], [Files::Untracked; 2]),
        ([Some((2, "x")); 2], [Files::Current; 2]),
        ([Some((1, "x")), None], [Files::Current, Files::Behind]),
        ([Some((1, "x")), Some((2, "y"))], [Files::Behind, Files::Current]),
        ([Some((2, "x")), Some((2, "y"))], [Files::Different; 2]),
    ] {
        let mut all = Projects::default();
        for (host, revision) in ["a", "b"].into_iter().zip(revisions) {
            place(&mut all, host, &[("db", &[Running])]);
            all.placements.last_mut().unwrap().record.revision =
                revision.map(|(number, id)| Revision { number, id: id.into() });
        }
        let PlacedServices { services, problems } = all.placed_services();
        assert!(services.iter().map(|it| it.files).eq(expected), "{revisions:?}");
        let differing = expected.iter().filter(|it| matches!(it, Files::Behind | Files::Different));
        assert_eq!(problems.len(), differing.count());
        assert!(problems.iter().all(|it| it.advice.ends_with("run `netdbctl compose up`")));
    }
}
