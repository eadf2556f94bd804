//! The syntax of rules, `PEER[:PORT[-PORT][/PROTOCOL]]`, which labels and commands share.

use alloc::string::{String, ToString};
use core::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use netnode_values::{
    ports::{PortRange, bind_prefix, split_protocol},
    published::Published,
};

use crate::records::{Direction, Protocol};

/// The keyword that restricts ingress or egress without allowing any connection.
pub const NONE: &str = "none";
/// Maximum length of a domain name (RFC 1035, section 2.3.4).
const MAX_NAME_LEN: usize = 253;

/// A permission for connections with a peer, which is a [`Source`] or a [`Target`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule<P> {
    /// The other end of the connection.
    pub peer: P,
    /// The server's ports. `None` allows all ports and protocols, including ICMP.
    pub ports: Option<Ports>,
}

/// A range of ports of one protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports {
    /// TCP, unless the rule specifies another protocol.
    pub protocol: Protocol,
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

/// The clients of an ingress rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Every client.
    Any,
    /// The containers in the server's Compose project.
    Project,
    /// A service, or an endpoint, by its lower-case name.
    Name(String),
    /// The clients in an address block.
    Block(IpNet),
}

/// The destinations of an egress rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// Every destination.
    Any,
    /// Public addresses, except the host's own addresses and addresses on its LANs.
    Internet,
    /// Private addresses and the host's LANs, except the host itself.
    Lan,
    /// The container's own host.
    Host,
    /// The addresses in a block.
    Block(IpNet),
    /// The addresses that netnode's resolver has returned for a domain name.
    Domain(Domain),
}

/// A lower-case domain name, or `*.` and a name to match all names below that name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain(String);

/// A rule can't be parsed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("invalid rule {rule:?}: expected {expected}")]
pub struct RuleError {
    rule: String,
    expected: &'static str,
}

/// Splits a list of rules at commas and white space.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(|it: char| it == ',' || it.is_whitespace()).filter(|entry| !entry.is_empty())
}

/// Returns the canonical spelling of one entry of a list.
///
/// # Errors
/// The entry is neither a valid rule nor [`NONE`].
pub fn normalise(direction: Direction, entry: &str) -> Result<String, RuleError> {
    Ok(match direction {
        _ if entry.eq_ignore_ascii_case(NONE) => NONE.into(),
        Direction::Ingress => entry.parse::<Rule<Source>>()?.to_string(),
        Direction::Egress => entry.parse::<Rule<Target>>()?.to_string(),
    })
}

impl<P> Rule<P> {
    /// The rule for one port, or for all traffic if `port` is `None`.
    pub fn on(peer: P, port: Option<(Protocol, u16)>) -> Self {
        Self {
            peer,
            ports: port.map(|(protocol, port)| Ports { protocol, first: port, last: port }),
        }
    }

    /// Whether the rule applies to a server port, which is `None` for protocols without ports.
    pub fn covers(&self, port: Option<(Protocol, u16)>) -> bool {
        self.ports.is_none_or(|ports| ports.contains(port))
    }
}

impl Ports {
    /// The container's side of a published port or range.
    pub fn target_of(published: &Published) -> Self {
        let last = published.to.saturating_add(published.front.count.saturating_sub(1));
        Self { protocol: published.front.protocol, first: published.to, last }
    }

    /// Whether the range contains this protocol and port.
    pub fn contains(self, port: Option<(Protocol, u16)>) -> bool {
        port.is_some_and(|(of, port)| {
            of == self.protocol && (self.first..=self.last).contains(&port)
        })
    }

    /// Whether two ranges have a port in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.protocol == other.protocol && self.first <= other.last && other.first <= self.last
    }
}

impl Rule<Target> {
    /// Whether the rule names a domain.
    pub fn is_domain(&self) -> bool {
        matches!(self.peer, Target::Domain(_))
    }
}

