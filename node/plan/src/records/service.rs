//! The definition of a service: a name for a set of endpoints, and how it is reached from inside and outside.

use alloc::{collections::BTreeMap, string::String, vec::Vec};
use core::{fmt, net::IpAddr};

use netdb_gossip_core::identity::Name;
pub use netnode_values::ports::MAX_PORTS;
use netnode_values::{Protocol, PublishMode, ServiceMode, ports};
use serde::{Deserialize, Serialize};

use super::{
    ExternalTraffic, MAX_LABEL, MAX_LABELS, NetworkId, PortRange, RANGE_LABEL, RangeError, Record,
    network::labels_fit,
};

/// The label that lists a service's aliases on its network, separated by commas. Service names are unique in
/// the cluster, but several Compose projects may each need the name `web`.
pub const ALIASES: &str = netnode_values::names::ALIASES_LABEL;

/// The definition of a service, keyed by service ID. Backends are not listed here, because each endpoint
/// names its service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ServiceRecord {
    /// The service's name. If two services have the same name, the older service wins.
    pub name: Name,
    /// The network on which the name resolves, and from which the virtual IPs are allocated.
    pub network: NetworkId,
    /// Whether the name resolves to virtual IPs or to the backends.
    pub mode: ServiceMode,
    /// The virtual IPs, at most one per address family. Empty in [`ServiceMode::DnsRr`].
    pub vips: Vec<IpAddr>,
    /// The ports published on hosts, at most [`MAX_PORTS`].
    pub ports: Vec<PublishedPort>,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// Whether connections go to a backend on the client's node whenever such a backend is ready.
    pub prefers_local: bool,
    /// Selects the backends that receive connections to ingress ports.
    pub external: ExternalTraffic,
    /// Restricts ingress ports to nodes with one of these comma-separated labels, each written as `NAME` or
    /// `NAME=VALUE`. See [`crate::host::reach`].
    pub publish_on: Option<String>,
    /// A TCP port on which each node reports by HTTP whether it has backends for connections from outside.
    pub health_port: Option<u16>,
    /// The creation time, in microseconds since the Unix epoch by cluster time.
    pub created_us: u64,
}

/// A port or port range that hosts open for a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublishedPort {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port on the hosts.
    pub published: u16,
    /// The port of the backends.
    pub target: u16,
    /// Selects the hosts that open the port.
    pub mode: PublishMode,
    /// The host address to bind to. `None` means all addresses, and `0.0.0.0` or `::` means all addresses of
    /// one family.
    pub bind: Option<IpAddr>,
    /// The number of consecutive ports, which is 1 except for a range. It is stored in a label; see
    /// `port_range.rs`.
    #[serde(skip, default = "one")]
    pub count: u16,
}

fn one() -> u16 {
    1
}

/// The reason why a service is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// A service in VIP mode has no virtual IP.
    #[error("the service requires a virtual IP, but its network has no subnets")]
    NoVip,
    /// A service in DNS round-robin mode has a virtual IP.
    #[error("cannot assign {0}: a service in dnsrr mode has no virtual IP")]
    UselessVip(IpAddr),
    /// Two virtual IPs have the same address family.
    #[error(
        "a service can have only one virtual IP per IP version, but both {0} and {1} were specified"
    )]
    TwoVips(IpAddr, IpAddr),
    /// The virtual IP is multicast, loopback or unspecified.
    #[error("{0} is not a valid virtual IP")]
    Vip(IpAddr),
    /// There are more than [`MAX_PORTS`] ports.
    #[error("too many published ports: {0} (maximum {MAX_PORTS})")]
    TooManyPorts(usize),
    /// A port number is 0.
    #[error("cannot publish {0}: ports must be between 1 and 65535")]
    Port(PublishedPort),
    /// The port uses SCTP, which would make the row unreadable for earlier releases.
    #[error(
        "cannot publish {0}: services support only TCP and UDP; for SCTP, publish the port on each endpoint"
    )]
    Sctp(PublishedPort),
    /// The bind address is multicast.
    #[error("cannot publish a port on {0}: it is not a valid host address")]
    Bind(IpAddr),
    /// Two published ports would match the same packets.
    #[error("{0} and {1} publish the same host port")]
    TwicePublished(PublishedPort, PublishedPort),
    /// A range overlaps another published port.
    #[error("published ports {0} and {1} overlap")]
    Overlap(PublishedPort, PublishedPort),
    /// A range exceeds a limit.
    #[error(transparent)]
    Range(#[from] RangeError),
    /// A user-defined label has the reserved prefix [`RANGE_LABEL`].
    #[error("labels that begin with {RANGE_LABEL} are reserved")]
    ReservedLabel,
    /// Ingress mode forwards to a virtual IP, but the service has none.
    #[error("cannot publish {0}: a service in dnsrr mode can publish ports only with mode=host")]
    IngressWithoutVip(PublishedPort),
    /// The health check port is also a published port.
    #[error(
        "cannot use port {0} as the health check port because the service already publishes it"
    )]
    HealthPort(u16),
    /// The selection of hosts is empty or exceeds [`MAX_LABEL`].
    #[error(
        "the list of hosts that publish a service must have 1 to {MAX_LABEL} bytes, but it has {0}"
    )]
    PublishOn(usize),
    /// The labels exceed [`MAX_LABELS`] or [`MAX_LABEL`].
    #[error(
        "a service can have at most {MAX_LABELS} labels of up to {MAX_LABEL} bytes each; each port range counts as \
         one label"
    )]
    Labels,
}

