//! A random mix of writes and faults, drawn from the seed: a safety phase with faults, then a liveness
//! phase without.

use std::time::Duration;

use super::{Scenario, value};
use crate::{
    broken::Outcome,
    seed::{Draws, MILLION},
    world::{Disk, Options, Stop, Table, World, fabric::HEADERS, impairments::Bursts},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "churn",
    about: "two minutes of random writes and faults of every kind; all nodes must agree afterwards",
    nodes: 10,
    tune,
    run,
};

const FAULT_PHASE: Duration = Duration::from_mins(2);
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
const NETWORKS: [&str; 3] = ["red", "green", "blue"];
/// The number of nodes in a rolling restart.
const ROLLING_RESTARTS: usize = 4;
/// Keys per table: few, so that writes collide.
const KEYS: u64 = 40;

/// The kinds of steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepKind {
    Write,
    Revive,
    Heal,
    Kill,
    Split,
    Cut,
    Flap,
    Clog,
    Bursts,
    Loss,
    Nat,
    Pause,
    Slow,
    Clock,
    Membership,
    Disk,
    Copy,
    Rotate,
    Rolling,
}

/// The kinds of faults, each with the maximum weight that it can get when a run's random fault mix is drawn.
const FAULTS: [(StepKind, u64); 16] = [
    (StepKind::Kill, 8),
    (StepKind::Split, 6),
    (StepKind::Cut, 4),
    (StepKind::Flap, 4),
    (StepKind::Clog, 6),
    (StepKind::Bursts, 3),
    (StepKind::Loss, 2),
    (StepKind::Nat, 3),
    (StepKind::Pause, 6),
    (StepKind::Slow, 6),
    (StepKind::Clock, 4),
    (StepKind::Membership, 6),
    (StepKind::Disk, 2),
    (StepKind::Copy, 2),
    (StepKind::Rotate, 2),
    (StepKind::Rolling, 1),
];

/// Draws the quality of the links from the seed.
fn tune(options: &mut Options) {
    let mut draws = options.seed.stream("churn links", 0);
    let mut up_to = |most: u64| u32::try_from(draws.below(most)).unwrap_or(0);
    options.link.loss = options.link.loss.max(up_to(2) * up_to(100_000));
    options.link.duplicate = up_to(2) * up_to(50_000);
    options.link.reorder = up_to(2) * up_to(100_000);
    options.config.key_retire_after = Duration::from_secs(10);
    pick_topology(options, &mut draws);
    if draws.chance(MILLION / 4) {
        // Simulate a tunnel: give the links a small MTU, and configure the nodes to send packets that fit it.
        options.link.mtu = draws.index(880) + 620;
        options.config.gossip.mtu = options.link.mtu - HEADERS;
    }
}

/// Picks a random topology: one or several locations, with slow or fast ports.
fn pick_topology(options: &mut Options, draws: &mut Draws) {
    let (seed, nodes) = (options.seed.0, options.nodes);
    let elsewhere = match draws.below(4) {
        0 => Options::multi_zone(seed, nodes),
        1 => Options::wan(seed, nodes),
        2 => {
            options.rate.bits_per_second = Some(draws.between(5_000_000, 100_000_000));
            return;
        }
        _ => return,
    };
    // Preserves a delay set by the user.
    if options.link.latency == Options::lan(seed, nodes).link.latency {
        options.link.latency = elsewhere.link.latency;
        options.between = elsewhere.between;
        options.rate = elsewhere.rate;
        options.config.gossip = elsewhere.config.gossip;
        options.config.compare_interval = elsewhere.config.compare_interval;
        options.config.compare_interval_max = elsewhere.config.compare_interval_max;
    }
}

/// Draws the faults of this run and their weights from the seed: about two thirds of the kinds.
fn pick_fault_mix(world: &mut World) -> Vec<(StepKind, u64)> {
    let mut mix = vec![(StepKind::Write, 60), (StepKind::Revive, 12), (StepKind::Heal, 6)];
    for (kind, most) in FAULTS {
        if world.draws.chance(MILLION / 3 * 2) {
            mix.push((kind, world.draws.between(1, most)));
        }
    }
    world.note(format_args!("mix       {mix:?}"));
    mix
}

