//! Hosts behind NAT routers of every kind, connected by WireGuard. Gossip runs inside the tunnels, so paths
//! and tables depend on each other.

mod daemon;
mod laws;
mod sites;

use std::time::Duration;

use laws::{Pair, can_dial};
use sites::{FOUNDER, Sites, lan_address};

use super::{Scenario, untuned};
use crate::{
    broken::Outcome,
    seed::MILLION,
    world::{
        Disk, Stop, World,
        internet::{Edge, Router},
    },
};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "routers",
    about: "hosts behind NAT change addresses and lose their relay; every pair must connect if a path exists",
    nodes: 8,
    tune: untuned,
    run,
};

pub(super) const IDLE: Scenario = Scenario {
    name: "routers-idle",
    about: "three public hosts, all others behind routers, nothing happens: bytes outside of WireGuard",
    nodes: 300,
    tune: untuned,
    run: idle,
};

const CHANGES: usize = 6;
const NAT_EDGES: [Edge; 4] = [Edge::Strict, Edge::Rejecting, Edge::Random, Edge::Open];
/// How long two hosts may be unable to reach each other after one changes its address, if the other has a public
/// address. `CHANGE_LIMIT` applies to all other address changes.
const ROAMING_LIMIT: Duration = Duration::from_secs(5);
const CHANGE_LIMIT: Duration = Duration::from_secs(15);
/// How long a pair may be unreachable when paths must be rediscovered.
const REDISCOVERY_LIMIT: Duration = Duration::from_mins(1);
/// The time allowed to find a direct path that was possible from the start. `RETRY_LIMIT` applies instead after a long
/// series of failed attempts.
const PUNCH_LIMIT: Duration = Duration::from_mins(6);
const RETRY_LIMIT: Duration = Duration::from_mins(25);
/// The maximum number of host pairs whose connectivity the scenario checks.
const MAX_PAIRS: usize = 45;

fn run(world: &mut World) -> Outcome {
    let (edges, places) = draw_sites(world);
    world.note(format_args!("sites     {edges:?} {places:?}"));
    let mut sites = Sites::start(world, &edges, &places)?;
    let mut watched = sites.connected_pairs()?;
    sites.world.draws.shuffle(&mut watched);
    watched.truncate(MAX_PAIRS);
    sites.await_reachable(&watched, |_| CHANGE_LIMIT)?;
    let took = sites.await_direct(&watched, PUNCH_LIMIT)?;
    sites.world.figures.time("all direct ways found", took);
    for _ in 0..CHANGES {
        // Stay idle before each change, because idle hosts are the harder case: they detect a network change later than
        // hosts with traffic.
        let pause = Duration::from_secs(sites.world.draws.between(20, 60));
        sites.run_for(pause)?;
        apply_random_change(&mut sites, &watched)?;
    }
    let host = sites.world.draws.index(places.len());
    cut_uplink(&mut sites, &watched, host)?;
    // Finally, check that all pairs recover from a period of 10 % packet loss.
    sites.internet()?.loss = MILLION / 10;
    sites.run_for(REDISCOVERY_LIMIT)?;
    sites.internet()?.loss = 0;
    sites.await_reachable(&watched, |_| REDISCOVERY_LIMIT)?;
    sites.await_direct(&watched, RETRY_LIMIT)?;
    world.connect(None);
    Ok(())
}

/// Generates a random topology. Returns the NAT type of each site and the site of each host.
fn draw_sites(world: &mut World) -> (Vec<Edge>, Vec<usize>) {
    let (hosts, draws) = (world.hosts().len(), &mut world.draws);
    let dialable = [Edge::Public, Edge::Public, Edge::Forwarded];
    let open = 1 + draws.index((hosts - 2).clamp(1, 3));
    let mut edges: Vec<Edge> = (0..open).filter_map(|_| draws.pick(&dialable).copied()).collect();
    let mut places: Vec<usize> = (0..open).collect();
    for _ in open..hosts {
        if edges.len() < open + 2 || draws.chance(MILLION * 3 / 5) {
            places.push(edges.len());
            edges.extend(draws.pick(&NAT_EDGES));
        } else {
            places.push(open + draws.index(edges.len() - open));
        }
    }
    (edges, places)
}

