//! Configures the host's WireGuard link and its peers, in the kernel's `module` or in a `userspace` process.
//!
//! An existing link keeps its kind, and a new link uses the module if the kernel has it. The link has no ownership
//! mark, so the rest of netnode treats it as an uplink, like any other VPN interface.

mod device_routes;
mod devices;
mod module;
mod path_mtu;
mod userspace;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::OwnedFd,
    time::SystemTime,
};

use ipnet::IpNet;
use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType},
};
use netnode_plan::wireguard::{Addresses, CLUSTER_RANGE, Device, DeviceChange, Key, LINK};
use nix::libc::ENODEV;

pub use self::{
    devices::{DeviceGateways, TunnelSetup},
    path_mtu::{MtuProber, path_mtus, set_path_mtus},
};
use self::{module::ModuleLink, userspace::UserspaceLink};
use super::{
    forwarding::enable_sysctl,
    nets, query,
    socket::Socket,
    write::{self, link_named},
};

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
///
/// After [`set_up`](Self::set_up), the handle supervises the userspace tunnel: each call replaces a process that is
/// dead or hung, and restores its peers. Keep the handle after an error, because only the handle remembers these peers.
#[derive(Debug)]
pub struct WireGuardLink {
    route: Socket,
    /// Reopened after an error, because the kernel module may have been reloaded.
    module: Option<ModuleLink>,
    userspace: UserspaceLink,
}

/// The state of a WireGuard link.
#[derive(Debug, Default)]
pub struct SeenWireGuard {
    /// The public key, if a private key is configured. A TUN device whose process is dead or hung has none.
    pub public: Option<Key>,
    /// The UDP listen port.
    pub port: u16,
    /// The configured peers and their counters.
    pub device: Device,
    /// The time of the latest handshake, for each peer that has completed one.
    pub handshakes: BTreeMap<Key, SystemTime>,
    /// Whether the link is a TUN device for `netnode-tunnel`, instead of a link of the kernel's WireGuard.
    pub is_userspace: bool,
}

/// The kind of an existing link.
enum Kind {
    Module,
    /// A TUN device, whose alias names the control socket of its process.
    Tun {
        alias: Option<String>,
    },
    Foreign,
}

impl WireGuardLink {
    /// Checks that the link exists or could be created. It may load the WireGuard module, but starts and creates
    /// nothing.
    ///
    /// # Errors
    /// If the kernel has no WireGuard: [`io::ErrorKind::Unsupported`] if `/dev/net/tun` can't be opened, and
    /// [`io::ErrorKind::NotFound`] if `netnode-tunnel` is not installed.
    pub fn open() -> io::Result<Self> {
        let mut link =
            Self { route: Socket::route()?, module: None, userspace: UserspaceLink::default() };
        if link.kind()?.is_none() && !link.has_module()? {
            userspace::check_requirements()?;
        }
        Ok(link)
    }

    /// Reads the link, or returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// Permission is denied, a link of another type has the name ([`io::ErrorKind::AlreadyExists`]), or the userspace
    /// tunnel can't be restarted.
    pub fn look(&mut self) -> io::Result<Option<SeenWireGuard>> {
        if let Some(seen) = self.userspace.look_if_connected() {
            return Ok(Some(seen));
        }
        match self.kind()? {
            None => Ok(None),
            Some(Kind::Module) => self.with_module(ModuleLink::look),
            Some(Kind::Tun { alias }) => {
                self.userspace.look(&mut self.route, alias.as_deref()).map(Some)
            }
            Some(Kind::Foreign) => Err(io::ErrorKind::AlreadyExists.into()),
        }
    }

    /// Creates the link or corrects its configuration, and returns its index.
    ///
    /// # Errors
    /// A request was rejected, with [`io::ErrorKind::AddrInUse`] if the port is in use. The errors of
    /// [`open`](Self::open) and [`look`](Self::look) also apply.
    pub fn set_up(&mut self, setup: &LinkSetup) -> io::Result<u32> {
        match self.kind()? {
            Some(Kind::Foreign) => return Err(io::ErrorKind::AlreadyExists.into()),
            Some(Kind::Tun { alias }) => {
                self.userspace.set_up(&mut self.route, alias.as_deref(), setup)?;
            }
            None if !self.has_module()? => {
                userspace::check_requirements()?;
                self.userspace.set_up(&mut self.route, None, setup)?;
            }
            Some(Kind::Module) | None => self.with_module(|module| module.set_up(setup))?,
        }
        let index = bring_up(&mut self.route, LINK, setup.mtu)?;
        self.set_addresses(index, setup.addresses)?;
        enable_sysctl(&format!("/proc/sys/net/ipv4/conf/{LINK}/forwarding"))?;
        Ok(index)
    }