impl Domain {
    /// Whether a name matches, ignoring case and a trailing dot.
    pub fn matches(&self, name: &str) -> bool {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        self.0.strip_prefix('*').map_or(name == self.0, |suffix| name.ends_with(suffix))
    }
}

impl<P: FromStr<Err = &'static str>> FromStr for Rule<P> {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let error = |expected| RuleError { rule: text.into(), expected };
        let lower = text.to_ascii_lowercase();
        let (peer, ports) = match lower.rsplit_once(':') {
            Some((peer, ports)) if peer.ends_with(']') || !peer.contains(':') => {
                (peer, Some(ports))
            }
            _ => (&*lower, None),
        };
        let expected = "a port or range after the colon, such as 80, 53/udp or 8000-8099";
        let ports = ports.map(|ports| parse_ports(ports).ok_or_else(|| error(expected)));
        Ok(Self { peer: peer.parse().map_err(error)?, ports: ports.transpose()? })
    }
}

impl FromStr for Source {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "any" => Ok(Self::Any),
            "project" => Ok(Self::Project),
            // Reject the egress keywords `internet`, `lan` and `host` in an ingress rule. Parsed as service names, they
            // would match no client, although the user would expect them to limit access to a published port.
            "internet" | "lan" | "host" => {
                Err("an address block; internet, lan and host are only for egress")
            }
            _ if is_name(text) => Ok(Self::Name(text.into())),
            _ => parse_block(text)
                .map(Self::Block)
                .ok_or("a service name, project, any, none or an address block"),
        }
    }
}

impl FromStr for Target {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix('.').unwrap_or(text);
        match text {
            "any" => Ok(Self::Any),
            "internet" => Ok(Self::Internet),
            "lan" => Ok(Self::Lan),
            "host" => Ok(Self::Host),
            // Without a dot, the text is more likely a misspelt keyword than a domain.
            _ if name.contains('.') && is_name(name.strip_prefix("*.").unwrap_or(name)) => {
                Ok(Self::Domain(Domain(name.into())))
            }
            _ => parse_block(text)
                .map(Self::Block)
                .ok_or("none, internet, lan, host, any, an address block or a domain name"),
        }
    }
}

/// Whether the text is a service or domain name. A mistyped IPv4 address is neither.
fn is_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let is_number = |label: &&str| label.bytes().all(|it| it.is_ascii_digit() || it == b'-');
    let (labels, numbers) = (text.split('.').count(), text.split('.').filter(is_number).count());
    let is_address = numbers == labels || (labels == 4 && numbers == 3);
    text.len() <= MAX_NAME_LEN && text.split('.').all(is_label) && !is_address
}

fn parse_block(text: &str) -> Option<IpNet> {
    let text = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(text);
    let block = text.parse::<IpNet>().ok().map(|block| block.trunc());
    block.or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn parse_ports(text: &str) -> Option<Ports> {
    let (range, protocol) = split_protocol(text);
    let range: PortRange = range.parse().ok()?;
    Some(Ports { protocol: protocol.parse().ok()?, first: range.first, last: range.last() })
}

impl<P: fmt::Display> fmt::Display for Rule<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peer = self.peer.to_string();
        let Some(Ports { protocol, first, last }) = self.ports else { return f.write_str(&peer) };
        write!(f, "{}{first}", bind_prefix(peer))?;
        if last != first {
            write!(f, "-{last}")?;
        }
        if protocol == Protocol::Tcp { Ok(()) } else { write!(f, "/{protocol}") }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Project => f.write_str("project"),
            Self::Name(name) => f.write_str(name),
            Self::Block(block) => write_block(block, f),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Internet => f.write_str("internet"),
            Self::Lan => f.write_str("lan"),
            Self::Host => f.write_str("host"),
            Self::Block(block) => write_block(block, f),
            Self::Domain(Domain(name)) => f.write_str(name),
        }
    }
}

fn write_block(block: &IpNet, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if block.prefix_len() == block.max_prefix_len() {
        write!(f, "{}", block.addr())
    } else {
        write!(f, "{block}")
    }
}
