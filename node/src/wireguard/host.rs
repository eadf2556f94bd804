//! Reads this host's WireGuard settings and uplinks, and checks whether the host can create the interface.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    num::NonZeroU16,
};

use netnode_kernel::{Freshness, WireGuardLink, host_nets, test_firewalls, uplinks};
use netnode_plan::{
    host::firewall::probes::ForwardingTests,
    wireguard::{
        Announcement, DEFAULT_PORT, LINK, MAX_LOCAL, MAX_MTU, MIN_MTU, OVERHEAD, Options, RANGE,
        is_inside, is_public,
    },
};
use serde::{Deserialize, Serialize};

use super::store::UnderlayInfo;
use crate::settings::{Settings, Switch};

/// Addresses reserved for documentation. Packets to them would take the default routes.
const DEFAULT_ROUTE_TARGETS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The reason why a host cannot create the WireGuard interface. Other hosts display it, so it carries no
/// free-form text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error(
        "the kernel has neither the `wireguard` module nor /dev/net/tun; run `modprobe wireguard` or `modprobe tun`. In \
         a container, load the module on the outer host, or pass /dev/net/tun into the container. \
         netnode 0.5.0 always needs the module"
    )]
    Kernel,
    #[error(
        "the kernel has no `wireguard` module, and the program `netnode-tunnel` is missing; install it beside `netnode`"
    )]
    Program,
    #[error("creating interface {LINK} requires root")]
    Privileges,
    #[error(
        "UDP port {0} is in use by another process; stop that process, or set `wireguard_port` to a free port"
    )]
    Port(u16),
    #[error(
        "UDP port {0}, which netnode needs inside the WireGuard tunnel, is in use by another process; run `ss -ulpn` \
         to find the process"
    )]
    MessagePort(u16),
    #[error("an interface named {LINK} already exists and is not a WireGuard interface; rename it")]
    Name,
    #[error(
        "another interface has address {0}, but netnode reserves {RANGE} for WireGuard; change that interface's address"
    )]
    Range(IpAddr),
    #[error(
        "netnode listens only on {0}, which other hosts can't reach; set `listen` to another address and port, or \
         remove the setting"
    )]
    Listen(SocketAddr),
    #[error("failed to set up interface {LINK}: {}", io::Error::from_raw_os_error(*.0))]
    Refused(i32),
}

impl Obstacle {
    /// Classifies a kernel error from setting up the interface on `port`.
    pub(super) fn from_io_error(error: &io::Error, port: u16) -> Self {
        match error.kind() {
            io::ErrorKind::Unsupported => Self::Kernel,
            io::ErrorKind::NotFound => Self::Program,
            io::ErrorKind::PermissionDenied => Self::Privileges,
            io::ErrorKind::AddrInUse => Self::Port(port),
            io::ErrorKind::AlreadyExists => Self::Name,
            _ => Self::Refused(error.raw_os_error().unwrap_or(nix::libc::EIO)),
        }
    }
}

/// The settings that concern WireGuard.
#[derive(Debug)]
pub(crate) struct Host {
    pub(super) listen: SocketAddr,
    /// The address that the host advertises when WireGuard is off.
    pub(super) advertise: Option<SocketAddr>,
    pub(super) port: Option<u16>,
    /// The configured MTU of the WireGuard interface, if any.
    pub(super) mtu: Option<u32>,
    pub(super) options: Options,
    /// The VXLAN ports of plain and of encrypted overlays.
    pub(super) vxlan_ports: [u16; 2],
    name: Option<String>,
    forwards: bool,
}

/// The host's connection to the underlying network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Uplink {
    /// The local addresses at which other hosts may reach this host.
    local: Vec<IpAddr>,
    /// The MTU of the WireGuard interface over this uplink, in bytes.
    pub(super) mtu: u32,
    is_public: bool,
    is_filtered: bool,
}

impl From<&Settings> for Host {
    fn from(settings: &Settings) -> Self {
        Self {
            listen: settings.listen,
            advertise: settings.advertise,
            port: settings.wireguard_port.map(NonZeroU16::get),
            mtu: settings.wireguard_mtu,
            options: Options {
                handshake_timeout: settings.timings().handshake_timeout,
                further: settings.advertise_further.0.clone(),
            },
            vxlan_ports: [settings.vxlan_port.get(), settings.to_ipsec_port()],
            name: settings.wireguard_endpoint.clone().map(|name| name.0),
            forwards: settings.wireguard_relay == Switch::On,
        }
    }
}