impl ServiceRecord {
    /// A service with default settings.
    pub fn new(name: Name, network: NetworkId, mode: ServiceMode) -> Self {
        Self {
            name,
            network,
            mode,
            vips: Vec::new(),
            ports: Vec::new(),
            labels: BTreeMap::new(),
            prefers_local: false,
            external: ExternalTraffic::default(),
            publish_on: None,
            health_port: None,
            created_us: 0,
        }
    }

    fn check_vips(&self) -> Result<(), ServiceError> {
        if let (ServiceMode::DnsRr, Some(vip)) = (self.mode, self.vips.first()) {
            return Err(ServiceError::UselessVip(*vip));
        }
        if self.mode == ServiceMode::Vip && self.vips.is_empty() {
            return Err(ServiceError::NoVip);
        }
        for (index, vip) in self.vips.iter().enumerate() {
            if vip.is_multicast() || vip.is_unspecified() || vip.is_loopback() {
                return Err(ServiceError::Vip(*vip));
            }
            let mut before = self.vips.iter().take(index);
            if let Some(other) = before.find(|other| other.is_ipv4() == vip.is_ipv4()) {
                return Err(ServiceError::TwoVips(*other, *vip));
            }
        }
        Ok(())
    }

    fn check_ports(&self) -> Result<(), ServiceError> {
        if self.ports.len() > MAX_PORTS {
            return Err(ServiceError::TooManyPorts(self.ports.len()));
        }
        PortRange::check_all(self.ports.iter().map(|port| (port.numbers(), port.target)))?;
        for (index, port) in self.ports.iter().enumerate() {
            if port.published == 0 || port.target == 0 {
                return Err(ServiceError::Port(*port));
            }
            if port.protocol == Protocol::Sctp {
                return Err(ServiceError::Sctp(*port));
            }
            if let Some(bind) = port.bind.filter(IpAddr::is_multicast) {
                return Err(ServiceError::Bind(bind));
            }
            if self.mode == ServiceMode::DnsRr && port.mode == PublishMode::Ingress {
                return Err(ServiceError::IngressWithoutVip(*port));
            }
            let mut before = self.ports.iter().take(index);
            if let Some(other) = before.find(|other| other.first().clashes(&port.first())) {
                return Err(ServiceError::TwicePublished(*other, *port));
            }
        }
        Ok(())
    }
}

impl ServiceRecord {
    /// Additional DNS names of the service on its network.
    pub fn aliases(&self) -> impl Iterator<Item = &str> {
        netnode_values::names::aliases(&self.labels)
    }

    /// The health check port, expressed as a TCP port in ingress mode.
    pub fn health(&self) -> Option<PublishedPort> {
        let number = self.health_port?;
        let (protocol, mode) = (Protocol::Tcp, PublishMode::Ingress);
        Some(PublishedPort {
            protocol,
            published: number,
            target: number,
            mode,
            bind: None,
            count: 1,
        })
    }
}

impl Record for ServiceRecord {
    type Error = ServiceError;

    fn check(&self) -> Result<(), ServiceError> {
        self.check_vips()?;
        self.check_ports()?;
        if let (Some(number), Some(health)) = (self.health_port, self.health()) {
            if number == 0 {
                return Err(ServiceError::Port(health));
            }
            if self.ports.iter().any(|port| port.first().clashes(&health)) {
                return Err(ServiceError::HealthPort(number));
            }
        }
        let length = self.publish_on.as_ref().map(String::len);
        if let Some(length) = length.filter(|it| !(1..=MAX_LABEL).contains(it)) {
            return Err(ServiceError::PublishOn(length));
        }
        if labels_fit(&self.stored_labels()) { Ok(()) } else { Err(ServiceError::Labels) }
    }
}

impl PublishedPort {
    /// Whether a packet to a host could match both ports.
    pub fn clashes(&self, other: &Self) -> bool {
        let same = self.protocol == other.protocol && self.numbers().overlaps(other.numbers());
        same && self
            .bind
            .zip(other.bind)
            .is_none_or(|(one, other)| ports::binds_overlap(one, other))
    }
}

