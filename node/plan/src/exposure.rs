//! Determines which clients can reach a container through its networks and published ports, and finds *gaps*: paths
//! that bypass the policy rules which the user has written.

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;

use crate::{
    access::{
        ANY_SUBJECT, Group, Identity, NONE, Ports, Rule, Rules, Source, Target, Workload, entries,
        normalise,
    },
    host::{firewall::Bind, publish::Published},
    records::{Direction, NetworkId, PolicyLabels, Protocol},
    tables::catalog::Catalog,
};

/// A server's port, or `None` for protocols such as ICMP.
type Port = Option<(Protocol, u16)>;

/// A container with all of its networks and published ports.
#[derive(Clone, Debug, Default)]
pub struct Container {
    /// The name of the container's host.
    pub host: String,
    /// The overlays on which rules apply.
    pub overlays: Vec<Overlay>,
    /// All other networks.
    pub other_networks: Vec<OtherNetwork>,
    /// The ports that netnode publishes.
    pub published: Vec<Published>,
    /// The ports that Docker publishes.
    pub docker_ports: Vec<Published>,
}

/// A container's endpoint on a network that supports policies.
#[derive(Clone, Debug)]
pub struct Overlay {
    id: NetworkId,
    network: String,
    /// The name by which a policy rule refers to this container and all of its replicas.
    subject: String,
    labels: PolicyLabels,
    workload: Workload,
    /// The ingress rules for this container, excluding the rules for the whole network.
    own: Option<Rules<Source>>,
    /// The directions (ingress, egress) in which this container has a rule that was added with `netdbctl policy`.
    stored: BTreeSet<Direction>,
}

/// A network on which ingress rules don't apply.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OtherNetwork {
    /// The network's name.
    pub name: String,
    /// The destinations that the container can reach through the network, regardless of its egress rules.
    pub exit: Option<Exit>,
}

/// The destinations behind a network that doesn't apply egress rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// The container's host, which has an address even on Docker's internal bridges.
    Host,
    /// Every destination.
    Anywhere,
}

/// A path over which clients can reach a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path<'a> {
    /// The network with this name.
    Network(&'a str),
    /// A published port or range.
    Published(&'a Published),
}

/// The clients that can connect on one path, in addition to the container's own host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Clients {
    /// Every client that has access to the path.
    Everyone,
    /// The members of these groups, and the addresses in these blocks.
    Only(Vec<Group>, Vec<IpNet>),
}

/// A path that bypasses a container's policy rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The index of the container.
    pub container: usize,
    /// The direction of the affected rules.
    pub direction: Direction,
    /// Whether the bypass also defeats rules that apply to every container on a network, and not only the container's
    /// own rules.
    pub affects_all_rules: bool,
    /// A short name for the kind of gap.
    pub kind: &'static str,
    /// Describes the gap, and how to close it.
    pub text: String,
}

/// Finds the gaps in the rules of these containers, which may be on different hosts.
pub fn gaps(containers: &[Container]) -> Vec<Gap> {
    let mut gaps = different_replicas(containers);
    for (container, it) in containers.iter().enumerate() {
        let gap = |direction, (kind, text)| {
            let affects_all_rules = direction == Direction::Egress;
            Gap { container, direction, affects_all_rules, kind, text }
        };
        gaps.extend(it.ingress_gaps().into_iter().map(|it| gap(Direction::Ingress, it)));
        gaps.extend(it.egress_gaps().map(|it| gap(Direction::Egress, it)));
    }
    gaps
}

/// Warns about a port that is missing its colon, as in `web 5432`, because the rule then allows every port.
pub fn detached_port(direction: Direction, rules: &[String]) -> Option<String> {
    rules.iter().zip(rules.iter().skip(1)).find_map(|(peer, port)| {
        normalise(direction, port).err()?;
        let meant = normalise(direction, &format!("{peer}:{port}")).ok()?;
        Some(format!(
            "\"{peer} {port}\" allows {peer} on every port, because a space or comma separates rules. Write \"{meant}\""
        ))
    })
}

