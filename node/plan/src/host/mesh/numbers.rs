//! The port numbers by which nodes hand each other connections.
//!
//! A published port doesn't name a service: two services can publish one number at different addresses. So a node
//! chooses, for each service and port of its backends here, a port of its address on the ingress network that leads to
//! exactly these, and announces it. Once chosen a number stays, since other nodes may use it for a while after a change.
//!
//! A range keeps its published numbers on the way, since a rule can't shift them. No other service has any of these, at
//! whatever address. A node announces the first one, which tells the others that it takes the range.
//!
//! Earlier releases don't announce anything and send connections to the published port. Nodes of this release take them
//! there as well, for the oldest service with that number. A node of an earlier release leads a number to the last service
//! by id, and gets no connections to others from here.

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use serde::{Deserialize, Serialize};

use super::{Own, open, serving};
use crate::{
    collect::CollectSmall,
    records::{
        IngressPort, PortRange, Protocol, PublishMode, PublishedPort, ServiceId, ServiceRecord,
    },
    tables::services::Services,
};

/// The first of the numbers to choose from (RFC 6335, section 6: dynamic ports). Hardly anybody publishes them.
const FIRST: u16 = 49152;
/// How many there are.
const COUNT: u16 = u16::MAX - FIRST + 1;
/// The lowest number that is chosen when ranges have all of those.
const LOWEST: u16 = 1024;

/// Backends of one service at one of their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Target {
    /// The service.
    pub service: ServiceId,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port of the backends.
    pub port: u16,
    /// The first published port, if `port` begins a range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<u16>,
}

impl Target {
    pub(super) fn new(service: ServiceId, port: &PublishedPort) -> Self {
        let range = port.is_range().then_some(port.published);
        Self { service, protocol: port.protocol, port: port.target, range }
    }

    /// The place among the numbers where the search for a free one begins (FNV-1a).
    fn begin(&self) -> u16 {
        let [high, low] = self.port.to_be_bytes();
        let bytes = self.service.0.into_iter().chain([self.protocol.number(), high, low]);
        let mix = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let hash = bytes.fold(0x811c_9dc5, mix);
        u16::try_from(hash % u32::from(COUNT)).unwrap_or_default()
    }
}

/// The ports of a node's address on the ingress network, by where they lead.
pub type IngressPorts = BTreeMap<Target, u16>;