fn run(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    let mix = pick_fault_mix(world);
    world.start()?;
    for host in world.running() {
        for network in NETWORKS {
            if world.draws.chance(MILLION / 3 * 2) {
                world.attach(host, network)?;
            }
        }
    }
    let end = world.now() + FAULT_PHASE;
    while world.now() < end {
        let kind = pick(world, &mix);
        let host = world.draws.index(world.hosts().len());
        step(world, kind, host)?;
        world.run_for_between(0, 299_999)?;
    }

    world.heal();
    world.set_loss(loss);
    for host in 0..world.hosts().len() {
        world.slow_down(host, Duration::ZERO);
        world.stall_disk(host, false);
        revive(world, host)?;
    }
    // Start the remaining hosts in a second pass, because a host that lost its disk can't join until another host is
    // running.
    world.run_for(Duration::from_secs(10))?;
    for host in 0..world.hosts().len() {
        revive(world, host)?;
    }
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("faults over for 10 s, all agree", took);
    Ok(())
}

fn pick(world: &mut World, mix: &[(StepKind, u64)]) -> StepKind {
    let mut at = world.draws.below(mix.iter().map(|(_, weight)| weight).sum());
    for (kind, weight) in mix {
        match at.checked_sub(*weight) {
            Some(rest) => at = rest,
            None => return *kind,
        }
    }
    StepKind::Write
}

/// Does one random step.
fn step(world: &mut World, kind: StepKind, host: usize) -> Outcome {
    match kind {
        StepKind::Write => return write_random_rows(world, host),
        StepKind::Revive => return revive(world, host),
        StepKind::Heal => world.heal(),
        StepKind::Kill => return kill(world, host),
        StepKind::Pause => {
            let span = world.draws.between(50, 8_000);
            world.pause(host, Duration::from_millis(span));
        }
        StepKind::Slow => {
            let each = world.draws.below(2) * world.draws.between(100, 20_000);
            world.slow_down(host, Duration::from_micros(each));
        }
        StepKind::Clock => {
            let by = Duration::from_millis(world.draws.below(30_000));
            let back = world.draws.chance(MILLION / 2);
            world.jump_clock(host, by, back);
            let ppm = world.draws.between(0, 400);
            world.drift_clock(host, i32::try_from(ppm).unwrap_or(0) - 200)?;
        }
        StepKind::Membership => return toggle_attachment(world, host),
        StepKind::Disk => {
            let full = world.draws.chance(MILLION / 2);
            world.stall_disk(host, full);
        }
        StepKind::Copy => world.copy_disk(host),
        // It is fine if the node refuses because a rotation is under way.
        StepKind::Rotate if world.is_running(host) => {
            world.on(host, |node, now| node.rotate(now).is_ok())?;
        }
        StepKind::Rotate => {}
        StepKind::Rolling => return rolling_restart(world),
        StepKind::Split
        | StepKind::Cut
        | StepKind::Flap
        | StepKind::Clog
        | StepKind::Bursts
        | StepKind::Loss
        | StepKind::Nat => inject_link_fault(world, kind, host),
    }
    Ok(())
}

/// Does one random step that concerns links.
fn inject_link_fault(world: &mut World, kind: StepKind, host: usize) {
    let other = world.draws.index(world.hosts().len());
    match kind {
        StepKind::Split => partition_randomly(world),
        StepKind::Cut if other != host => world.cut(host, other),
        StepKind::Flap if other != host => {
            let span = Duration::from_millis(world.draws.between(10, 3_000));
            let times = world.draws.between(2, 10);
            world.flap(host, other, span, u32::try_from(times).unwrap_or(2));
        }
        StepKind::Clog if other != host => {
            let span = world.draws.between(10, 5_000);
            world.clog(host, other, Duration::from_millis(span));
        }
        StepKind::Bursts => {
            let well = Duration::from_millis(world.draws.between(500, 20_000));
            let bad = Duration::from_millis(world.draws.between(10, 3_000));
            let loss = u32::try_from(world.draws.between(300_000, 1_000_000)).unwrap_or(0);
            world.set_bursts(Some(Bursts { well, bad, loss }));
        }
        StepKind::Loss => {
            let loss = u32::try_from(world.draws.below(250_000)).unwrap_or(0);
            world.set_loss(loss);
        }
        StepKind::Nat => {
            let behind = world.draws.chance(MILLION / 2);
            world.set_nat(host, behind);
        }
        _ => {}
    }
}