fn apply_random_change(sites: &mut Sites<'_>, watched: &[Pair]) -> Outcome {
    let hosts = sites.daemons.len();
    let (host, other) = (sites.world.draws.index(hosts), sites.world.draws.index(hosts));
    let internet = sites.internet()?;
    let site_of = |host: usize| internet.kernels.get(host).map_or(0, |kernel| kernel.site);
    let (site, other_site) = (site_of(host), site_of(other));
    let is_behind =
        |site: usize| internet.routers.get(site).is_some_and(|router| !router.edge.is_dialable());
    let (is_behind, may_move) = (is_behind(site), is_behind(site) && is_behind(other_site));
    match sites.world.draws.below(7) {
        0 | 1 if is_behind => readdress(sites, watched, site),
        2 if may_move => move_host(sites, watched, host, other_site),
        3 => restart(sites, watched, host),
        4 if site != other_site => block(sites, watched, (site, other_site)),
        5 => readdress(sites, watched, FOUNDER),
        6 => power_off(sites, watched, host),
        _ => power_off(sites, watched, FOUNDER),
    }
}

/// Waits until the two hosts of each `watched` pair reach each other, and records how long that took. Skips pairs for
/// which the topology allows no path.
fn recover(
    sites: &mut Sites<'_>,
    watched: &[Pair],
    what: &str,
    limit: impl Fn(Pair) -> Duration,
) -> Outcome {
    let mut pairs = sites.connected_pairs()?;
    pairs.retain(|pair| watched.contains(pair));
    let took = sites.await_reachable(&pairs, limit)?;
    sites.world.figures.time(&format!("{what}, all pairs lit"), took);
    Ok(())
}

/// Returns the recovery time limit for each pair after a host or router has changed address.
fn roaming_limits(sites: &mut Sites<'_>) -> Outcome<impl Fn(Pair) -> Duration + use<>> {
    let is_public = |pair: &Pair| {
        let sure =
            |host: usize| sites.daemons.get(host).is_some_and(|daemon| daemon.announced.is_public);
        sure(pair.0) || sure(pair.1)
    };
    let hosts = sites.daemons.len();
    let all = (0..hosts).flat_map(|one| (0..hosts).map(move |other| (one, other)));
    let public: Vec<Pair> = all.filter(is_public).collect();
    let mut quick = sites.pairs(can_dial)?;
    quick.retain(|pair| public.contains(pair));
    Ok(move |pair| if quick.contains(&pair) { ROAMING_LIMIT } else { CHANGE_LIMIT })
}

fn readdress(sites: &mut Sites<'_>, watched: &[Pair], site: usize) -> Outcome {
    let address = sites.new_address();
    sites.world.note(format_args!("address   site {site} {address}"));
    let internet = sites.internet()?;
    let Some(router) = internet.routers.get_mut(site) else { return Ok(()) };
    *router = Router::new(router.edge, address);
    if let Some(kernel) = internet.kernels.get_mut(site).filter(|_| router.edge == Edge::Public) {
        kernel.local = address;
    }
    internet.readdress();
    if site == FOUNDER {
        sites.run_for(ROAMING_LIMIT)?;
        sites.named = address;
        return recover(sites, watched, "dynamic DNS has followed", |_| CHANGE_LIMIT);
    }
    let limit = roaming_limits(sites)?;
    recover(sites, watched, "a router has a new address", limit)
}

fn move_host(sites: &mut Sites<'_>, watched: &[Pair], host: usize, site: usize) -> Outcome {
    sites.world.note(format_args!("move      n{host} to site {site}"));
    let internet = sites.internet()?;
    let is_free =
        |at: &_| !internet.kernels.iter().any(|kernel| (kernel.site, &kernel.local) == (site, at));
    let local = (0..=internet.kernels.len()).map(lan_address).find(is_free);
    if let (Some(kernel), Some(local)) = (internet.kernels.get_mut(host), local) {
        (kernel.site, kernel.local) = (site, local);
    }
    internet.readdress();
    let limit = roaming_limits(sites)?;
    recover(sites, watched, "a laptop has moved", limit)
}

/// Kills and restarts netnode; the kernel state survives.
fn restart(sites: &mut Sites<'_>, watched: &[Pair], host: usize) -> Outcome {
    sites.await_direct(watched, RETRY_LIMIT)?;
    sites.run_for(CHANGE_LIMIT)?;
    sites.world.stop(host, Stop::Kill)?;
    if let Some(daemon) = sites.daemons.get_mut(host) {
        daemon.peers = None;
    }
    sites.expect_reachable(watched, 20)?;
    sites.world.restart(host, Disk::Kept)?;
    sites.start_daemon(host);
    sites.expect_reachable(watched, 10)
}

