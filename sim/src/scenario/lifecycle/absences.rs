//! The scenario `removal`: one host tries to remove or replace a network while another host uses it, is absent, or has
//! just returned. Random steps rarely combine all the conditions of these scenes.
//!
//! `safeguards` judges each removal. The scenes also demand that a network which nothing needs does go.

use std::time::Duration;

use netdb_core::node::MemberState;
use netnode_api::networks::Network;

use super::{
    ABSENCE,
    docker::{Project, Subnet},
    endpoints::LEAVE_DELAY,
    lab::Lab,
    removal::Responses,
    steps::{Action, Step},
};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, World},
};

const REMOVABLE: &str = "an absent host doesn't hold a network that it is known not to use";
const ABSENCES: usize = 12;
const WAITS: usize = 4;
/// Longer than the failure detector needs, and shorter than the store keeps the rows of a failed host.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// The host that removes the network, and the other host that a scene is about.
#[derive(Clone, Copy)]
struct Cast {
    remover: usize,
    other: usize,
}

/// How the other host uses the network before it becomes absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    None,
    HostAccess,
    Container,
    OutsideDocker,
}

type Scene = fn(&mut Lab<'_>, Cast) -> Outcome;

pub(super) fn run(world: &mut World) -> Outcome {
    let mut lab = Lab::start(world)?;
    let mut scenes: Vec<Scene> = vec![
        remove_before_rows_arrive,
        remove_what_the_absent_host_never_had,
        remove_after_a_long_partition,
        replace_after_a_restore,
        replace_from_a_backup,
        take_down_what_others_need,
        undo_beside_a_placement,
    ];
    scenes.extend([use_during_the_wait as Scene; WAITS]);
    scenes.extend([remove_during_an_absence as Scene; ABSENCES]);
    lab.world.draws.shuffle(&mut scenes);
    for scene in scenes {
        let remover = lab.world.draws.index(lab.hosts.len());
        let other = (remover + 1 + lab.world.draws.index(lab.hosts.len() - 1)) % lab.hosts.len();
        scene(&mut lab, Cast { remover, other })?;
        clear_the_stage(&mut lab)?;
    }
    Ok(())
}

/// The other host attaches an endpoint behind a partition. The removal begins as soon as that host is in reach again.
fn remove_before_rows_arrive(lab: &mut Lab<'_>, Cast { remover, other }: Cast) -> Outcome {
    create_and_stop(lab, remover)?;
    lab.world.partition(&[vec![other]]);
    let action = choose(lab, [Action::Up, Action::Attach]);
    blog(lab, other, action)?;
    let cut = choose(lab, [Duration::from_millis(500), DETECTION_TIME]);
    lab.pass(cut)?;
    lab.world.heal();
    let id = lab.world.host(other).map_or_default(|it| it.id);
    lab.world.run_while(lab.world.now() + DETECTION_TIME, |world| {
        world
            .node(remover)
            .is_some_and(|node| node.states().all(|it| it != (id, MemberState::Alive)))
    })?;
    let action = choose(lab, [Action::Down, Action::NetworkRm]);
    blog(lab, remover, action).map(drop)
}

/// The other host responds that it has no endpoint, and begins to need the network while the response is on its way.
fn use_during_the_wait(lab: &mut Lab<'_>, Cast { remover, other }: Cast) -> Outcome {
    create_and_stop(lab, remover)?;
    let action = choose(lab, [Action::Up, Action::Attach, Action::Keep(true)]);
    lab.concurrent_step = Some(Step { host: other, project: Project::Blog, action });
    lab.responses = Responses::Late;
    let action = choose(lab, [Action::Down, Action::NetworkRm]);
    blog(lab, remover, action).map(drop)
}

fn remove_what_the_absent_host_never_had(
    lab: &mut Lab<'_>,
    Cast { remover, other }: Cast,
) -> Outcome {
    lab.switch_off(other, Stop::PowerOff)?;
    lab.pass(DETECTION_TIME)?;
    for action in [Action::Up, Action::Down] {
        blog(lab, remover, action)?;
        lab.pass(Duration::from_secs(1))?;
    }
    let is_gone = lab.replica(remover).cluster.networks.is_empty();
    lab.ensure(REMOVABLE, is_gone, || format!("n{other} has never learned of the network"))
}

/// Only its address range still shows that the other host may have an endpoint on a network that Docker has not created.
fn remove_after_a_long_partition(lab: &mut Lab<'_>, Cast { remover, other }: Cast) -> Outcome {
    blog(lab, other, Action::NetworkCreate)?;
    blog(lab, other, Action::Attach)?;
    lab.converge()?;
    lab.world.partition(&[vec![other]]);
    lab.pass(ABSENCE)?;
    blog(lab, remover, Action::NetworkRm).map(drop)
}

/// The other host is restored to a time at which it had an endpoint. Its later list, which lacks that endpoint, reaches it
/// only after its start.
fn replace_after_a_restore(lab: &mut Lab<'_>, cast @ Cast { remover, other }: Cast) -> Outcome {
    create_and_stop(lab, remover)?;
    blog(lab, other, Action::Attach)?;
    lab.converge()?;
    let backup = lab.back_up(other);
    blog(lab, other, Action::Detach)?;
    lab.converge()?;
    lab.world.partition(&[vec![other]]);
    lab.restore(other, backup)?;
    lab.converge()?;
    lab.world.partition(&[vec![other]]);
    lab.pass(ABSENCE)?;
    replace(lab, cast).map(drop)
}

/// The remover is restored to a time before the other host had a container, and replaces the network at once.
fn replace_from_a_backup(lab: &mut Lab<'_>, cast @ Cast { remover, other }: Cast) -> Outcome {
    create_and_stop(lab, remover)?;
    let backup = lab.back_up(remover);
    blog(lab, other, Action::Up)?;
    blog(lab, other, Action::Stop)?;
    lab.converge()?;
    lab.restore(remover, backup)?;
    replace(lab, cast).map(drop)
}

fn take_down_what_others_need(lab: &mut Lab<'_>, Cast { remover, other }: Cast) -> Outcome {
    create_and_stop(lab, remover)?;
    let needs = [&[Action::Keep(true)][..], &[Action::Podman], &[Action::Up, Action::Stop]];
    for action in choose(lab, needs) {
        blog(lab, other, *action)?;
    }
    lab.converge()?;
    for host in (0..lab.hosts.len()).filter(|it| *it != other) {
        blog(lab, host, Action::Down)?;
    }
    replace(lab, Cast { remover, other }).map(drop)
}

/// The other host has a placement, but has not started a container yet.
fn undo_beside_a_placement(lab: &mut Lab<'_>, Cast { remover, other }: Cast) -> Outcome {
    let steps = [
        (remover, Action::Place { has_db: true }),
        (other, Action::Place { has_db: false }),
        (remover, Action::Up),
        (remover, Action::Down),
        (remover, Action::ForceUndo),
    ];
    steps.into_iter().try_for_each(|(host, action)| {
        lab.take(Step { host, project: Project::Shop, action })?;
        lab.converge()
    })
}

fn remove_during_an_absence(lab: &mut Lab<'_>, cast @ Cast { remover, other }: Cast) -> Outcome {
    // Hosts list their endpoints outside Docker only for the networks that Docker has created.
    let is_manual = choose(lab, [true, false, false]);
    if is_manual {
        blog(lab, remover, Action::NetworkCreate)?;
        lab.converge()?;
    }
    create_and_stop(lab, remover)?;
    let used = choose(lab, [Use::None, Use::HostAccess, Use::Container, Use::OutsideDocker]);
    let action = match used {
        Use::None => Action::Stop,
        Use::HostAccess => Action::HostAccess(true),
        Use::Container => Action::Up,
        Use::OutsideDocker => Action::Attach,
    };
    blog(lab, other, action)?;
    lab.converge()?;
    let absence = choose(lab, [None, None, Some(Stop::PowerOff), Some(Stop::ShutDown)]);
    match absence {
        Some(how) => lab.switch_off(other, how)?,
        None => lab.world.partition(&[vec![other]]),
    }
    let (wait, restarts) = choose(
        lab,
        [
            (Duration::ZERO, false),
            (DETECTION_TIME, false),
            (DETECTION_TIME, true),
            (ABSENCE, false),
        ],
    );
    if restarts {
        lab.restart_daemon(remover, Disk::Kept)?;
    }
    lab.pass(wait)?;
    let has_rows = !restarts && wait < ABSENCE;
    let (is_removed, must_be_removed) = if !is_manual && choose(lab, [true, true, false]) {
        (replace(lab, cast)?, matches!(used, Use::None | Use::HostAccess))
    } else {
        blog(lab, remover, Action::Down)?;
        let is_removed = blog(lab, remover, Action::NetworkRm)?;
        (is_removed, used == Use::HostAccess || (used == Use::None && has_rows))
    };
    lab.ensure(REMOVABLE, is_removed || !must_be_removed, || {
        format!("n{other} had {used:?} and {absence:?} {wait:?} ago")
    })
}

/// Creates a network that all hosts know, and on which no host has an endpoint.
fn create_and_stop(lab: &mut Lab<'_>, host: usize) -> Outcome {
    blog(lab, host, Action::Up)?;
    blog(lab, host, Action::Stop)?;
    lab.pass(LEAVE_DELAY)?;
    lab.converge()
}

/// Starts the project with another subnet, and returns whether its container runs.
fn replace(lab: &mut Lab<'_>, Cast { remover, .. }: Cast) -> Outcome<bool> {
    blog(lab, remover, Action::Edit(Subnet::Fixed(1)))?;
    blog(lab, remover, Action::Up)
}

/// Ends every use of the networks, and checks that nothing remains.
fn clear_the_stage(lab: &mut Lab<'_>) -> Outcome {
    lab.converge()?;
    lab.end_uses_besides_containers()?;
    for host in 0..lab.hosts.len() {
        blog(lab, host, Action::Edit(Subnet::Allocated))?;
        lab.take(Step { host, project: Project::Shop, action: Action::ForceUndo })?;
    }
    lab.converge()?;
    // Only the user removes a network that Docker has not created, or that Podman has used.
    let cluster = &lab.replica(0).cluster;
    let is_manual =
        |it: &Network| it.labels.is_empty() || cluster.on_podman.iter().any(|on| on.0 == it.id);
    if cluster.networks.iter().any(is_manual) {
        blog(lab, 0, Action::NetworkRm)?;
        lab.converge()?;
    }
    lab.check_nothing_remains()
}

fn blog(lab: &mut Lab<'_>, host: usize, action: Action) -> Outcome<bool> {
    lab.take(Step { host, project: Project::Blog, action })
}

fn choose<T: Copy, const N: usize>(lab: &mut Lab<'_>, choices: [T; N]) -> T {
    choices[lab.world.draws.index(N)]
}
