//! Assigns service ports in `host` mode to the endpoints of this host.
//!
//! Each host port forwards to one endpoint. Ports that an endpoint publishes directly take precedence. Next,
//! an endpoint keeps its previous port while it accepts new connections. Otherwise the first endpoint by name
//! gets the port. For the remaining endpoints, the reason is recorded.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;

use crate::{
    host::publish::{Published, lead_to},
    records::{Backend, Driver, EndpointId, NetworkId, PublishMode, PublishedPort},
    tables::services::Services,
};

/// A local endpoint that may be assigned host ports.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The endpoint's name, which breaks ties.
    pub name: &'a Name,
    /// The endpoint's network.
    pub network: NetworkId,
    /// The endpoint's service membership, if it is a backend.
    pub backend: Option<&'a Backend>,
    /// Ports that the endpoint publishes directly.
    pub published: &'a [Published],
    /// The addresses that host ports can forward to.
    pub reached: Result<&'a [IpNet], NoRoute>,
}

/// The reason why host ports can't forward to an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRoute {
    /// The driver's endpoints are not reached through the host.
    #[error("the {0} driver does not support published ports")]
    Driver(Driver),
    /// The endpoint's network is internal.
    #[error("the endpoint's network is internal")]
    Internal,
    /// The container's outbound traffic uses another of its endpoints, so replies would not return through this
    /// endpoint.
    #[error("the container's default route uses a different endpoint")]
    Elsewhere,
}

/// The reason why a service's `host` mode port could not be assigned to an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// Another local endpoint already publishes the port.
    #[error(
        "cannot publish {port} of service {service}: endpoint {to} on this host already publishes {by}"
    )]
    Taken {
        /// The requested port.
        port: PublishedPort,
        /// The service that publishes the port.
        service: Name,
        /// The endpoint that already publishes the port.
        to: Name,
        /// The other endpoint's port, which conflicts.
        by: Published,
    },
    /// Host ports can't forward to the endpoint.
    #[error("cannot forward {port} of service {service} to this endpoint: {why}")]
    NoRoute {
        /// The requested port.
        port: PublishedPort,
        /// The service that publishes the port.
        service: Name,
        /// The reason why the endpoint is unreachable.
        why: NoRoute,
    },
    /// The endpoint has no address of the port's family.
    #[error(
        "cannot forward {port} of service {service}: the endpoint has no address of the same IP version"
    )]
    Family {
        /// The requested port.
        port: PublishedPort,
        /// The service that publishes the port.
        service: Name,
    },
}

/// The assignment of host ports to endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostPorts {
    /// The service ports assigned to each endpoint, excluding ports that it publishes directly.
    pub given: BTreeMap<EndpointId, Vec<Published>>,
    /// The first failed assignment of each endpoint.
    pub denied: BTreeMap<EndpointId, Denied>,
}

impl HostPorts {
    /// Assigns the ports. `before` is the previous assignment.
    pub fn settle(
        services: &Services,
        all: &BTreeMap<EndpointId, Candidate<'_>>,
        before: &Self,
    ) -> Self {
        let mut ports = Self::default();
        let by_name: BTreeSet<(&Name, EndpointId)> =
            all.iter().map(|(id, candidate)| (candidate.name, *id)).collect();
        for had in [true, false] {
            for (_, id) in &by_name {
                if let Some(candidate) = all.get(id) {
                    ports.assign(services, all, before, (*id, candidate), had);
                }
            }
        }
        ports
    }

