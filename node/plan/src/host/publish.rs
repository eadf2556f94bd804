//! Port mappings from the host to an endpoint, written as
//! `[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]`. Both ports may be ranges `FIRST-LAST` of the same
//! length.

use alloc::string::{String, ToString};
use core::{
    fmt,
    net::{IpAddr, SocketAddrV4, SocketAddrV6},
    str::FromStr,
};

use ipnet::IpNet;
pub use netnode_values::ports::MAX_PUBLISHED;
use netnode_values::ports::{self, ParseRangeError};
use serde::{Deserialize, Serialize};

use crate::{
    host::firewall::{Backs, Bind, Front, Protocol},
    records::{LinkName, PortRange, PublishedPort, RangeError},
};

/// A mapping from a host port or port range to an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Published {
    /// The port on this host. `0.0.0.0` and `::` are all addresses of their family.
    pub front: Front,
    /// The endpoint's port, or the first port of a range.
    pub to: u16,
}

/// An error from parsing a [`Published`] port mapping.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The text doesn't have the expected syntax.
    #[error(
        "invalid port mapping {0:?}: expected [ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]"
    )]
    Form(String),
    /// A port or a range is invalid.
    #[error(transparent)]
    Ports(#[from] ParseRangeError),
    /// The host range and the endpoint range differ in length.
    #[error("port ranges {0} and {1} must be the same size")]
    Lengths(PortRange, PortRange),
    /// A range exceeds a limit.
    #[error(transparent)]
    Range(#[from] RangeError),
    /// The protocol is unknown or has no ports.
    #[error("{0:?} is not a supported protocol: expected tcp, udp or sctp")]
    Protocol(String),
    /// The bind prefix is neither an IP address nor an interface name.
    #[error(
        "{0:?} is neither an IP address nor an interface name (write IPv6 addresses in brackets)"
    )]
    Bind(String),
}

impl FromStr for Published {
    type Err = PublishError;

    fn from_str(text: &str) -> Result<Self, PublishError> {
        let form = || PublishError::Form(text.into());
        let (ports, protocol) = ports::split_protocol(text);
        let protocol: Protocol =
            protocol.parse().map_err(|_| PublishError::Protocol(protocol.into()))?;
        let (bind, host_port, to) = ports::split_mapping(ports).ok_or_else(form)?;
        let bind = bind.map_or(Ok(Bind::Any), parse_bind)?;
        let (numbers, to): (PortRange, PortRange) = (host_port.parse()?, to.parse()?);
        if numbers.count != to.count {
            return Err(PublishError::Lengths(numbers, to));
        }
        PortRange::check_all([(numbers, to.first)])?;
        let front = Front { bind, protocol, port: numbers.first, count: numbers.count };
        Ok(Self { front, to: to.first })
    }
}

fn parse_bind(text: &str) -> Result<Bind, PublishError> {
    let bad = || PublishError::Bind(text.into());
    if let Some(address) = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')) {
        return Ok(Bind::Address(IpAddr::V6(address.parse().map_err(|_| bad())?)));
    }
    if let Ok(address) = text.parse() {
        return Ok(Bind::Address(IpAddr::V4(address)));
    }
    Ok(Bind::Link(LinkName::new(text).map_err(|_| bad())?))
}

impl fmt::Display for Published {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Front { bind, protocol, count, .. } = &self.front;
        match bind {
            Bind::Any => {}
            Bind::Address(address) => f.write_str(&ports::bind_prefix(address))?,
            Bind::Link(name) => write!(f, "{name}:")?,
        }
        let to = PortRange { first: self.to, count: *count };
        write!(f, "{}:{to}/{protocol}", self.front.numbers())
    }
}

impl TryFrom<String> for Published {
    type Error = PublishError;

    fn try_from(text: String) -> Result<Self, PublishError> {
        text.parse()
    }
}

impl From<Published> for String {
    fn from(published: Published) -> Self {
        published.to_string()
    }
}

impl From<PublishedPort> for Published {
    /// Converts a service's published port to a port mapping on one host.
    fn from(port: PublishedPort) -> Self {
        let bind = port.bind.map_or(Bind::Any, Bind::Address);
        let front =
            Front { bind, protocol: port.protocol, port: port.published, count: port.count };
        Self { front, to: port.target }
    }
}

impl Published {
    /// Whether the two mappings conflict, because a packet could match both.
    pub fn clashes(&self, other: &Self) -> bool {
        self.front.shares_number(&other.front) && binds_overlap(&self.front.bind, &other.front.bind)
    }

    /// Extracts the mapping of one port from a range, or returns `None` if the port is outside the range.
    pub fn single(&self, port: u16) -> Option<Self> {
        let offset = self.front.offset(port)?;
        let front = Front { port, count: 1, ..self.front.clone() };
        Some(Self { front, to: self.to.checked_add(offset)? })
    }

    /// Resolves the mapping to a host port and its DNAT targets among an endpoint's `addresses`. Returns
    /// `None` if the endpoint has no address of the port's family.
    pub fn lead_to(&self, addresses: &[IpNet]) -> Option<(Front, Backs)> {
        let mut front = self.front.clone();
        let (mut v4, mut v6) = (true, true);
        if let Bind::Address(bound) = front.bind {
            (v4, v6) = (bound.is_ipv4(), bound.is_ipv6());
            if bound.is_unspecified() {
                front.bind = Bind::Any;
            }
        }
        let of = |address: &IpNet| address.addr();
        let v4 = addresses.iter().map(of).find_map(|address| match address {
            IpAddr::V4(address) if v4 => Some((address, self.to)),
            _ => None,
        });
        let v6 = addresses.iter().map(of).find_map(|address| match address {
            IpAddr::V6(address) if v6 => Some((address, self.to)),
            _ => None,
        });
        let v4 = v4.map(|(address, port)| SocketAddrV4::new(address, port));
        let v6 = v6.map(|(address, port)| SocketAddrV6::new(address, port, 0, 0));
        let backs =
            Backs { v4: v4.into_iter().collect(), v6: v6.into_iter().collect(), hash_seed: None };
        (backs != Backs::default()).then_some((front, backs))
    }
}

