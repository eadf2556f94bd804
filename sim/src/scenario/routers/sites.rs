//! A simulation whose hosts are spread over sites, each behind a router. Every host runs a model of netnode's WireGuard
//! driver.

use std::{
    mem,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use netdb_gossip_core::identity::{Identity, NodeId};
use netnode_plan::wireguard::{DEFAULT_PORT, Directory, Keys, PeerPath, Stage, TICK};

use super::daemon::{self, Daemon};
use crate::{
    broken::Outcome,
    world::{
        Host, World,
        internet::{Edge, Internet, Kernel, Router},
    },
};

/// The time step of the daemons, which is also the latency of their messages.
const STEP: Duration = Duration::from_millis(50);
/// The number of joining hosts whose WireGuard announcement is already published but whose node has not started yet.
const PENDING_JOINS: usize = 8;
/// The host that founds the cluster. The other hosts reach it by a DNS name.
pub(super) const FOUNDER: usize = 0;
pub(super) const NAME: &str = "ways between hosts";

pub(super) struct Sites<'a> {
    pub(super) world: &'a mut World,
    pub(super) daemons: Vec<Daemon>,
    /// The address that the founder's name resolves to.
    pub(super) named: IpAddr,
    /// Messages in flight, as (receiver, sender's link address, payload).
    messages: Vec<(usize, Ipv4Addr, Vec<u8>)>,
    /// The number of public addresses allocated so far.
    address_count: u32,
    steps: usize,
}

impl<'a> Sites<'a> {
    /// Founds a cluster, and lets all hosts join. `places` has the site of each host.
    pub(super) fn start(world: &'a mut World, edges: &[Edge], places: &[usize]) -> Outcome<Self> {
        world.begin_cluster(FOUNDER)?;
        let cluster = world.on(FOUNDER, |node, _| node.info().cluster)?;
        let (daemons, messages, named) = (Vec::new(), Vec::new(), IpAddr::from([0; 4]));
        let mut sites = Self { world, daemons, named, messages, address_count: 0, steps: 0 };
        let routers: Vec<Router> =
            edges.iter().map(|edge| Router::new(*edge, sites.new_address())).collect();
        let identities: Vec<Identity> =
            sites.world.hosts().iter().map(Host::identity).cloned().collect();
        let mut kernels = Vec::new();
        for (host, (identity, site)) in identities.iter().zip(places).enumerate() {
            let Some(router) = routers.get(*site) else { continue };
            // All LANs use the same address range.
            let nth = places.iter().take(host).filter(|other| *other == site).count();
            let local = if router.edge == Edge::Public { router.address } else { lan_address(nth) };
            let keys = Keys::new(cluster, identity);
            let mut own = keys.announcement(host as u64, DEFAULT_PORT);
            (own.stage, own.local) = (Stage::On, vec![local]);
            own.is_public = router.edge == Edge::Public || host == FOUNDER;
            sites.named = if host == FOUNDER { router.address } else { sites.named };
            kernels.push(Kernel::new((*site, local), own.port, own.key(), own.addresses()));
            sites.daemons.push(Daemon::new(keys, own, Directory::new(cluster)));
        }
        let draws = sites.world.options().seed.stream("internet", 0);
        sites.world.connect(Some(Internet::new(routers, kernels, draws)));
        // The founder publishes each joining host's WireGuard announcement `PENDING_JOINS` steps before that host
        // starts.
        for step in 0..places.len() + PENDING_JOINS {
            sites.submit_announcement(step)?;
            step.checked_sub(PENDING_JOINS).map_or(Ok(()), |host| sites.join(host))?;
            sites.run_for(STEP * 2)?;
        }
        Ok(sites)
    }

    fn submit_announcement(&mut self, host: usize) -> Outcome {
        let Some(daemon) = self.daemons.get(host) else { return Ok(()) };
        let (id, row) = (daemon.announced.node(), daemon.keys.sign(&daemon.announced));
        self.world.on(FOUNDER, |node, now| daemon::write(node, now, id, row)).map(drop)
    }

    fn join(&mut self, host: usize) -> Outcome {
        if host != FOUNDER {
            self.world.join(host, FOUNDER)?;
        }
        let directory = self.daemons.get(FOUNDER).map(|founder| founder.directory.clone());
        if let (Some(daemon), Some(directory)) = (self.daemons.get_mut(host), directory) {
            daemon.directory = directory;
        }
        self.start_daemon(host);
        Ok(())
    }

    /// Allocates a fresh public address.
    pub(super) fn new_address(&mut self) -> IpAddr {
        self.address_count += 1;
        Ipv4Addr::from_bits(Ipv4Addr::new(198, 51, 100, 0).to_bits() + self.address_count).into()
    }

