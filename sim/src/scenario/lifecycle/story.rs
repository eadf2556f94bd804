//! Produces a *story*: random steps with the state that the model predicts after each, for a replay on real Docker.
//! Every step settles before the next begins, so that the outcome doesn't depend on timing.

use std::time::Duration;

use serde::Serialize;

use super::{
    docker::{DRIVER, Project, Subnet},
    lab::Lab,
    steps::{Action, Step},
};
use crate::{
    broken::Outcome,
    world::{Disk, Options, World},
};

const STEPS: usize = 14;
/// Longer than the failure detector needs.
const DETECTION_TIME: Duration = Duration::from_secs(20);

/// The steps of one seed.
#[derive(Debug, Serialize)]
pub struct Story {
    steps: Vec<Told>,
}

#[derive(Debug, Serialize)]
struct Told {
    host: usize,
    action: &'static str,
    project: Option<&'static str>,
    /// A rule or a subnet.
    argument: Option<String>,
    succeeds: bool,
    hosts: Vec<HostState>,
}

#[derive(Debug, Serialize)]
struct HostState {
    docker_networks: Vec<String>,
    running: Vec<&'static str>,
    cluster_networks: Vec<String>,
    rules: Vec<String>,
    holders: Vec<usize>,
}

/// Runs the story of a seed.
///
/// # Errors
/// An invariant broke.
pub fn tell(options: Options) -> Outcome<Story> {
    let mut world = World::new(options);
    let (mut lab, mut steps) = (Lab::start(&mut world)?, Vec::new());
    for _ in 0..STEPS {
        let host = lab.world.draws.index(lab.hosts.len());
        let mut told = Told {
            host,
            action: "",
            project: None,
            argument: None,
            succeeds: true,
            hosts: Vec::new(),
        };
        match lab.world.draws.index(14) {
            0 | 1 if lab.world.is_torn() => {
                told.action = "heal";
                lab.world.heal();
            }
            0 | 1 => {
                told.action = "partition";
                lab.world.partition(&[vec![0]]);
            }
            2 if !lab.world.is_torn() => {
                told.action = "restart";
                lab.restart_daemon(host, Disk::Kept)?;
            }
            _ => {
                let step = loop {
                    let step = random_step(&mut lab, host);
                    if let Some(words) =
                        words(step.action).filter(|_| !depends_on_timing(&mut lab, step))
                    {
                        (told.action, told.argument) = words;
                        break step;
                    }
                };
                (told.project, told.succeeds) = (Some(step.project.name()), lab.take(step)?);
            }
        }
        lab.pass(DETECTION_TIME)?;
        if !lab.world.is_torn() {
            lab.converge()?;
        }
        told.hosts =
            (0..lab.hosts.len()).map(|host| observe(&mut lab, host)).collect::<Outcome<_>>()?;
        steps.push(told);
    }
    Ok(Story { steps })
}

/// A story is short, so it favours some steps that are rare in the scenario.
fn random_step(lab: &mut Lab<'_>, host: usize) -> Step {
    let (project, action) = match lab.world.draws.index(16) {
        0 => (Project::Blog, Action::Keep(true)),
        1 => (Project::Blog, Action::Attach),
        2 => (Project::Blog, Action::Edit(Subnet::Fixed(1))),
        3 => (Project::Shop, Action::Place { has_db: true }),
        4 | 5 => (Project::Blog, Action::Up),
        _ => return Step::random(lab, host),
    };
    Step { host, project, action }
}

/// Whether a real host's result would depend on how long before a partition the other host left a gossip scope.
fn depends_on_timing(lab: &mut Lab<'_>, Step { host, project, action }: Step) -> bool {
    let may_replace = project == Project::Blog
        && lab.hosts[host].docker.subnet != Subnet::Allocated
        && lab.replica(host).find(&project.network()).is_some();
    let is_undo = matches!(action, Action::Undo | Action::ForceUndo);
    lab.world.is_torn() && (is_undo || (action == Action::Up && may_replace))
}

/// Returns `None` for the steps that can't be replayed. The real project has only one service, a real `network rm` also
/// considers services, and the real hosts have neither Podman nor `host_access`.
fn words(action: Action) -> Option<(&'static str, Option<String>)> {
    Some(match action {
        Action::Up => ("up", None),
        Action::Stop => ("stop", None),
        Action::Down => ("down", None),
        Action::Prune => ("prune", None),
        Action::Edit(subnet) => ("edit", subnet.text()),
        Action::Compose => ("compose", None),
        Action::Place { has_db: true } => ("place", None),
        Action::Undo => ("undo", None),
        Action::ForceUndo => ("force-undo", None),
        Action::Promote => ("promote", None),
        Action::AllowCopies => ("allow-copies", None),
        Action::PolicyAdd(rule) => ("policy-add", Some(rule.into())),
        Action::PolicyRm(rule) => ("policy-rm", Some(rule.into())),
        Action::Keep(true) => ("keep", None),
        Action::Keep(false) => ("keep-off", None),
        Action::Attach => ("attach", None),
        Action::Detach => ("detach", None),
        Action::Place { has_db: false }
        | Action::NetworkCreate
        | Action::NetworkRm
        | Action::HostAccess(_)
        | Action::Podman => return None,
    })
}

fn observe(lab: &mut Lab<'_>, host: usize) -> Outcome<HostState> {
    let (replica, rules, holders) = (lab.replica(host), lab.rules_of(host)?, lab.holders(host));
    let (docker, projects) = (&lab.hosts[host].docker, Project::ALL.into_iter());
    let networks = projects.clone().filter_map(|it| docker.network_of(it));
    Ok(HostState {
        docker_networks: networks
            .filter(|it| it.driver == DRIVER)
            .map(|it| it.spec.name.clone())
            .collect(),
        running: projects.clone().filter(|it| docker.is_running(*it)).map(Project::name).collect(),
        cluster_networks: projects
            .flat_map(|it| replica.called(&it.network()))
            .map(|it| it.name.clone())
            .collect(),
        rules: rules
            .iter()
            .map(|(project, rule)| format!("{} {rule}", project.network()))
            .collect(),
        holders,
    })
}
