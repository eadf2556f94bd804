//! Decides which of Docker's ports are closed to the outside IPv6 clients that Docker's proxy would relay.
//!
//! A service from before the upgrade may have such clients, so only its mail ports close.

use std::sync::Arc;

use netnode_api::values::{
    Protocol,
    published::{Bind, Published},
};

use super::{Index, LocalContainer, described::bound_ports};
use crate::engine::ListedPort;

/// The ports of mail servers, which usually relay mail for private addresses.
const SMTP_PORTS: [u16; 3] = [25, 465, 587];

impl Index {
    /// The TCP and UDP ports at which outside IPv6 clients reach an endpoint's container, once it has been inspected.
    pub fn ipv6_ports(&self, key: &str) -> Option<Vec<Published>> {
        let ports = self.container_of(key)?.ipv6_ports.iter().map(|it| &it.0);
        Some(ports.filter(|it| has_outside_clients(it)).cloned().collect())
    }

    /// The guarded ports among [`Self::ipv6_ports`].
    pub fn guarded_ports(&self, key: &str) -> Option<Vec<Published>> {
        let ports = self.ipv6_ports(key)?;
        if self.container_of(key)?.guards_all_ports {
            return Some(ports);
        }
        let mail_ports = |range: &Published| {
            SMTP_PORTS.map(|port| {
                range.single(range.front.port.checked_add(port.checked_sub(range.to)?)?)
            })
        };
        let tcp = ports.iter().filter(|it| it.front.protocol == Protocol::Tcp);
        Some(tcp.flat_map(mail_ports).flatten().collect())
    }

    /// The guarded ports among the `bindings` of a starting container. `guards_all` is `None` while Docker's API is
    /// silent. The saved containers that publish a port then stand in for the starting container.
    pub(crate) fn guarded_bindings(
        &self,
        bindings: &[ListedPort],
        guards_all: Option<bool>,
    ) -> Vec<Published> {
        let is_guarded = |port: &&ListedPort| {
            let has_port = |it: &&Arc<LocalContainer>| {
                it.ports
                    .iter()
                    .any(|it| it.published == port.public_port && it.protocol == port.protocol)
            };
            let saved =
                || self.containers.values().filter(has_port).map(|it| it.guards_all_ports).max();
            (port.protocol == "tcp" && SMTP_PORTS.contains(&port.private_port))
                || guards_all.or_else(saved).unwrap_or(true)
        };
        let ipv6 = bindings.iter().filter(|it| it.address.is_empty() || it.address.contains(':'));
        bound_ports(ipv6.filter(is_guarded))
            .into_iter()
            .map(|it| it.0)
            .filter(has_outside_clients)
            .collect()
    }
}

fn has_outside_clients(port: &Published) -> bool {
    port.front.protocol != Protocol::Sctp
        && !matches!(port.front.bind, Bind::Address(at) if at.is_loopback() || at.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::ports::single_port;

    #[test]
    fn only_the_mail_ports_of_a_service_from_before_the_upgrade_are_guarded_even_while_the_api_is_silent()
     {
        let bindings =
            [("", 8080, 80), ("", 2525, 25), ("", 9000, 90), ("0.0.0.0", 81, 81), ("::1", 82, 82)];
        let bindings = bindings.map(|(address, public_port, private_port)| ListedPort {
            address: address.into(),
            public_port,
            private_port,
            protocol: "tcp".into(),
        });
        let ports =
            [(8080, 80), (2525, 25)].map(|(host, to)| single_port("tcp", host, to).unwrap()).into();
        let mut index = Index::default();
        index.put("old", Some(LocalContainer { ports, ..LocalContainer::default() }.into()));
        let guarded = |guards_all| {
            Vec::from_iter(
                index.guarded_bindings(&bindings, guards_all).iter().map(|it| it.front.port),
            )
        };
        assert_eq!(guarded(Some(true)), [2525, 8080, 9000]);
        assert_eq!(guarded(Some(false)), [2525]);
        assert_eq!(guarded(None), [2525, 9000]);
    }
}