/// Restarts some nodes gracefully, one after the other.
fn rolling_restart(world: &mut World) -> Outcome {
    let mut hosts = world.running();
    world.draws.shuffle(&mut hosts);
    for host in hosts.into_iter().take(ROLLING_RESTARTS) {
        // A scheduled action may have stopped the host meanwhile.
        if super::may_stop(world, host) {
            world.stop(host, Stop::Terminate)?;
            world.run_for_between(100_000, 2_000_000)?;
            world.restart(host, Disk::Kept)?;
            world.run_for_between(100_000, 2_000_000)?;
        }
    }
    Ok(())
}

fn random_network(world: &mut World) -> &'static str {
    world.draws.pick(&NETWORKS).copied().unwrap_or("red")
}

/// Writes and deletes a few rows on one node; refusals are fine.
fn write_random_rows(world: &mut World, host: usize) -> Outcome {
    if !world.is_running(host) {
        return Ok(());
    }
    let network = random_network(world);
    let shared = world.draws.chance(MILLION / 2);
    let table = if shared {
        Table::cluster(network, "services")
    } else {
        Table::owner(network, "endpoints")
    };
    for _ in 0..world.draws.between(1, 8) {
        let key = format!("key-{}", world.draws.below(KEYS));
        if world.draws.chance(MILLION / 4) {
            world.try_delete(host, &table, &key)?;
        } else {
            let n = world.draws.index(1_000_000);
            world.try_put(host, &table, &key, &value(n))?;
        }
    }
    Ok(())
}

fn kill(world: &mut World, host: usize) -> Outcome {
    if !super::may_stop(world, host) {
        return Ok(());
    }
    let how = match world.draws.below(8) {
        0..3 => Stop::Kill,
        3..5 => Stop::PowerOff,
        5..7 => Stop::Terminate,
        _ => Stop::ShutDown,
    };
    world.stop(host, how)
}

fn revive(world: &mut World, host: usize) -> Outcome {
    let Some(entry) = world.host(host) else { return Ok(()) };
    if entry.node().is_some() {
        return Ok(());
    }
    let copied = entry.copy.is_some();
    // Only restore or wipe the disk if the wall clock is past the node's last generation. Otherwise the node would
    // reuse a generation, and two writes could get the same dot (write ID) before peers correct it. Also don't wipe
    // during a network fault: the host must rejoin through a node that can have received its earlier writes.
    let above = world.fabric.clocks(host).wall.unix_secs() > entry.generation.0;
    let disk = match world.draws.below(10) {
        0 if copied && above => Disk::Older,
        1 if above && !world.is_torn() => Disk::Wiped,
        _ => Disk::Kept,
    };
    world.restart(host, disk)
}

fn partition_randomly(world: &mut World) {
    let mut hosts: Vec<usize> = (0..world.hosts().len()).collect();
    world.draws.shuffle(&mut hosts);
    let size = world.draws.index(hosts.len());
    hosts.truncate(size);
    world.partition(&[hosts]);
}

/// Attaches a node to a network, or detaches it.
fn toggle_attachment(world: &mut World, host: usize) -> Outcome {
    if !world.is_running(host) {
        return Ok(());
    }
    let network = random_network(world);
    let name = world.name(network)?;
    let attached = world.network_info(host, &name).is_some();
    let starting = world.node(host).is_none_or(|node| node.info().member.generation.0 == 0);
    if starting {
        return Ok(());
    }
    if attached { world.try_detach(host, network) } else { world.try_attach(host, network) }
}
