//! A scenario in which a quarter of the members are malicious (the code calls them liars). They forge rows and
//! announcements that a node has left, withhold rows, resurrect deleted rows, and falsely claim deletions and
//! replication progress. Meanwhile the honest nodes write, restart and resynchronise under loss and partitions. Half of
//! the runs use a cluster that began without signatures.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use netdb_core::{
    entry::{Dot, Entry, Lifetime},
    node::{CLUSTER_NETWORK, MemberState, Node},
    records::{self, NodeRecord, NodeStatus},
    view::{DeleteReason, Event, EventKind, Filter, OwnerState},
    wire::{BatchBuilder, Gone, Message, Push},
};
use netdb_gossip_core::{
    identity::{Generation, Name, NodeId},
    time::Now,
};

use super::{
    Scenario,
    evictions::{self, WHOLE_RUN},
    value,
};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{
        Disk, Options, Sabotage, Stop, Table, World,
        check::{Check, Verdict},
    },
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: NAME,
    about: "a quarter of the nodes forge rows and claims; honest nodes and their rows must be unaffected",
    nodes: 8,
    tune,
    run,
};

const NAME: &str = "forgeries";
const NETWORK: &str = "net";
/// The key of a row that each honest host publishes and never deletes.
const STABLE_KEY: &str = "stable";
const FORGED_VALUE: &[u8] = b"forged";
const STEPS: usize = 150;
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);

fn tune(options: &mut Options) {
    evictions::tune(options);
    options.is_upgraded = options.seed.stream(NAME, 0).chance(MILLION / 2);
}

/// Checks that no honest host ever sees the effect of a forgery.
struct NoForgeryVisible;

impl Check for NoForgeryVisible {
    fn name(&self) -> &'static str {
        NAME
    }

    fn event(&mut self, host: usize, event: &Event) -> Verdict {
        match &event.kind {
            EventKind::Created { new } | EventKind::Updated { new, .. }
                if new.value() == FORGED_VALUE =>
            {
                Err(format!("n{host} shows the forged write {}", new.dot))
            }
            EventKind::Deleted { old, reason: DeleteReason::Deleted | DeleteReason::OwnerLeft }
                if old.key() == STABLE_KEY.as_bytes()
                    && event.owner_state != OwnerState::Failed =>
            {
                Err(format!("n{host} has lost the write {}, which nobody deleted", old.dot))
            }
            _ => Ok(()),
        }
    }

    fn member(&mut self, world: &World, host: usize, node: NodeId, state: MemberState) -> Verdict {
        let other =
            world.index_of(node).filter(|other| !world.is_liar(*other) && !world.is_liar(host));
        match other.filter(|_| state == MemberState::Left) {
            Some(other) => Err(format!("n{host} says that n{other} has left")),
            None => Ok(()),
        }
    }
}

struct Participants {
    table: Table,
    liars: Vec<usize>,
    /// The generation (a number that increases at every start of a node) that each honest host last started with, by
    /// host index.
    honest: BTreeMap<usize, Generation>,
    /// Writes of honest hosts that the malicious hosts have recorded for replay, each with its network.
    seen: Vec<(Name, Arc<Entry>)>,
}

