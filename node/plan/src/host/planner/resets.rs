//! Resets the TCP connections of local containers to released addresses.
//!
//! Such an address is treated as a virtual IP without backends, but only in the containers that are connected to it.
//! An address must never be reset while any endpoint has it, even an endpoint of an unreachable host.

use alloc::collections::BTreeSet;
use core::net::IpAddr;

use ipnet::IpNet;

use super::Planner;
use crate::{
    host::lb::{Balance, Spread},
    records::{EndpointId, NetworkId},
    tables::Rows,
};

/// Local endpoints, each with a released address to which it still has a TCP connection.
pub type StaleConnections = BTreeSet<(EndpointId, IpAddr)>;

#[derive(Clone, Debug, Default)]
pub(super) struct Resets {
    reported: StaleConnections,
    /// The subset of `reported` whose addresses no endpoint has taken since.
    planned: StaleConnections,
}

impl Resets {
    /// Adds an endpoint's resets to its virtual IPs, which take precedence.
    pub(super) fn add_to(&self, endpoint: EndpointId, balance: &mut Balance) {
        for (_, address) in self.planned.iter().filter(|(id, _)| *id == endpoint) {
            if balance.get(*address).is_none() {
                balance.put(*address, Some(Spread::default()));
            }
        }
    }
}

impl Planner {
    /// Replaces the connections to addresses that their hosts have announced as released.
    pub fn handle_stale_connections(&mut self, connections: StaleConnections) {
        self.stale |= self.resets.reported != connections;
        self.resets.reported = connections;
    }

    /// Decides which connections to reset, and marks the affected containers as outdated.
    pub(super) fn update_resets(&mut self) {
        let mut planned = StaleConnections::new();
        // Until the rows have arrived, the kernel may still forward to an endpoint that the tables lack.
        if self.heard && !self.resets.reported.is_empty() {
            let used = self.used_addresses();
            planned.extend(self.resets.reported.iter().filter(|(id, address)| {
                self.locals.get(id).is_some_and(|it| !used.contains(&(it.network, *address)))
            }));
        }
        for (id, _) in planned.symmetric_difference(&self.resets.planned) {
            self.outdated.mark_container_of(*id, &self.locals);
        }
        self.resets.planned = planned;
    }

    /// The reported addresses that a local or remote endpoint has.
    fn used_addresses(&self) -> BTreeSet<(NetworkId, IpAddr)> {
        let reported: BTreeSet<IpAddr> = self.resets.reported.iter().map(|it| it.1).collect();
        let remote = self.tables.iter().flat_map(|(network, rows)| {
            let others = Rows::records(rows).filter(|((node, _), _)| *node != self.host.node);
            others.map(move |(_, record)| (network, &record.addresses))
        });
        let all = remote.chain(self.locals.values().map(|it| (it.network, &it.addresses)));
        all.flat_map(|(network, nets)| nets.iter().map(IpNet::addr).map(move |at| (network, at)))
            .filter(|(_, address)| reported.contains(address))
            .collect()
    }
}