    /// Assigns a service's `host` mode ports to one endpoint. If `had` is true, considers only the ports that the
    /// endpoint had in `before`. Otherwise, considers only its other ports.
    fn assign(
        &mut self,
        services: &Services,
        all: &BTreeMap<EndpointId, Candidate<'_>>,
        before: &Self,
        (id, candidate): (EndpointId, &Candidate<'_>),
        had: bool,
    ) {
        let Some(backend) = candidate.backend.filter(|backend| backend.takes_new()) else { return };
        let service = &backend.service;
        let named = services.named(service).map(|(_, listed)| &listed.record);
        let Some(record) = named.filter(|record| record.network == candidate.network) else {
            return;
        };
        for port in record.ports.iter().filter(|port| port.mode == PublishMode::Host) {
            let published = Published::from(*port);
            let is_own = |ports: &BTreeMap<EndpointId, Vec<Published>>| {
                ports.get(&id).is_some_and(|own| own.contains(&published))
            };
            if is_own(&before.given) != had || is_own(&self.given) {
                continue;
            }
            let (port, service) = (*port, service.clone());
            let denied = match candidate.reached {
                Err(why) => Some(Denied::NoRoute { port, service, why }),
                Ok(at) if lead_to(&published, at).is_none() => {
                    Some(Denied::Family { port, service })
                }
                Ok(_) => self.find_conflict(all, &published).map(|(to, by)| {
                    let (to, by) = (to.clone(), by.clone());
                    Denied::Taken { port, service, to, by }
                }),
            };
            match denied {
                None => self.given.entry(id).or_default().push(published),
                Some(denied) => drop(self.denied.entry(id).or_insert(denied)),
            }
        }
    }

    /// The endpoint that has a conflicting port.
    fn find_conflict<'a>(
        &'a self,
        all: &'a BTreeMap<EndpointId, Candidate<'_>>,
        port: &Published,
    ) -> Option<(&'a Name, &'a Published)> {
        all.iter().find_map(|(id, candidate)| {
            let given = self.given.get(id).into_iter().flatten();
            let clash = candidate.published.iter().chain(given).find(|there| there.clashes(port));
            Some((candidate.name, clash?))
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::{string::ToString, vec};

    use super::*;
    use crate::records::{BackendState, Protocol, ServiceId, ServiceMode, ServiceRecord};

    const NET: NetworkId = NetworkId([1; 16]);

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn port(published: u16, mode: PublishMode, bind: Option<&str>) -> PublishedPort {
        let bind = bind.map(|address| address.parse().unwrap());
        let (protocol, target) = (Protocol::Tcp, published - 8000);
        PublishedPort { protocol, published, target, mode, bind, count: 1 }
    }

    fn services(ports: &[PublishedPort]) -> Services {
        let record = ServiceRecord {
            ports: ports.to_vec(),
            created_us: 1,
            ..ServiceRecord::new(name("web"), NET, ServiceMode::DnsRr)
        };
        Services::new([(ServiceId([1; 16]), record)])
    }

    struct TestEndpoint(Name, Backend, Vec<Published>, Vec<IpNet>, Option<NoRoute>);

    fn one(text: &str) -> TestEndpoint {
        let backend = Backend::new(name("web"), name(text));
        TestEndpoint(name(text), backend, vec![], vec!["172.18.0.2/16".parse().unwrap()], None)
    }

    fn settle(services: &Services, all: &[TestEndpoint], before: &HostPorts) -> HostPorts {
        let candidates =
            (0..).zip(all).map(|(n, TestEndpoint(name, backend, published, at, no_route))| {
                let reached = no_route.map_or(Ok(&at[..]), Err);
                let backend = Some(backend);
                (EndpointId([n; 16]), Candidate { name, network: NET, backend, published, reached })
            });
        HostPorts::settle(services, &candidates.collect(), before)
    }

    fn shown(ports: &HostPorts) -> Vec<(u8, Vec<alloc::string::String>)> {
        let given = ports.given.iter();
        given.map(|(id, own)| (id.0[0], own.iter().map(ToString::to_string).collect())).collect()
    }

    fn ports() -> [PublishedPort; 2] {
        [port(8080, PublishMode::Host, None), port(8443, PublishMode::Ingress, None)]
    }

    #[test]
    fn host_port_stays_with_one_local_backend_until_the_backend_drains() {
        let services = services(&ports());
        let mut all = [one("web-2"), one("web-3")];
        let first = settle(&services, &all, &HostPorts::default());
        assert_eq!(shown(&first), [(0, vec!["8080:80/tcp".into()])]);
        let message = first.denied[&EndpointId([1; 16])].to_string();
        assert!(message.contains("of service web: endpoint web-2 on this host"), "{message}");
        // A new endpoint doesn't take over an assigned port.
        all[1] = one("web-1");
        let later = settle(&services, &all, &first);
        assert_eq!(shown(&later), shown(&first));
        all[0].1.state = BackendState::Draining;
        let drained = settle(&services, &all, &later);
        assert_eq!(shown(&drained), [(1, vec!["8080:80/tcp".into()])]);
        assert!(drained.denied.is_empty());
    }

    #[test]
    fn a_host_port_published_directly_by_an_endpoint_takes_precedence_over_a_service_port() {
        let services = services(&ports());
        let mut all = [one("web-1"), one("web-2")];
        all[1].2.push("192.0.2.1:8080:90".parse().unwrap());
        let ports = settle(&services, &all, &HostPorts::default());
        assert!(ports.given.is_empty());
        let message = ports.denied[&EndpointId([0; 16])].to_string();
        assert!(
            message
                .ends_with("endpoint web-2 on this host already publishes 192.0.2.1:8080:90/tcp"),
            "{message}"
        );
    }

    #[test]
    fn a_host_port_that_cannot_reach_its_endpoint_is_denied_with_a_reason() {
        let v6 = port(8080, PublishMode::Host, Some("::"));
        let mut all = [one("web-1")];
        let denied = |ports: &[PublishedPort], all: &[TestEndpoint]| {
            let ports = settle(&services(ports), all, &HostPorts::default());
            assert!(ports.given.is_empty());
            ports.denied[&EndpointId([0; 16])].to_string()
        };
        assert!(denied(&[v6], &all).ends_with("no address of the same IP version"));
        all[0].4 = Some(NoRoute::Internal);
        assert!(denied(&ports(), &all).ends_with("the endpoint's network is internal"));
    }
}
