//! Containers and hosts join and leave networks, services come and go, and hosts are killed and partitioned.
//! `laws` checks in the simulated kernels that packets reach exactly the members of a network that their
//! policies allow, and that ports forward to their service.

mod daemon;
mod laws;
mod policies;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use netdb_core::{
    entry::Lifetime,
    node::{CLUSTER_NETWORK, Operation, Write},
    view::Event,
};
use netdb_gossip_core::identity::NodeId;
use netnode_plan::{
    host::links::HOST,
    records::{
        self, Driver, Protocol, PublishMode, PublishedPort, SERVICES, ServiceId, ServiceMode,
        ServiceRecord,
    },
};

use self::daemon::{Contact, Daemon, How, INNER, NETWORKS, SIDE};
use super::Scenario;
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{Disk, Stop, World},
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "containers",
    about: "containers and hosts join and leave networks during crashes and partitions; packets must be delivered",
    nodes: 4,
    tune: |options| options.all_see_failed = true,
    run,
};

/// The number of steps in a run.
const STEPS: u32 = 48;
const STEPS_PER_CHECK: u32 = 3;
/// The number of containers per host.
const CONTAINERS: u8 = 2;
/// How often hosts reconcile their kernels with the tables.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of reconciliation intervals between two invariant checks.
const INTERVALS_PER_CHECK: u32 = 4;
/// The time allowed for all hosts to learn of a step or of a host failure.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The services, as (name, network, published host address, port).
const PUBLISHED: [(&str, u8, &str, u16); 4] = [
    ("red-at", 0, "192.0.2.1", 8080),
    ("blue-at", 1, "192.0.2.2", 8080),
    ("red-v4", 0, "0.0.0.0", 8081),
    ("blue-v6", 1, "::", 8081),
];

/// Events that daemons have not seen yet, each with its host.
type Events = Arc<Mutex<Vec<(usize, Event)>>>;

/// A container or a host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Workload {
    host: usize,
    /// The index among all workloads.
    number: u8,
    sandbox: String,
}

struct Hosts {
    daemons: Vec<Daemon>,
    workloads: Vec<Workload>,
    events: Events,
    isolated_host: Option<usize>,
    /// The services that currently exist.
    services: Vec<&'static str>,
}

fn run(world: &mut World) -> Outcome {
    let events = Events::default();
    let queue = Arc::clone(&events);
    world.on_event(move |_, host, event| {
        queue.lock().unwrap_or_else(PoisonError::into_inner).push((host, event.clone()));
        Ok(())
    });
    world.start()?;
    for (network, _) in (0..).zip(NETWORKS).filter(|(_, (_, driver, _))| *driver == Driver::Overlay)
    {
        world.attach_all(&daemon::id(network).to_string())?;
    }
    world.settle(SETTLE_TIMEOUT)?;
    let nodes: Vec<NodeId> = world.hosts().iter().map(|host| host.id).collect();
    let mut hosts = Hosts::new(&nodes, events);
    for (service, ..) in PUBLISHED {
        hosts.toggle_service(world, service)?;
    }
    for step in 1..=STEPS {
        hosts.step(world)?;
        policies::relabel(&mut hosts, world);
        hosts.advance(world)?;
        if step.is_multiple_of(STEPS_PER_CHECK) {
            hosts.await_invariants(world)?;
        }
    }
    if let Some(host) = hosts.isolated_host.take() {
        world.note(format_args!("step      n{host} is joined again"));
        world.heal();
    }
    hosts.await_invariants(world)?;
    world.settle(SETTLE_TIMEOUT * 3).map(drop)
}

impl Hosts {
    fn new(nodes: &[NodeId], events: Events) -> Self {
        let all = nodes.iter().enumerate().map(|(host, node)| Daemon::new(host, *node));
        let mut daemons: Vec<Daemon> = all.collect();
        let (count, mut workloads) = (daemons.len(), Vec::new());
        for (number, host) in (0..=CONTAINERS).flat_map(|_| 0..count).enumerate() {
            let sandbox = if number < count { HOST.into() } else { format!("c{number}") };
            if let Some(daemon) = daemons.get_mut(host).filter(|_| number >= count) {
                daemon.add_sandbox(&sandbox);
            }
            workloads.push(Workload {
                host,
                number: u8::try_from(number).unwrap_or(u8::MAX),
                sandbox,
            });
        }
        Self { daemons, workloads, events, isolated_host: None, services: Vec::new() }
    }

    /// Performs one random action or fault.
    fn step(&mut self, world: &mut World) -> Outcome {
        let Some(place) = world.draws.pick(&self.workloads).cloned() else { return Ok(()) };
        let (network, how) = random_attachment(world, &place);
        match world.draws.below(20) {
            0..10 => self.toggle(world, &place, network, how),
            10..12 => {
                let (other, more) = random_attachment(world, &place);
                self.toggle(world, &place, network, how);
                self.toggle(world, &place, other, more);
            }
            12..15 => {
                self.toggle(world, &place, network, how);
                self.restart(world, place.host, Stop::Kill)?;
            }
            15 => self.restart(world, place.host, Stop::Terminate)?,
            16 | 17 if self.isolated_host.take().is_some() => {
                world.note(format_args!("step      all are joined again"));
                world.heal();
            }
            16 | 17 => {
                world.note(format_args!("step      n{} is cut off", place.host));
                world.partition(&[vec![place.host]]);
                self.isolated_host = Some(place.host);
            }
            _ => {
                let (service, ..) = *world.draws.pick(&PUBLISHED).unwrap_or(&PUBLISHED[0]);
                self.toggle_service(world, service)?;
            }
        }
        Ok(())
    }

