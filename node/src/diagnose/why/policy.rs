//! Checks a connection against network policies, names the rules that deny it, and suggests a label.

use std::{collections::BTreeSet, net::IpAddr};

use futures_util::future::join_all;
use netnode_api::{endpoints::Endpoint, why::Step};
use netnode_plan::{
    access::{
        self, ANY_SUBJECT, Connection, Identity, NONE, Rule, Target, Workload, Zone, entries,
        normalise,
    },
    host::links::HOST,
    records::{Direction, NetworkRecord, Protocol},
};

use super::{
    cluster::{Cluster, Container},
    container::Checks,
    destination::Destination,
    missing, publications,
};
use crate::{
    diagnose::{Reason, connection::address_for},
    endpoints::policy_labels::Member,
};

const CHECK: &str = "policy";
/// The maximum number of restricted containers whose ports are requested from another host's Docker.
const MAX_LOOKUPS: usize = 16;

/// A container, with the endpoints whose rules apply to its ingress or its egress traffic.
struct Subject<'a> {
    cluster: &'a Cluster,
    direction: Direction,
    name: String,
    members: Vec<Member>,
    workload: Workload,
}

/// Checks a connection to a container on a shared network. Returns `None` if no rule applies.
pub(super) fn ingress(checks: &Checks<'_>, server: &Container, at: IpAddr) -> Option<Step> {
    let Checks { cluster, source, to, .. } = checks;
    let local = source.local_for(server)?;
    let subject = Subject::server(cluster, server, |it| it.id == server.endpoint.id)?;
    let member = subject.members.first()?;
    let client = source.members.iter().find(|it| it.network == member.network)?;
    let from = address_for(local, at)?;
    let identity = client.workload(&cluster.catalog).identity;
    let is_local = client.id == member.id || (local.netns == HOST && server.node == cluster.own);
    let connection = if is_local { Connection::Local } else { Connection::Peer(&identity, from) };
    let is_allowed = subject.workload.allows(connection, server_port(to));
    let what = format!("connections from {}{}", source.name, describe_port(to));
    // Suggest the client's address if its name is a keyword in rules, such as `any`.
    let peer = match client.subject().parse() {
        Ok(access::Source::Name(name)) if name != NONE => name,
        _ => from.to_string(),
    };
    Some(subject.step(is_allowed, &what, &rule_for(peer, server_port(to))))
}

/// Like [`ingress`], for a client that has no address. `peer` is its name in a rule, and `client` describes it.
pub(super) fn of_identity(
    cluster: &Cluster,
    server: &Container,
    (identity, peer): (&Identity, &str),
    client: &str,
    to: &Destination,
) -> Option<Step> {
    let subject = Subject::server(cluster, server, |it| it.id == server.endpoint.id)?;
    // The client would have an address in the server's subnet.
    let connection = Connection::Peer(identity, server.addresses().next()?);
    let is_allowed = subject.workload.allows(connection, server_port(to));
    let what = format!("connections from {client}{}", describe_port(to));
    Some(subject.step(is_allowed, &what, &rule_for(peer.to_owned(), server_port(to))))
}

/// Checks a connection that leaves the container's networks. `name` is the name that DNS resolved to `address`.
pub(super) fn egress(checks: &Checks<'_>, address: IpAddr, name: Option<&str>) -> Option<Step> {
    let Checks { cluster, to, .. } = checks;
    let subject = Subject::client(checks)?;
    let zone = cluster.context.endpoints.planning.snapshot().zone_of(address);
    let is_allowed =
        subject.workload.allows(Connection::Outbound { to: address, zone, name }, server_port(to));
    let peer = name
        .filter(|_| zone != Zone::Reserved)
        .and_then(domain)
        .unwrap_or_else(|| address.to_string());
    let what = format!("connections to {address}{}", describe_port(to));
    Some(subject.step(is_allowed, &what, &rule_for(peer, server_port(to))))
}

/// Returns a failed step if the container may not resolve an external name.
pub(super) fn dns(checks @ Checks { to, .. }: &Checks<'_>) -> Option<Step> {
    let subject = Subject::client(checks).filter(|it| !it.workload.may_resolve(&to.host))?;
    let rule = rule_for(domain(&to.host)?, server_port(to));
    Some(subject.step(false, &format!("DNS queries for {}", to.host), &rule))
}