    /// Adds, updates or removes a peer.
    ///
    /// # Errors
    /// The request was rejected. The userspace tunnel accepts changes only from a handle that has set the link up.
    pub fn apply(&mut self, change: &DeviceChange) -> io::Result<()> {
        if let Some(result) = self.userspace.apply_if_connected(change) {
            return result;
        }
        // The handle of the module is open only while the link is not known to be a TUN device.
        if self.module.is_none()
            && let Some(Kind::Tun { .. }) = self.kind()?
        {
            return self.userspace.restart_and_apply(&mut self.route, change);
        }
        self.with_module(|module| module.apply(change))
    }

    /// Removes the link if it exists, and ends its process if it has one.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub fn remove(&mut self) -> io::Result<()> {
        let kind = self.kind()?;
        if let Some(Kind::Tun { alias }) = &kind {
            self.userspace.connect(alias.as_deref());
        }
        if let Some(Kind::Module | Kind::Tun { .. }) = kind {
            self.route.change(&RouteNetlinkMessage::DelLink(link_named(LINK, [])), 0)?;
        }
        self.userspace.end();
        Ok(())
    }

    /// A descriptor that becomes readable when the current userspace process has exited, and then stays readable.
    /// Call [`look`](Self::look) at that moment, and ask for a new descriptor. Returns `None` without such a process.
    pub fn exit_watch(&self) -> Option<OwnedFd> {
        self.userspace.exit_watch()
    }

    /// Reads the kind of the link, and discards any state that belongs to another kind.
    fn kind(&mut self) -> io::Result<Option<Kind>> {
        let kind = read_kind(&mut self.route)?;
        if let Some(Kind::Tun { .. }) = kind {
            self.module = None;
        } else {
            self.userspace.end();
        }
        Ok(kind)
    }

    fn has_module(&mut self) -> io::Result<bool> {
        self.module = None;
        match self.with_module(|_| Ok(())) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn with_module<T>(
        &mut self,
        call: impl FnOnce(&mut ModuleLink) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut module = self.module.take().map_or_else(|| ModuleLink::open(LINK), Ok)?;
        call(&mut module).inspect(|_| self.module = Some(module))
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
}

fn read_kind(route: &mut Socket) -> io::Result<Option<Kind>> {
    let link = match query::link(route, link_named(LINK, [])) {
        Err(error) if error.raw_os_error() == Some(ENODEV) => return Ok(None),
        link => link?.ok_or(io::ErrorKind::InvalidData)?,
    };
    let (mut infos, mut alias) = (Vec::new(), None);
    for attribute in link.attributes {
        match attribute {
            LinkAttribute::LinkInfo(all) => infos = all,
            LinkAttribute::IfAlias(text) => alias = Some(text),
            _ => {}
        }
    }
    let has_kind = |kind| infos.contains(&LinkInfo::Kind(kind));
    // A TAP device has the same kind as a TUN device, but carries Ethernet.
    Ok(Some(if has_kind(InfoKind::Tun) && link.header.link_layer_type == LinkLayerType::None {
        Kind::Tun { alias }
    } else if has_kind(InfoKind::Wireguard) {
        Kind::Module
    } else {
        Kind::Foreign
    }))
}

/// Sets the MTU of a link and brings it up, and returns its index.
fn bring_up(route: &mut Socket, name: &str, mtu: u32) -> io::Result<u32> {
    let link = query::link(route, link_named(name, []))?.ok_or(io::ErrorKind::InvalidData)?;
    let mtu = LinkAttribute::Mtu(mtu);
    if !link.header.flags.contains(LinkFlags::Up) || !link.attributes.contains(&mtu) {
        route.change(&write::set_flags(link_named(name, [mtu]), LinkFlags::Up), 0)?;
    }
    Ok(link.header.index)
}