fn power_off(sites: &mut Sites<'_>, watched: &[Pair], host: usize) -> Outcome {
    sites.world.stop(host, Stop::PowerOff)?;
    if let Some(daemon) = sites.daemons.get_mut(host) {
        daemon.peers = None;
    }
    if let Some(kernel) = sites.internet()?.kernels.get_mut(host) {
        kernel.power_off();
    }
    recover(sites, watched, "a host or relay has died", |_| CHANGE_LIMIT)?;
    let off = Duration::from_secs(sites.world.draws.between(0, 200));
    sites.run_for(off)?;
    sites.world.restart(host, Disk::Kept)?;
    sites.start_daemon(host);
    recover(sites, watched, "it is back", |_| REDISCOVERY_LIMIT)
}

/// Drops the packets between two sites for a while, in one or both directions.
fn block(sites: &mut Sites<'_>, watched: &[Pair], (from, to): (usize, usize)) -> Outcome {
    let is_mutual = sites.world.draws.chance(MILLION / 2);
    sites.world.note(format_args!("block     site {from} to {to}, and back: {is_mutual}"));
    let blocked = &mut sites.internet()?.blocked;
    blocked.extend([(from, to)].into_iter().chain(is_mutual.then_some((to, from))));
    recover(sites, watched, "a direct way is blocked", |_| REDISCOVERY_LIMIT)?;
    sites.run_for(CHANGE_LIMIT)?;
    sites.internet()?.blocked.clear();
    recover(sites, watched, "it is open again", |_| REDISCOVERY_LIMIT)
}

/// Takes the uplink of a host's site down for a while; its router loses all flows.
fn cut_uplink(sites: &mut Sites<'_>, watched: &[Pair], host: usize) -> Outcome {
    let down = Duration::from_secs(sites.world.draws.between(5, 60));
    let internet = sites.internet()?;
    let site = internet.kernels.get(host).map_or(0, |kernel| kernel.site);
    let others = 0..internet.routers.len();
    internet.blocked.extend(others.flat_map(|other| [(site, other), (other, site)]));
    sites.world.note(format_args!("line      of site {site} is down for {down:?}"));
    sites.run_for(down)?;
    let internet = sites.internet()?;
    internet.blocked.clear();
    if let Some(router) = internet.routers.get_mut(site) {
        *router = Router::new(router.edge, router.address);
    }
    recover(sites, watched, "a line is back", |_| CHANGE_LIMIT)
}

fn idle(world: &mut World) -> Outcome {
    const PUBLIC: usize = 3;
    const SPAN: Duration = Duration::from_secs(125);
    /// The number of hosts that join while the cluster is still small. These hosts keep their direct paths to each
    /// other for minutes, so the average idle traffic excludes them.
    const EARLY_HOSTS: usize = 33;
    let hosts = world.hosts().len();
    let behind = NAT_EDGES.into_iter().cycle().take(hosts - PUBLIC);
    let edges: Vec<Edge> = [Edge::Public; PUBLIC].into_iter().chain(behind).collect();
    let mut sites = Sites::start(world, &edges, &(0..hosts).collect::<Vec<_>>())?;
    sites.run_for(REDISCOVERY_LIMIT)?;
    sites.internet()?.kernels.iter_mut().for_each(|kernel| kernel.bytes = (0, 0));
    let gossip = sites.world.bytes_sent();
    sites.run_for(SPAN)?;
    let gossip = (sites.world.bytes_sent() - gossip) / hosts as u64;
    let sent: Vec<u64> = sites.internet()?.kernels.iter().map(|kernel| kernel.bytes.0).collect();
    let passed = if hosts > EARLY_HOSTS { EARLY_HOSTS } else { PUBLIC };
    let behind = sent.iter().skip(passed).sum::<u64>() / (hosts - passed) as u64;
    let relay = sent.iter().take(PUBLIC).copied().max().unwrap_or_default();
    for (name, bytes) in [
        ("of gossip alone", gossip),
        ("by a host behind NAT", behind),
        ("by the busiest relay", relay),
    ] {
        world.figures.number(&format!("idle bytes per second {name}"), bytes / SPAN.as_secs());
    }
    world.connect(None);
    Ok(())
}
