//! Evicts malicious members ("liars"). They hold the cluster key and send anything that the protocol allows:
//! they erase other nodes' admissions and rows, impersonate nodes, replay packets and end rotations early.
//! Meanwhile the honest nodes are subject to loss, partitions, restarts and pauses.

use std::time::Duration;

use netdb_core::{
    node::{CLUSTER_NETWORK, MemberState, Node},
    records::{self, KeyRecord, KeyStage},
    view::Filter,
    wire::{Gone, Message},
};
use netdb_gossip_core::{
    identity::Generation,
    packet::{ClusterTag, Draft, FIRST_VERSION, LAST_VERSION},
};

use super::{Scenario, value};
use crate::{
    broken::Outcome,
    seed::{Draws, MILLION},
    world::{Disk, Options, Sabotage, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "evictions",
    about: "malicious nodes are evicted during faults; they must not return, and all other nodes must remain",
    nodes: 8,
    tune,
    run,
};

/// The host that founded the cluster and holds the key of its authority.
const FOUNDER: usize = 0;
const STEPS: u32 = 60;
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
/// How long the malicious hosts are marked as faulty for the invariant checks. This outlasts any run, so that the
/// checks never examine those hosts' view of the membership.
pub(super) const WHOLE_RUN: Duration = Duration::from_hours(24);

pub(super) fn tune(options: &mut Options) {
    let mut draws = options.seed.stream("evictions", 0);
    let loss = u32::try_from(draws.below(2) * draws.below(100_000)).unwrap_or(0);
    options.link.loss = options.link.loss.max(loss);
    options.config.key_retire_after = Duration::from_secs(5);
}

fn run(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    let table = Table::owner("net", "endpoints");
    super::start_attached(world)?;
    for host in world.running() {
        world.put(host, &table, "endpoint", &value(host))?;
    }
    let (liars, mut others) = pick_liars(world);
    for liar in &liars {
        let until = world.now() + WHOLE_RUN;
        world.mark_disturbed(*liar, until);
        world.sabotage(*liar, Sabotage::Lies);
    }
    run_attacks(world, &liars, &others, attack)?;
    evict(world, &liars)?;
    run_attacks(world, &liars, &others, attack)?;

    world.heal();
    world.set_loss(loss);
    for host in &others {
        if world.node(*host).is_none() {
            world.restart(*host, Disk::Kept)?;
        }
    }
    // The attacks continue while the honest nodes converge.
    for _ in 0..STEPS / 2 {
        let liar = world.draws.pick(&liars).copied().unwrap_or(1);
        attack(world, liar)?;
        world.run_for(Duration::from_secs(1))?;
    }
    others.push(FOUNDER);
    let took = world.await_until("eviction", SETTLE_TIMEOUT, |world| {
        others.iter().find_map(|host| find_eviction_error(world, *host, &liars, &others))
    })?;
    world.figures.time("faults over, evicted everywhere", took);
    for liar in &liars {
        world.stop(*liar, Stop::PowerOff)?;
    }
    world.settle(SETTLE_TIMEOUT).map(drop)
}

/// Splits all hosts except the founder into one or two malicious hosts, and the honest hosts.
pub(super) fn pick_liars(world: &mut World) -> (Vec<usize>, Vec<usize>) {
    let mut others: Vec<usize> = (1..world.hosts().len()).collect();
    world.draws.shuffle(&mut others);
    let count = if others.len() > 2 { 1 + world.draws.index(2) } else { 1 };
    (others.split_off(others.len() - count), others)
}

/// Describes where a remaining node's view of the evicted and honest nodes is still wrong.
fn find_eviction_error(
    world: &World,
    host: usize,
    liars: &[usize],
    others: &[usize],
) -> Option<String> {
    let Some(node) = world.node(host) else { return Some(format!("n{host} does not run")) };
    let state = |of: usize| {
        let id = world.host(of)?.id;
        node.states().find(|(node, _)| *node == id).map(|(_, state)| state)
    };
    for liar in liars {
        let public = world.host(*liar)?.public;
        if node.is_admitted(&public) || !matches!(state(*liar), None | Some(MemberState::Left)) {
            return Some(format!("n{host} still counts n{liar} as a member: {:?}", state(*liar)));
        }
        let theirs = world.node(*liar)?.gossip().keyring();
        if let Some(key) = node.gossip().keyring().iter().find(|key| theirs.get(key.id()).is_some())
        {
            return Some(format!("n{liar} holds key {} of n{host}", key.id()));
        }
    }
    let locked_out = others.iter().find(|other| {
        let public = world.host(**other).map(|other| other.public);
        !public.is_some_and(|public| node.is_admitted(&public))
            || state(**other) != Some(MemberState::Alive)
    });
    locked_out.map(|other| format!("n{host} has locked out n{other}: {:?}", state(*other)))
}

pub(super) fn evict(world: &mut World, liars: &[usize]) -> Outcome {
    let nodes = liars.iter().filter_map(|liar| world.host(*liar)).map(|host| host.id).collect();
    let Some(authority) = world.authority.clone() else {
        return Err(world.broken("eviction", "there is no authority"));
    };
    world.note(format_args!("evict     n{FOUNDER} {liars:?}"));
    let evicted = world.on(FOUNDER, |node, now| node.evict(now, &authority, &nodes, true))?;
    evicted.map_err(|what| world.broken("eviction", format!("n{FOUNDER}: {what}")))
}

/// Runs a random mix of attacks, faults and key rotations.
pub(super) fn run_attacks(
    world: &mut World,
    liars: &[usize],
    others: &[usize],
    mut attack: impl FnMut(&mut World, usize) -> Outcome,
) -> Outcome {
    for _ in 0..STEPS {
        let liar = world.draws.pick(liars).copied().unwrap_or(1);
        let other = world.draws.pick(others).copied().unwrap_or(FOUNDER);
        match world.draws.below(12) {
            0 => world.heal(),
            1 => {
                let mut side = others.to_vec();
                world.draws.shuffle(&mut side);
                side.truncate(others.len() / 2);
                side.push(liar);
                world.partition(&[side]);
            }
            // The founder must stay up, because the scenarios act through it.
            2 | 3 if other == FOUNDER => {}
            2 => {
                let span = world.draws.between(100, 10_000);
                world.pause(other, Duration::from_millis(span));
            }
            3 if world.is_running(other) => world.stop(other, Stop::Kill)?,
            3 | 4 if world.node(other).is_none() => world.restart(other, Disk::Kept)?,
            5 if world.is_running(other) => {
                // Ignore a refusal, which happens if a key rotation is already under way.
                world.on(other, |node, now| node.rotate(now).is_ok())?;
            }
            _ => attack(world, liar)?,
        }
        world.run_for_between(0, 900_000)?;
    }
    Ok(())
}

/// Attempts one attack, ignoring whether the attacker's own node accepts it.
fn attack(world: &mut World, liar: usize) -> Outcome {
    if !world.is_running(liar) {
        return Ok(());
    }
    let victim = world.draws.index(world.hosts().len());
    let target = world.draws.index(world.hosts().len());
    let Some((victim_id, to)) =
        world.host(victim).zip(world.host(target)).map(|(v, t)| (v.id, t.id))
    else {
        return Ok(());
    };
    if liar == victim || liar == target {
        return Ok(());
    }
    match world.draws.below(5) {
        0 => {
            let left = world.draws.chance(MILLION / 2);
            world.on(liar, |node, now| {
                let value = left.then(|| vec![1, 2, 3]);
                node.write_own_table(now, records::ADMITTED, &victim_id.0, value);
            })?;
        }
        1 => {
            let network = world.name("net")?;
            let filter = Filter { network: Some(network.clone()), ..Filter::default() };
            world.on(liar, |node, now| {
                let rows = node.rows(&filter).into_iter();
                let rows = rows.filter(|(_, row)| row.entry.dot.writer.node == victim_id);
                let gone = rows.map(|(_, row)| Gone { dot: row.entry.dot, by: None }).collect();
                node.say(now, to, &Message::Gone { network, gone, forgotten: false });
            })?;
        }
        2 => world.on(liar, end_rotation)?,
        3 => world.repeat_old_packet(liar, target),
        _ => impersonate(world, liar, victim, target),
    }
    Ok(())
}

/// Attacks a key rotation by falsely claiming that every node uses the newest key, so that the other keys are retired
/// early.
fn end_rotation(node: &mut Node, now: netdb_gossip_core::time::Now) {
    let network = netdb_gossip_core::identity::Name::new(CLUSTER_NETWORK).ok();
    let filter = Filter { network, ..Filter::default() };
    let rows = node.rows(&filter).into_iter().map(|(_, row)| row.entry);
    let keys = rows.filter(|entry| *entry.row.table == *records::KEYS);
    let record = |entry: &std::sync::Arc<netdb_core::entry::Entry>| {
        let record: KeyRecord = records::decode(entry.value.as_ref()?).ok()?;
        Some((record.epoch, entry.row.key.to_vec(), record))
    };
    if let Some((_, key, record)) = keys.filter_map(|entry| record(&entry)).max_by_key(|key| key.0)
    {
        let over = records::encode(&KeyRecord { stage: KeyStage::RemoveOlder, ..record });
        node.write_own_table(now, records::KEYS, &key, Some(over));
    }
}

/// Sends a packet that impersonates a future generation of another node.
fn impersonate(world: &mut World, liar: usize, victim: usize, target: usize) {
    let (Some(victim), Some(target)) = (world.host(victim), world.host(target)) else { return };
    let (id, later, to, addr) =
        (victim.id, Generation(victim.generation.0 + 1_000), target.id, target.addr);
    let Some(node) = world.node(liar) else { return };
    let (keyring, tag) = (node.gossip().keyring().clone(), ClusterTag::of(node.info().cluster));
    let mut draws: Draws = world.options().seed.stream("lies", world.now().0);
    let version = if draws.chance(MILLION / 2) { FIRST_VERSION } else { LAST_VERSION };
    let mut draft = Draft::new(1400, id, later, 1 << 40).of_version(version);
    // Frame kind 5 is an upper-layer frame that requires an acknowledgement. If accepted, it would switch the
    // receiver's link to the forged generation.
    if draft.push(5, b"lie") {
        let bytes = draft.seal(keyring.primary(), tag, Some(to), &mut draws.into_rng());
        world.fabric.send(liar, addr, bytes);
    }
}
