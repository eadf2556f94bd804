//! Applies Docker's lookup rules to containers that the Docker plugin has attached. These containers may also
//! be on Docker's own networks.

use std::net::{IpAddr, SocketAddr};

use netnode_dns::{Server, Upstreams};
use netnode_docker::{DnsSettings, Index, KEY, Resolution, Resolver};
use netnode_plan::{
    host::{
        dns::{Client, Part, Verdict, View, Zones},
        planner::Local,
    },
    records::{Family, NetworkId},
};

use crate::settings::DEFAULT_DNS;

/// Docker ignores the servers after the third.
const MAX_SERVERS: usize = 3;

/// The endpoints that the plugin has attached to one sandbox.
#[derive(Clone, Debug, Default)]
pub(super) struct Container(Vec<Endpoint>);

#[derive(Clone, Debug)]
struct Endpoint {
    key: String,
    network: NetworkId,
    addresses: Vec<IpAddr>,
}

impl Container {
    /// Returns the endpoint's key if the Docker plugin created the endpoint.
    pub(super) fn plugin_key(local: &Local) -> Option<&str> {
        local.key.as_deref().filter(|key| key.starts_with(KEY))
    }

    pub(super) fn add(&mut self, key: &str, local: &Local) {
        let addresses = local.addresses.iter().map(ipnet::IpNet::addr).collect();
        self.0.push(Endpoint { key: key.to_owned(), network: local.network, addresses });
    }

    /// Whether the container is on a macvlan or IPv6-only network, for which Docker adds no gateway.
    pub(super) fn may_lack_gateway(&self, is_on_wire: impl Fn(NetworkId) -> bool) -> bool {
        self.0.iter().any(|it| is_on_wire(it.network) || it.addresses.iter().all(IpAddr::is_ipv6))
    }

    /// Returns the container's entry in the Docker inventory, or `None` until Docker has described it.
    pub(super) fn find_description<'a>(
        &'a self,
        index: &'a Index,
    ) -> Option<DescribedContainer<'a>> {
        let resolver = index.resolver(self.0.iter().map(|endpoint| endpoint.key.as_str()))?;
        Some(DescribedContainer { container: self, resolver })
    }

    /// Whether to use `answer`, from Docker's embedded resolver, instead of netnode's own answer. This applies only
    /// while netnode lacks the container's details from Docker.
    ///
    /// Docker's answer is used if its addresses are on a different network than netnode's, because only Docker knows
    /// the order in which the container's networks are searched. It is also used if the name belongs to the container's
    /// own service.
    pub(super) fn prefers_engine(&self, view: &View<'_>, name: &str, answer: &[IpAddr]) -> bool {
        let parts = view.parts(name);
        let answering =
            view.seats.iter().filter(|seat| parts.iter().any(|(on, _)| on == seat.network));
        let mut subnets = answering.flat_map(|seat| seat.subnets);
        let is_own = |address: &IpAddr| self.0.iter().any(|on| on.addresses.contains(address));
        if answer.iter().any(|address| view.reserves(name, address)) {
            return answer.iter().any(is_own);
        }
        !subnets.any(|subnet| answer.iter().any(|address| subnet.contains(address)))
            || (answer.iter().any(is_own)
                && parts.iter().any(|(_, part)| matches!(part, Part::Service { .. })))
    }
}

/// A container whose details Docker Engine has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct DescribedContainer<'a> {
    container: &'a Container,
    pub(super) resolver: Resolver<'a>,
}

impl DescribedContainer<'_> {
    /// The position of a network in the lookup order.
    pub(super) fn rank(&self, network: NetworkId) -> usize {
        let endpoint = self.container.0.iter().find(|endpoint| endpoint.network == network);
        endpoint.map_or(usize::MAX, |endpoint| self.resolver.rank(&endpoint.key))
    }

    pub(super) fn resolve<'n>(
        &self,
        zones: &Zones,
        client: Client<'_>,
        name: &'n str,
    ) -> Resolution<'n> {
        let has_name = |key: &str, name: &str| {
            let endpoint = self.container.0.iter().find(|endpoint| endpoint.key == key);
            endpoint
                .and_then(|it| zones.get(it.network))
                .is_some_and(|zone| zone.has_endpoints(name, client))
        };
        let found = self.resolver.resolve(name, has_name);
        let mut own_zones = self.container.0.iter().filter_map(|it| zones.get(it.network));
        let may_be_foreign = matches!(found, Resolution::Addresses(_))
            && !client.predates_upgrade
            && self.resolver.sees_dockers_names()
            && own_zones.any(|zone| zone.has_own_service(name, client));
        if may_be_foreign { self.resolver.within_project().resolve(name, has_name) } else { found }
    }
}

