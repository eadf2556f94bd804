//! The veth pair between a bridge and a sandbox.

use alloc::{format, vec::Vec};

use ipnet::IpNet;

use super::{Attached, Kind, Link, Mark, Netns, Port, Setting};
use crate::{
    collect::CollectSmall,
    records::{EndpointId, LinkName, Mac, NetworkId},
};

/// The interface of an endpoint in its sandbox, for any driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The endpoint ID from which link names are derived.
    pub id: EndpointId,
    /// The sandbox, and the interface's name there.
    pub attached: Attached,
    /// The MAC address.
    pub mac: Mac,
    /// The IP addresses, with their prefix lengths.
    pub addresses: Vec<IpNet>,
}

/// An endpoint to plug into a bridge.
#[derive(Clone, Copy, Debug)]
pub struct Plug<'a> {
    /// The endpoint's network.
    pub network: NetworkId,
    /// The interface in the sandbox.
    pub interface: &'a Interface,
    /// The name of the bridge.
    pub bridge: &'a LinkName,
    /// MTU, in bytes.
    pub mtu: u32,
    /// Whether the network has IPv6.
    pub v6: bool,
    /// Flags of the bridge port.
    pub port: Port,
}

/// The name of an endpoint's port on a bridge.
pub fn port_name(endpoint: EndpointId) -> Option<LinkName> {
    // A name has room for 56 bits of the ID: enough for one host.
    LinkName::new(format!("p{endpoint}").get(..LinkName::MAX_LEN)?).ok()
}

/// The name of an interface while it is in the host namespace, before a container runtime takes it and after
/// the runtime returns it.
pub fn waiting_name(endpoint: EndpointId) -> Option<LinkName> {
    LinkName::new(format!("n{endpoint}").get(..LinkName::MAX_LEN)?).ok()
}

impl Plug<'_> {
    /// Returns both ends of the veth pair: the bridge port, and the interface in the sandbox.
    pub fn ends(&self) -> (Link, Link) {
        let Interface { id, attached, mac, addresses } = self.interface;
        let mark = Mark::endpoint(self.network, *id);
        let peer_at = Netns::of_sandbox(&attached.netns);
        let kind = Kind::Veth { peer_at, peer: attached.interface.clone() };
        let mut port = Link::new(mark, kind, self.mtu).with(Setting::DisableV6, 1);
        port.port_of = Some((self.bridge.clone(), self.port));
        port.fdb_local.insert(*mac);
        let mut end = Link::new(mark, Kind::VethEnd, self.mtu)
            .with(Setting::DisableV6, u32::from(!self.v6))
            .with(Setting::AcceptRa, 0);
        end.mac = Some(*mac);
        end.handed_over = attached.handed_over;
        if !attached.is_waiting() {
            end.addresses = addresses.iter().copied().collect_small();
        }
        (port, end)
    }
}
