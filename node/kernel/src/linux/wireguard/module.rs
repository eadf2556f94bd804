//! Configures a link of the kernel's WireGuard module through generic netlink.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    time::{Duration, SystemTime},
};

use netlink_packet_core::{Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NlasIterator, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoKind, LinkAttribute, LinkInfo},
};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use netnode_plan::wireguard::{DeviceChange, Key, Peer};
use nix::libc::{ENODEV, ENOENT, EOPNOTSUPP};

use super::{LinkSetup, SeenWireGuard, bring_up};
use crate::linux::{
    generic,
    socket::{RawMessage, Socket},
    write::link_named,
};

/// Maximum number of allowed IPs per message, because an attribute is limited to 64 KiB.
const MAX_ALLOWED_IPS: usize = 1024;

/// A blocking handle to a link of the kernel's WireGuard, which may not exist yet.
#[derive(Debug)]
pub(super) struct ModuleLink {
    name: &'static str,
    route: Socket,
    generic: Socket,
    family: u16,
}

impl ModuleLink {
    /// Opens the netlink sockets and loads the WireGuard module, without creating the link.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`]: the kernel has no WireGuard.
    pub(super) fn open(name: &'static str) -> io::Result<Self> {
        let mut generic = Socket::generic()?;
        let family = generic::family(&mut generic, "wireguard").map_err(map_missing_module)?;
        Ok(Self { name, route: Socket::route()?, generic, family })
    }

    /// Reads the link, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// Permission is denied, or a link of another type has the name ([`io::ErrorKind::AlreadyExists`]).
    pub(super) fn look(&mut self) -> io::Result<Option<SeenWireGuard>> {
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

    /// Creates the link if necessary, and sets its key and port.
    pub(super) fn set_up(&mut self, setup: &LinkSetup) -> io::Result<()> {
        let seen = if let Some(seen) = self.look()? {
            seen
        } else {
            self.create(None)?;
            SeenWireGuard::default()
        };
        if (seen.public, seen.port) == (Some(setup.public), setup.port) {
            return Ok(());
        }
        self.set_device(vec![
            Attribute::PrivateKey(setup.private),
            Attribute::ListenPort(setup.port),
        ])
    }

    pub(super) fn create(&mut self, option: Option<LinkAttribute>) -> io::Result<()> {
        let mut link = link_named(self.name, option);
        link.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]));
        self.route.change(&RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Sets the MTU and opens the UDP port, and returns the link's index.
    pub(super) fn bring_up(&mut self, mtu: u32) -> io::Result<u32> {
        bring_up(&mut self.route, self.name, mtu)
    }

    /// Adds, updates or removes a peer.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub(super) fn apply(&mut self, change: &DeviceChange) -> io::Result<()> {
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

    pub(super) fn set_peer(
        &mut self,
        Key(key): Key,
        mut attributes: Vec<PeerAttribute>,
    ) -> io::Result<()> {
        attributes.push(PeerAttribute::PublicKey(key));
        self.set_device(vec![Attribute::Peers(vec![WireguardPeer(attributes)])])
    }

    pub(super) fn set_device(&mut self, attributes: Vec<Attribute>) -> io::Result<()> {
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

pub(super) fn single_address(address: IpAddr) -> WireguardAllowedIp {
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
