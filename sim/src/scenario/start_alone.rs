//! A node starts while it can't reach its peers, which wrote rows in its absence, and then reconnects.
//!
//! The node is in sync while it is alone. Once it sees a peer, it must not claim to be in sync without those rows.

use std::time::Duration;

use super::{Scenario, start_attached, untuned, value};
use crate::{
    broken::Outcome,
    world::{Disk, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "start-alone",
    about: "a node that started alone reconnects; it must be out of sync until it has the rows that it missed",
    nodes: 5,
    tune: untuned,
    run,
};

const INVARIANT: &str = "in sync";
const WAIT_TIMEOUT: Duration = Duration::from_mins(5);

fn run(world: &mut World) -> Outcome {
    start_attached(world)?;
    let (table, network) = (Table::cluster("net", "services"), world.name("net")?);
    let host = world.draws.index(world.hosts().len());
    let writer = (host + 1) % world.hosts().len();
    let synced_peers = |world: &World| {
        world.network_info(host, &network).filter(|info| info.synced).map(|info| info.peers)
    };
    world.stop(host, Stop::PowerOff)?;
    world.run_for(Duration::from_mins(1))?;
    world.put(writer, &table, "missed", &value(0))?;
    world.await_agreement("net", WAIT_TIMEOUT)?;

    world.partition(&[vec![host]]);
    world.restart(host, Disk::Kept)?;
    world.await_until(INVARIANT, WAIT_TIMEOUT, |world| {
        (synced_peers(world) != Some(0)).then(|| format!("n{host} is not in sync while alone"))
    })?;

    world.heal();
    // Check after every event, because the node catches up within a few round trips.
    let is_waiting = |world: &World| synced_peers(world).is_none_or(|peers| peers == 0);
    if !world.run_while(world.now() + WAIT_TIMEOUT, is_waiting)? {
        return Err(world.broken(INVARIANT, format!("n{host} has not synchronised with a peer")));
    }
    world.expect_row(host, &table, "missed", true)
}
