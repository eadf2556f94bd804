//! Malicious members stall key rotations and claim other nodes' addresses, and a former member vouches for
//! unknown nodes. No node is evicted. Meanwhile the honest nodes are subject to loss, partitions, restarts
//! and pauses.

use std::{net::SocketAddr, time::Duration};

use netdb_core::{
    entry::{Dot, Entry, Lifetime, RowKey, Writer},
    node::{MemberState, Node},
    records::{self, AdmittedRecord, KeyRecord, KeyStage},
    wire::{self, Batch, BatchBuilder, Message},
};
use netdb_gossip_core::{
    codec,
    identity::{Generation, Identity, PublicIdentity},
    keyring::{Key, KeyId, Keyring},
    packet::{ClusterTag, Draft, LAST_VERSION},
    token::TokenId,
};

use super::{
    Scenario,
    evictions::{WHOLE_RUN, run_attacks, tune},
};
use crate::{
    broken::Outcome,
    world::{Disk, Sabotage, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "obstruction",
    about: "malicious nodes stall rotations and claim addresses; keys must rotate and no outsider may join",
    nodes: 8,
    tune,
    run,
};

const NAME: &str = "obstruction";
/// The index of the host that founded the cluster. It stays up, and is the target of the packets that are encrypted
/// with the keys of the member that has left.
const FOUNDER: usize = 0;
/// The timeout of the scenario's waits. It allows for two key rotations that each stall because a malicious member
/// announces a nonexistent key, plus time for slow nodes.
const WAIT_TIMEOUT: Duration = Duration::from_mins(15);
/// The type byte of an introduction, the protocol frame that the scenario forges to vouch for an unknown node.
const INTRODUCTION: u8 = 9;

/// The credentials that remain on the disk of a host that has left the cluster.
struct FormerMember {
    public: PublicIdentity,
    keyring: Keyring,
    token: Option<TokenId>,
    stranger: PublicIdentity,
}

fn run(world: &mut World) -> Outcome {
    let loss = world.fabric.topology.link.loss;
    super::start_attached(world)?;
    let (liars, mut others) = super::evictions::pick_liars(world);
    let Some(former) = others.pop() else { return Ok(()) };
    for liar in &liars {
        let until = world.now() + WHOLE_RUN;
        world.mark_disturbed(*liar, until);
        world.sabotage(*liar, Sabotage::DeniesKeys);
    }
    let former = leave(world, former)?;
    run_attacks(world, &liars, &others, |world, liar| attack(world, liar, &former))?;

    world.heal();
    world.set_loss(loss);
    for host in &others {
        if world.node(*host).is_none() {
            world.restart(*host, Disk::Kept)?;
        }
    }
    others.push(FOUNDER);
    let begun = world.now();
    while let Some(what) = others.iter().find_map(|host| find_shared_secret(world, *host, &former))
    {
        if world.now() > begun + WAIT_TIMEOUT {
            return Err(world.broken(NAME, what));
        }
        let liar = world.draws.pick(&liars).copied().unwrap_or(1);
        attack(world, liar, &former)?;
        world.run_for(Duration::from_secs(3))?;
    }
    world.figures.time("faults over, old keys gone everywhere", world.now().since(begun));
    for liar in &liars {
        world.stop(*liar, Stop::PowerOff)?;
    }
    world.await_until(NAME, WAIT_TIMEOUT, |world| {
        others.iter().find_map(|host| find_unreachable_peer(world, *host, &others))
    })?;
    if others.iter().filter_map(|host| world.node(*host)).any(|n| n.is_admitted(&former.stranger)) {
        return Err(world.broken(NAME, "the former member has let a stranger in"));
    }
    world.settle(WAIT_TIMEOUT).map(drop)
}

/// Makes `host` leave the cluster, and waits until the founding host has learned of that. Returns the credentials that
/// `host` had.
fn leave(world: &mut World, host: usize) -> Outcome<FormerMember> {
    let (keyring, token) =
        world.on(host, |node, _| (node.gossip().keyring().clone(), node.token().map(|t| t.id)))?;
    let stranger =
        Identity::generate(&mut world.options().seed.stream(NAME, 0).into_rng()).public();
    let public = world.host(host).map_or(stranger, |host| host.public);
    world.stop(host, Stop::Leave)?;
    world.await_until(NAME, WAIT_TIMEOUT, |world| {
        world.node(FOUNDER)?.is_admitted(&public).then(|| format!("n{host} has not left"))
    })?;
    Ok(FormerMember { public, keyring, token, stranger })
}

/// Checks that `host` has revoked the identity, join token and cluster keys of the member that has left. Returns a
/// description of the first one that is still valid.
fn find_shared_secret(world: &World, host: usize, former: &FormerMember) -> Option<String> {
    let Some(node) = world.node(host) else { return Some(format!("n{host} does not run")) };
    if node.is_admitted(&former.public) || node.token().map(|token| token.id) == former.token {
        return Some(format!("n{host} still takes the former member, or its token"));
    }
    let key = node.gossip().keyring().iter().find(|key| former.keyring.get(key.id()).is_some())?;
    Some(format!("n{host} still holds key {}, which the former member has", key.id()))
}

/// Returns an error message if `host` doesn't list one of the hosts in `others` as alive at its real address.
fn find_unreachable_peer(world: &World, host: usize, others: &[usize]) -> Option<String> {
    let members = world.node(host)?.members();
    let is_found = |other: &&usize| {
        world.host(**other).is_some_and(|other| {
            let mut members = members.iter().filter(|info| info.state == MemberState::Alive);
            members.any(|info| (info.member.id, info.member.addr) == (other.id, other.addr))
        })
    };
    others.iter().find(|other| !is_found(other)).map(|other| format!("n{host} has lost n{other}"))
}

fn attack(world: &mut World, liar: usize, former: &FormerMember) -> Outcome {
    let victim = world.draws.index(world.hosts().len());
    let addresses = world.host(liar).zip(world.host(victim)).map(|(l, v)| (l.addr, v.addr));
    let Some((own, theirs)) = addresses.filter(|_| liar != victim) else { return Ok(()) };
    let mut entropy = world.options().seed.stream("lies", world.now().0).into_rng();
    let mut keyring = world.on(liar, |node, _| node.gossip().keyring().clone())?;
    let newest = keyring.iter().max_by_key(|key| key.rank()).unwrap_or(keyring.primary()).clone();
    let unknown = Key::generate(newest.epoch() + 1, &mut entropy);
    match world.draws.below(7) {
        0 => announce_key(world, liar, unknown.id(), unknown.epoch()),
        // Announcing the newest key again restarts the rotation from its first step.
        1 => announce_key(world, liar, newest.id(), newest.epoch()),
        2 => {
            let _ = (keyring.remove(newest.id()), keyring.install(unknown));
            let keys = Message::Keys { keyring, admitted: Batch::default() };
            world.fabric.send_stream(liar, victim, wire::encode(&keys));
            Ok(())
        }
        3 => world.on(liar, |node, now| {
            node.set_further_addresses(now, vec![theirs, SocketAddr::from(([127, 0, 0, 1], 22))]);
        }),
        4 => {
            world.on(liar, |node, now| node.change_address(now, theirs))?;
            world.run_for_between(0, 2_000_000)?;
            world.on(liar, |node, now| node.change_address(now, own))
        }
        _ => forge_admission(world, liar, former),
    }
}

fn announce_key(world: &mut World, liar: usize, key: KeyId, epoch: u64) -> Outcome {
    world.on(liar, |node: &mut Node, now| {
        let record = KeyRecord { epoch, stage: KeyStage::Install, made_at: now.wall.0 };
        node.write_own_table(now, records::KEYS, &key.0, Some(records::encode(&record)));
    })
}

/// Sends a forged admission of an outsider, encrypted with the former member's key and attributed to a
/// current member.
fn forge_admission(world: &mut World, from: usize, former: &FormerMember) -> Outcome {
    let (founder, wall) = world.on(FOUNDER, |node, now| (node.info(), now.wall))?;
    let Some(node) = world.host(from).map(|host| host.id) else { return Ok(()) };
    let (identity, id) = (former.stranger, former.stranger.node_id());
    let record = AdmittedRecord { identity, name: world.name("stranger")?, admitted: true };
    let writer =
        Writer { node, lifetime: Lifetime::Cluster, generation: Generation(1), attachment: 1 };
    let (row, dot) = (RowKey::shared(records::ADMITTED, &id.0), Dot { writer, sequence: 1 });
    let mut batch = BatchBuilder::new(1_000);
    batch.add(&Entry::new(row, dot, wall.0, Some(records::encode(&record).into())), Duration::ZERO);
    let mut draft = Draft::new(1400, id, Generation(1), 0).of_version(LAST_VERSION);
    if draft.push(INTRODUCTION, &[&[1], codec::encode(&batch.finish()).as_slice()].concat()) {
        let mut entropy = world.options().seed.stream("vouch", world.now().0).into_rng();
        let tag = ClusterTag::of(founder.cluster);
        let bytes = draft.seal(former.keyring.primary(), tag, None, &mut entropy);
        world.fabric.send(from, founder.member.addr, bytes);
    }
    Ok(())
}