    pub(super) fn internet(&mut self) -> Outcome<&mut Internet> {
        let missing = self.world.broken(NAME, "the world has no internet");
        self.world.fabric.internet.as_mut().ok_or(missing)
    }

    pub(super) fn start_daemon(&mut self, host: usize) {
        let kernel = self.world.fabric.internet.as_mut().and_then(|all| all.kernels.get_mut(host));
        if let (Some(daemon), Some(kernel)) = (self.daemons.get_mut(host), kernel) {
            kernel.is_on = true;
            daemon.start(kernel);
        }
    }

    /// The current path from host `from` to host `to`, according to the daemon on `from`.
    pub(super) fn path(&self, from: usize, to: usize) -> Option<PeerPath> {
        let to = self.id(to);
        self.daemons
            .get(from)?
            .peers
            .as_ref()?
            .paths()
            .find(|(node, _)| *node == to)
            .map(|(_, path)| path)
    }

    fn id(&self, host: usize) -> NodeId {
        self.world.host(host).map_or_default(|host| host.id)
    }

    pub(super) fn run_for(&mut self, span: Duration) -> Outcome {
        let steps_in_tick = usize::try_from(TICK.as_millis() / STEP.as_millis()).unwrap_or(1);
        for _ in 0..span.as_millis() / STEP.as_millis() {
            self.world.run_for(STEP)?;
            self.steps += 1;
            let now = self.world.now();
            for (host, from, bytes) in mem::take(&mut self.messages) {
                if let Some(peers) =
                    self.daemons.get_mut(host).and_then(|daemon| daemon.peers.as_mut())
                {
                    peers.handle_message(now, from, &bytes);
                    self.apply_outputs(host)?;
                    self.announce(host)?;
                }
            }
            let first = self.steps % steps_in_tick;
            (first..self.daemons.len())
                .step_by(steps_in_tick)
                .try_for_each(|host| self.tick(host))?;
        }
        Ok(())
    }

    fn tick(&mut self, host: usize) -> Outcome {
        let (now, named) =
            (self.world.now(), (self.id(FOUNDER), SocketAddr::new(self.named, DEFAULT_PORT)));
        let Some(mut internet) = self.world.fabric.internet.take() else { return Ok(()) };
        internet.tick(now, host);
        let parts =
            (self.daemons.get_mut(host), self.world.node(host), internet.kernels.get_mut(host));
        if let (Some(daemon), Some(node), Some(kernel)) = parts {
            daemon.tick(now, node, kernel, named);
        }
        self.world.fabric.internet = Some(internet);
        self.apply_outputs(host)?;
        let device = self.internet()?.kernels.get(host).map(|kernel| kernel.device().clone());
        let Some(daemon) = self.daemons.get_mut(host) else { return Ok(()) };
        if let (Some(peers), Some(device)) = (&mut daemon.peers, device) {
            peers.handle_tick(now, device);
        }
        self.apply_outputs(host)?;
        self.announce(host)
    }

    fn announce(&mut self, host: usize) -> Outcome {
        let Some(daemon) = self.daemons.get_mut(host) else { return Ok(()) };
        if let Some(own) = daemon.next_announcement(self.world.now()) {
            let (id, row) = (own.node(), daemon.keys.sign(&own));
            if self.world.on(host, |node, now| daemon::write(node, now, id, row))? {
                self.world.note(format_args!(
                    "announce  n{host} at {:?} by {:?}",
                    own.observed, own.relays
                ));
                (daemon.announced, daemon.announced_at) = (own, self.world.now());
            }
        }
        Ok(())
    }

    fn apply_outputs(&mut self, host: usize) -> Outcome {
        let now = self.world.now();
        let (Some(internet), Some(daemon)) =
            (&mut self.world.fabric.internet, self.daemons.get_mut(host))
        else {
            return Err(self.world.broken(NAME, format!("n{host} has no daemon")));
        };
        let outputs =
            internet.kernels.get_mut(host).map(|kernel| daemon.apply_outputs(now, kernel));
        let (messages, probes) = outputs.unwrap_or_default();
        for at in probes {
            if let Some(peers) = daemon.peers.as_mut().filter(|_| internet.is_refused(host, at)) {
                peers.handle_refused(at);
            }
        }
        for (to, bytes) in messages {
            let receiver = internet.send(now, host, to, bytes.len());
            self.messages
                .extend(receiver.map(|to| (to, daemon.announced.addresses().link(), bytes)));
        }
        Ok(())
    }
}

/// Returns the `nth` private address of a LAN.
pub(super) fn lan_address(nth: usize) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(192, 168, 1, 2).to_bits() + u32::try_from(nth).unwrap_or(0))
        .into()
}
