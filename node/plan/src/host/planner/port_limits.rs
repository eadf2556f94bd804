//! Narrows the planned ports of services to their [reach](crate::host::reach), and leaves out the ports within ranges
//! that belong to host processes.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};

use netdb_gossip_core::identity::Name;

use super::{Plan, Planner};
use crate::{
    host::{
        firewall::{Bind, Front, HostFirewall},
        mesh,
        publish::Published,
        reach::{InheritedPort, PortRules, Reach},
    },
    records::{Family, PublishMode, PublishedPort},
};

/// A port of a service that the rules don't open on all of the addresses that it selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortLimit {
    /// The name of the service.
    pub service: Name,
    /// The port.
    pub port: PublishedPort,
    /// The addresses that the rules allow.
    pub reach: Reach,
    /// Whether the port is open on all addresses nevertheless, because it was before the upgrade.
    pub is_inherited: bool,
}

impl Planner {
    /// Replaces the rules for the addresses on which the ports of services open.
    pub fn handle_port_rules(&mut self, rules: PortRules) {
        self.stale |= self.port_rules != rules;
        self.port_rules = rules;
    }

    /// Applies the limits. Must run after all published ports are planned.
    pub(super) fn plan_port_limits(&self, plan: &mut Plan) {
        plan.mesh.limits = self.port_limits(plan);
        let Some(host) = Arc::make_mut(&mut plan.desired).firewalls.host_mut() else { return };
        for limit in plan.mesh.limits.iter().filter(|it| !it.is_inherited) {
            narrow(host, limit);
        }
        leave_out_yielded(host);
    }

    fn port_limits(&self, plan: &Plan) -> Vec<PortLimit> {
        let of_mesh = mesh::open(&self.services).filter(|(.., port)| plan.mesh.open.contains(port));
        let mut ports: Vec<_> = of_mesh.collect();
        for (id, given) in &plan.ports.given {
            let backend = self.locals.get(id).and_then(|local| local.backend.as_ref());
            let Some((id, listed)) = backend.and_then(|it| self.services.named(&it.service)) else {
                continue;
            };
            let of_host = listed.record.ports.iter().filter(|it| it.mode == PublishMode::Host);
            let of_host = of_host.filter(|it| given.contains(&Published::from(**it)));
            ports.extend(of_host.map(|port| (id, &listed.record, *port)));
        }
        let locals = self.locals.values().filter(|_| !ports.is_empty());
        let served: BTreeSet<_> =
            locals.filter_map(|it| Some((it.network, &it.backend.as_ref()?.service))).collect();
        let limits = ports.into_iter().filter_map(|(id, record, port)| {
            let (rules, service) = (&self.port_rules, &record.name);
            let reach =
                rules.reach((id, record), &port, served.contains(&(record.network, service)));
            (reach != Reach::default()).then(|| {
                let is_inherited = rules.inherited.contains(&InheritedPort::new(service, &port));
                PortLimit { service: service.clone(), port, reach, is_inherited }
            })
        });
        limits.collect()
    }
}

fn narrow(host: &mut HostFirewall, PortLimit { port, reach, .. }: &PortLimit) {
    let front = Front { bind: Bind::Any, ..Published::from(*port).front };
    let bind = reach.bind.address();
    if let Some(bind) = bind {
        // A port without an address shares its number with no other port, so all these backends are its own.
        let Some(mut backs) = host.published.remove(&front) else { return };
        if bind.is_ipv4() {
            backs.v6.clear();
        } else {
            backs.v4.clear();
        }
        if backs.iter().next().is_none() {
            return;
        }
        if !bind.is_unspecified() {
            let bound = Front { bind: Bind::Address(bind), ..front };
            return host.published.extend(reach.includes(bind).then_some((bound, backs)));
        }
        host.published.insert(front.clone(), backs);
    }
    if let Some(behind_nat) = &reach.private_except {
        let families = Family::BOTH.into_iter().filter(|of| port.bind.is_none_or(|it| of.has(&it)));
        host.private.fronts.extend(families.map(|of| (of, front.clone())));
        host.private.behind_nat.clone_from(behind_nat);
    }
}

/// Adds a port without backends, which takes precedence, for each port of a host process within an open range.
fn leave_out_yielded(host: &mut HostFirewall) {
    let mut holes = Vec::new();
    for own in host.yielded.iter().filter(|it| !it.is_range()) {
        let own = Published { front: own.clone(), to: own.port };
        let ranges = host.published.keys().filter(|it| it.is_range() && !host.is_entrance(it));
        let ranges =
            ranges.filter(|it| own.clashes(&Published { front: (*it).clone(), to: it.port }));
        holes.extend(ranges.map(|it| Front { port: own.front.port, count: 1, ..it.clone() }));
    }
    for hole in holes {
        host.published.entry(hole).or_default();
    }
}