/// The disk format of an endpoint's published ports. Earlier releases fail to start if they can't parse an
/// entry of `published`, so ranges and SCTP ports go in a separate field that they ignore.
pub(crate) mod stored {
    use alloc::vec::Vec;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Protocol, Published};

    #[derive(Serialize, Deserialize)]
    struct Fields {
        #[serde(default)]
        published: Vec<Published>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        more_published: Vec<Published>,
    }

    pub(crate) fn serialize<S: Serializer>(all: &[Published], to: S) -> Result<S::Ok, S::Error> {
        let is_new =
            |port: &Published| port.front.is_range() || port.front.protocol == Protocol::Sctp;
        let (more_published, published) = all.iter().cloned().partition(is_new);
        Fields { published, more_published }.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<Published>, D::Error> {
        let Fields { published, more_published } = Fields::deserialize(from)?;
        Ok([published, more_published].concat())
    }
}

fn binds_overlap(one: &Bind, other: &Bind) -> bool {
    match (one, other) {
        (Bind::Any | Bind::Link(_), Bind::Any)
        | (Bind::Any, Bind::Link(_) | Bind::Address(_))
        | (Bind::Address(_), Bind::Any | Bind::Link(_))
        | (Bind::Link(_), Bind::Address(_)) => true,
        (Bind::Link(one), Bind::Link(other)) => one == other,
        (Bind::Address(one), Bind::Address(other)) => ports::binds_overlap(*one, *other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(text: &str) -> Published {
        text.parse().unwrap()
    }

    #[test]
    fn published_ports_round_trip_through_text() {
        for text in [
            "8080:80/tcp",
            "192.0.2.1:53:53/udp",
            "[2001:db8::1]:443:8443/tcp",
            "eth0.41:80:80/tcp",
            "0.0.0.0:80:80/tcp",
            "8080:80/sctp",
            "30000-39999:30000-39999/udp",
            "br-lan:8000-8009:9000-9009/tcp",
        ] {
            assert_eq!(published(text).to_string(), text);
        }
        assert_eq!(published("8080:80").to_string(), "8080:80/tcp");
    }

    #[test]
    fn invalid_ports_are_refused() {
        let told = |text: &str| text.parse::<Published>().unwrap_err().to_string();
        assert_eq!(
            told("80"),
            "invalid port mapping \"80\": expected [ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]"
        );
        assert_eq!(told("0:80"), "\"0\" is not a port number between 1 and 65535");
        assert_eq!(told("80:65536"), "\"65536\" is not a port number between 1 and 65535");
        assert!(told("80:80/icmp").starts_with("\"icmp\" is not a supported protocol"));
        assert_eq!(told("80-89:80"), "port ranges 80-89 and 80 must be the same size");
        assert_eq!(
            told("89-80:89-80"),
            "invalid port range 89-80: the first port is greater than the last"
        );
        assert!(told("1-65535:1-65535").contains("1 to 16384 ports"));
        assert!(told("1-1025:2-1026").contains("use the same range"));
        for text in ["::1:80:80", ":80:80", "[192.0.2.1]:80:80", "a b:80:80"] {
            assert!(told(text).contains("neither an IP address"), "{text}");
        }
    }

    #[test]
    fn ports_conflict_if_a_packet_could_match_both() {
        let clash = |one, other| {
            let clash = published(one).clashes(&published(other));
            assert_eq!(published(other).clashes(&published(one)), clash);
            clash
        };
        assert!(clash("80:1", "80:2"));
        assert!(clash("80-89:80-89", "89:1") && !clash("80-89:80-89", "90-99:90-99"));
        assert!(clash("80:1", "192.0.2.1:80:2") && clash("eth0:80:1", "192.0.2.1:80:2"));
        assert!(clash("80:1", "eth0:80:1") && clash("0.0.0.0:80:1", "192.0.2.1:80:2"));
        assert!(!clash("80:1", "81:1") && !clash("80:1", "80:1/udp"));
        assert!(!clash("eth0:80:1", "eth1:80:1") && !clash("192.0.2.1:80:1", "192.0.2.2:80:1"));
        assert!(!clash("0.0.0.0:80:1", "[::1]:80:1"));
    }

    #[test]
    fn published_port_targets_only_addresses_of_its_ip_version() {
        let v4 = ["172.18.0.2/20".parse().unwrap()];
        let both = [v4[0], "fd00::2/64".parse().unwrap()];
        let back = |text, addresses: &[IpNet]| {
            let (front, backs) = published(text).lead_to(addresses)?;
            Some((front.bind, !backs.v4.is_empty(), !backs.v6.is_empty()))
        };
        assert_eq!(back("80:80", &both), Some((Bind::Any, true, true)));
        assert_eq!(back("80:80", &v4), Some((Bind::Any, true, false)));
        assert_eq!(back("[::]:80:80", &both), Some((Bind::Any, false, true)));
        assert_eq!(back("[::1]:80:80", &v4), None);
    }
}
