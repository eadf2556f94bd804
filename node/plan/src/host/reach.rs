//! Decides on which of a host's addresses the port of a service is open.
//!
//! A port that names one address is open there. Any other port has two limits: Docker's default bind address, and the
//! host's private addresses unless the host runs the service or was named for it. A host that joins the cluster must
//! never expose another host's service to the internet.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Serialize};

use crate::{
    access::PRIVATE,
    records::{Protocol, PublishMode, PublishedPort, ServiceId, ServiceRecord},
    wireguard,
};

/// The entry of [`PortRules::public_services`] that stands for all services.
pub const ALL_SERVICES: &str = "*";
/// The label in `publish_on` that every host has, with its name as the value.
const HOST_LABEL: &str = "host";
/// The loopback and link-local addresses.
const LOCAL: [IpNet; 4] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
];

/// One host's inputs to the decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRules {
    /// The host's name in the cluster.
    pub host_name: String,
    /// The services whose ports the host's settings open on public addresses.
    pub public_services: BTreeSet<String>,
    /// The private addresses to which a NAT forwards the internet's traffic.
    pub behind_nat: Vec<IpNet>,
    /// Docker's default bind address.
    pub default_bind: DefaultBind,
    /// The services that have a running or stopped Docker container on the host.
    pub with_containers: BTreeSet<ServiceId>,
    /// The ports that were open on all addresses when the host was upgraded, and stay so.
    pub inherited: BTreeSet<InheritedPort>,
}

/// The address on which Docker publishes a port that names none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DefaultBind {
    /// All addresses.
    #[default]
    Any,
    /// Docker has never reported the address, so ports open only on 127.0.0.1.
    Unknown,
    /// One address, or all IPv6 addresses for `::`.
    Address(IpAddr),
}

/// Identifies a port by the name of its service, because Docker's services get a new ID when they are recreated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InheritedPort {
    /// The name of the service.
    pub service: Name,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The first port on the host.
    pub port: u16,
    /// The number of ports.
    pub count: u16,
}

/// The addresses on which a port is open, among those that the port itself selects. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The limit from Docker's default bind address.
    pub bind: DefaultBind,
    /// If the port is closed on public addresses, the private addresses that count as public.
    pub private_except: Option<Vec<IpNet>>,
}

impl PortRules {
    /// Whether a service's `publish_on` allows this host to open its mesh ports. It lists labels, of which the host must
    /// have one.
    pub fn selects(&self, record: &ServiceRecord, labels: &BTreeMap<String, String>) -> bool {
        let has = |wanted: &str| match wanted.split_once('=') {
            Some((name, value)) => {
                let is_name = name.trim() == HOST_LABEL && value.trim() == self.host_name;
                is_name
                    || has_label(labels, wanted)
                    || labels.get(name.trim()).is_some_and(|it| it == value.trim())
            }
            None => labels.contains_key(wanted),
        };
        record.publish_on.as_deref().is_none_or(|all| all.split(',').map(str::trim).any(has))
    }

    /// The reach of a port on a host that the service [selects](Self::selects), regardless of [`Self::inherited`].
    pub fn reach(
        &self,
        (id, record): (ServiceId, &ServiceRecord),
        port: &PublishedPort,
        has_backend: bool,
    ) -> Reach {
        let is_public = has_backend
            || port.mode == PublishMode::Host
            || port.bind.is_some_and(|it| !it.is_unspecified())
            || record.publish_on.is_some()
            || self.with_containers.contains(&id)
            || [ALL_SERVICES, record.name.as_str()]
                .iter()
                .any(|it| self.public_services.contains(*it));
        Reach {
            bind: if port.bind.is_some() { DefaultBind::Any } else { self.default_bind },
            private_except: (!is_public).then(|| self.behind_nat.clone()),
        }
    }
}

impl InheritedPort {
    /// The record for a port of a service.
    pub fn new(service: &Name, port: &PublishedPort) -> Self {
        let PublishedPort { protocol, published, count, .. } = *port;
        Self { service: service.clone(), protocol, port: published, count }
    }
}

impl DefaultBind {
    /// The address to which ports are limited.
    pub fn address(self) -> Option<IpAddr> {
        match self {
            Self::Any => None,
            Self::Unknown => Some(Ipv4Addr::LOCALHOST.into()),
            Self::Address(address) => Some(address),
        }
    }
}

impl Reach {
    /// Whether the port is open on this address.
    pub fn includes(&self, address: IpAddr) -> bool {
        self.bind.address().is_none_or(|bind| covers(bind, address))
            && !self.excludes_as_public(address)
    }

    /// Whether the port is closed on this address because the address is public.
    pub fn excludes_as_public(&self, address: IpAddr) -> bool {
        self.private_except.as_ref().is_some_and(|behind_nat| !is_private(address, behind_nat))
    }
}