fn run(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    super::start_attached(world)?;
    world.add_check(Box::new(NoForgeryVisible));
    let mut honest: Vec<usize> = (1..world.hosts().len()).collect();
    world.draws.shuffle(&mut honest);
    let liars = honest.split_off(honest.len() - (world.hosts().len() / 4).max(1));
    let table = Table::owner(NETWORK, "endpoints");
    let mut cast = Participants { table, liars, honest: BTreeMap::new(), seen: Vec::new() };
    for host in honest.into_iter().chain([0]) {
        publish(world, &mut cast, host)?;
    }
    for liar in &cast.liars {
        let until = world.now() + WHOLE_RUN;
        world.mark_disturbed(*liar, until);
        world.sabotage(*liar, Sabotage::Forges);
    }
    for step in 0..STEPS {
        if world.draws.chance(MILLION / 2) {
            attack(world, &mut cast)?;
        } else {
            honest_step(world, &mut cast, step)?;
        }
        world.run_for_between(0, 400_000)?;
    }
    world.heal();
    world.set_loss(loss);
    // The attacks continue while the honest nodes converge.
    let begun = world.now();
    while let Some(what) = find_view_error(world, &cast) {
        if world.now() > begun + SETTLE_TIMEOUT {
            return Err(world.broken(NAME, what));
        }
        attack(world, &mut cast)?;
        world.run_for(Duration::from_secs(1))?;
    }
    world.figures.time("faults over, honest hosts agree", world.now().since(begun));
    evictions::evict(world, &cast.liars)?;
    for liar in &cast.liars {
        world.stop(*liar, Stop::PowerOff)?;
    }
    world.settle(SETTLE_TIMEOUT).map(drop)
}

/// Makes `host` write its `STABLE_KEY` row, which an honest host does after each start, and records the host's
/// generation.
fn publish(world: &mut World, cast: &mut Participants, host: usize) -> Outcome {
    world.await_ready(host)?;
    world.put(host, &cast.table, STABLE_KEY, &value(host))?;
    cast.honest.insert(host, world.on(host, |node, _| node.info().member.generation)?);
    world.mark_complete(host, NETWORK)
}

/// Applies one random action or fault to an honest host.
fn honest_step(world: &mut World, cast: &mut Participants, step: usize) -> Outcome {
    let mut honest: Vec<usize> = cast.honest.keys().copied().collect();
    world.draws.shuffle(&mut honest);
    let (host, key) = (honest.first().copied().unwrap_or(0), world.draws.below(3).to_string());
    match world.draws.below(12) {
        0 | 1 => world.heal(),
        2 => {
            // Partition one or two honest hosts, together with the malicious hosts, from the rest of the cluster.
            honest.truncate(1 + world.draws.index(2));
            world.partition(&[[honest, cast.liars.clone()].concat()]);
        }
        3 | 4 => {
            let how = if world.draws.chance(MILLION / 2) { Stop::Kill } else { Stop::Terminate };
            world.stop(host, how)?;
            world.run_for_between(0, 3_000_000)?;
            world.restart(host, Disk::Kept)?;
            publish(world, cast, host)?;
        }
        5..8 => world.try_delete(host, &cast.table, &key)?,
        _ => world.try_put(host, &cast.table, &key, &value(step))?,
    }
    Ok(())
}

/// Describes the first effect of a forgery on an honest host, if any: the host accuses another honest host of forgery,
/// has changed its generation, or has rows that another honest host sees differently.
fn find_view_error(world: &World, cast: &Participants) -> Option<String> {
    let network = world.name(NETWORK).ok()?;
    let rows_of = |host: usize, owner: NodeId| {
        let rows = world.rows_of(host, &network).into_values();
        rows.filter(|entry| entry.row.owner == owner).map(|entry| entry.dot).collect::<Vec<_>>()
    };
    cast.honest.iter().find_map(|(owner, generation)| {
        let node = world.node(*owner)?;
        let member = node.info().member;
        let mut forgers = node
            .forgers(world.fabric.clocks(*owner))
            .into_iter()
            .filter_map(|id| world.index_of(id));
        if let Some(blamed) = forgers.find(|host| !cast.liars.contains(host)) {
            return Some(format!("n{owner} takes n{blamed} for a forger"));
        }
        if member.generation != *generation {
            return Some(format!("n{owner} was made to take a new generation"));
        }
        let own = rows_of(*owner, member.id);
        let host = cast.honest.keys().find(|host| rows_of(**host, member.id) != own)?;
        Some(format!(
            "n{host} shows {:?} of n{owner}, which has {own:?}",
            rows_of(*host, member.id)
        ))
    })
}

