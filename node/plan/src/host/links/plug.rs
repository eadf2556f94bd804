//! The veth pair between a bridge and a sandbox.

use alloc::{format, vec::Vec};

use ipnet::IpNet;

use super::{Attached, Kind, Link, Mark, Netns, Port, Setting};
use crate::records::{EndpointId, LinkName, Mac, NetworkId};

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
    // An interface name has room for only 56 bits of the ID, which is enough to be unique on one host.
    LinkName::new(format!("p{endpoint}").get(..LinkName::MAX_LEN)?).ok()
}

/// The temporary name of an endpoint's interface while it is in the host's namespace: before a container runtime moves
/// it into the container, and after the runtime moves it back.
pub fn waiting_name(endpoint: EndpointId) -> Option<LinkName> {
    LinkName::new(format!("n{endpoint}").get(..LinkName::MAX_LEN)?).ok()
}

impl Interface {
    /// Returns both ends of the endpoint's veth pair: the end outside the sandbox, and this interface.
    pub fn veth_pair(&self, network: NetworkId, mtu: u32, v6: bool) -> (Link, Link) {
        let Self { id, attached, mac, addresses } = self;
        let mark = Mark::endpoint(network, *id);
        let peer_at = Netns::of_sandbox(&attached.netns);
        let outer = Link::new(mark, Kind::Veth { peer_at, peer: attached.interface.clone() }, mtu);
        let mut end = Link::new(mark, Kind::VethEnd, mtu)
            .with(Setting::DisableV6, u32::from(!v6))
            .with(Setting::AcceptRa, 0);
        end.mac = Some(*mac);
        end.handed_over = attached.handed_over;
        if !attached.is_waiting() {
            end.addresses = addresses.iter().copied().collect();
        }
        (outer, end)
    }
}

impl Plug<'_> {
    /// Returns both ends of the veth pair: the bridge port, and the interface in the sandbox.
    pub fn ends(&self) -> (Link, Link) {
        let (mut port, end) = self.interface.veth_pair(self.network, self.mtu, self.v6);
        port.port_of = Some((self.bridge.clone(), self.port));
        port.fdb_local.insert(self.interface.mac, ());
        (port.with(Setting::DisableV6, 1), end)
    }
}