    /// Attaches a workload to a network, or detaches it.
    fn toggle(
        &mut self,
        world: &mut World,
        Workload { host, number, sandbox }: &Workload,
        network: u8,
        how: How,
    ) {
        let Some(daemon) = self.daemons.get_mut(*host) else { return };
        let is_on = daemon.locals.contains_key(&Daemon::endpoint(network, *number));
        let does = if is_on { "leaves" } else { "joins" };
        let name = NETWORKS.get(usize::from(network)).map_or("?", |(name, ..)| name);
        world.note(format_args!("step      {sandbox} of n{host} {does} {name} {how:?}"));
        if is_on {
            daemon.leave(network, *number);
        } else {
            daemon.join(network, *number, sandbox, how);
        }
    }

    fn restart(&mut self, world: &mut World, host: usize, how: Stop) -> Outcome {
        world.note(format_args!("step      n{host} restarts: {how:?}"));
        world.stop(host, how)?;
        world.run_for(RECONCILE_INTERVAL)?;
        self.events.lock().unwrap_or_else(PoisonError::into_inner).retain(|(of, _)| *of != host);
        self.daemons.get_mut(host).into_iter().for_each(Daemon::restart);
        world.restart(host, Disk::Kept)
    }

    /// Creates or removes a service.
    fn toggle_service(&mut self, world: &mut World, service: &'static str) -> Outcome {
        let found = (0_u8..).zip(PUBLISHED).find(|(_, (name, ..))| *name == service);
        let Some((number, (_, network, bind, published))) = found else { return Ok(()) };
        let is_there = self.services.contains(&service);
        let host = usize::from(self.isolated_host == Some(0));
        let bind = bind.parse().ok();
        let (protocol, mode) = (Protocol::Tcp, PublishMode::Ingress);
        let record = ServiceRecord {
            vips: vips(network, number),
            ports: vec![PublishedPort { protocol, published, target: 80, mode, bind, count: 1 }],
            created_us: world.fabric.clocks(host).wall.unix_secs() * 1_000_000,
            ..ServiceRecord::new(world.name(service)?, daemon::id(network), ServiceMode::Vip)
        };
        let write = Write {
            network: world.name(CLUSTER_NETWORK)?,
            table: world.name(SERVICES)?,
            lifetime: Lifetime::Cluster,
            key: ServiceId([number + 1; 16]).0.to_vec(),
            operation: if is_there { Operation::Delete } else { Operation::Upsert },
            value: if is_there { Arc::default() } else { records::encode(&record).into() },
        };
        let done = world.on(host, |node, now| node.write(now, &write).is_ok())?;
        world.note(format_args!("step      service {service}: {}, {done}", !is_there));
        if done {
            self.services.retain(|there| *there != service);
            self.services.extend((!is_there).then_some(service));
        }
        Ok(())
    }

    /// Advances time and reconciles every host.
    fn advance(&mut self, world: &mut World) -> Outcome {
        world.run_for(RECONCILE_INTERVAL)?;
        let heard =
            std::mem::take(&mut *self.events.lock().unwrap_or_else(PoisonError::into_inner));
        for (host, event) in heard {
            self.daemons.get_mut(host).into_iter().for_each(|daemon| daemon.handle(&event));
        }
        for (host, daemon) in self.daemons.iter_mut().enumerate() {
            let contact = world.node(host).map_or(Contact::Isolated, Contact::of);
            daemon
                .reconcile(contact)
                .map_err(|what| world.broken(laws::NAME, format!("n{host}: {what}")))?;
            if world.is_running(host) {
                daemon.publish_rows(world)?;
            }
        }
        Ok(())
    }

    /// Waits until every invariant holds.
    fn await_invariants(&mut self, world: &mut World) -> Outcome {
        let since = world.now();
        loop {
            for _ in 0..INTERVALS_PER_CHECK {
                self.advance(world)?;
            }
            let Some(what) = laws::broken(self) else { return Ok(()) };
            if world.now().since(since) > SETTLE_TIMEOUT {
                return Err(world.broken(laws::NAME, what));
            }
        }
    }
}

/// The virtual addresses of a service.
fn vips(network: u8, service: u8) -> Vec<std::net::IpAddr> {
    daemon::addresses(network, 200 + service).iter().map(ipnet::IpNet::addr).collect()
}

/// Picks a network and attachment options for a workload.
fn random_attachment(world: &mut World, place: &Workload) -> (u8, How) {
    // Never attach a host to the bridge network, because a host is already connected to its bridges.
    let network =
        u8::try_from(world.draws.below(if place.sandbox == HOST { 3 } else { 4 })).unwrap_or(0);
    let on_it: Vec<&'static str> =
        PUBLISHED.iter().filter(|(_, on, ..)| *on == network).map(|(name, ..)| *name).collect();
    let serves = place.sandbox != HOST && world.draws.chance(MILLION / 3 * 2);
    let service = world.draws.pick(&on_it).copied().filter(|_| serves);
    (network, How { service, gw_priority: i32::from(world.draws.chance(MILLION / 3)) })
}

/// Whether a network has external connectivity.
fn has_egress(network: u8) -> bool {
    network == SIDE || network < INNER
}