/// Returns a warning if policies allow only some clients to use a published port, or a failed step if they allow no
/// clients.
pub(super) fn published(
    cluster: &Cluster,
    server: &Container,
    port: (Protocol, u16),
) -> Option<Step> {
    // The rules of all of a container's endpoints apply to its published ports.
    let subject = Subject::server(cluster, server, |it| it.netns == server.endpoint.netns)?;
    let allows = |client| subject.workload.allows(Connection::Published(client), Some(port));
    if subject.workload.is_public(port) {
        return None;
    }
    let mut rules = subject.workload.ingress.iter().flat_map(|it| &it.valid);
    let has_clients =
        rules.any(|it| matches!(it.peer, access::Source::Block(block) if allows(block.addr())));
    let what = format!("external clients on port {}/{}", port.1, port.0);
    if !has_clients {
        return Some(subject.step(false, &what, &rule_for("any".to_owned(), Some(port))));
    }
    let rule = rule_for("CLIENT-ADDRESS".to_owned(), Some(port));
    let detail = format!("{} accepts only some {what}: {}", subject.name, subject.origins());
    Some(Step::warn(CHECK, detail).with_advice(subject.advice("another client", &rule)))
}

/// Explains why a container's connection to a host's address has failed, if ingress rules restrict the published port.
pub(super) async fn through_host(checks: &Checks<'_>, address: IpAddr) -> Option<Step> {
    let (Checks { cluster, source, to, .. }, (_, number)) = (checks, server_port(checks.to)?);
    let is_here = cluster.context.endpoints.planning.snapshot().zone_of(address) == Zone::Host;
    let node = if is_here { cluster.own } else { cluster.find_host(&address.to_string())? };
    let mut all = publications::from_netnode(cluster, None);
    all.retain(|it| it.matches_port(to) && it.node.is_none_or(|it| it == node));
    let is_restricted =
        |it: &&Container| Subject::server(cluster, it, |own| own.id == it.endpoint.id).is_some();
    if all.is_empty() && is_here {
        let running = cluster.context.running_containers().await;
        all.extend(running.iter().flat_map(|it| publications::from_docker(cluster, node, it)));
    } else if all.is_empty() {
        let servers = cluster.containers.iter().filter(|it| it.node == node).filter(is_restricted);
        let names =
            servers.take(MAX_LOOKUPS).map(|it| missing::find_in_docker(cluster, &it.endpoint.name));
        let found = join_all(names.collect::<Vec<_>>()).await.into_iter().flatten();
        all.extend(
            found
                .filter(|it| it.0 == node)
                .flat_map(|it| publications::from_docker(cluster, node, &it.1)),
        );
    }
    let found = all.iter().find(|it| it.matches_port(to))?;
    let server = found.container.or_else(|| cluster.backends(found.mesh?.0).first().copied())?;
    let (port, name) = (found.port.single(number)?.to, &server.endpoint.name);
    let step = published(cluster, server, (to.protocol, port))
        .filter(|_| !(is_here && source.namespace.is_hosts()))?;
    let advice = format!(
        "The names in a rule don't match the clients of a published port. Connect to {name}:{port} over a shared network instead. {}",
        step.advice.as_deref().unwrap_or_default()
    );
    Some(step.with_advice(advice))
}

/// Builds the failed diagnostic step for a container whose policy labels netnode has not received yet.
pub(super) fn pending(name: &str) -> Step {
    let detail = format!("all traffic of {name} is dropped until netnode has read its labels");
    Reason::PolicyPending
        .fail(CHECK, detail)
        .with_advice("If this persists, run `netdbctl doctor` on the container's host.")
}

impl<'a> Subject<'a> {
    /// Collects the ingress rules of a server container, from the endpoints on its host that `applies` selects. Returns
    /// `None` if its inbound traffic is unrestricted.
    fn server(
        cluster: &'a Cluster,
        server: &Container,
        applies: impl Fn(&Endpoint) -> bool,
    ) -> Option<Self> {
        let is_host = server.endpoint.netns == HOST && !server.endpoint.handed_over;
        let all =
            cluster.containers.iter().filter(|it| it.node == server.node && applies(&it.endpoint));
        let members = all.filter_map(|it| Member::new(&it.endpoint)).collect();
        Self::new(cluster, Direction::Ingress, cluster.label(server), members).filter(|_| !is_host)
    }

