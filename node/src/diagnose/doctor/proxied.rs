//! Reports the ports of Docker whose IPv6 clients appear as a private IPv4 address, although the container has IPv6.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::{
    host::firewall::{Hook, probes::Tool},
    records::Protocol,
};

use super::warning;
use crate::{
    diagnose::list,
    endpoints::docker_rules::{Obstacle, Proxied, SMTP_PORTS},
};

/// Returns a finding for each container and reason. It is a fault if it can make a mail server an open relay.
pub(super) fn examine(all: &[Proxied]) -> Vec<Finding> {
    let mut groups = BTreeMap::<_, Vec<&Proxied>>::new();
    for it in all {
        groups.entry((&it.container, &it.obstacle)).or_default().push(it);
    }
    let finding = |((name, obstacle), ports): ((&String, &Obstacle), Vec<&Proxied>)| {
        let is_blocked = *obstacle == Obstacle::ProxyBlocked;
        let is_mail =
            |it: &&Proxied| it.port.protocol == Protocol::Tcp && SMTP_PORTS.contains(&it.target);
        let is_fault = !is_blocked && ports.iter().any(is_mail);
        let ports: BTreeSet<_> = ports.iter().map(|it| (it.port.port, it.port.protocol)).collect();
        let ports = list(ports.iter().map(|(port, protocol)| format!("{port}/{protocol}")));
        let risk = if is_fault { "can make a mail server an open relay" } else { "it may trust" };
        let cause = explain(obstacle);
        let what = if is_blocked {
            format!("IPv6 clients can't reach {ports} of container {name}, because {cause}")
        } else {
            format!(
                "container {name} sees the IPv6 clients of {ports} as a private IPv4 address, which {risk}. These \
                 clients go through Docker's proxy, because {cause}. To refuse IPv6 clients instead, start the entry in \
                 `ports:` with `0.0.0.0:`"
            )
        };
        Finding { is_fault, container: Some(name.clone()), ..warning(Cause::Port, what) }
    };
    groups.into_iter().map(finding).collect()
}

fn explain(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::Listener => {
            "the server doesn't listen on `::`. Configure it to listen there too".into()
        }
        Obstacle::Range => "they use a long range of UDP ports. Publish the range with the label \
             `netnode.publish` instead"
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
    use netnode_plan::host::firewall::DirectPort;

    use super::*;

    #[test]
    fn hidden_ipv6_clients_are_a_fault_only_for_a_mail_server() {
        let proxied = |container: &str, port, target| Proxied {
            container: container.into(),
            port: DirectPort { address: None, protocol: Protocol::Tcp, port },
            target,
            obstacle: Obstacle::Listener,
        };
        let all = [proxied("mail", 2525, 25), proxied("mail", 993, 993), proxied("web", 25, 80)];
        let findings = examine(&all);
        assert_eq!(findings.iter().map(|it| it.is_fault).collect::<Vec<_>>(), [true, false]);
        assert!(findings[0].what.contains("993/tcp and 2525/tcp"), "{}", findings[0].what);
    }
}
