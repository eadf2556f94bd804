//! Plans the host's rules for the ports that Docker publishes.

use alloc::{collections::BTreeMap, sync::Arc};
use core::net::{IpAddr, SocketAddrV6};

use super::{Local, Plan, Planner};
use crate::{
    host::firewall::{DirectPort, HairpinPeers, HostFirewall},
    records::EndpointId,
};

/// The connections to Docker's published ports that need netnode's rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DockerPortRules {
    /// The ports whose IPv6 clients bypass Docker's proxy, each with the endpoint and the address of its server.
    pub direct: BTreeMap<DirectPort, (EndpointId, SocketAddrV6)>,
    /// The containers that may reach each other's ports while Docker's proxy is off.
    pub hairpin: HairpinPeers,
}

impl Planner {
    /// Replaces the rules for Docker's published ports.
    pub fn handle_docker_port_rules(&mut self, rules: DockerPortRules) {
        self.stale |= self.docker_ports.as_ref() != Some(&rules);
        self.docker_ports = Some(rules);
    }

    /// Adds the rules for Docker's published ports. A port is removed in the same plan as its endpoint, so that it never
    /// leads to the next container with that address.
    pub(super) fn plan_docker_ports(&self, plan: &mut Plan) {
        let guarded = self.locals.values().flat_map(|local| &local.guarded_ports);
        let guarded = guarded.flat_map(|it| DirectPort::all_of(&it.front)).collect();
        let mut firewall = HostFirewall { guarded, ..HostFirewall::default() };
        let Some(DockerPortRules { direct, hairpin }) = &self.docker_ports else {
            // After a restart of netnode, don't send clients to Docker's proxy while the containers are being examined.
            firewall.lacks_direct = self.locals.values().any(Local::has_ipv6_exit);
            Arc::make_mut(&mut plan.desired).add_host_firewall(firewall);
            return;
        };
        let has_address = |(id, to): &(EndpointId, SocketAddrV6)| {
            let link = self.locals.get(id).and_then(|local| local.egress_link.as_ref());
            link.is_some_and(|it| {
                it.usable_addresses().any(|net| net.addr() == IpAddr::V6(*to.ip()))
            })
        };
        let direct = direct.iter().filter(|(_, server)| has_address(server));
        firewall.direct = direct.map(|(port, (_, to))| (*port, *to)).collect();
        firewall.hairpin.clone_from(hairpin);
        Arc::make_mut(&mut plan.desired).add_host_firewall(firewall);
    }
}
