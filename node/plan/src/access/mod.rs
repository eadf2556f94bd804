//! Network policies: which connections a container may accept and open.
//!
//! Each direction is open until a rule applies to it. After that, only the connections that a rule allows
//! pass, together with their replies. Rules add up, have no order, and never deny.
//!
//! [`Workload::allows`] defines the result. The planner translates the same [`Workload`] into nftables rules,
//! and tests compare the kernel with that function.

mod published;
mod resolved;
mod syntax;
#[cfg(test)]
mod tests;
mod zone;

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};
use core::{net::IpAddr, str::FromStr};

use netdb_gossip_core::identity::Name;
pub use published::{CoveredPorts, DockerPorts};
pub use resolved::{Admission, MAX_RESOLVED};
pub use syntax::{Domain, NONE, Ports, Rule, RuleError, Source, Target, entries, normalise};
pub use zone::{PRIVATE, RESERVED, Zone};

use crate::{
    records::{Backend, Direction, NetworkId, PolicyLabels, Protocol},
    tables::catalog::Catalog,
};

/// The name with which a stored policy rule targets all containers on a network, instead of one service or endpoint.
pub const ANY_SUBJECT: &str = "any";

/// A set of endpoints that a rule can refer to. Names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// The members of a service, and the endpoints with this name.
    Name(String),
    /// The containers of a Compose project.
    Project(String),
}

/// The policy groups (service, endpoint name, Compose project) that an endpoint belongs to. DNS aliases are excluded,
/// because any container can give itself any alias.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity(pub BTreeSet<Group>);

/// The ingress or egress rules of an endpoint that is restricted in that direction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rules<P> {
    /// The rules that were parsed successfully. Each allows some connections.
    pub valid: BTreeSet<Rule<P>>,
    /// The entries that can't be parsed, and therefore allow nothing.
    pub invalid: Vec<RuleError>,
}

/// An endpoint with all rules that apply to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// The groups that the endpoint belongs to.
    pub identity: Identity,
    /// The ingress rules, or `None` if ingress is unrestricted.
    pub ingress: Option<Rules<Source>>,
    /// The ports whose ingress rules also apply if the port is published.
    pub covered: CoveredPorts,
    /// The egress rules, or `None` if egress is unrestricted.
    pub egress: Option<Rules<Target>>,
    /// Whether all traffic is dropped, because the container's labels are still unknown.
    pub is_pending: bool,
}

/// A connection to or from a workload.
#[derive(Clone, Copy, Debug)]
pub enum Connection<'a> {
    /// An inbound connection from the workload itself or from its host.
    Local,
    /// An inbound connection over the workload's network, with the client's identity and address.
    Peer(&'a Identity, IpAddr),
    /// An inbound connection through a published port, with the client's address.
    Published(IpAddr),
    /// An outbound connection that leaves the container's networks.
    Outbound {
        /// The address that the container connects to, before any translation.
        to: IpAddr,
        /// The class of that address on the container's host.
        zone: Zone,
        /// The name for which netnode's resolver returned the address, if any.
        name: Option<&'a str>,
    },
}

impl Workload {
    /// Combines an endpoint's labels with the options and stored rules of its network.
    pub fn new(
        identity: Identity,
        labels: Option<&PolicyLabels>,
        network: NetworkId,
        catalog: &Catalog,
    ) -> Self {
        let stored = |subject, direction| {
            let all = catalog.rules_for(network, subject);
            all.filter(move |it| it.direction == direction).map(|it| &*it.rule)
        };
        let own = |direction| {
            let names = identity.names().filter(|name| *name != ANY_SUBJECT);
            let lists = names.flat_map(move |name| stored(name, direction));
            lists.chain(labels.and_then(|labels| labels.rules(direction)))
        };
        let lists = |direction| own(direction).chain(stored(ANY_SUBJECT, direction));
        let is_isolated = catalog.get(network).is_some_and(|it| it.record.options.is_isolated());
        let ingress = Rules::parse(lists(Direction::Ingress).chain(is_isolated.then_some(NONE)));
        let has_own = own(Direction::Ingress).next().is_some();
        Self {
            covered: ingress.as_ref().map_or_default(|it| CoveredPorts::new(it, has_own)),
            ingress,
            egress: Rules::parse(lists(Direction::Egress)),
            is_pending: labels.is_some_and(|labels| labels.is_pending),
            identity,
        }
    }

    /// Whether the endpoint's traffic must be filtered, because it has ingress or egress rules, or because its labels
    /// are still unknown.
    pub fn is_guarded(&self) -> bool {
        self.is_pending || self.ingress.is_some() || self.egress.is_some()
    }

