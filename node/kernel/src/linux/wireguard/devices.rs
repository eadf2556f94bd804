//! Creates the namespaces and WireGuard links of [device gateways](netnode_plan::devices).
//!
//! A WireGuard link keeps its UDP socket in the namespace from which it was created. Encrypted packets therefore
//! use the host's addresses, while decrypted packets never enter the host's namespace.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{RouteNetlinkMessage, link::LinkAttribute};
use netlink_packet_wireguard::{
    WireguardAttribute as Attribute, WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use netnode_plan::{
    devices::{MTU, TUNNEL_LINK, gateway_address, to_v6},
    host::links::{HOST, Netns, Route},
    records::NetworkId,
    wireguard::{DeviceChange, Key},
};

use super::{SeenWireGuard, WireGuardLink, single_address};
use crate::linux::{
    forwarding::enable_sysctl,
    identity::Namespace,
    namespace::{Namespaces, inside},
    sandboxes::Sandboxes,
    write,
};

/// The desired configuration of a gateway's link.
pub struct GatewaySetup {
    /// The gateway's private key.
    pub private_key: [u8; 32],
    /// The UDP port on which the link listens.
    pub port: u16,
    /// Whether the network has IPv6 addresses.
    pub has_v6: bool,
    /// The address of each device.
    pub peers: BTreeMap<Key, Ipv4Addr>,
}

/// Blocking access to the gateways in the kernel, which keep forwarding while netnode is stopped.
pub struct DeviceGateways(Namespaces);

impl DeviceGateways {
    /// Manages the gateways whose namespaces are mounted in `folder`.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        let namespaces = Namespaces::persistent(Namespace::open(HOST)?.file, folder, sandboxes)?;
        Ok(Self(namespaces.with_suffix("-devices")))
    }

    /// Creates a gateway or corrects its configuration. Returns the path of its namespace, and the state of its link.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the kernel has no WireGuard, and [`io::ErrorKind::AddrInUse`] if the port
    /// is in use.
    pub fn set_up(
        &self,
        network: NetworkId,
        setup: &GatewaySetup,
    ) -> io::Result<(PathBuf, SeenWireGuard)> {
        let mut on_host = open_link()?;
        if !self.0.list()?.contains(&network) {
            self.0.add(network)?;
        }
        let namespace = self.open(network)?;
        let configure = || {
            let mut link = open_link()?;
            let seen = link.look()?;
            if seen.is_none() {
                on_host.create(Some(LinkAttribute::NetNsFd(namespace.as_raw_fd())))?;
            }
            // Peers come first, so that no other failure keeps a removed device connected.
            set_peers(&mut link, &seen.unwrap_or_default(), &setup.peers)?;
            // The kernel keeps the sessions if these values are unchanged.
            link.set_device(vec![
                Attribute::PrivateKey(setup.private_key),
                Attribute::ListenPort(setup.port),
            ])?;
            let (index, address) = (link.bring_up(MTU)?, gateway_address(network));
            enable_routing(&mut link, index, address.into())?;
            if setup.has_v6 {
                enable_routing(&mut link, index, to_v6(address).into())?;
            }
            link.look()
        };
        let seen = inside(&namespace, configure)??;
        Ok((self.0.expose(network)?, seen.unwrap_or_default()))
    }

    /// Removes the gateways that are not wanted.
    pub fn retain(&self, is_wanted: impl Fn(NetworkId) -> bool) -> io::Result<()> {
        for network in self.0.list()?.into_iter().filter(|network| !is_wanted(*network)) {
            // Open sockets would keep the namespace and its link alive.
            inside(&self.open(network)?, || open_link()?.remove())??;
            self.0.remove(network)?;
        }
        Ok(())
    }

    fn open(&self, network: NetworkId) -> io::Result<File> {
        self.0.open(&Netns::Network(network))
    }
}

fn open_link() -> io::Result<WireGuardLink> {
    Ok(WireGuardLink { name: TUNNEL_LINK, ..WireGuardLink::open()? })
}

fn set_peers(
    link: &mut WireGuardLink,
    seen: &SeenWireGuard,
    wanted: &BTreeMap<Key, Ipv4Addr>,
) -> io::Result<()> {
    let peers = &seen.device.0;
    for key in peers.keys().filter(|key| !wanted.contains_key(key)) {
        link.apply(&DeviceChange::Remove(*key))?;
    }
    for (&key, &address) in wanted {
        if peers.get(&key).is_none_or(|peer| peer.allowed != [address].into()) {
            let allowed = [address.into(), to_v6(address).into()].map(single_address);
            let replace = PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps);
            link.set_peer(key, vec![replace, PeerAttribute::AllowedIps(allowed.into())])?;
        }
    }
    Ok(())
}

/// Adds the address and a default route to the link, and enables forwarding in the calling thread's namespace.
fn enable_routing(link: &mut WireGuardLink, index: u32, address: IpAddr) -> io::Result<()> {
    let default = Route::new(IpNet::new_assert(address, 0).trunc(), None);
    let own = write::address(index, address, IpNet::from(address).prefix_len());
    for request in [
        RouteNetlinkMessage::NewAddress(own),
        RouteNetlinkMessage::NewRoute(write::route(index, &default)),
    ] {
        match link.route_request(request, NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => result?,
        }
    }
    let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
    enable_sysctl(&format!("/proc/sys/net/{family}/conf/all/forwarding")).map(drop)
}
