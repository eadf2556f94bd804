//! Creates the namespaces of [device tunnels and gateways](netnode_plan::devices), and the WireGuard link of each tunnel.
//!
//! A WireGuard link keeps its UDP socket in the namespace from which it was created. Encrypted packets therefore
//! use the host's addresses, while decrypted packets never enter the host's namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::Ipv4Addr,
    os::fd::AsRawFd,
    path::Path,
};

use netlink_packet_route::link::LinkAttribute;
use netlink_packet_wireguard::{
    WireguardAttribute as Attribute, WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use netnode_plan::{
    devices::{MTU, TUNNEL_LINK, gateway_address, to_v6},
    host::links::Netns,
    records::NetworkId,
    wireguard::{DeviceChange, Key},
};

use super::{
    SeenWireGuard,
    device_routes::Router,
    module::{ModuleLink, single_address},
};
use crate::linux::{
    namespace::{Namespaces, inside},
    sandboxes::Sandboxes,
};

/// The desired configuration of a tunnel.
pub struct TunnelSetup {
    /// The tunnel's private key.
    pub private_key: [u8; 32],
    /// The UDP port on which the link listens.
    pub port: u16,
    /// The address of each device, and the ID of its gateway.
    pub peers: BTreeMap<Key, (Ipv4Addr, NetworkId)>,
}

/// Blocking access to the tunnels and gateways in the kernel, which keep forwarding while netnode is stopped.
pub struct DeviceGateways(Namespaces);

impl DeviceGateways {
    /// Manages the tunnels and gateways whose namespaces are mounted in `folder`.
    pub fn new(folder: &Path, sandboxes: Sandboxes) -> io::Result<Self> {
        let namespaces = Namespaces::persistent(folder, sandboxes)?;
        Ok(Self(namespaces.with_suffix("-devices")))
    }

    /// Creates a tunnel and its gateways, or corrects their configuration. Returns the state of the WireGuard link, and the
    /// path of each gateway's namespace.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if the kernel has no WireGuard, and [`io::ErrorKind::AddrInUse`] if the port
    /// is in use.
    pub fn set_up(
        &self,
        id: NetworkId,
        setup: &TunnelSetup,
    ) -> io::Result<(SeenWireGuard, BTreeMap<NetworkId, String>)> {
        let mut on_host = open_link()?;
        let (namespace, resolver) = (self.open_or_add(id)?, gateway_address(id));
        let (mut link, mut router) =
            inside(&namespace, || Ok::<_, io::Error>((open_link()?, Router::open()?)))??;
        let seen = link.look()?;
        if seen.is_none() {
            on_host.create(Some(LinkAttribute::NetNsFd(namespace.as_raw_fd())))?;
        }
        // Update the peers first, so that a removed device loses access even if a later step fails.
        set_peers(&mut link, &seen.unwrap_or_default(), &setup.peers)?;
        let devices: BTreeMap<Ipv4Addr, NetworkId> = setup.peers.values().copied().collect();
        router.remove_other_rules(&devices)?;
        // Setting the key and port again is harmless, because the kernel keeps existing WireGuard sessions if both are
        // unchanged.
        link.set_device(vec![
            Attribute::PrivateKey(setup.private_key),
            Attribute::ListenPort(setup.port),
        ])?;
        router.route_to_devices(link.bring_up(MTU)?, resolver)?;
        let mut paths = BTreeMap::new();
        for gateway in devices.values().copied().collect::<BTreeSet<_>>() {
            router.connect(gateway, &self.open_or_add(gateway)?, resolver)?;
            paths.insert(gateway, self.0.expose(gateway)?.display().to_string());
        }
        router.add_rules(&devices)?;
        Ok((link.look()?.unwrap_or_default(), paths))
    }

    /// Removes the tunnels and gateways that are not wanted.
    pub fn retain(&self, is_wanted: impl Fn(NetworkId) -> bool) -> io::Result<()> {
        for id in self.0.list()?.into_iter().filter(|id| !is_wanted(*id)) {
            // Delete the WireGuard link explicitly, because open sockets would keep the namespace and the link alive.
            inside(&self.0.open(&Netns::Network(id))?, || {
                Router::open()?.remove_link(TUNNEL_LINK)
            })??;
            self.0.remove(id)?;
        }
        Ok(())
    }

    fn open_or_add(&self, id: NetworkId) -> io::Result<File> {
        if !self.0.list()?.contains(&id) {
            self.0.add(id)?;
        }
        self.0.open(&Netns::Network(id))
    }
}

fn open_link() -> io::Result<ModuleLink> {
    ModuleLink::open(TUNNEL_LINK)
}

fn set_peers(
    link: &mut ModuleLink,
    seen: &SeenWireGuard,
    wanted: &BTreeMap<Key, (Ipv4Addr, NetworkId)>,
) -> io::Result<()> {
    let peers = &seen.device.0;
    for key in peers.keys().filter(|key| !wanted.contains_key(key)) {
        link.apply(&DeviceChange::Remove(*key))?;
    }
    for (&key, &(address, _)) in wanted {
        if peers.get(&key).is_none_or(|peer| peer.allowed != [address].into()) {
            let allowed = [address.into(), to_v6(address).into()].map(single_address);
            let replace = PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps);
            link.set_peer(key, vec![replace, PeerAttribute::AllowedIps(allowed.into())])?;
        }
    }
    Ok(())
}
