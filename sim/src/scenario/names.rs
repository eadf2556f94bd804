//! Endpoints and services come and go during kills and partitions. The check `names` compares the
//! answers that every node would give to DNS queries for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use netdb_core::node::{CLUSTER_NETWORK, Operation};
use netnode_plan::records::{
    Backend, BackendState, EndpointRecord, Mac, NetworkId, ServiceMode, ServiceRecord,
};

use super::Scenario;
use crate::{
    broken::Outcome,
    records::written,
    seed::MILLION,
    world::{Disk, Options, Stop, Table, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "names",
    about: "endpoints and services change during crashes and partitions; names and addresses must resolve",
    nodes: 10,
    tune,
    run,
};

const NETWORK_ID: NetworkId = NetworkId([7; 16]);
const ROUNDS: usize = 3;
const FAULT_PHASE: Duration = Duration::from_secs(30);
/// The length of a fault-free phase: enough for membership to converge and for the checks to run afterwards.
const CALM_PHASE: Duration = Duration::from_secs(75);
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
/// The number of distinct service names, kept small so that names collide.
const SERVICES: u64 = 4;
/// The maximum number of endpoints of a host.
const MAX_ENDPOINTS: usize = 6;

fn tune(options: &mut Options) {
    options.all_see_failed = true;
    let mut draws = options.seed.stream("names links", 0);
    let lossy = u32::try_from(draws.below(2) * draws.below(40_000)).unwrap_or(0);
    options.link.loss = options.link.loss.max(lossy);
}

/// The endpoints on each host's disk.
struct Hosts {
    endpoints: Vec<BTreeMap<u16, LocalEndpoint>>,
    next: u16,
    /// The hosts that have restarted, and have not yet announced that they have republished all their rows.
    restarted: BTreeSet<usize>,
}

/// An endpoint, and whether its current row is published.
#[derive(Clone, Copy)]
struct LocalEndpoint {
    serves: Option<(u64, BackendState)>,
    published: bool,
}

fn run(world: &mut World) -> Outcome {
    world.start()?;
    world.attach_all(&NETWORK_ID.to_string())?;
    world.settle(Duration::from_secs(30))?;
    let endpoints = vec![BTreeMap::new(); world.hosts().len()];
    let mut hosts = Hosts { endpoints, next: 1, restarted: BTreeSet::new() };
    for _ in 0..ROUNDS {
        run_phase(world, &mut hosts, FAULT_PHASE, true)?;
        world.heal();
        run_phase(world, &mut hosts, CALM_PHASE, false)?;
    }
    for host in 0..world.hosts().len() {
        revive(world, &mut hosts, host)?;
    }
    hosts.publish_all(world)?;
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("all are back, every answer is right", took);
    let host = world.draws.index(world.hosts().len());
    world.stop(host, Stop::Kill)?;
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("kill → all answer without it", took);
    revive(world, &mut hosts, host)?;
    hosts.publish_all(world)?;
    let took = world.settle(SETTLE_TIMEOUT)?;
    world.figures.time("it is back → all answer with it", took);
    Ok(())
}

/// Creates and removes endpoints and services for `span`; also injects faults if `storm` is set.
fn run_phase(world: &mut World, hosts: &mut Hosts, span: Duration, storm: bool) -> Outcome {
    let end = world.now() + span;
    while world.now() < end {
        let host = world.draws.index(world.hosts().len());
        match world.draws.below(100) {
            0..40 => hosts.attach(world, host),
            40..60 => hosts.detach(world, host)?,
            60..80 => hosts.toggle_draining(world, host),
            80..90 => change_service(world, host)?,
            _ if storm => inject_fault(world, hosts, host)?,
            _ => {}
        }
        hosts.publish(world)?;
        world.run_for_between(0, 399_999)?;
    }
    Ok(())
}

fn inject_fault(world: &mut World, hosts: &mut Hosts, host: usize) -> Outcome {
    match world.draws.below(6) {
        0 if super::may_stop(world, host) => {
            let how = if world.draws.chance(MILLION / 2) { Stop::Kill } else { Stop::Terminate };
            world.stop(host, how)?;
        }
        1 | 2 => revive(world, hosts, host)?,
        3 => {
            let [half, _] = world.halves();
            world.partition(&[half]);
        }
        4 => world.heal(),
        _ => {
            let span = Duration::from_millis(world.draws.between(50, 8_000));
            world.pause(host, span);
        }
    }
    Ok(())
}

fn revive(world: &mut World, hosts: &mut Hosts, host: usize) -> Outcome {
    if world.node(host).is_some() {
        return Ok(());
    }
    // `Owner` rows don't survive a restart of their writer, so they must be published again.
    for local in hosts.endpoints.get_mut(host).into_iter().flat_map(BTreeMap::values_mut) {
        local.published = false;
    }
    hosts.restarted.insert(host);
    world.restart(host, Disk::Kept)
}

/// Creates or removes a service.
fn change_service(world: &mut World, host: usize) -> Outcome {
    let (n, name) = (world.draws.below(2 * SERVICES), world.draws.below(SERVICES));
    let (table, key) = (Table::cluster(CLUSTER_NETWORK, "services"), format!("{n:0>16}"));
    if world.draws.chance(MILLION / 3) {
        return world.try_delete(host, &table, &key);
    }
    let by_address = world.draws.chance(MILLION / 2);
    let vip: IpAddr = Ipv4Addr::new(10, 1, 0, u8::try_from(n).unwrap_or(0)).into();
    let record = ServiceRecord {
        vips: if by_address { vec![vip] } else { Vec::new() },
        created_us: world.fabric.clocks(host).wall.unix_secs() * 1_000_000,
        ..ServiceRecord::new(
            world.name(&format!("s{name}"))?,
            NETWORK_ID,
            if by_address { ServiceMode::Vip } else { ServiceMode::DnsRr },
        )
    };
    world.try_put(host, &table, &key, &written(&record))
}

fn record(world: &World, n: u16, local: LocalEndpoint) -> Outcome<EndpointRecord> {
    let [high, low] = n.to_be_bytes();
    let net = format!("10.0.{high}.{low}/16");
    let net = net.parse().map_err(|_| world.broken("script", format!("{net} is no prefix")))?;
    let name = world.name(&format!("e{n}"))?;
    let mut backend = None;
    if let Some((service, state)) = local.serves {
        let service = world.name(&format!("s{service}"))?;
        backend = Some(Backend { state, weight: n % 4, ..Backend::new(service, name.clone()) });
    }
    Ok(EndpointRecord {
        network: NETWORK_ID,
        name,
        // Some endpoints share an alias.
        aliases: vec![world.name(&format!("a{}", n % 7))?],
        addresses: vec![net],
        mac: Mac([2, 0, 0, 0, high, low]),
        netns: String::new(),
        tunnels: Vec::new(),
        moves: 0,
        mtu: 1450,
        backend,
    })
}

fn endpoints() -> Table {
    Table::owner(&NETWORK_ID.to_string(), "endpoints")
}

/// The row key of endpoint `n`. The digits come first, because bridge ports are named after a prefix of the
/// ID.
fn key(n: u16) -> String {
    format!("{n:-<16}")
}

impl Hosts {
    fn attach(&mut self, world: &mut World, host: usize) {
        let serves = world.draws.chance(MILLION / 3 * 2);
        let serves = serves.then(|| (world.draws.below(SERVICES), BackendState::Ready));
        let Some(locals) = self.endpoints.get_mut(host) else { return };
        if world.is_running(host) && locals.len() < MAX_ENDPOINTS {
            locals.insert(self.next, LocalEndpoint { serves, published: false });
            self.next += 1;
        }
    }

    fn random_endpoint(&self, world: &mut World, host: usize) -> Option<u16> {
        let own: Vec<u16> = self.endpoints.get(host)?.keys().copied().collect();
        world.draws.pick(&own).copied()
    }

    fn detach(&mut self, world: &mut World, host: usize) -> Outcome {
        let Some(n) = self.random_endpoint(world, host) else { return Ok(()) };
        let locals = self.endpoints.get_mut(host);
        let Some(local) = locals.as_ref().and_then(|locals| locals.get(&n)) else { return Ok(()) };
        // The delete can fail, because a node refuses writes briefly while it starts.
        let deleted = world.write(host, &endpoints(), Operation::Delete, &key(n), "")?.is_ok();
        if deleted || !local.published {
            locals.and_then(|locals| locals.remove(&n));
        }
        Ok(())
    }

    fn toggle_draining(&mut self, world: &mut World, host: usize) {
        let Some(n) = self.random_endpoint(world, host) else { return };
        let local = self.endpoints.get_mut(host).and_then(|locals| locals.get_mut(&n));
        if let Some(LocalEndpoint { serves: Some((_, state)), published }) = local {
            let drains = *state == BackendState::Draining;
            *state = if drains { BackendState::Ready } else { BackendState::Draining };
            *published = false;
        }
    }

    /// Publishes changed rows. Returns whether all rows are published now.
    fn publish(&mut self, world: &mut World) -> Outcome<bool> {
        let mut done = true;
        for host in world.running() {
            let own = self.endpoints.get(host).cloned().unwrap_or_default();
            let mut all = true;
            for (n, local) in own.iter().filter(|(_, local)| !local.published) {
                let value = written(&record(world, *n, *local)?);
                let out = world.write(host, &endpoints(), Operation::Upsert, &key(*n), &value)?;
                let locals = self.endpoints.get_mut(host);
                if let Some(local) = locals.and_then(|locals| locals.get_mut(n)) {
                    local.published = out.is_ok();
                }
                all &= out.is_ok();
            }
            if all && self.restarted.contains(&host) {
                let name = world.name(&NETWORK_ID.to_string())?;
                all = world.on(host, |node, now| node.mark_complete(now, &name).is_ok())?;
            }
            if all {
                self.restarted.remove(&host);
            }
            done &= all;
        }
        Ok(done)
    }

    fn publish_all(&mut self, world: &mut World) -> Outcome {
        let since = world.now();
        while !self.publish(world)? {
            if world.now().since(since) > SETTLE_TIMEOUT {
                return Err(world.broken("script", "rows are refused"));
            }
            world.run_for(Duration::from_millis(50))?;
        }
        Ok(())
    }
}
