//! Checks the DNS answers of every node, using zones that are maintained as in the daemon.
//!
//! During the run:
//!
//! - Incrementally updated zones equal the zones computed from all rows.
//! - A node resolves every name in its rows, and omits the endpoints of nodes that it considers failed.
//! - A name that has resolved on a node keeps resolving while the owner has the endpoint.
//! - Without faults, every name resolves on every node within a time limit.
//!
//! After convergence, all nodes give the same answers, with only the addresses of live owners.

mod zones;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netdb_core::{
    entry::Writer,
    view::{Event, OwnerState},
};
use netdb_gossip_core::{identity::Name, time::Time};
use netnode_plan::records::{EndpointId, NetworkId};

use self::zones::{NodeZones, addresses, names};
use super::{
    Check, Verdict,
    detection::is_lossy,
    rows::{Endpoint, Rows, networks, watches_failed_rows},
};
use crate::world::World;

/// The time allowed for a new row's names to resolve on every node, in the absence of faults.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const GRACE_MARGIN: Duration = Duration::from_secs(10);

/// Checks the DNS answers of one node each second, in turn. Checks all nodes once the cluster has settled.
#[derive(Default)]
pub struct Names {
    node_zones: BTreeMap<usize, NodeZones>,
    next: usize,
    /// The current endpoint rows of live owners, each with the time when it was first seen.
    live_rows: BTreeMap<EndpointKey, (RowContent, Time)>,
    /// The rows of `live_rows` whose names each observer has resolved.
    resolved: BTreeSet<(usize, EndpointKey)>,
}

/// The names and writer of an endpoint row. A change to either makes the row count as new.
#[derive(PartialEq, Eq)]
struct RowContent {
    names: BTreeSet<String>,
    writer: Writer,
}

/// An endpoint's row: its owner's host, its network and its ID.
type EndpointKey = (usize, NetworkId, EndpointId);

impl Check for Names {
    fn name(&self) -> &'static str {
        "names"
    }

    fn started(&mut self, host: usize) {
        self.node_zones.remove(&host);
        self.forget_host(host);
    }

    fn attached(&mut self, host: usize, _network: &Name) {
        self.forget_host(host);
    }

    fn event(&mut self, host: usize, event: &Event) -> Verdict {
        self.node_zones.entry(host).or_default().handle(event);
        Ok(())
    }

    fn tick(&mut self, world: &World) -> Verdict {
        if self.node_zones.values().all(NodeZones::is_empty) {
            return Ok(());
        }
        self.update_live_rows(world);
        self.next = (self.next + 1) % world.hosts().len().max(1);
        let observer = self.next;
        let Some(node_zones) =
            self.node_zones.get(&observer).filter(|_| watches_failed_rows(world, observer))
        else {
            return Ok(());
        };
        let listed = Rows::listed(world, observer);
        let made = listed.iter().map(|(network, rows)| (*network, rows.zone())).collect::<Vec<_>>();
        if !node_zones.zones().into_iter().eq(made.iter().map(|(network, zone)| (*network, zone))) {
            return Err(format!("n{observer} keeps other names than its rows make"));
        }
        for (network, rows) in &listed {
            check_answers(world, observer, node_zones, *network, rows)?;
        }
        self.check_resolution(world, observer, &listed)
    }

    fn pending(&self, world: &World) -> Option<String> {
        networks(world)
            .into_iter()
            .find_map(|(network, name)| self.find_difference(world, network, &name))
    }
}

impl Names {
    fn forget_host(&mut self, host: usize) {
        self.live_rows.retain(|(owner, ..), _| *owner != host);
        self.resolved.retain(|(observer, (owner, ..))| *observer != host && *owner != host);
    }

    /// Refreshes the set of endpoint rows that live owners have.
    fn update_live_rows(&mut self, world: &World) {
        let mut found = BTreeMap::new();
        let owners =
            world.hosts().iter().filter(|it| world.is_running(it.index) && !it.has_withdrawn);
        for owner in owners.map(|it| it.index) {
            for (network, rows) in Rows::own(world, owner) {
                for row in rows.endpoints {
                    let content = RowContent { names: names(&row.record), writer: row.writer };
                    found.insert((owner, network, row.id), content);
                }
            }
        }
        self.live_rows.retain(|owned, (content, _)| found.get(owned) == Some(content));
        self.resolved.retain(|(observer, owned)| {
            self.live_rows.contains_key(owned) && is_attached(world, *observer, owned.1)
        });
        for (owned, content) in found {
            self.live_rows.entry(owned).or_insert((content, world.now()));
        }
    }

