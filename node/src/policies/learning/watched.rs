//! Reads the connections, DNS queries and published ports of one container. Reading blocks the thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use ipnet::IpNet;
use netnode_api::naming::host_id_prefix;
use netnode_kernel::{ConnectionTracker, Namespace, host_nets, listeners_in};
use netnode_plan::{
    access::{Connection, Ports, Rule, Source, Workload},
    exposure::{Container, Exit, is_loopback},
    host::{firewall::DOCKER_GATEWAY_BRIDGE, planner::Local},
    learned::{Fact, Peer, Sandbox, Subject},
    records::{EndpointId, NetworkId, Protocol},
};

use crate::{
    dns::{Dns, Resolved},
    endpoints::policy_labels::Member,
    policies::members::{self, LocalMembers},
    settings::DEFAULT_DNS,
};

/// Maximum number of distinct peers and ports in one read of a container.
const MAX_PEERS: usize = 1024;

type Port = Option<(Protocol, u16)>;

/// A container on a network that is in policy learning mode.
#[derive(Default)]
pub(super) struct Watched {
    /// The names of the container's networks that are in learning mode.
    networks: BTreeSet<String>,
    /// Its endpoints. They stay after a detach, because Docker disconnects a container before the last read.
    locals: BTreeMap<EndpointId, Local>,
    tracker: Option<ConnectionTracker>,
}

/// The host-wide information that is needed to classify the connections of any container.
pub(super) struct Surroundings {
    members: LocalMembers,
    dns: Dns,
    docker_gateway: Result<Vec<IpNet>, String>,
}

/// The observations and client connections found by reading a container once.
#[derive(Default)]
pub(super) struct Reading {
    facts: BTreeSet<Fact>,
    clients: Vec<(NetworkId, IpAddr, Port)>,
}

impl Surroundings {
    pub(super) fn read(members: LocalMembers, dns: Dns) -> Self {
        let docker_gateway = host_nets().map_err(|error| error.to_string()).map(|host| {
            let own = host.addresses.into_iter();
            own.filter(|(link, _)| link.as_str() == DOCKER_GATEWAY_BRIDGE)
                .map(|(_, it)| it)
                .collect()
        });
        Self { members, dns, docker_gateway }
    }
}

impl Reading {
    /// Converts the reading to observations, using `client_at` to translate each client address to a name.
    pub(super) fn into_facts<'a>(
        mut self,
        server: &Subject,
        client_at: impl Fn(NetworkId, IpAddr) -> Option<&'a Subject>,
    ) -> BTreeSet<Fact> {
        for (network, address, port) in self.clients {
            let client = client_at(network, address);
            let Some(name) = client.and_then(|it| it.name_for(server)) else {
                self.facts
                    .extend(port.map(|_| Fact::Stranger(Rule::on(address, port).to_string())));
                continue;
            };
            let is_host = host_id_prefix(&name).is_some();
            if !is_host && server.project.is_some() && client.is_some_and(|it| it.project.is_none())
            {
                let note = format!(
                    "{name} is not from Compose. Delete its rule if it was a one-off container"
                );
                self.facts.insert(Fact::Note(note));
            }
            self.facts.insert(Fact::inbound(&name, port));
        }
        self.facts
    }
}

impl Watched {
    pub(super) fn update(&mut self, networks: BTreeSet<String>, locals: &[(EndpointId, &Local)]) {
        self.networks = networks;
        for (id, local) in locals {
            self.locals.retain(|_, it| it.network != local.network);
            self.locals.insert(*id, Local::clone(local));
        }
    }

    pub(super) fn is_on(&self, network: &str) -> bool {
        self.networks.contains(network)
    }

    /// Returns `None` until Docker has revealed the container's name.
    pub(super) fn subject(&self) -> Option<Subject> {
        self.locals.iter().find_map(|(id, local)| Member::of_local(*id, local).learned_subject())
    }

