//! Routes packets between a tunnel's WireGuard link and its gateways.
//!
//! The tunnel's namespace has no addresses, and its main table is empty. One rule for each device selects the table of that
//! device's gateway, so a packet from a device can go nowhere else. A further table returns the gateways' packets.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr},
    os::fd::AsRawFd,
};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage as Message,
    link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo},
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage},
};
use netnode_plan::{
    devices::{MTU, RANGE, TUNNEL_LINK, V6_PREFIX, to_v6},
    host::links::Route,
    records::NetworkId,
};
use nix::libc::ENODEV;

use crate::linux::{
    forwarding::enable_sysctl, has_v6, namespace::inside, query, socket::Socket, write,
};

const DEVICE_PRIORITY: u32 = 100;
const RETURN_PRIORITY: u32 = 200;
const RETURN_TABLE: u32 = 200;
/// The MAC address of both ends of each veth pair between a tunnel and a gateway. The links don't use neighbour
/// discovery, so each end addresses frames to its own MAC address, which must therefore equal its peer's.
const VETH_MAC: [u8; 6] = [0x02, 0x6e, 0x6e, 0x64, 0x65, 0x76];

/// A netlink socket in the namespace of a tunnel or a gateway.
pub(super) struct Router(Socket);

impl Router {
    /// Opens the calling thread's namespace, and enables forwarding there.
    pub(super) fn open() -> io::Result<Self> {
        for family in ["ipv4", "ipv6"] {
            enable_sysctl(&format!("/proc/sys/net/{family}/conf/all/forwarding"))?;
        }
        Socket::route().map(Self)
    }

    /// Deletes the routing rules that send a device's packets to any gateway other than its own.
    pub(super) fn remove_other_rules(
        &mut self,
        devices: &BTreeMap<Ipv4Addr, NetworkId>,
    ) -> io::Result<()> {
        let wanted = device_rules(devices);
        for (source, table) in self.rules()?.difference(&wanted) {
            self.0.change(&Message::DelRule(device_rule(*source, *table)), 0)?;
        }
        Ok(())
    }

    pub(super) fn add_rules(&mut self, devices: &BTreeMap<Ipv4Addr, NetworkId>) -> io::Result<()> {
        for (source, table) in device_rules(devices).difference(&self.rules()?) {
            self.0.create(&Message::NewRule(device_rule(*source, *table)))?;
        }
        Ok(())
    }

    /// Sends the gateways' packets for devices to the WireGuard link with this index.
    pub(super) fn route_to_devices(&mut self, index: u32, resolver: Ipv4Addr) -> io::Result<()> {
        for address in in_both_families(resolver) {
            // Remove the address and the default route that release 0.2.0 gave to a tunnel. Newer tunnels have neither.
            let _ =
                self.0.change(&Message::DelRoute(write::route(index, &default_route(address))), 0);
            let _ = self.0.change(&Message::DelAddress(own_address(index, address)), 0);
            let range = if address.is_ipv4() {
                RANGE.into()
            } else {
                IpNet::new_assert(V6_PREFIX.into(), 96)
            };
            let route = write::table_route(index, RETURN_TABLE, &Route::new(range, None));
            self.0.create(&Message::NewRoute(route))?;
            let mut rule = rule(address, RETURN_PRIORITY, RETURN_TABLE);
            rule.header.flags = RuleFlags::Invert;
            rule.attributes.push(RuleAttribute::Iifname(TUNNEL_LINK.into()));
            self.0.create(&Message::NewRule(rule))?;
        }
        Ok(())
    }

