//! Configures the host's WireGuard link and its peers. `devices` uses the same requests for other links.
//!
//! The link has no ownership mark, so the rest of netnode treats it as an uplink, like any other VPN
//! interface.

mod device_routes;
mod devices;
mod path_mtu;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    time::{Duration, SystemTime},
};

use ipnet::IpNet;
use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NlasIterator, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo},
};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use netnode_plan::wireguard::{Addresses, CLUSTER_RANGE, Device, DeviceChange, Key, LINK, Peer};
use nix::libc::{ENODEV, ENOENT, EOPNOTSUPP};

pub use self::{
    devices::{DeviceGateways, TunnelSetup},
    path_mtu::{MtuProber, path_mtus, set_path_mtus},
};
use super::{
    forwarding::enable_sysctl,
    generic, nets, query,
    socket::{RawMessage, Socket},
    write::{self, link_named},
};

/// Maximum number of allowed IPs per message, because an attribute is limited to 64 KiB.
const MAX_ALLOWED_IPS: usize = 1024;

/// The desired configuration of the WireGuard link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LinkSetup {
    /// WireGuard's private key.
    pub private: [u8; 32],
    /// The public key that corresponds to `private`.
    pub public: Key,
    /// The UDP listen port.
    pub port: u16,
    /// The addresses to assign to the link.
    pub addresses: Addresses,
    /// The MTU in bytes.
    pub mtu: u32,
}

/// A blocking handle to the host's WireGuard link, which may not exist yet.
#[derive(Debug)]
pub struct WireGuardLink {
    name: &'static str,
    route: Socket,
    generic: Socket,
    family: u16,
}

/// The state of the WireGuard link, as read from the kernel.
#[derive(Debug, Default)]
pub struct SeenWireGuard {
    /// The public key, if a private key is configured.
    pub public: Option<Key>,
    /// The UDP listen port.
    pub port: u16,
    /// The configured peers and their counters.
    pub device: Device,
    /// The time of the latest handshake, for each peer that has completed one.
    pub handshakes: BTreeMap<Key, SystemTime>,
}

impl WireGuardLink {
    /// Opens the netlink sockets and loads the WireGuard module, without creating the link.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`]: the kernel has no WireGuard.
    pub fn open() -> io::Result<Self> {
        let mut generic = Socket::generic()?;
        let family = generic::family(&mut generic, "wireguard").map_err(map_missing_module)?;
        Ok(Self { name: LINK, route: Socket::route()?, generic, family })
    }

