//! Users start, recreate, remove and promote one service on hosts that are apart, are off in turn, are restored from a
//! backup, and upgrade at different times.
//!
//! The store and the decisions in [`netnode_lifecycle::service_names`] are the real ones. Docker, the networks and the
//! plugin's shell are much smaller models than in `lifecycle`, so that thousands of seeds can run.
//!
//! | module | contents |
//! | --- | --- |
//! | `lab` | the hosts, their rows, and the faults |
//! | `docker` | the users' steps, Docker, and the plugin's shell |
//! | `laws` | the invariants |
#![allow(clippy::indexing_slicing, reason = "the indices are those of the world's hosts")]

mod docker;
mod lab;
mod laws;

use std::time::Duration;

use self::{
    docker::{Action, Content, Network, Setup},
    lab::Lab,
};
use super::Scenario;
use crate::{
    broken::Outcome,
    world::{Options, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "holders",
    about: "a service with data has one host, through partitions, restores, updates and an upgrade",
    nodes: 3,
    tune,
    run,
};

const ROUNDS: usize = 10;
const MAX_STEPS_PER_ROUND: usize = 6;
/// Stands for days. It is longer than the failure detector needs, and than [`tune`] lets the store keep a tombstone.
const ABSENCE: Duration = Duration::from_secs(12);

fn tune(options: &mut Options) {
    options.config.tombstone_life = ABSENCE / 2;
}

fn run(world: &mut World) -> Outcome {
    let (network, content) = match world.draws.index(8) {
        0..=2 => (Network::Driver, Content::NamedVolume),
        3 => (Network::Driver, Content::AnonymousVolume),
        4 | 5 => (Network::Project, Content::NamedVolume),
        6 => (Network::Project, Content::AnonymousVolume),
        _ => (Network::External, Content::Label),
    };
    let has_upgrade = world.draws.index(3) == 0;
    let mut lab = Lab::start(world, Setup { network, content })?;
    for host in 0..lab.hosts.len() {
        if !has_upgrade {
            lab.hosts[host].is_upgraded = true;
        } else if lab.world.draws.index(4) != 0 {
            lab.take(host, Action::Up)?;
        }
    }
    for round in 0..ROUNDS {
        lab.converge()?;
        disturb(&mut lab)?;
        for _ in 0..=lab.world.draws.index(MAX_STEPS_PER_ROUND) {
            take_random_step(&mut lab, round)?;
        }
    }
    clean_up(&mut lab)
}

/// Begins a round with a fault. A restore loses no write, because the hosts agree.
fn disturb(lab: &mut Lab<'_>) -> Outcome {
    let host = lab.world.draws.index(lab.hosts.len());
    match lab.world.draws.index(8) {
        0 | 1 => lab.world.partition(&[vec![host]]),
        2 => take_turn(lab, host)?,
        3 | 4 => match lab.backup.take() {
            Some(backup) => {
                if lab.world.draws.index(2) == 0 {
                    lab.world.partition(&[vec![backup.host]]);
                }
                lab.restore(backup)?;
            }
            None => lab.back_up(host),
        },
        _ => {}
    }
    Ok(())
}

/// Leaves only one host running. The hosts don't meet.
fn take_turn(lab: &mut Lab<'_>, host: usize) -> Outcome {
    for other in (0..lab.hosts.len()).filter(|it| *it != host) {
        let how = [Stop::PowerOff, Stop::ShutDown][lab.world.draws.index(2)];
        lab.switch_off(other, how)?;
    }
    lab.switch_on(host)?;
    if lab.world.draws.index(4) == 0 { lab.pass(ABSENCE) } else { Ok(()) }
}

fn take_random_step(lab: &mut Lab<'_>, round: usize) -> Outcome {
    let host = lab.world.draws.index(lab.hosts.len());
    if !lab.world.is_running(host) {
        take_turn(lab, host)?;
    }
    // A command ends most promises, so the first rounds have none.
    let choices = if round < ROUNDS / 2 { 18 } else { 22 };
    match lab.world.draws.index(choices) {
        0..=8 if !lab.hosts[host].is_upgraded => lab.upgrade(host)?,
        0..=6 => lab.take(host, Action::Up)?,
        7 | 8 => lab.take(host, Action::Update)?,
        9..=12 => lab.take(host, Action::Down)?,
        13 | 14 => lab.take(host, Action::DownWithVolumes)?,
        15 => lab.take(host, Action::Stop)?,
        16 => lab.take(host, Action::Start)?,
        17 => lab.switch_off(host, Stop::PowerOff).and_then(|()| lab.switch_on(host))?,
        18..=20 => lab.take(host, Action::Promote)?,
        _ => lab.take(host, Action::AllowCopies)?,
    }
    let pause = [1, 1, 300][lab.world.draws.index(3)];
    lab.pass(Duration::from_millis(pause))
}

/// Deletes the data on all hosts, and starts the service on any host.
fn clean_up(lab: &mut Lab<'_>) -> Outcome {
    lab.converge()?;
    for host in 0..lab.hosts.len() {
        lab.take(host, Action::DownWithVolumes)?;
    }
    lab.converge()?;
    lab.expect_release()?;
    let host = lab.world.draws.index(lab.hosts.len());
    lab.take(host, Action::Up)?;
    lab.converge()
}