    /// Returns `None` if the container's egress is unrestricted.
    fn client(Checks { cluster, source, .. }: &Checks<'a>) -> Option<Self> {
        Self::new(cluster, Direction::Egress, source.name.clone(), source.members.clone())
            .filter(|_| !source.namespace.is_hosts())
    }

    fn new(
        cluster: &'a Cluster,
        direction: Direction,
        name: String,
        mut members: Vec<Member>,
    ) -> Option<Self> {
        members
            .retain(|it| cluster.network(it.network).is_some_and(NetworkRecord::supports_policies));
        let mut workloads = members.iter().map(|it| it.workload(&cluster.catalog));
        let mut workload = workloads.next()?;
        for other in workloads {
            workload.add_rules_of(&other);
        }
        let is_restricted = match direction {
            Direction::Ingress => workload.ingress.is_some(),
            Direction::Egress => workload.egress.is_some(),
        };
        let applies = is_restricted || workload.is_pending;
        applies.then_some(Self { cluster, direction, name, members, workload })
    }

    /// Builds the diagnostic step that says whether the container's policy allows the traffic described by `what`. If
    /// it doesn't, the step suggests adding `rule`.
    fn step(&self, is_allowed: bool, what: &str, rule: &str) -> Step {
        let name = &self.name;
        if self.workload.is_pending {
            pending(name)
        } else if is_allowed {
            Step::ok(CHECK, format!("the rules of {name} allow {what}"))
        } else {
            let detail = format!("no rule of {name} allows {what}: {}", self.origins());
            Reason::Policy.fail(CHECK, detail).with_advice(self.advice("this", rule))
        }
    }

    /// Lists the labels, stored rules and network options that restrict the container.
    fn origins(&self) -> String {
        let (direction, mut origins) = (self.direction, BTreeSet::new());
        for member in &self.members {
            if let Some(list) = member.labels.rules(direction) {
                let error = entries(list).find_map(|it| normalise(direction, it).err());
                let error = error.map_or_default(|error| format!(" ({error})"));
                origins.insert(format!("its label netnode.{direction} is {list:?}{error}"));
            }
            let (catalog, id) = (&self.cluster.catalog, member.network);
            let Some(record) = self.cluster.network(id) else { continue };
            let network = &record.name;
            for subject in member.workload(catalog).identity.names().chain([ANY_SUBJECT]) {
                let stored = catalog.rules_for(id, subject).filter(|it| it.direction == direction);
                let list =
                    stored.map(|it| self.cluster.show(&it.rule)).collect::<Vec<_>>().join(" ");
                if !list.is_empty() {
                    origins.insert(format!(
                        "network {network} has the {direction} rules {list:?} for {subject}"
                    ));
                }
            }
            if record.options.is_isolated() && direction == Direction::Ingress {
                origins.insert(format!("network {network} is isolated"));
            }
        }
        Vec::from_iter(origins).join(", and ")
    }

    /// Suggests a label that keeps the container's valid rules and adds `rule`.
    fn advice(&self, what: &str, rule: &str) -> String {
        let Self { cluster, direction, name, members, .. } = self;
        let (shown, command) = (cluster.show(rule), format!("`netdbctl policy {direction}`"));
        // Only the command accepts `@HOST`, whereas a label needs the stored name.
        if shown != rule {
            return format!("To allow {what}, give {name} the rule `{shown}` with {command}.");
        }
        let label = members.iter().find_map(|it| it.labels.rules(*direction)).unwrap_or_default();
        let kept =
            entries(label).filter_map(|it| normalise(*direction, it).ok()).filter(|it| it != NONE);
        let label = kept.chain([rule.to_owned()]).collect::<Vec<_>>().join(",");
        format!(
            "To allow {what}, give {name} the label `netnode.{direction}: \"{label}\"`, or add the rule with {command}."
        )
    }
}

fn server_port(to: &Destination) -> Option<(Protocol, u16)> {
    Some((to.protocol, to.port?))
}

fn describe_port(to: &Destination) -> String {
    to.port.map_or_else(
        || " without a port, such as pings".to_owned(),
        |port| format!(" on port {port}/{}", to.protocol),
    )
}

fn rule_for(peer: String, port: Option<(Protocol, u16)>) -> String {
    Rule::on(peer, port).to_string()
}

/// Returns a DNS name in the form that an egress rule uses, or `None` if it is not valid in a rule.
fn domain(name: &str) -> Option<String> {
    name.parse().ok().filter(|it| matches!(it, Target::Domain(_))).map(|it| it.to_string())
}