    /// Makes the next read include the connections that earlier reads have returned.
    pub(super) fn read_again(&mut self) {
        self.tracker.iter_mut().for_each(ConnectionTracker::rewind);
    }

    pub(super) fn read(&mut self, path: &str, around: &Surroundings) -> Reading {
        let catalog = around.members.networks.catalog();
        let own: Vec<_> =
            self.locals.iter().map(|(id, it)| around.members.describe(*id, it)).collect();
        let container = members::container(&catalog, "", &own.iter().collect::<Vec<_>>());
        let mut reading = Reading { facts: describe(&container), clients: Vec::new() };
        let peers = self.read_peers(path, around).unwrap_or_else(|error| {
            reading.facts.insert(Fact::Dropped(format!("netnode failed to read them: {error}")));
            BTreeSet::new()
        });
        if peers.len() > MAX_PEERS {
            reading
                .facts
                .insert(Fact::Dropped(format!("it had more than {MAX_PEERS} peers at once")));
        }
        // Read the resolved DNS names after the connections. A container resolves a name before it connects, so this
        // order finds the name for every connection that was read.
        let (resolved, workload) = (around.dns.lookups().resolved(path), container.workload());
        reading.facts.extend(resolved.keys().filter_map(|name| Fact::resolved(name)));
        for (peer, port) in peers {
            match peer {
                Peer::Client(network, address) => reading.clients.push((network, address, port)),
                Peer::Destination(to) => {
                    reading.facts.extend(outbound(around, &workload, &resolved, (to, port)));
                }
            }
        }
        reading
    }

    fn read_peers(
        &mut self,
        path: &str,
        around: &Surroundings,
    ) -> io::Result<BTreeSet<(Peer, Port)>> {
        let (namespace, mut peers) =
            (around.members.endpoints.sandboxes().find(path), BTreeSet::new());
        let has_name = self.subject().is_some();
        let mut sandbox = self.addresses(path, around)?;
        let tracker = match (&mut self.tracker, &namespace) {
            (Some(tracker), _) => tracker,
            (none, Ok(namespace)) => none.insert(ConnectionTracker::start(namespace)?),
            // The namespace can't be opened because the container has exited, so there are no connections to read.
            (None, Err(_)) => return Ok(peers),
        };
        // Read the container's listening TCP and UDP sockets lazily: at most once each, and only if a connection can't
        // be classified without them.
        let [mut unread, mut unasked]: [Option<&Namespace>; 2] = [namespace.as_deref().ok(); 2];
        if has_name {
            tracker.read_new(|connection| {
                if let Some(namespace) = unread.take_if(|_| connection.is_picked_up) {
                    let servers = listeners_in(namespace, Protocol::Tcp).into_iter().flatten();
                    sandbox.listening = servers.map(|it| it.port()).collect();
                }
                // Connections to the upstream resolvers are normally made by netnode's DNS server, not by the
                // container. If the container runs its own DNS server, which may use the same resolvers, attribute them
                // to the container.
                if let Some(namespace) =
                    unasked.take_if(|_| sandbox.resolvers.contains(&connection.flow.front))
                {
                    let mut servers = listeners_in(namespace, Protocol::Udp).into_iter().flatten();
                    if servers
                        .any(|it| it.port() == DEFAULT_DNS.port() && it.ip() != DEFAULT_DNS.ip())
                    {
                        sandbox.resolvers.clear();
                    }
                }
                if peers.len() <= MAX_PEERS {
                    peers.extend(sandbox.classify(connection));
                }
            })?;
        }
        Ok(peers)
    }

