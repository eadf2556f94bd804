//! Users work with two Compose projects on hosts that fail, are apart, and are switched off in turn.
//!
//! The store and all decisions are the real ones. Docker, Compose and the shells around the decisions are models.
//! `netdb-sim story` prints sequences of steps that the lane `engines` replays on real Docker to check those models.
//!
//! | module | contents |
//! | --- | --- |
//! | `lab` | the hosts, their writes, and the faults that interrupt them |
//! | `replica` | one host's decoded rows |
//! | `daemon`, `rules`, `removal` | networks, policy rules and the removal of networks in the control API |
//! | `endpoints` | the rows that show a host's use of a network |
//! | `plugin`, `docker` | the Docker plugin, and Docker with Compose |
//! | `steps` | the users' commands |
//! | `laws`, `safeguards` | the invariants |
//! | `absences` | the scenario `removal` |
//! | `story` | the steps for a replay |
#![allow(clippy::indexing_slicing, reason = "the indices are those of the world's hosts")]

mod absences;
mod daemon;
mod docker;
mod endpoints;
mod lab;
mod laws;
mod plugin;
mod removal;
mod replica;
mod rules;
mod safeguards;
mod steps;
pub mod story;

use std::time::Duration;

pub(super) use self::replica::{host_id, on_host};
use self::{
    docker::Project,
    lab::{Fault, Files, Lab},
    removal::Responses,
    steps::{Action, RULES, Step},
};
use super::Scenario;
use crate::{
    broken::Outcome,
    world::{Options, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "lifecycle",
    about: "Compose projects, rules and copies survive hosts that crash, are apart or are off in turn",
    nodes: 3,
    tune,
    run,
};

pub(super) const REMOVAL: Scenario = Scenario {
    name: "removal",
    about: "a network is removed or replaced only if no host needs it, even if that host is absent or slow",
    nodes: 3,
    tune,
    run: absences::run,
};

const ROUNDS: usize = 5;
/// The round after which [`start_elsewhere_after_down`] runs. The random steps of the next round continue from there.
const DATA_ROUND: usize = ROUNDS - 2;
const STEPS_PER_ROUND: usize = 16;
/// Stands for days. It is longer than every timer, because [`tune`] shortens the store's.
const ABSENCE: Duration = Duration::from_secs(70);

fn tune(options: &mut Options) {
    options.config.tombstone_life = ABSENCE / 4;
    options.config.purge_failed_after = ABSENCE / 2;
}

fn run(world: &mut World) -> Outcome {
    let mut lab = Lab::start(world)?;
    lab.has_named_volume = lab.world.draws.index(2) == 0;
    let mut backup = None;
    for round in 0..ROUNDS {
        for _ in 0..STEPS_PER_ROUND {
            if lab.world.draws.index(4) == 0 {
                disturb(&mut lab)?;
            }
            take_random_step(&mut lab)?;
        }
        lab.converge()?;
        if lab.world.draws.index(3) != 0 {
            back_up_or_restore(&mut lab, &mut backup)?;
        }
        if round == DATA_ROUND && lab.has_named_volume {
            start_elsewhere_after_down(&mut lab)?;
        }
    }
    lab.converge()?;
    recreate_without_a_rule(&mut lab)?;
    clean_up(&mut lab)
}

fn take_random_step(lab: &mut Lab<'_>) -> Outcome {
    let running = lab.world.running();
    let Some(&host) = lab.world.draws.pick(&running) else { return Ok(()) };
    let step = Step::random(lab, host);
    if lab.world.draws.index(6) == 0 {
        let fault = [Fault::Kill, Fault::Partition][lab.world.draws.index(2)];
        lab.hosts[host].fault = Some((lab.world.draws.index(5), fault));
    }
    if lab.world.draws.index(4) == 0 {
        lab.responses = [Responses::Late, Responses::Lossy][lab.world.draws.index(2)];
        let action = [Action::Up, Action::Attach, Action::Keep(true)][lab.world.draws.index(3)];
        let other = lab.world.draws.index(lab.hosts.len());
        lab.concurrent_step = Some(Step { host: other, project: Project::Blog, action });
    }
    lab.take(step)?;
    (lab.responses, lab.concurrent_step) = (Responses::Prompt, None);
    let pause = [0, 5, 1_000][lab.world.draws.index(3)];
    lab.pass(Duration::from_millis(pause))
}

fn disturb(lab: &mut Lab<'_>) -> Outcome {
    let host = lab.world.draws.index(lab.hosts.len());
    match lab.world.draws.index(8) {
        6 | 7 => act_on_both_sides(lab, host)?,
        0 => lab.world.partition(&[vec![host]]),
        1 => lab.world.heal(),
        2 => {
            lab.switch_off(host, Stop::PowerOff)?;
            lab.switch_on(host)?;
        }
        3 => (0..lab.hosts.len()).try_for_each(|host| lab.switch_on(host))?,
        _ => {
            // The hosts take turns, and never meet.
            for other in (0..lab.hosts.len()).filter(|other| *other != host) {
                let how = [Stop::PowerOff, Stop::ShutDown][lab.world.draws.index(2)];
                lab.switch_off(other, how)?;
            }
            lab.switch_on(host)?;
            lab.pass(ABSENCE)?;
        }
    }
    let pause = [0, 10][lab.world.draws.index(2)];
    lab.pass(Duration::from_secs(pause))
}

/// Cuts a host off, and lets it recreate a project's network while another host changes that project. Single random steps
/// rarely get that far before the failure detector makes the hosts cautious.
fn act_on_both_sides(lab: &mut Lab<'_>, host: usize) -> Outcome {
    let (other, project) = ((host + 1) % lab.hosts.len(), Project::ALL[lab.world.draws.index(2)]);
    let step = |host, action| Step { host, project, action };
    let (preparation, change) = match project {
        Project::Blog => {
            (Action::Down, Action::PolicyAdd(RULES[lab.world.draws.index(RULES.len())]))
        }
        Project::Shop => (Action::Compose, Action::Up),
    };
    lab.converge()?;
    for host in 0..lab.hosts.len() {
        lab.take(step(host, preparation))?;
    }
    lab.take(step(host, Action::Up))?;
    lab.pass(Duration::from_secs(1))?;
    lab.world.partition(&[vec![host]]);
    for step in [step(other, change), step(host, Action::Down), step(host, Action::Up)] {
        lab.take(step)?;
        lab.pass(Duration::from_millis(10))?;
    }
    Ok(())
}

/// Lets one host alone have the service's data, and then runs `down` there and `up` on another host. Single random
/// steps rarely leave only one host with the service until the hosts have converged.
fn start_elsewhere_after_down(lab: &mut Lab<'_>) -> Outcome {
    let step = |host, action| Step { host, project: Project::Shop, action };
    let random = lab.world.draws.index(lab.hosts.len());
    let first = lab.holders(0).first().copied().unwrap_or(random);
    let other = (first + 1) % lab.hosts.len();
    for host in 0..lab.hosts.len() {
        lab.take(step(host, Action::Down))?;
    }
    let place = Action::Place { has_db: true };
    for (host, action) in [(first, place), (other, place), (first, Action::Up)] {
        lab.take(step(host, action))?;
        lab.pass(Duration::from_secs(1))?;
    }
    // Only `promote` ends an earlier `allow-copies`.
    if laws::allows_copies(lab.replica(first).projects()) {
        lab.take(step(first, Action::Promote))?;
    }
    lab.converge()?;
    if lab.history.promises_data_of(first) {
        lab.world.figures.count("`down` where the data is, and `up` elsewhere");
    }
    for step in [step(first, Action::Down), step(other, Action::Up)] {
        lab.take(step)?;
        lab.pass(Duration::from_secs(1))?;
    }
    Ok(())
}

/// Lets a host that is cut off remove and recreate a network, while another host adds a rule to it. Single random steps
/// rarely do that, because `down` keeps a network while a host is unreachable, and `undo` keeps it for other participants.
fn recreate_without_a_rule(lab: &mut Lab<'_>) -> Outcome {
    let step = |host, action| Step { host, project: Project::Shop, action };
    let host = lab.world.draws.index(lab.hosts.len());
    let (other, rule) = ((host + 1) % lab.hosts.len(), RULES[lab.world.draws.index(RULES.len())]);
    for rule in RULES {
        lab.remove_rule_everywhere(Project::Shop, rule)?;
    }
    lab.converge()?;
    for host in 0..lab.hosts.len() {
        lab.take(step(host, Action::Down))?;
        lab.take(step(host, Action::ForceUndo))?;
    }
    lab.converge()?;
    lab.take(step(host, Action::Compose))?;
    lab.converge()?;
    lab.world.partition(&[vec![host]]);
    lab.take(step(other, Action::PolicyAdd(rule)))?;
    if lab.take(step(host, Action::ForceUndo))? && lab.take(step(host, Action::Compose))? {
        lab.world.figures.count("networks recreated without knowing of a rule");
    }
    lab.converge()
}

/// Takes or restores a backup. No write is lost, because the hosts agree.
fn back_up_or_restore(lab: &mut Lab<'_>, backup: &mut Option<(usize, Files)>) -> Outcome {
    let Some((host, files)) = backup.take() else {
        let host = lab.world.draws.index(lab.hosts.len());
        *backup = Some((host, lab.back_up(host)));
        return Ok(());
    };
    if lab.world.draws.index(2) == 0 {
        lab.world.partition(&[vec![host]]);
    }
    lab.restore(host, files)
}

/// Removes both projects from all hosts while the hosts are apart. Nothing may remain.
fn clean_up(lab: &mut Lab<'_>) -> Outcome {
    let hosts = 0..lab.hosts.len();
    // A network with an older namesake has rules of its own, and is found by name once that one is gone.
    for _ in 0..=lab.hosts.len() {
        for (project, rule) in Project::ALL.into_iter().flat_map(|it| RULES.map(|rule| (it, rule)))
        {
            lab.remove_rule_everywhere(project, rule)?;
        }
        lab.end_uses_besides_containers()?;
        lab.converge()?;
        lab.world.partition(&hosts.clone().map(|host| vec![host]).collect::<Vec<_>>());
        for host in hosts.clone() {
            lab.take(Step { host, project: Project::Blog, action: Action::Down })?;
            lab.take(Step { host, project: Project::Shop, action: Action::Down })?;
            lab.take(Step { host, project: Project::Shop, action: Action::ForceUndo })?;
        }
        lab.converge()?;
        if lab.hosts.iter().all(|it| it.docker.has_no_cluster_network()) {
            break;
        }
    }
    lab.pass(ABSENCE)?;
    lab.converge()?;
    lab.check_nothing_remains()
}