/// Whether a port that is bound to `bind`, which may be a wildcard, is open on `address`.
pub fn covers(bind: IpAddr, address: IpAddr) -> bool {
    bind == address || (bind.is_unspecified() && bind.is_ipv4() == address.is_ipv4())
}

/// Whether a host has the label `NAME` or `NAME=VALUE`.
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((name, value)) => labels.get(name).is_some_and(|has| has == value),
        None => labels.contains_key(wanted),
    }
}

/// Whether the internet can't reach an address.
pub fn is_private(address: IpAddr, behind_nat: &[IpNet]) -> bool {
    private_blocks().any(|it| it.contains(&address))
        && !behind_nat.iter().any(|it| it.contains(&address))
}

/// The addresses that the internet doesn't route.
pub fn private_blocks() -> impl Iterator<Item = IpNet> {
    PRIVATE.into_iter().chain(LOCAL).chain([wireguard::RANGE.into()])
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::records::{NetworkId, ServiceMode};

    const ID: ServiceId = ServiceId([1; 16]);
    const ADDRESSES: [&str; 6] =
        ["127.0.0.1", "10.0.0.5", "100.64.0.5", "fd00::5", "203.0.113.5", "2001:db8::5"];
    const PRIVATE_ONES: &str = "127.0.0.1 10.0.0.5 100.64.0.5 fd00::5";

    fn service(publish_on: Option<&str>) -> ServiceRecord {
        let record =
            ServiceRecord::new(Name::new("web").unwrap(), NetworkId([1; 16]), ServiceMode::Vip);
        ServiceRecord { publish_on: publish_on.map(Into::into), ..record }
    }

    fn open_on(rules: &PortRules, record: &ServiceRecord, bind: &str) -> String {
        let (protocol, mode, bind) = (Protocol::Tcp, PublishMode::Ingress, bind.parse().ok());
        let port = PublishedPort { protocol, published: 8080, target: 80, mode, bind, count: 1 };
        let reach = rules.reach((ID, record), &port, false);
        let is_open = |at: IpAddr| reach.includes(at) && bind.is_none_or(|bind| covers(bind, at));
        Vec::from_iter(ADDRESSES.into_iter().filter(|it| is_open(it.parse().unwrap()))).join(" ")
    }

    #[test]
    fn a_port_opens_on_public_addresses_only_if_the_host_runs_the_service_or_is_named() {
        let (none, web, all) = (PortRules::default(), service(None), ADDRESSES.join(" "));
        assert_eq!(open_on(&none, &web, ""), PRIVATE_ONES);
        assert_eq!(open_on(&none, &web, "::"), "fd00::5");
        assert_eq!(open_on(&none, &web, "203.0.113.5"), "203.0.113.5");
        assert_eq!(open_on(&none, &service(Some("edge")), ""), all);
        assert_eq!(
            open_on(&PortRules { with_containers: [ID].into(), ..none.clone() }, &web, ""),
            all
        );
        for (name, open) in [("web", &*all), ("*", &*all), ("db", PRIVATE_ONES)] {
            let rules = PortRules { public_services: [name.into()].into(), ..none.clone() };
            assert_eq!(open_on(&rules, &web, ""), open);
        }
        let cloud = PortRules { behind_nat: vec!["10.0.0.0/24".parse().unwrap()], ..none };
        assert_eq!(open_on(&cloud, &web, ""), "127.0.0.1 100.64.0.5 fd00::5");
    }

    #[test]
    fn the_default_bind_address_limits_a_port_without_an_address_and_never_opens_one() {
        let rules = |default_bind| PortRules { default_bind, ..PortRules::default() };
        let bound = |address: &str| rules(DefaultBind::Address(address.parse().unwrap()));
        let (web, named) = (service(None), service(Some("edge")));
        assert_eq!(open_on(&bound("127.0.0.1"), &named, ""), "127.0.0.1");
        assert_eq!(open_on(&rules(DefaultBind::Unknown), &named, ""), "127.0.0.1");
        assert_eq!(open_on(&bound("::"), &named, ""), "fd00::5 2001:db8::5");
        assert_eq!(open_on(&bound("203.0.113.5"), &web, ""), "");
        assert_eq!(open_on(&bound("127.0.0.1"), &web, "0.0.0.0"), "127.0.0.1 10.0.0.5 100.64.0.5");
    }

    #[test]
    fn publish_on_selects_the_hosts_with_one_of_its_labels_or_names() {
        let rules = PortRules { host_name: "vps".into(), ..PortRules::default() };
        let labels = [("edge".into(), String::new()), ("zone".into(), "a".into())].into();
        for (wanted, opens) in [
            (None, true),
            (Some("edge"), true),
            (Some("zone"), true),
            (Some("zone = a"), true),
            (Some("host=nas, host=vps"), true),
            (Some("zone=b"), false),
            (Some("vps"), false),
            (Some(","), false),
        ] {
            assert_eq!(rules.selects(&service(wanted), &labels), opens, "{wanted:?}");
        }
    }
}