    /// Whether the endpoint's rules allow a connection. `port` is the server's port, or `None` for protocols such as
    /// ICMP. For an inbound connection, pass the container's port rather than the published host port.
    pub fn allows(&self, connection: Connection<'_>, port: Option<(Protocol, u16)>) -> bool {
        match connection {
            _ if self.is_pending => false,
            Connection::Local => true,
            Connection::Peer(client, address) => self.ingress.as_ref().is_none_or(|rules| {
                rules.peers(port).any(|source| {
                    source.contains(address)
                        || self.groups(source).iter().any(|it| client.0.contains(it))
                })
            }),
            Connection::Published(address) => self.ingress.as_ref().is_none_or(|rules| {
                !self.covered.contains(port) || rules.peers(port).any(|it| it.contains(address))
            }),
            Connection::Outbound { to, zone, name } => self.egress.as_ref().is_none_or(|rules| {
                rules.peers(port).any(|target| match target {
                    Target::Any => true,
                    Target::Internet => zone == Zone::Internet,
                    Target::Lan => zone == Zone::Lan,
                    Target::Host => zone == Zone::Host,
                    Target::Block(block) => block.contains(&to),
                    Target::Domain(domain) => {
                        zone != Zone::Reserved && name.is_some_and(|name| domain.matches(name))
                    }
                })
            }),
        }
    }

    /// Whether every client may connect to this port of the container, if the port is published.
    pub fn is_public(&self, port: (Protocol, u16)) -> bool {
        !self.is_pending && self.ingress.as_ref().is_none_or(|it| self.covered.is_public(it, port))
    }

    /// Whether the container's DNS query for an external name may be forwarded upstream. A query can leak data to any
    /// name server. With restricted egress, it therefore needs a rule that allows that domain, the internet, or UDP
    /// port 53 on the host or LAN.
    pub fn may_resolve(&self, name: &str) -> bool {
        let permits = |rule: &Rule<Target>| match &rule.peer {
            Target::Any | Target::Internet => true,
            Target::Domain(domain) => domain.matches(name),
            Target::Lan | Target::Host => rule.covers(Some((Protocol::Udp, 53))),
            Target::Block(_) => false,
        };
        !self.is_pending && self.egress.as_ref().is_none_or(|rules| rules.valid.iter().any(permits))
    }

    /// Returns the groups of clients that the source of an ingress rule matches. Names are also resolved within the
    /// workload's Compose project: in the project `shop`, `web` matches both `web` and `shop_web`.
    pub fn groups(&self, source: &Source) -> Vec<Group> {
        let project = self.identity.project();
        match source {
            Source::Name(name) => {
                let qualified = project.map(|project| format!("{project}_{name}"));
                qualified.into_iter().chain([name.clone()]).map(Group::Name).collect()
            }
            Source::Project => project.map(|it| Group::Project(it.into())).into_iter().collect(),
            Source::Any | Source::Block(_) => Vec::new(),
        }
    }

    /// Merges in the rules of another endpoint of the same container. All endpoints of a container share one path to
    /// and from external addresses, so that path is restricted if any endpoint is restricted.
    pub fn add_rules_of(&mut self, other: &Self) {
        fn add<P: Clone + Ord>(own: &mut Option<Rules<P>>, more: Option<&Rules<P>>) {
            if let (Some(own), Some(more)) = (&mut *own, more) {
                own.valid.extend(more.valid.iter().cloned());
                own.invalid.extend(more.invalid.iter().cloned());
            } else if own.is_none() {
                *own = more.cloned();
            }
        }
        self.is_pending |= other.is_pending;
        self.covered.add(&other.covered);
        add(&mut self.ingress, other.ingress.as_ref());
        add(&mut self.egress, other.egress.as_ref());
    }
}

impl Identity {
    /// The identity of an endpoint. A backend belongs to its service regardless of its health.
    pub fn new(name: &Name, backend: Option<&Backend>, labels: Option<&PolicyLabels>) -> Self {
        let declared = labels.into_iter().flat_map(|it| &it.services).map(String::as_str);
        let names = declared.chain(backend.map(|it| it.service.as_str())).chain([name.as_str()]);
        let project = labels.and_then(|it| it.project.as_deref()).map(str::to_ascii_lowercase);
        Self(
            names
                .map(|name| Group::Name(name.to_ascii_lowercase()))
                .chain(project.map(Group::Project))
                .collect(),
        )
    }

    /// The names of the endpoint and its services.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|group| match group {
            Group::Name(name) => Some(&**name),
            Group::Project(_) => None,
        })
    }

    /// The endpoint's Compose project.
    pub fn project(&self) -> Option<&str> {
        self.0.iter().find_map(|group| match group {
            Group::Project(project) => Some(&**project),
            Group::Name(_) => None,
        })
    }
}

impl<P: Ord + FromStr<Err = &'static str>> Rules<P> {
    /// Parses lists of rules. Returns `None` if there is no list. An empty list is equivalent to `none`.
    pub fn parse<'a>(lists: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let mut lists = lists.into_iter().peekable();
        lists.peek()?;
        let mut rules = Self { valid: BTreeSet::new(), invalid: Vec::new() };
        for entry in lists.flat_map(entries).filter(|entry| !entry.eq_ignore_ascii_case(NONE)) {
            match entry.parse() {
                Ok(rule) => drop(rules.valid.insert(rule)),
                Err(error) => rules.invalid.push(error),
            }
        }
        Some(rules)
    }

    /// Returns the sources or targets of all rules that cover this port.
    pub(crate) fn peers(&self, port: Option<(Protocol, u16)>) -> impl Iterator<Item = &P> {
        self.valid.iter().filter(move |rule| rule.covers(port)).map(|rule| &rule.peer)
    }
}

impl Source {
    fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Block(block) => block.contains(&address),
            Self::Project | Self::Name(_) => false,
        }
    }
}