    /// Reads the link, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// Permission is denied, or a link of another type has the name ([`io::ErrorKind::AlreadyExists`]).
    pub fn look(&mut self) -> io::Result<Option<SeenWireGuard>> {
        let parts = match self.generic.dump_raw(&self.message(WireguardCmd::GetDevice, Vec::new()))
        {
            Ok(parts) => parts,
            Err(error) if error.raw_os_error() == Some(ENODEV) => return Ok(None),
            Err(error) if error.raw_os_error() == Some(EOPNOTSUPP) => {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            Err(error) => return Err(error),
        };
        let mut seen = SeenWireGuard::default();
        for part in &parts {
            for attribute in NlasIterator::new(part.get(generic::HEADER_LEN..).unwrap_or_default())
            {
                match Attribute::parse(&attribute.map_err(io::Error::other)?)
                    .map_err(io::Error::other)?
                {
                    Attribute::PublicKey(key) => seen.public = Some(Key(key)),
                    Attribute::ListenPort(port) => seen.port = port,
                    Attribute::Peers(peers) => {
                        for peer in &peers {
                            merge_peer(&mut seen, peer);
                        }
                    }
                    _ => {}
                }
            }
        }
        Ok(Some(seen))
    }

    /// Creates the link or corrects its configuration, and returns its index.
    ///
    /// # Errors
    /// The kernel rejected a request, with [`io::ErrorKind::AddrInUse`] if the port is in use.
    pub fn set_up(&mut self, setup: &LinkSetup) -> io::Result<u32> {
        let seen = if let Some(seen) = self.look()? {
            seen
        } else {
            self.create(None)?;
            SeenWireGuard::default()
        };
        if (seen.public, seen.port) != (Some(setup.public), setup.port) {
            self.set_device(vec![
                Attribute::PrivateKey(setup.private),
                Attribute::ListenPort(setup.port),
            ])?;
        }
        let index = self.bring_up(setup.mtu)?;
        self.set_addresses(index, setup.addresses)?;
        enable_sysctl(&format!("/proc/sys/net/ipv4/conf/{LINK}/forwarding"))?;
        Ok(index)
    }

    fn create(&mut self, option: Option<LinkAttribute>) -> io::Result<()> {
        let mut link = link_named(self.name, option);
        link.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]));
        self.route.change(&RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Sets the MTU and opens the UDP port, and returns the link's index.
    fn bring_up(&mut self, mtu: u32) -> io::Result<u32> {
        let link = query::link(&mut self.route, link_named(self.name, []))?;
        let link = link.ok_or(io::ErrorKind::InvalidData)?;
        let mtu = LinkAttribute::Mtu(mtu);
        if !link.header.flags.contains(LinkFlags::Up) || !link.attributes.contains(&mtu) {
            self.route.change(&write::set_flags(link_named(self.name, [mtu]), LinkFlags::Up), 0)?;
        }
        Ok(link.header.index)
    }

    fn set_addresses(&mut self, index: u32, addresses: Addresses) -> io::Result<()> {
        let length = CLUSTER_RANGE.prefix_len();
        let wanted =
            [addresses.cluster(), addresses.link()].map(|at| IpNet::new_assert(at.into(), length));
        let all = nets::addresses(&mut self.route)?.into_iter();
        let current: BTreeSet<IpNet> =
            all.filter(|(link, _)| link.as_str() == LINK).map(|(_, net)| net).collect();
        let message = |net: &IpNet| write::address(index, net.addr(), net.prefix_len());
        // Remove before adding, because removing a subnet's primary address also removes its secondary
        // addresses.
        for stale in current.iter().filter(|net| !wanted.contains(net)) {
            self.route.change(&RouteNetlinkMessage::DelAddress(message(stale)), 0)?;
        }
        for missing in wanted.iter().filter(|net| !current.contains(net)) {
            self.route.change(&RouteNetlinkMessage::NewAddress(message(missing)), NLM_F_CREATE)?;
        }
        Ok(())
    }

    /// Adds, updates or removes a peer.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub fn apply(&mut self, change: &DeviceChange) -> io::Result<()> {
        let change = match change {
            DeviceChange::Remove(key) => {
                return self
                    .set_peer(*key, vec![PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)]);
            }
            DeviceChange::Set(change) => change,
        };
        let mut attributes = vec![PeerAttribute::PersistentKeepalive(change.keepalive)];
        attributes.extend(change.endpoint.map(PeerAttribute::Endpoint));
        let replace = PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps);
        attributes.extend(change.replaces_allowed.then_some(replace));
        let allowed = |some: &[Ipv4Addr]| {
            PeerAttribute::AllowedIps(some.iter().map(|at| single_address((*at).into())).collect())
        };
        let mut chunks = change.allowed.chunks(MAX_ALLOWED_IPS);
        attributes.extend(chunks.next().map(allowed));
        self.set_peer(change.key, attributes)?;
        chunks.try_for_each(|chunk| self.set_peer(change.key, vec![allowed(chunk)]))
    }

    /// Removes the link if it exists.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub fn remove(&mut self) -> io::Result<()> {
        match self.look() {
            Ok(Some(_)) => {
                self.route.change(&RouteNetlinkMessage::DelLink(link_named(self.name, [])), 0)
            }
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    fn set_peer(&mut self, Key(key): Key, mut attributes: Vec<PeerAttribute>) -> io::Result<()> {
        attributes.push(PeerAttribute::PublicKey(key));
        self.set_device(vec![Attribute::Peers(vec![WireguardPeer(attributes)])])
    }

    fn set_device(&mut self, attributes: Vec<Attribute>) -> io::Result<()> {
        let message = self.message(WireguardCmd::SetDevice, attributes);
        self.generic
            .request_raw(RawMessage { flags: message.flags | NLM_F_ACK, ..message })
            .map(drop)
    }

    fn message(&self, command: WireguardCmd, mut attributes: Vec<Attribute>) -> RawMessage {
        attributes.push(Attribute::IfName(self.name.to_owned()));
        let mut bytes = vec![0; attributes.as_slice().buffer_len()];
        attributes.as_slice().emit(&mut bytes);
        generic::message(self.family, command.into(), &bytes)
    }
}

fn map_missing_module(error: io::Error) -> io::Error {
    if error.raw_os_error() == Some(ENOENT) { io::ErrorKind::Unsupported.into() } else { error }
}

fn single_address(address: IpAddr) -> WireguardAllowedIp {
    let (family, length) = match address {
        IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
        IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
    };
    WireguardAllowedIp(vec![
        IpAttribute::Family(family),
        IpAttribute::IpAddr(address),
        IpAttribute::Cidr(length),
    ])
}

/// Merges a dumped peer into the device. A peer with many allowed IPs spans several messages.
fn merge_peer(seen: &mut SeenWireGuard, WireguardPeer(attributes): &WireguardPeer) {
    let key = attributes.iter().find_map(|attribute| match attribute {
        PeerAttribute::PublicKey(key) => Some(Key(*key)),
        _ => None,
    });
    let Some(key) = key else { return };
    let peer: &mut Peer = seen.device.0.entry(key).or_default();
    for attribute in attributes {
        match attribute {
            PeerAttribute::Endpoint(at) => peer.endpoint = Some(*at),
            PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive = *seconds,
            PeerAttribute::LastHandshake(time) if time.seconds > 0 => {
                let time = SystemTime::UNIX_EPOCH
                    .checked_add(Duration::from_secs(time.seconds.unsigned_abs()));
                seen.handshakes.extend(time.map(|time| (key, time)));
            }
            PeerAttribute::RxBytes(bytes) => peer.received = *bytes,
            PeerAttribute::TxBytes(bytes) => peer.sent = *bytes,
            PeerAttribute::AllowedIps(all) => {
                peer.allowed.extend(all.iter().flat_map(|ip| &ip.0).filter_map(
                    |part| match part {
                        IpAttribute::IpAddr(IpAddr::V4(address)) => Some(*address),
                        _ => None,
                    },
                ));
            }
            _ => {}
        }
    }
}