/// Chooses a port for all backends of this node. Those from `before` stay as long as their service publishes them: the next
/// backend may come soon. One that is free now is nobody else's at once.
pub fn choose(services: &Services, own: &[Own<'_>], before: &IngressPorts) -> IngressPorts {
    let (mut wanted, mut taken) = (BTreeSet::new(), BTreeSet::new());
    let (mut serves, mut ranges) = (BTreeMap::new(), Vec::new());
    for (id, record, port) in open(services) {
        if port.is_range() {
            ranges.push((port.protocol, port.numbers()));
        } else {
            taken.insert((port.protocol, port.published));
        }
        let target = Target::new(id, &port);
        if *serves.entry(id).or_insert_with(|| serving(record, own).next().is_some())
            || before.contains_key(&target)
        {
            wanted.insert((record.created_us, target));
        }
    }
    let range_of = |protocol: Protocol, port: u16| {
        let found = ranges.iter().find(|(of, range)| *of == protocol && range.contains(port));
        found.map(|(_, range)| *range)
    };
    let mut chosen = IngressPorts::new();
    for (_, target) in &wanted {
        if let Some(first) = target.range {
            chosen.insert(*target, first);
        } else if let Some(port) = before.get(target)
            && range_of(target.protocol, *port).is_none()
            && taken.insert((target.protocol, *port))
        {
            chosen.insert(*target, *port);
        }
    }
    taken.extend(before.iter().map(|(target, port)| (target.protocol, *port)));
    for (_, target) in wanted {
        if chosen.contains_key(&target) {
            continue;
        }
        let begin = target.begin();
        let (mut port, mut wraps) = (FIRST + begin, [FIRST, LOWEST].into_iter());
        // Upwards, then from the first dynamic port, then from the lowest. A range is passed in one step.
        loop {
            let range = range_of(target.protocol, port);
            if range.is_none() && taken.insert((target.protocol, port)) {
                chosen.insert(target, port);
                break;
            }
            let next = range.map_or(port, PortRange::last).checked_add(1);
            let Some(next) = next.or_else(|| wraps.next()) else { break };
            port = next;
        }
    }
    chosen
}

/// The ports of one service among them.
pub(super) fn of_service(ports: &IngressPorts, service: ServiceId) -> Vec<IngressPort> {
    let first = Target { service, protocol: Protocol::Tcp, port: 0, range: None };
    let of = ports.range(first..).take_while(|(target, _)| target.service == service);
    let row = |(target, port): (&Target, &u16)| IngressPort {
        protocol: target.protocol,
        target: target.port,
        port: *port,
    };
    of.map(row).collect()
}

/// The first port of a service that another one publishes as well, at other addresses, and which. `before` are those that
/// it has already.
pub fn shares_number(
    services: &Services,
    id: ServiceId,
    before: &[PublishedPort],
    record: &ServiceRecord,
) -> Option<(PublishedPort, ServiceId)> {
    let new = record.ports.iter().filter(|port| port.mode == PublishMode::Ingress);
    let new: Vec<_> = new.filter(|port| !before.contains(port)).collect();
    let number = |port: &PublishedPort| (port.protocol, port.published);
    let others = open(services).filter(|(other, ..)| !new.is_empty() && *other != id);
    let mut shared = others.filter_map(|(other, _, there)| {
        let port = new.iter().find(|port| number(port) == number(&there))?;
        Some((**port, other))
    });
    shared.next()
}

/// Where each published port leads on the ingress network, by its number alone.
#[derive(Clone, Debug, Default)]
pub struct ByNumber {
    /// On nodes of this release.
    here: BTreeMap<(Protocol, u16), (u64, Target)>,
    /// On nodes of earlier releases.
    earlier: BTreeMap<(Protocol, u16), Target>,
}

impl ByNumber {
    /// Follows from all services.
    pub fn new(services: &Services) -> Self {
        let mut numbers = Self::default();
        for (id, record, port) in open(services) {
            let (number, target) = ((port.protocol, port.published), Target::new(id, &port));
            let oldest = numbers.here.entry(number).or_insert((record.created_us, target));
            *oldest = (*oldest).min((record.created_us, target));
            numbers.earlier.insert(number, target);
        }
        numbers
    }

    /// Where a port leads on nodes of this release.
    pub fn target(&self, port: &PublishedPort) -> Option<Target> {
        self.here.get(&(port.protocol, port.published)).map(|(_, target)| *target)
    }

    /// Whether a service's port leads to its own backends on a node that has announced none for it. One that announces
    /// others has just been upgraded: its kernel may still lead as before.
    pub(super) fn leads_there(
        &self,
        service: ServiceId,
        port: &PublishedPort,
        announces: bool,
    ) -> bool {
        let target = self.earlier.get(&(port.protocol, port.published));
        let is_own = target == Some(&Target::new(service, port));
        is_own && (!announces || self.leads(service, port))
    }

    /// Whether a service's port leads to its own backends.
    pub(super) fn leads(&self, service: ServiceId, port: &PublishedPort) -> bool {
        self.target(port) == Some(Target::new(service, port))
    }

    /// The services with a port that leads to another service.
    pub(super) fn misled(&self, services: &Services) -> BTreeSet<ServiceId> {
        let elsewhere = open(services)
            .filter(|(id, _, port)| self.target(port).is_some_and(|target| target.service != *id));
        elsewhere.map(|(id, ..)| id).collect_small()
    }
}