/// Formats the port as `[BIND:]PUBLISHED:TARGET/PROTOCOL`.
impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bind = self.bind.map_or_default(ports::bind_prefix);
        write!(f, "{bind}{}:{}/{}", self.numbers(), self.targets(), self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, string::ToString, vec};

    use super::*;
    use crate::records::{RecordError, decode, encode};

    fn port(published: u16) -> PublishedPort {
        let (protocol, mode) = (Protocol::Tcp, PublishMode::Ingress);
        PublishedPort { protocol, published, target: 80, mode, bind: None, count: 1 }
    }

    fn service() -> ServiceRecord {
        ServiceRecord {
            vips: vec!["10.0.0.9".parse().unwrap(), "fd00::9".parse().unwrap()],
            ports: vec![port(8080)],
            labels: [("tier".into(), "front".into())].into(),
            created_us: 7,
            ..ServiceRecord::new(Name::new("web").unwrap(), NetworkId([1; 16]), ServiceMode::Vip)
        }
    }

    fn refused(change: impl Fn(&mut ServiceRecord)) -> String {
        let mut record = service();
        change(&mut record);
        let error = record.check().unwrap_err();
        assert_eq!(decode::<ServiceRecord>(&encode(&record)), Err(error.clone().into()));
        error.to_string()
    }

    #[test]
    fn vip_service_needs_a_vip_but_at_most_one_per_ip_version_and_dnsrr_service_allows_none() {
        assert_eq!(decode(&encode(&service())), Ok(service()));
        let rr = ServiceRecord {
            mode: ServiceMode::DnsRr,
            vips: vec![],
            ports: vec![PublishedPort { mode: PublishMode::Host, ..port(80) }],
            ..service()
        };
        assert_eq!(decode(&encode(&rr)), Ok(rr));
        assert!(refused(|s| s.vips.clear()).contains("requires a virtual IP"));
        assert!(refused(|s| s.mode = ServiceMode::DnsRr).contains("no virtual IP"));
        let two = refused(|s| s.vips.push("10.0.0.8".parse().unwrap()));
        assert_eq!(
            two,
            "a service can have only one virtual IP per IP version, but both 10.0.0.9 and 10.0.0.8 were specified"
        );
        for bad in ["0.0.0.0", "127.0.0.1", "ff02::1"] {
            assert!(refused(|s| s.vips = vec![bad.parse().unwrap()]).starts_with(bad));
        }
    }

    #[test]
    fn excess_invalid_or_conflicting_ports_are_rejected() {
        let many = |count: u16| (1..=count).map(port).collect::<Vec<_>>();
        let most = u16::try_from(MAX_PORTS).unwrap();
        let full = ServiceRecord { ports: many(most), ..service() };
        assert_eq!(full.check(), Ok(()));
        assert_eq!(
            refused(|s| s.ports = many(most + 1)),
            "too many published ports: 65 (maximum 64)"
        );
        assert_eq!(
            refused(|s| s.ports = vec![port(0)]),
            "cannot publish 0:80/tcp: ports must be between 1 and 65535"
        );
        let sctp = PublishedPort { protocol: Protocol::Sctp, ..port(80) };
        assert!(refused(|s| s.ports = vec![sctp]).contains("only TCP and UDP"));
        let no_target = PublishedPort { target: 0, ..port(80) };
        assert!(refused(|s| s.ports = vec![no_target]).contains("80:0/tcp"));
        let bound = PublishedPort { bind: Some("192.0.2.1".parse().unwrap()), ..port(8080) };
        let message = refused(|s| s.ports.push(bound));
        assert_eq!(message, "8080:80/tcp and 192.0.2.1:8080:80/tcp publish the same host port");
        let group = PublishedPort { bind: Some("ff02::1".parse().unwrap()), ..port(80) };
        assert!(refused(|s| s.ports = vec![group]).contains("not a valid host address"));
        let message = refused(|s| (s.mode, s.vips) = (ServiceMode::DnsRr, vec![]));
        assert!(message.contains("only with mode=host"), "{message}");
    }

    #[test]
    fn service_labels_beyond_the_limits_are_rejected() {
        let labels = |count: usize| (0..count).map(|n| (format!("{n}"), String::new())).collect();
        let full = ServiceRecord { labels: labels(MAX_LABELS), ..service() };
        assert_eq!(full.check(), Ok(()));
        assert!(refused(|s| s.labels = labels(MAX_LABELS + 1)).contains("labels"));
        let long = "x".repeat(MAX_LABEL + 1);
        assert!(refused(|s| s.labels = [("k".into(), long.clone())].into()).contains("labels"));
        assert!(
            refused(|s| s.publish_on = Some(long.clone())).contains("256 bytes, but it has 257")
        );
        let error = RecordError::Service(ServiceError::Labels);
        assert!(error.to_string().contains("at most 64 labels"));
    }

    #[test]
    fn ports_conflict_if_a_packet_could_match_both() {
        let at = |bind: &str| PublishedPort { bind: bind.parse().ok(), ..port(80) };
        let clash = |one: PublishedPort, other: PublishedPort| {
            assert_eq!(one.clashes(&other), other.clashes(&one));
            one.clashes(&other)
        };
        assert!(clash(at("any"), at("192.0.2.1")) && clash(at("0.0.0.0"), at("192.0.2.1")));
        assert!(clash(at("::1"), at("::1")) && clash(at("any"), at("::")));
        assert!(!clash(at("192.0.2.1"), at("192.0.2.2")) && !clash(at("0.0.0.0"), at("::1")));
        let udp = PublishedPort { protocol: Protocol::Udp, ..port(80) };
        assert!(!clash(port(80), udp) && !clash(port(80), port(81)));
    }
}
