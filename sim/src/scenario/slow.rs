//! Some hosts process datagrams slowly while other hosts restart. Being slow must not cause a host to receive more
//! datagrams, or it would never catch up.

use std::time::Duration;

use super::{Scenario, start_attached, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "slow",
    about: "a third of the hosts are slow while another third are killed in turn; the slow hosts must keep up",
    nodes: 12,
    tune: untuned,
    run,
};

/// The time that a slow host needs to process one datagram from every host (20 ms each with twelve hosts). It is fixed
/// for the whole cluster rather than per datagram, because the traffic during restarts grows with the cluster size.
/// Idle traffic uses a tenth of a slow host's capacity.
const ROUND_TIME: Duration = Duration::from_millis(240);
/// A slow host counts as having caught up if at most this many datagrams are queued.
const MAX_BACKLOG: usize = 5;

fn run(world: &mut World) -> Outcome {
    start_attached(world)?;
    let table = Table::owner("net", "endpoints");
    let third = (world.hosts().len() / 3).max(1);
    let victims = world.hosts().len() - third..world.hosts().len();
    let slow = victims.start - third..victims.start;
    let each = ROUND_TIME / u32::try_from(world.hosts().len()).unwrap_or(u32::MAX);
    for host in slow.clone() {
        world.slow_down(host, each);
    }
    for victim in victims {
        world.stop(victim, Stop::Kill)?;
        for n in 0..10 {
            world.put(0, &table, &format!("{victim}-{n}"), &value(n))?;
            world.run_for_between(0, 200_000)?;
        }
        world.restart(victim, Disk::Kept)?;
        world.await_ready(victim)?;
    }
    let caught_up = world.await_until("bounds", Duration::from_secs(15), |world| {
        let waiting = |host: &usize| world.fabric.slowness(*host).map_or(0, |(_, waiting)| waiting);
        let behind = slow.clone().find(|host| waiting(host) > MAX_BACKLOG)?;
        Some(format!("{} datagrams wait for n{behind}", waiting(&behind)))
    })?;
    world.figures.time("last restart, no slow host behind", caught_up);
    for host in slow {
        world.slow_down(host, Duration::ZERO);
    }
    Ok(())
}
