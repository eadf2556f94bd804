//! Reports the ports of Docker whose IPv6 clients are refused or appear as a private IPv4 address, although the container
//! is on a network with IPv6.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::host::firewall::{Hook, probes::Tool};

use super::warning;
use crate::{
    diagnose::list,
    endpoints::docker_rules::{Obstacle, Proxied},
};

/// Returns a finding for each container and reason. It is only a note if the container itself keeps the clients out.
pub(super) fn examine(all: &[Proxied]) -> Vec<Finding> {
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    for Proxied { container, port, is_refused, obstacle } in all {
        let is_closed = *is_refused || *obstacle == Obstacle::ProxyBlocked;
        groups
            .entry((container, obstacle, is_closed))
            .or_default()
            .insert((port.port, port.protocol));
    }
    let findings = groups.into_iter().map(|((name, obstacle, is_closed), ports)| {
        let ports = list(ports.iter().map(|(port, protocol)| format!("{port}/{protocol}")));
        let cause = explain(obstacle);
        let what = if is_closed {
            format!(
                "IPv6 clients can't reach {ports} of container {name}, because {cause}. If you don't need these \
                 clients, start the entry in `ports:` with `0.0.0.0:`"
            )
        } else {
            format!(
                "container {name} sees the IPv6 clients of {ports} as a private IPv4 address, which it may trust. These \
                 clients go through Docker's proxy, because {cause}. To refuse IPv6 clients instead, start the entry in \
                 `ports:` with `0.0.0.0:`"
            )
        };
        let is_chosen = matches!(
            obstacle,
            Obstacle::Disabled | Obstacle::Route(_) | Obstacle::ContainerFirewall(_) | Obstacle::ProxyBlocked
        );
        Finding { is_fault: !(is_closed && is_chosen), container: Some(name.clone()), ..warning(Cause::Port, what) }
    });
    findings.collect()
}

fn explain(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::Listener => {
            "the server doesn't listen on `::`. Configure it to listen there too".into()
        }
        Obstacle::Range => "they use a long range of UDP ports. Publish the range with the label \
             `netnode.publish` instead"
            .into(),
        Obstacle::Disabled => "the container has disabled IPv6".into(),
        Obstacle::Link => "the container has no gateway interface with IPv6, which only an overlay network provides. \
             Publish the port with the label `netnode.publish` instead"
            .into(),
        Obstacle::Kernel => {
            "this host's kernel lacks CONFIG_NFT_DUP_IPV6 or CONFIG_NF_CONNTRACK_ZONES. \
             Publish the port with the label `netnode.publish` instead"
                .into()
        }
        Obstacle::HostFirewall(dropper, bridge) => {
            let (traffic, route) = match dropper.hook {
                Hook::Output => ("from this host to", ""),
                _ => ("that this host forwards to or from", "route "),
            };
            let advice = if dropper.tool == Tool::Ufw {
                format!("Run `ufw {route}allow out on {bridge}`")
            } else {
                "Allow those packets".into()
            };
            format!("{} drops IPv6 packets {traffic} {bridge}. {advice}", dropper.name())
        }
        Obstacle::Untested(error) => {
            format!("netnode failed to test the host's firewall ({error}), and keeps trying")
        }
        // Don't advise a route or a firewall rule, because either would let traffic bypass a VPN.
        Obstacle::Route(link) => format!(
            "the container doesn't route its IPv6 replies through {link}, for example because of a VPN"
        ),
        Obstacle::ContainerFirewall(link) => format!(
            "the container's own firewall, such as a VPN's kill switch, drops IPv6 packets on {link}"
        ),
        Obstacle::ProxyBlocked => {
            "the container's own IPv4 firewall drops the connections of Docker's proxy. To admit \
             these clients, allow the host's address on docker_gwbridge there"
                .into()
        }
    }
}

#[cfg(test)]
mod tests {
    use netnode_plan::{host::firewall::DirectPort, records::Protocol};

    use super::*;

    #[test]
    fn relayed_ipv6_clients_are_a_fault_and_refused_clients_only_if_the_host_is_the_cause() {
        let proxied = |container: &str, port, is_refused, obstacle| Proxied {
            container: container.into(),
            port: DirectPort { address: None, protocol: Protocol::Tcp, port },
            is_refused,
            obstacle,
        };
        let findings = examine(&[
            proxied("new", 80, true, Obstacle::Kernel),
            proxied("old", 2525, false, Obstacle::Listener),
            proxied("old", 993, false, Obstacle::Listener),
            proxied("vpn", 25, true, Obstacle::Disabled),
        ]);
        assert_eq!(findings.iter().map(|it| it.is_fault).collect::<Vec<_>>(), [true, true, false]);
        assert!(findings[1].what.contains("993/tcp and 2525/tcp"), "{}", findings[1].what);
    }
}
