//! Random network policies, and the connections that they should allow.

use std::net::IpAddr;

use netnode_plan::{
    access::{self, Connection, Zone},
    host::{links::HOST, planner::Local},
    records::{PolicyLabels, Protocol},
};

use super::{
    Hosts, Workload,
    daemon::{self, Daemon, SIDE},
    laws::PORT,
};
use crate::{packets::Spot, world::World};

/// Label values. An empty string stands for a missing label.
const PROJECTS: [&str; 3] = ["", "shop", "blog"];
const SERVICES: [&str; 3] = ["", "db", "shop_db"];
const ALLOW: [&str; 8] =
    ["", "", "", "none", "project", "db:80,any:81", "red-at,blue-v6,p5", "10.1.0.8/30,[::/0]:80"];
const EGRESS: [&str; 8] = ["", "", "", "none", "lan:80", "lan:81,host", "internet", "192.0.2.0/24"];
const SERVER_PORT: Option<(Protocol, u16)> = Some((Protocol::Tcp, PORT));

/// Replaces the labels of a random container's endpoint on an overlay.
pub(super) fn relabel(hosts: &mut Hosts, world: &mut World) {
    let all = hosts.daemons.iter_mut().flat_map(|daemon| daemon.locals.values_mut());
    let mut all: Vec<_> =
        all.filter(|it| it.netns != HOST && it.network != daemon::id(SIDE)).collect();
    let indices: Vec<usize> = (0..all.len()).collect();
    let Some(local) = world.draws.pick(&indices).and_then(|index| all.get_mut(*index)) else {
        return;
    };
    let mut pick = |values: &[&str]| {
        world.draws.pick(values).copied().filter(|it| !it.is_empty()).map(String::from)
    };
    local.policy = PolicyLabels {
        project: pick(&PROJECTS),
        services: pick(&SERVICES).into_iter().collect(),
        allow: pick(&ALLOW),
        egress: pick(&EGRESS),
        is_pending: false,
    };
    let Local { netns, interface, policy, .. } = local;
    world.note(format_args!("step      {interface} of {netns} gets {policy:?}"));
}

/// Whether a container may connect to an external address.
pub(super) fn may_leave(daemon: &Daemon, client: &Workload, to: IpAddr) -> bool {
    let mut container = access::Workload::default();
    for local in daemon.locals.values().filter(|local| local.netns == client.sandbox) {
        container.add_rules_of(&local.workload(&daemon.catalog));
    }
    let zone = Zone::of(to, &daemon::underlay_addresses(client.host), &[]);
    container.allows(Connection::Outbound { to, zone, name: None }, SERVER_PORT)
}

/// Whether an endpoint accepts a connection that was made to the address `to`. A client outside the cluster
/// uses a published port.
pub(super) fn accepts(
    hosts: &Hosts,
    (server, endpoint): (&Workload, &Local),
    from: &Spot,
    to: IpAddr,
) -> bool {
    let source = |all: &[ipnet::IpNet]| {
        all.iter().map(ipnet::IpNet::addr).find(|at| at.is_ipv4() == to.is_ipv4())
    };
    let decide = || {
        let Daemon { catalog, locals, .. } = hosts.daemons.get(server.host)?;
        let rules = endpoint.workload(catalog);
        let Some(client) = hosts.workloads.iter().find(|it| it.spot() == *from) else {
            // Published ports belong to the container, so the rules of all its endpoints apply.
            let mut rules = access::Workload::default();
            for local in locals.values().filter(|local| local.netns == server.sandbox) {
                rules.add_rules_of(&local.workload(catalog));
            }
            let address = source(&daemon::underlay_addresses(from.host))?;
            return Some(rules.allows(Connection::Published(address), SERVER_PORT));
        };
        if client == server || (client.host == server.host && client.sandbox == HOST) {
            return Some(rules.allows(Connection::Local, SERVER_PORT));
        }
        let mut locals = hosts.daemons.get(client.host)?.locals.values();
        let local =
            locals.find(|it| it.netns == client.sandbox && it.network == endpoint.network)?;
        let identity = local.workload(catalog).identity;
        Some(rules.allows(Connection::Peer(&identity, source(&local.addresses)?), SERVER_PORT))
    };
    decide() == Some(true)
}