/// Returns the upstream resolvers that Docker's embedded DNS server would use, for when Docker is not running. Each is
/// queried from the namespace that Docker would use, the container's or the host's. `host` lists the servers in the
/// host's `resolv.conf`.
pub(super) fn upstreams_without_engine(dns: &DnsSettings, host: &[SocketAddr]) -> Upstreams {
    if !dns.servers.is_empty() {
        return own_servers(&dns.servers, |_| true);
    }
    let server = |address: &SocketAddr| {
        let needs_host = address.ip().is_loopback() || address.is_ipv6();
        Server { address: *address, is_in_sandbox: !dns.uses_host_namespace && !needs_host }
    };
    Upstreams::Own(host.iter().take(MAX_SERVERS).map(server).collect())
}

/// Selects the upstream resolvers of a container with egress rules. `has_few_names` is set if the rules allow only
/// certain domains. DNS answers then decide where the container may connect, so the container must not be able to
/// divert the queries with its own routes.
pub(super) fn restricted_upstreams(
    dns: &DnsSettings,
    has_few_names: bool,
    is_on_network: impl Fn(IpAddr) -> bool,
) -> Upstreams {
    if dns.servers.is_empty() {
        return Upstreams::Host;
    }
    own_servers(&dns.servers, |at| !has_few_names || at.is_loopback() || is_on_network(at))
}

pub(super) fn own_servers(servers: &[IpAddr], is_in_sandbox: impl Fn(IpAddr) -> bool) -> Upstreams {
    let server = |at: &IpAddr| Server {
        address: SocketAddr::new(*at, DEFAULT_DNS.port()),
        is_in_sandbox: is_in_sandbox(*at),
    };
    Upstreams::Own(servers.iter().take(MAX_SERVERS).map(server).collect())
}

/// Appends the addresses of one IP version to `out`. `order` selects the address that comes first, which gives
/// round-robin DNS.
pub(super) fn write_rotated(
    all: &[IpAddr],
    family: Family,
    order: u64,
    out: &mut Vec<IpAddr>,
) -> Verdict {
    out.extend(all.iter().filter(|address| Family::of(**address) == family));
    let Some(first) = order.checked_rem(out.len() as u64) else { return Verdict::NoData };
    out.rotate_left(usize::try_from(first).unwrap_or_default());
    Verdict::Found
}

#[cfg(test)]
mod tests {
    use netdb::Name;
    use netnode_plan::{
        host::dns::{Seat, Zone},
        records::{ServiceId, ServiceMode, ServiceRecord},
    };

    use super::*;

    #[test]
    fn dockers_answer_with_a_copy_is_ignored_while_the_first_host_is_off() {
        let (network, mut zone) = (NetworkId([1; 16]), Zone::default());
        let mut record =
            ServiceRecord::new(Name::new("shop_db").unwrap(), network, ServiceMode::DnsRr);
        record.labels.insert(netnode_api::values::CONTAINER_NAMES_LABEL.into(), "db".into());
        zone.put_service(ServiceId([1; 16]), Some(&record));
        let subnets = ["10.1.0.0/24".parse().unwrap()];
        let seats = [Seat { network: "shop", subnets: &subnets, zone: &zone, synced: true }];
        let view = View { seats: &seats, client: Client::default(), domain: "netnode.internal" };
        for name in ["db", "db.shop"] {
            let prefers =
                |at: [u8; 4]| Container::default().prefers_engine(&view, name, &[at.into()]);
            assert!(!prefers([10, 1, 0, 2]) && prefers([172, 18, 0, 2]), "{name}");
        }
    }

    #[test]
    fn before_a_container_is_inspected_dockers_dns_answer_wins_if_it_is_on_another_network() {
        let (network, mut zone) = (NetworkId([1; 16]), Zone::default());
        let record = ServiceRecord::new(Name::new("redis").unwrap(), network, ServiceMode::Vip);
        zone.put_service(ServiceId([1; 16]), Some(&record));
        let subnets = ["10.1.0.0/24", "10.2.0.0/24"].map(|subnet| [subnet.parse().unwrap()]);
        let seat = |network, subnets| Seat { network, subnets, zone: &zone, synced: true };
        let seats = [seat("shared", &subnets[0]), seat("stack", &subnets[1])];
        let addresses = vec!["10.1.0.9".parse().unwrap()];
        let container = Container(vec![Endpoint { key: String::new(), network, addresses }]);
        let prefers = |address: &str| {
            let view =
                View { seats: &seats, client: Client::default(), domain: "netnode.internal" };
            container.prefers_engine(&view, "redis", &[address.parse().unwrap()])
        };
        assert!(
            !prefers("10.1.0.2"),
            "a backend of the service must not replace its virtual address"
        );
        assert!(prefers("10.1.0.9") && prefers("10.2.0.2") && prefers("172.18.0.2"));
    }
}
