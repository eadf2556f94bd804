//! Port mappings from the host to an endpoint, written as
//! `[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]`. Both ports may be ranges `FIRST-LAST` of the same
//! length.

use alloc::string::{String, ToString};
use core::{fmt, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    LinkName, Protocol,
    ports::{self, ParseRangeError, PortRange, RangeError},
};

/// The size limit above which a port range that is published on all addresses excludes loopback; see
/// [`Front::skips_loopback`].
const MAX_LOOPBACK_RANGE: u16 = 256;

/// A mapping from a host port or port range to an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Published {
    /// The port on this host. `0.0.0.0` and `::` are all addresses of their family.
    pub front: Front,
    /// The endpoint's port, or the first port of a range.
    pub to: u16,
}

/// The host side of a published port or port range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Front {
    /// The host addresses on which the port is open.
    pub bind: Bind,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// The port number, or the first port of a range.
    pub port: u16,
    /// The number of ports: 1 unless it is a range.
    pub count: u16,
}

impl Front {
    /// Whether more than one port is published.
    pub fn is_range(&self) -> bool {
        self.count > 1
    }

    /// Whether this is a large port range on all addresses, which is not published on loopback. Processes such as
    /// containerd and netnode's resolver listen on random loopback ports, and the range would capture their traffic.
    pub fn skips_loopback(&self) -> bool {
        self.count > MAX_LOOPBACK_RANGE
            && match self.bind {
                Bind::Address(at) => at.is_unspecified(),
                Bind::Link(_) => false,
                Bind::Any => true,
            }
    }

    /// The published port numbers.
    pub fn numbers(&self) -> PortRange {
        PortRange { first: self.port, count: self.count }
    }

    /// Whether the two overlap in protocol and port number, ignoring their bind addresses.
    pub fn shares_number(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.numbers().overlaps(other.numbers())
    }

    /// The offset of `port` within the range, or `None` if it is outside.
    pub fn offset(&self, port: u16) -> Option<u16> {
        port.checked_sub(self.port).filter(|offset| *offset < self.count)
    }
}

/// The host addresses on which a published port is open. If two bindings match, the first in this order wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bind {
    /// One address.
    Address(IpAddr),
    /// All addresses, for traffic that comes in by this link.
    Link(LinkName),
    /// All addresses.
    Any,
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
}

fn binds_overlap(one: &Bind, other: &Bind) -> bool {
    match (one, other) {
        (Bind::Link(one), Bind::Link(other)) => one == other,
        (Bind::Address(one), Bind::Address(other)) => ports::binds_overlap(*one, *other),
        _ => true,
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
}
