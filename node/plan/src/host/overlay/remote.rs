//! Derives the forwarding and neighbour entries of remote endpoints, and updates them one row at a time.

use alloc::collections::BTreeMap;
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::NodeId;

use super::{Network, Settled, settle};
use crate::{
    cow_map::CowMap,
    host::links::{HOST, Link},
    records::{EndpointRecord, Mac},
    tables::Holder,
};

/// The indexes from which the entries of an overlay's tunnel are derived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteEndpoints {
    /// The owner of each address. Local endpoints are listed as they were at the last full plan.
    pub settled: Settled,
    /// On a routed network, the MAC address of the host that routes each remote address.
    pub next_hops: CowMap<IpAddr, Mac>,
    /// On a routed network, the MAC address of each host.
    routers: Option<BTreeMap<NodeId, Mac>>,
}

impl RemoteEndpoints {
    pub(super) fn new(network: &Network<'_>) -> Self {
        let hosts = network.endpoints.values().filter(|row| row.record.netns == HOST);
        let hosts = hosts.map(|row| (row.owner, row.record.mac));
        let routers = network.record.is_routed().then(|| hosts.collect());
        Self { settled: settle(&network.endpoints), next_hops: CowMap::new(), routers }
    }

    /// Replaces the entries of one row, whose host has the address `tunnel`. Returns `None` if the change affects other
    /// rows. The update is then incomplete, and the network must be planned again.
    pub fn replace(
        &mut self,
        link: &mut Link,
        holder: Holder,
        rows: [Option<&EndpointRecord>; 2],
        tunnel: IpAddr,
    ) -> Option<()> {
        let Settled { addresses, macs, ids, contested, .. } = &mut self.settled;
        if contested.contains(&holder) {
            return None;
        }
        // Only the state of the host has changed, which matters only to a row with a conflict.
        if matches!(rows, [Some(old), Some(new)] if old == new) {
            return Some(());
        }
        if self.routers.is_some() && rows.iter().flatten().any(|it| it.netns == HOST) {
            return None;
        }
        if let [Some(old), _] = rows {
            ids.remove(&holder.1);
            macs.remove(&old.mac);
            if link.fdb_local.remove(&old.mac).is_some() {
                link.fdb_remote.remove(&old.mac);
            }
            for address in old.addresses.iter().map(IpNet::addr) {
                addresses.remove(&address);
                link.neighbours.remove(&address);
                self.next_hops.remove(&address);
            }
        }
        let [_, Some(new)] = rows else { return Some(()) };
        let is_free = ids.insert(holder.1)
            && macs.insert(new.mac, holder).is_none()
            && new.addresses.iter().all(|net| addresses.insert(net.addr(), holder).is_none());
        is_free.then(|| self.add_entries(link, holder, new, tunnel))
    }

    /// Adds entries for the IP and MAC addresses that an endpoint has not lost in a conflict.
    pub(super) fn add_entries(
        &mut self,
        link: &mut Link,
        holder: Holder,
        record: &EndpointRecord,
        tunnel: IpAddr,
    ) {
        let Settled { addresses, macs, contested, .. } = &mut self.settled;
        // The endpoint may use the MAC address of a host's bridge, whose entry must return when the endpoint leaves.
        contested.extend(link.fdb_remote.contains_key(&record.mac).then_some(holder));
        let own = record.addresses.iter().map(IpNet::addr);
        for address in own.filter(|address| addresses.get(address) == Some(&holder)) {
            if let Some(routers) = &self.routers {
                self.next_hops.extend(routers.get(&holder.0).map(|router| (address, *router)));
                if record.netns != HOST {
                    continue;
                }
            }
            link.neighbours.insert(address, record.mac);
            if macs.get(&record.mac) == Some(&holder) {
                link.fdb_remote.insert(record.mac, tunnel);
                link.fdb_local.insert(record.mac, ());
            }
        }
    }
}