impl Overlay {
    /// Collects the rules of an endpoint. Returns `None` if the network doesn't support policies.
    pub fn new(
        (id, catalog): (NetworkId, &Catalog),
        subject: String,
        identity: Identity,
        labels: &PolicyLabels,
    ) -> Option<Self> {
        let record = &catalog.get(id).filter(|it| it.record.supports_policies())?.record;
        let names = identity.names().filter(|name| *name != ANY_SUBJECT);
        let rules: Vec<_> = names.flat_map(|name| catalog.rules_for(id, name)).collect();
        let ingress =
            rules.iter().filter(|it| it.direction == Direction::Ingress).map(|it| &*it.rule);
        let own = Rules::parse(ingress.chain(labels.allow.as_deref()));
        let stored = rules.iter().map(|it| it.direction).collect();
        let workload = Workload::new(identity, Some(labels), id, catalog);
        let (network, labels) = (record.name.to_string(), labels.clone());
        Some(Self { id, network, subject, labels, workload, own, stored })
    }

    /// Returns the rules in the container's ingress or egress policy label, in canonical spelling. Returns `None` if
    /// the label is missing.
    fn label(&self, direction: Direction) -> Option<BTreeSet<String>> {
        let canonical = |rule: &str| normalise(direction, rule).unwrap_or_else(|_| rule.into());
        let rules = entries(self.labels.rules(direction)?).map(canonical);
        Some(rules.filter(|it| it != NONE).collect())
    }
}

impl Clients {
    /// Whether a client can connect. The client of a published port has no identity.
    pub fn includes(&self, client: &Identity, address: IpAddr) -> bool {
        let Self::Only(groups, blocks) = self else { return true };
        groups.iter().any(|it| client.0.contains(it))
            || blocks.iter().any(|it| it.contains(&address))
    }

    fn nobody() -> Self {
        Self::Only(Vec::new(), Vec::new())
    }

    fn of(workload: &Workload, port: Port, is_published: bool) -> Self {
        let rules = workload.ingress.as_ref().filter(|it| !(is_published && it.is_public(port)));
        let (mut groups, mut blocks) = (Vec::new(), Vec::new());
        match rules {
            _ if workload.is_pending => return Self::nobody(),
            None => return Self::Everyone,
            Some(rules) => {
                for source in rules.peers(port) {
                    match source {
                        Source::Any => return Self::Everyone,
                        Source::Block(block) => blocks.push(*block),
                        _ if is_published => {}
                        named => groups.extend(workload.groups(named)),
                    }
                }
            }
        }
        Self::Only(groups, blocks)
    }
}

impl Container {
    /// Lists every path to one of the container's ports, with the clients that can use it.
    pub fn reach(&self, port: Port) -> Vec<(Path<'_>, Clients)> {
        let overlays = self.overlays.iter();
        let overlays =
            overlays.map(|it| (Path::Network(&it.network), Clients::of(&it.workload, port, false)));
        let others =
            self.other_networks.iter().map(|it| (Path::Network(&it.name), Clients::Everyone));
        let published = self.all_published().filter(|it| target_of(it).contains(port));
        let published = published.map(|it| {
            let clients = match it.front.bind {
                Bind::Address(address) if address.is_loopback() => Clients::nobody(),
                _ if self.unfiltered_network_of(it).is_some() => Clients::Everyone,
                _ => Clients::of(&self.workload(), port, true),
            };
            (Path::Published(it), clients)
        });
        overlays.chain(others).chain(published).collect()
    }

    /// Merges the rules of all the container's overlays. The merged rules govern its published ports and its egress.
    pub fn workload(&self) -> Workload {
        let mut all = Workload::default();
        self.overlays.iter().for_each(|it| all.add_rules_of(&it.workload));
        all
    }

    /// The ports that netnode or Docker publishes.
    pub fn all_published(&self) -> impl Iterator<Item = &Published> {
        self.published.iter().chain(&self.docker_ports)
    }