    fn addresses(&self, path: &str, around: &Surroundings) -> io::Result<Sandbox> {
        let catalog = around.members.networks.catalog();
        let mut sandbox = Sandbox {
            docker_gateway: around.docker_gateway.clone().map_err(io::Error::other)?,
            resolvers: around.dns.resolvers_of(path),
            ..Sandbox::default()
        };
        for local in self.locals.values() {
            let own = local.addresses.iter().map(IpNet::addr);
            match catalog.get(local.network).map(|it| &it.record) {
                Some(record) if record.driver.is_bridge() => sandbox.gateway.extend(own),
                Some(record) if !record.supports_policies() => {}
                _ => sandbox.overlays.extend(own.map(|it| (it, local.network))),
            }
            let gateway = local.egress_link.iter().flat_map(|it| &it.addresses);
            sandbox.gateway.extend(gateway.map(IpNet::addr));
        }
        Ok(sandbox)
    }
}

/// Returns the observations that can be derived from a container's networks and published ports alone.
fn describe(container: &Container) -> BTreeSet<Fact> {
    let (mut facts, Workload { ingress: rules, covered, is_pending, .. }) =
        (BTreeSet::from([Fact::Running]), container.workload());
    for network in &container.other_networks {
        let name = &network.name;
        facts.insert(Fact::Note(if network.is_projects {
            format!("it is also on its project's bridge {name}, whose containers can always connect, so the label has `project`")
        } else {
            format!("it is also on network {name}, where netnode.allow doesn't apply. Remove it from that network first")
        }));
        facts.extend(network.is_projects.then(|| Fact::Allow(Source::Project.to_string())));
        facts.extend((network.exit == Some(Exit::Anywhere)).then(|| Fact::LeadsOut(name.clone())));
    }
    for published in container.published.iter().filter(|it| !is_pending && !is_loopback(it)) {
        // Keep the rules that already restrict the port, so that the suggested rules don't open it to more clients.
        let ports = Ports::target_of(published);
        let applies = |to: Option<Ports>| to.is_none_or(|it| it.overlaps(ports));
        let limits = rules.iter().flat_map(|it| &it.valid);
        let limits = limits
            .filter(|it| matches!(it.peer, Source::Any | Source::Block(_)) && applies(it.ports));
        // A rule without ports would also keep all other ports open.
        let narrow =
            |it: &Rule<Source>| Rule { peer: it.peer.clone(), ports: it.ports.or(Some(ports)) };
        let mut limits: Vec<_> = limits.map(|it| narrow(it).to_string()).collect();
        if !covered.iter().any(applies) {
            limits.push(Rule { peer: Source::Any, ports: Some(ports) }.to_string());
        }
        facts.extend(limits.into_iter().map(Fact::Published));
    }
    facts
}

/// Returns the facts for an outbound connection. Omits UDP flows that the rules deny, because the container's conntrack
/// table lists denied flows too.
fn outbound(
    around: &Surroundings,
    workload: &Workload,
    resolved: &Resolved,
    (to, port): (IpAddr, Port),
) -> Vec<Fact> {
    let zone = around.members.endpoints.planning.snapshot().zone_of(to);
    let names: Vec<&str> =
        resolved.iter().filter(|(_, all)| all.contains(&to)).map(|(name, _)| &**name).collect();
    let mut candidates = names.iter().copied().map(Some).chain([None]);
    let has_handshake = port.is_some_and(|(protocol, _)| protocol != Protocol::Udp);
    if has_handshake
        || candidates.any(|name| workload.allows(Connection::Outbound { to, zone, name }, port))
    {
        Fact::outbound((to, zone), &names, port)
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_not_called_a_one_off_container() {
        let server = Subject { project: Some("shop".into()), name: "db".into() };
        for (name, has_note) in [("host-05d025b9", false), ("host-exporter", true)] {
            let (client, port) =
                (Subject { project: None, name: name.into() }, Some((Protocol::Tcp, 80)));
            let clients = vec![(NetworkId([1; 16]), IpAddr::from([10, 0, 0, 2]), port)];
            let reading = Reading { clients, ..Reading::default() };
            let facts = reading.into_facts(&server, |_, _| Some(&client));
            assert!(facts.contains(&Fact::inbound(name, port)));
            assert_eq!(facts.iter().any(|it| matches!(it, Fact::Note(_))), has_note, "{name}");
        }
    }
}