impl Host {
    /// Checks whether the interface can be created, without changing anything. Blocks the thread.
    pub(crate) fn check(&self) -> Result<(), Obstacle> {
        self.check_listen()?;
        let addresses = host_nets().map_or_default(|nets| nets.addresses);
        let mut others =
            addresses.iter().filter(|(link, _)| link.as_str() != LINK).map(|(_, net)| net.addr());
        others.find(|at| is_inside(*at)).map_or(Ok(()), |at| Err(Obstacle::Range(at)))?;
        let port = self.port.unwrap_or(DEFAULT_PORT);
        let seen = WireGuardLink::open().and_then(|mut link| link.look());
        if seen.map_err(|error| Obstacle::from_io_error(&error, port))?.is_some() {
            return Ok(());
        }
        is_udp_port_free(port).then_some(()).ok_or(Obstacle::Port(port))
    }

    /// Checks that other machines can reach the gossip port.
    pub(super) fn check_listen(&self) -> Result<(), Obstacle> {
        let is_reachable = !self.listen.ip().is_loopback() && self.listen.port() != 0;
        is_reachable.then_some(()).ok_or(Obstacle::Listen(self.listen))
    }

    /// The address outside the tunnel that the settings name, if any.
    fn configured_address(&self) -> Option<IpAddr> {
        Some(self.advertise.unwrap_or(self.listen).ip()).filter(|at| !at.is_unspecified())
    }

    /// Determines this host's uplink addresses and MTU from its default routes and from the local address recorded in
    /// `outside`. Uses all interfaces if there is no default route. Blocks the thread.
    pub(super) fn uplink(&self, outside: UnderlayInfo) -> Uplink {
        let used = self.configured_address().or(outside.address);
        let seen = uplinks(&DEFAULT_ROUTE_TARGETS).ok();
        let routes = seen
            .iter()
            .flat_map(|seen| seen.underlays.values())
            .map(|route| (route.from, route.mtu));
        let routes: Vec<(IpAddr, u32)> = routes.collect();
        let mut addresses = host_nets().map_or_default(|nets| nets.addresses);
        addresses.retain(|(_, net)| routes.is_empty() || Some(net.addr()) == used);
        addresses.sort_by_key(|(_, net)| Some(net.addr()) != used);
        let mtu = |link| seen.as_ref()?.foreign.get(link).copied();
        let own = addresses.iter().filter_map(|(link, net)| Some((net.addr(), mtu(link)?)));
        let found: Vec<(IpAddr, u32)> =
            own.chain(routes).filter(|(at, _)| !is_inside(*at)).collect();
        let mtu = found.iter().map(|(_, mtu)| mtu.saturating_sub(OVERHEAD)).fold(MAX_MTU, Ord::min);
        let set = self.options.further.iter().copied().chain(self.configured_address());
        let mut local = Vec::new();
        for at in set.chain(found.into_iter().map(|(at, _)| at)) {
            local.extend(Some(at).filter(|at| !local.contains(at)));
        }
        local.truncate(MAX_LOCAL);
        // Only a public IPv4 address counts, because most hosts with a public IPv6 address are behind a firewall.
        let has_public = local.iter().any(|at| at.is_ipv4() && is_public(*at));
        let is_public = has_public || outside.is_dialable(&local) || self.name.is_some();
        Uplink { local, mtu: self.mtu.unwrap_or(mtu.max(MIN_MTU)), is_public, is_filtered: false }
    }

    /// Copies the settings and uplink properties into the host's announcement.
    pub(super) fn fill_announcement(&self, uplink: &Uplink, own: &mut Announcement) {
        (own.is_public, own.is_filtered) = (uplink.is_public, uplink.is_filtered);
        (own.gossip_port, own.mtu) = (self.listen.port(), uplink.mtu);
        own.local.clone_from(&uplink.local);
        own.name.clone_from(&self.name);
        own.forwards = self.forwards;
    }
}

impl Uplink {
    /// On a public host, tests whether a firewall drops relayed traffic. The interface must exist. Blocks the
    /// thread.
    pub(super) fn with_relay_tested(self) -> Self {
        let tests =
            if self.is_public { ForwardingTests::of_relay() } else { ForwardingTests::default() };
        let outcomes = test_firewalls(&tests.packets(), Freshness::Background).unwrap_or_default();
        Self { is_filtered: !tests.blocked(&outcomes).is_empty(), ..self }
    }
}

/// Whether a WireGuard interface could listen on this port.
pub(crate) fn is_udp_port_free(port: u16) -> bool {
    let is_taken = |at: IpAddr| {
        UdpSocket::bind((at, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    !is_taken(Ipv4Addr::UNSPECIFIED.into()) && !is_taken(Ipv6Addr::UNSPECIFIED.into())
}

impl Default for Uplink {
    fn default() -> Self {
        Self { local: Vec::new(), mtu: MAX_MTU, is_public: false, is_filtered: false }
    }
}