    /// Connects a gateway's namespace with a veth pair, and gives it the resolver's address.
    pub(super) fn connect(
        &mut self,
        gateway: NetworkId,
        namespace: &File,
        resolver: Ipv4Addr,
    ) -> io::Result<()> {
        let (name, mut far) = (format!("nn-g{}", gateway.short()), inside(namespace, Self::open)??);
        if far.index_of(TUNNEL_LINK).is_err() || self.index_of(&name).is_err() {
            far.remove_link(TUNNEL_LINK).and(self.remove_link(&name))?;
            let common = || [LinkAttribute::Mtu(MTU), LinkAttribute::Address(VETH_MAC.into())];
            let end = |name| write::link_named(name, common());
            let (mut near, mut peer) = (end(&name), end(TUNNEL_LINK));
            peer.attributes.push(LinkAttribute::NetNsFd(namespace.as_raw_fd()));
            let data = LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer)));
            near.attributes
                .push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth), data]));
            self.0.create(&Message::NewLink(near))?;
        }
        let (near_index, far_index) = (self.bring_up(&name)?, far.bring_up(TUNNEL_LINK)?);
        for address in in_both_families(resolver) {
            let default = default_route(address);
            far.0.create(&Message::NewAddress(own_address(far_index, address)))?;
            far.0.create(&Message::NewRoute(write::route(far_index, &default)))?;
            let route = write::table_route(near_index, table_of(gateway), &default);
            self.0.create(&Message::NewRoute(route))?;
        }
        Ok(())
    }

    /// Removes a link if it exists.
    pub(super) fn remove_link(&mut self, name: &str) -> io::Result<()> {
        match self.0.change(&Message::DelLink(write::link_named(name, [])), 0) {
            Err(error) if error.raw_os_error() == Some(ENODEV) => Ok(()),
            result => result,
        }
    }

    fn bring_up(&mut self, name: &str) -> io::Result<u32> {
        let flags = LinkFlags::Up | LinkFlags::Noarp;
        self.0.change(&write::set_flags(write::link_named(name, []), flags), 0)?;
        self.index_of(name)
    }

    fn index_of(&mut self, name: &str) -> io::Result<u32> {
        let link = query::link(&mut self.0, write::link_named(name, []))?;
        Ok(link.ok_or(io::ErrorKind::InvalidData)?.header.index)
    }

    /// The source address and table of each device's rules.
    fn rules(&mut self) -> io::Result<BTreeSet<(IpAddr, u32)>> {
        let all = query::rules(&mut self.0, AddressFamily::Unspec)?;
        let rules = all.into_iter().filter_map(|found| {
            let (mut source, mut table) = (None, None);
            for attribute in found.attributes {
                match attribute {
                    RuleAttribute::Source(address) => source = Some(address),
                    RuleAttribute::Table(number) => table = Some(number),
                    _ => {}
                }
            }
            source.zip(table)
        });
        Ok(rules.collect())
    }
}

fn device_rules(devices: &BTreeMap<Ipv4Addr, NetworkId>) -> BTreeSet<(IpAddr, u32)> {
    devices
        .iter()
        .flat_map(|(at, gateway)| in_both_families(*at).map(|at| (at, table_of(*gateway))))
        .collect()
}

/// Derives the number of a device gateway's routing table from the gateway's ID. The top bit is set, so that the number
/// never collides with the kernel's built-in tables.
fn table_of(NetworkId([a, b, c, d, ..]): NetworkId) -> u32 {
    u32::from_be_bytes([a | 0x80, b, c, d])
}

fn in_both_families(address: Ipv4Addr) -> impl Iterator<Item = IpAddr> {
    [address.into()].into_iter().chain(has_v6().then(|| to_v6(address).into()))
}

fn default_route(family_of: IpAddr) -> Route {
    Route::new(IpNet::new_assert(family_of, 0).trunc(), None)
}

fn own_address(index: u32, address: IpAddr) -> netlink_packet_route::address::AddressMessage {
    write::address(index, address, IpNet::from(address).prefix_len())
}

fn rule(family_of: IpAddr, priority: u32, table: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    (message.header.family, message.header.action) =
        (write::family_of(family_of).0, RuleAction::ToTable);
    message.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Table(table)];
    message
}

fn device_rule(source: IpAddr, table: u32) -> RuleMessage {
    let mut message = rule(source, DEVICE_PRIORITY, table);
    message.header.src_len = write::family_of(source).1;
    message.attributes.push(RuleAttribute::Source(source));
    message
}