    /// Returns the network through which Docker publishes this port, if policy rules don't apply on that network.
    /// Docker publishes through a network that has its own gateway whenever the container is on such a network.
    fn unfiltered_network_of(&self, published: &Published) -> Option<&str> {
        let mut exits = self.other_networks.iter().filter(|it| it.exit == Some(Exit::Anywhere));
        exits.next().filter(|_| self.docker_ports.contains(published)).map(|it| &*it.name)
    }

    fn own_rules(&self) -> impl Iterator<Item = &Rule<Source>> {
        self.overlays.iter().flat_map(|it| &it.own).flat_map(|it| &it.valid)
    }

    /// Finds the networks and published ports through which any client can reach a port that the container's own rules
    /// limit to specific clients. Network-wide rules, such as `isolate`, are ignored, because they aren't meant to
    /// restrict the container's other networks or published ports.
    fn ingress_gaps(&self) -> Vec<(&'static str, String)> {
        if self.overlays.iter().all(|it| it.own.is_none()) {
            return Vec::new();
        }
        let (rules, mut gaps) = (self.workload().ingress, Vec::<(Path<'_>, _)>::new());
        let is_for_all = |port| rules.iter().any(|it| it.peers(port).any(|it| *it == Source::Any));
        let allows_nothing = self.own_rules().next().is_none();
        for port in self.distinct_ports().into_iter().filter(|port| !is_for_all(*port)) {
            let is_reserved = allows_nothing || self.own_rules().any(|it| it.covers(port));
            for (path, clients) in self.reach(port) {
                if clients != Clients::Everyone || gaps.iter().any(|(known, _)| *known == path) {
                    continue;
                }
                let gap = match (path, port) {
                    (Path::Published(to), Some(port)) if is_reserved => {
                        Some(self.open_port(to, port))
                    }
                    (Path::Published(to), Some(port)) => self.host_port_in_rule(to, port),
                    (Path::Network(name), _) if is_reserved => Some(self.open_network(name)),
                    _ => None,
                };
                gaps.extend(gap.map(|gap| (path, gap)));
            }
        }
        gaps.into_iter().map(|(_, gap)| gap).collect()
    }

    /// Splits the port space into ranges that all rules and published ports treat identically, and returns one port
    /// from each range. Checking these ports covers every case.
    fn distinct_ports(&self) -> BTreeSet<Port> {
        let rules = self.overlays.iter().flat_map(|it| &it.workload.ingress);
        let ranges = rules.flat_map(|it| &it.valid).filter_map(|it| it.ports);
        let ranges = ranges.chain(self.all_published().map(target_of));
        let starts = ranges.flat_map(|Ports { protocol, first, last }| {
            [first, last.saturating_add(1)].map(|port| Some((protocol, port)))
        });
        starts.chain([None]).collect()
    }

    fn open_port(&self, published: &Published, port: (Protocol, u16)) -> (&'static str, String) {
        let has_domain = |it: &Rule<Source>| {
            it.covers(Some(port)) && matches!(&it.peer, Source::Name(name) if name.contains('.'))
        };
        let names = if self.own_rules().any(has_domain) {
            " A name in a rule always means a container, never a host."
        } else {
            ""
        };
        let (any, block) = (Rule::on("any", Some(port)), Rule::on("192.168.1.0/24", Some(port)));
        let limit = match self.unfiltered_network_of(published) {
            Some(name) => format!(
                "remove the container from network {name}, through which Docker publishes it"
            ),
            None => format!("limit it with a rule such as `{block}`"),
        };
        let text = format!(
            "port {}/{} is restricted, but also published to everyone as {published}.{names} Stop publishing it, \
             publish it on 127.0.0.1, or {limit}. If the port is meant to be public, add the rule `{any}`",
            port.1, port.0
        );
        ("published-port", text)
    }

    fn host_port_in_rule(
        &self,
        published: &Published,
        (protocol, port): (Protocol, u16),
    ) -> Option<(&'static str, String)> {
        let outer = Some((protocol, published.front.port.checked_add(port - published.to)?));
        let is_target = self.all_published().any(|it| target_of(it).contains(outer));
        let rule = self.own_rules().find(|it| !is_target && it.covers(outer))?;
        let meant = Rule::on(&rule.peer, Some((protocol, port)));
        let is_name = !matches!(rule.peer, Source::Block(_) | Source::Any);
        let more = if is_name {
            ", and stop publishing the port or limit it to an address block"
        } else {
            ""
        };
        let text = format!(
            "the rule `{rule}` names the host's port, so {published} is published to everyone. Rules refer to the \
             container's port; write `{meant}`{more}"
        );
        Some(("host-port", text))
    }

    fn open_network(&self, name: &str) -> (&'static str, String) {
        if let Some(Overlay { subject, .. }) = self.overlays.iter().find(|it| it.network == name) {
            let text = format!(
                "no rule restricts it on network {name}, so every container there can connect. Run `netdbctl policy \
                 allow {name} none {subject}`, and then allow its clients on that network"
            );
            return ("other-network", text);
        }
        let text = format!(
            "it is also on network {name}, where rules don't apply, so every container there can connect. Remove it \
             from that network, and connect its clients to an overlay instead"
        );
        ("other-network", text)
    }

    fn egress_gaps(&self) -> impl Iterator<Item = (&'static str, String)> {
        let rules = self.workload().egress;
        let denies =
            move |peer| rules.as_ref().is_some_and(|it| !it.valid.contains(&Rule::on(peer, None)));
        self.other_networks.iter().filter_map(move |it| {
            let (what, remedy) = match it.exit.filter(|_| denies(Target::Any))? {
                Exit::Anywhere => ("any destination", ""),
                Exit::Host if denies(Target::Host) => ("its host", ", or accept that with the rule `host`"),
                Exit::Host => return None,
            };
            let text = format!(
                "it is also on network {}, through which it can reach {what}. Remove it from that network{remedy}",
                it.name
            );
            Some(("other-network", text))
        })
    }
}

/// The container-side ports of a published port or range.
pub fn target_of(published: &Published) -> Ports {
    let last = published.to.saturating_add(published.front.count.saturating_sub(1));
    Ports { protocol: published.front.protocol, first: published.to, last }
}

/// Finds replicas whose policy labels differ, as after `docker compose up` on only one host, and rules added with
/// `netdbctl policy` that restrict only some replicas.
fn different_replicas(containers: &[Container]) -> Vec<Gap> {
    let mut services = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for (index, container) in containers.iter().enumerate() {
        for overlay in &container.overlays {
            for direction in [Direction::Ingress, Direction::Egress] {
                let label = overlay.label(direction);
                let has_only_commands = label.is_none() && overlay.stored.contains(&direction);
                let variants = services.entry((overlay.id, &overlay.subject, direction));
                let replicas = variants.or_default().entry((label, has_only_commands));
                replicas.or_default().push((index, container.host.as_str()));
            }
        }
    }
    let mut gaps = Vec::new();
    for ((_, subject, direction), variants) in services {
        for (variant, replicas) in variants.iter().filter(|(it, _)| **it != (None, false)) {
            // Report these replicas against the first group of replicas that has different rules. A group without any
            // rules sorts first, so it is chosen if it exists.
            let Some((other, there)) = variants.iter().find(|(other, _)| *other != variant) else {
                continue;
            };
            let hosts: BTreeSet<_> = there.iter().map(|(_, host)| *host).collect();
            let hosts = Vec::from_iter(hosts).join(", ");
            let text = if variant.0 == other.0 {
                format!(
                    "a command restricts it, but not its replicas on {hosts}. Repeat the command for {subject}"
                )
            } else {
                let how = if other.0.is_some() { "a different" } else { "no" };
                format!(
                    "its replicas on {hosts} have {how} netnode.{direction} label. Use the same labels on every host, \
                     and recreate the containers, for example with `docker compose up -d --no-deps SERVICE`"
                )
            };
            gaps.extend(replicas.iter().map(|(container, _)| Gap {
                container: *container,
                direction,
                affects_all_rules: false,
                kind: "replicas-differ",
                text: text.clone(),
            }));
        }
    }
    gaps
}