    /// Checks that names keep resolving on `observer`, and that new names resolve in time.
    fn check_resolution(
        &mut self,
        world: &World,
        observer: usize,
        listed: &BTreeMap<NetworkId, Rows>,
    ) -> Verdict {
        let Some(node_zones) = self.node_zones.get(&observer) else { return Ok(()) };
        let now = world.now();
        for (owned, (RowContent { names, writer }, since)) in &self.live_rows {
            let (owner, network, id) = *owned;
            if !is_attached(world, observer, network) || !is_synced(world, observer, network) {
                continue;
            }
            let unknown = names.iter().find(|name| !node_zones.answer(network, true, name).known);
            let Some(name) = unknown else {
                // Ignore rows that the owner wrote before its last restart, because they are deleted some time after
                // the restart.
                let rows = listed.get(&network).into_iter().flat_map(|rows| &rows.endpoints);
                if rows.into_iter().any(|row| row.id == id && row.writer == *writer) {
                    self.resolved.insert((observer, *owned));
                }
                continue;
            };
            if self.resolved.contains(&(observer, *owned)) {
                return Err(format!(
                    "n{observer} knew {name}, n{owner} still has it, and it would say there is none"
                ));
            }
            let undisturbed = is_undisturbed(world, observer) && is_undisturbed(world, owner);
            if undisturbed && now.since(*since) > RESOLVE_TIMEOUT {
                return Err(format!(
                    "n{observer} would say there is no {name}, which n{owner} has since {since}"
                ));
            }
        }
        Ok(())
    }

    /// The first answer that differs from the one computed from the rows of live owners.
    fn find_difference(&self, world: &World, network: NetworkId, name: &Name) -> Option<String> {
        let hosts = world.attached(name).into_iter();
        let hosts: Vec<usize> = hosts.filter(|host| watches_failed_rows(world, *host)).collect();
        let first = hosts.first()?;
        let mut shown = Rows::listed(world, *first).remove(&network)?;
        let asked = shown.names();
        // The expected answers come from the rows that each live host lists for its own endpoints.
        shown.endpoints = hosts
            .iter()
            .flat_map(|host| Rows::own(world, *host))
            .filter(|(on, _)| *on == network)
            .flat_map(|(_, rows)| rows.endpoints)
            .collect();
        for name in asked.union(&shown.names()).filter(|name| !shown.is_claimed(name)) {
            let expected = shown.addresses(name);
            for host in &hosts {
                let node_zones = self.node_zones.get(host)?;
                let answer = node_zones.answer(network, is_synced(world, *host, network), name);
                if !answer.known || answer.addresses != expected {
                    return Some(format!(
                        "n{host} answers {name} with {answer:?}, not {expected:?}"
                    ));
                }
            }
        }
        None
    }
}

/// Checks that a node resolves every name in its rows, to exactly the endpoints whose owners it does not
/// consider failed.
fn check_answers(
    world: &World,
    observer: usize,
    node_zones: &NodeZones,
    network: NetworkId,
    rows: &Rows,
) -> Verdict {
    let synced = is_synced(world, observer, network);
    let undisturbed = is_undisturbed(world, observer);
    let is_gone = |node| {
        let host = world.index_of(node).filter(|host| !world.is_running(*host));
        undisturbed && host.is_some_and(|host| is_undisturbed(world, host))
    };
    let live =
        rows.endpoints.iter().filter(|row| row.state != OwnerState::Failed && !is_gone(row.node));
    let live = live.flat_map(|row| addresses(&row.record));
    let vips = rows.services.values().flat_map(|service| service.vips.iter().copied());
    let may_answer: BTreeSet<_> = live.chain(vips).collect();
    // Check only unambiguous endpoints. Skip an endpoint that has two rows (only one takes effect), or whose name a
    // service also has.
    let is_clear = |row: &&Endpoint| {
        row.state != OwnerState::Failed
            && rows.endpoints.iter().filter(|other| other.id == row.id).count() == 1
            && rows.services.values().all(|service| service.name != row.record.name)
    };
    for row in rows.endpoints.iter().filter(is_clear) {
        let answer = node_zones.answer(network, synced, row.record.name.as_str());
        if !addresses(&row.record).is_subset(&answer.addresses) {
            let name = &row.record.name;
            return Err(format!("n{observer} would not tell where {name} is, which it shows well"));
        }
    }
    for name in rows.names() {
        let answer = node_zones.answer(network, synced, &name);
        if !answer.known {
            return Err(format!("n{observer} shows {name} and would say that there is none"));
        }
        if let Some(address) = answer.addresses.difference(&may_answer).next() {
            return Err(format!(
                "n{observer} would tell {address} for {name}: nobody there is well"
            ));
        }
    }
    Ok(())
}

fn is_attached(world: &World, host: usize, network: NetworkId) -> bool {
    Name::new(&network.to_string()).is_ok_and(|name| world.attached(&name).contains(&host))
}

fn is_synced(world: &World, host: usize, network: NetworkId) -> bool {
    let name = Name::new(&network.to_string()).ok();
    let info = name.and_then(|name| world.network_info(host, &name));
    info.is_some_and(|info| info.synced)
}

/// Whether a host has been undisturbed for so long that every node knows its state.
fn is_undisturbed(world: &World, host: usize) -> bool {
    let gossip = &world.options().config.gossip;
    let grace = gossip.announce_down_max * 2 + gossip.suspicion * 2 + GRACE_MARGIN;
    world.now().since(world.disturbed(host)) > grace && !is_lossy(world)
}