/// Makes a random malicious host carry out a random attack on a row that an honest host has written.
fn attack(world: &mut World, cast: &mut Participants) -> Outcome {
    let liar = world.draws.pick(&cast.liars).copied().unwrap_or(1);
    let network = if world.draws.chance(MILLION / 3) { CLUSTER_NETWORK } else { NETWORK };
    let network = world.name(network)?;
    let filter = Filter {
        network: Some(network.clone()),
        lifetime: Some(Lifetime::Owner),
        include_failed: true,
        ..Filter::default()
    };
    let mut rows: Vec<_> =
        world.list(liar, &filter).into_iter().map(|(_, row)| row.entry).collect();
    rows.retain(|row| {
        world.index_of(row.row.owner).is_some_and(|host| cast.honest.contains_key(&host))
    });
    let Some(row) = world.draws.pick(&rows).cloned() else { return Ok(()) };
    cast.seen.push((network.clone(), Arc::clone(&row)));
    let Some((old_network, old)) = world.draws.pick(&cast.seen).cloned() else { return Ok(()) };
    let all: Vec<NodeId> = world.hosts().iter().map(|host| host.id).collect();
    let (kind, variant) = (world.draws.below(8), world.draws.below(12));
    world.on(liar, |node, now| {
        let tell_all = |node: &mut Node, message: Message| {
            for to in &all {
                node.say(now, *to, &message);
            }
        };
        match kind {
            0 | 1 => {
                let forged = forge(node, (&network, &row), variant, now);
                tell_all(node, push(&network, &forged));
            }
            // Tamper with the data that the malicious host serves to peers that fetch from it.
            2 if variant < 3 => {
                let forged = forge(node, (&network, &row), variant, now);
                node.falsify(now, &network, &[], &[forged]);
            }
            2 | 3 => node.falsify(now, &network, &[row.dot], &[]),
            4 => {
                let later =
                    node.rows(&Filter { network: Some(old_network.clone()), ..filter }).into_iter();
                let later: Vec<Dot> = later
                    .filter(|(_, r)| r.entry.row == old.row)
                    .map(|(_, r)| r.entry.dot)
                    .collect();
                node.falsify(now, &old_network, &later, &[Arc::clone(&old)]);
                tell_all(node, push(&old_network, &old));
            }
            5 => node.learn(
                now,
                &[],
                &network,
                &[],
                &[(row.dot.writer, row.dot.sequence + (1 << (3 * variant)))],
            ),
            _ => {
                let gone = rows.iter().map(|row| Gone { dot: row.dot, by: None }).collect();
                tell_all(
                    node,
                    Message::Gone { network: network.clone(), gone, forgotten: kind == 6 },
                );
            }
        }
    })
}

/// Forges a replacement for the honest write `real`. The forgery's write ID (`dot`) is that of `real`, or has a higher
/// sequence number or a later generation. The forgery is either unsigned or signed by the malicious node.
fn forge(liar: &Node, (network, real): (&Name, &Entry), variant: u64, now: Now) -> Arc<Entry> {
    let mut dot = real.dot;
    match variant % 3 {
        0 => {}
        1 => dot.sequence += 1 + variant,
        _ => dot.writer.generation.0 += 1_000,
    }
    let value = match records::decode::<NodeRecord>(real.value()) {
        Ok(mut record) if *real.row.table == *records::NODES => {
            (record.status, record.member.generation) = (NodeStatus::Left, dot.writer.generation);
            records::encode(&record)
        }
        _ => FORGED_VALUE.to_vec(),
    };
    let forged = Arc::new(Entry::new(real.row.clone(), dot, now.wall.0, Some(value.into())));
    if variant.is_multiple_of(2) {
        liar.sign_for(network, &forged);
    }
    forged
}

fn push(network: &Name, entry: &Entry) -> Message {
    let mut batch = BatchBuilder::new(0);
    batch.add(entry, Duration::ZERO);
    Message::Push(Push { network: network.clone(), span: None, batch: batch.finish() })
}
