//! Helpers that forge the packets that a container can send with `CAP_NET_RAW`, which Docker grants by default.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    path::Path,
};

use netnode_api::endpoints::Endpoint;
use netnode_plan::{host::reconcile, records::Mac};
use nix::{
    ifaddrs::getifaddrs,
    libc,
    sys::socket::{MsgFlags, sendto},
};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{
    daemon::{Daemon, addresses},
    lab::{by_hand, inside},
};

pub(crate) const VXLAN_PORT: u16 = 4789;
/// An unprivileged source port. `LOW` is a privileged port that only VXLAN tunnels and root can use. Neither is in the
/// ephemeral range.
pub(crate) const HIGH: u16 = 30_000;
pub(crate) const LOW: u16 = 800;
/// A container's interface on the gateway bridge.
const GATEWAY_LINK: &str = "gw0";

pub(crate) fn vni(daemon: &Daemon, network: &str) -> u32 {
    daemon.ask(daemon.client.network(network)).unwrap().network.options["vni"].parse().unwrap()
}

/// An IPv4 packet with a UDP datagram.
fn datagram(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let length = |headers: usize| u16::try_from(headers + payload.len()).unwrap().to_be_bytes();
    let mut ip = [&[0x45, 0][..], &length(28), &[0, 0, 0, 0, 64, 17, 0, 0]].concat();
    ip.extend([from.0.octets(), to.0.octets()].concat());
    let sum: u32 = ip.chunks(2).map(|two| u32::from(u16::from_be_bytes([two[0], two[1]]))).sum();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    [&ip[..], &from.1.to_be_bytes(), &to.1.to_be_bytes(), &length(8), &[0, 0], payload].concat()
}

/// The payload of a VXLAN packet (RFC 7348) that carries a datagram for a port of an endpoint.
pub(crate) fn frame(vni: u32, to: &Endpoint, port: u16, text: &[u8]) -> Vec<u8> {
    let IpAddr::V4(address) = addresses(to)[0] else { panic!("IPv4 comes first") };
    let [a, b, c, _] = address.octets();
    let packet = datagram((Ipv4Addr::new(a, b, c, 250), port), (address, port), text);
    let mac: Mac = to.mac.parse().unwrap();
    let ethernet = [&mac.0[..], &[2, 0, 0, 0, 0, 99, 8, 0]].concat();
    [&[8, 0, 0, 0][..], &(vni << 8).to_be_bytes(), &ethernet, &packet].concat()
}

/// Sends a frame from an ordinary socket of the calling thread's namespace.
pub(crate) fn send(frame: &[u8], to: IpAddr) -> io::Result<usize> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    UdpSocket::bind(any).unwrap().send_to(frame, (to, VXLAN_PORT))
}

/// Like `send`, but from a raw socket, with any source address.
pub(crate) fn send_as(source: Ipv4Addr, frame: &[u8], to: Ipv4Addr) -> io::Result<usize> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)));
    let packet = datagram((source, LOW), (to, VXLAN_PORT), frame);
    socket.unwrap().send_to(&packet, &SocketAddr::from((to, 0)).into())
}

/// A container's hardware address and IP addresses on the gateway bridge; `None` if it is not on it.
pub(crate) fn on_gateway(container: &Path) -> Option<(Mac, Vec<IpAddr>)> {
    inside(container, || {
        let all = getifaddrs().unwrap().filter(|link| link.interface_name == GATEWAY_LINK);
        let all: Vec<_> = all.filter_map(|link| link.address).collect();
        let mac = Mac(all.iter().find_map(|at| at.as_link_addr()?.addr())?);
        let v4 = all.iter().filter_map(|at| Some(at.as_sockaddr_in()?.ip().into()));
        let v6 = all.iter().filter_map(|at| Some(at.as_sockaddr_in6()?.ip()));
        Some((mac, v4.chain(v6.filter(|at| !at.is_unicast_link_local()).map(IpAddr::V6)).collect()))
    })
}

/// Claims addresses on the gateway bridge, by gratuitous ARP and by neighbour advertisements.
pub(crate) fn claim(container: &Path, addresses: &[IpAddr]) -> io::Result<()> {
    inside(container, || {
        let mut all = getifaddrs()?.filter(|link| link.interface_name == GATEWAY_LINK);
        let link = all.find_map(|link| link.address?.as_link_addr().copied());
        let link = link.ok_or(io::ErrorKind::NotFound)?;
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        for address in addresses {
            let frame = reconcile::frame(
                (*address, Mac(link.addr().unwrap())),
                reconcile::ArpForm::Request,
            );
            sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::empty())?;
        }
        Ok(())
    })
}

/// Returns the IP addresses that a host's neighbour table maps to this MAC address.
pub(crate) fn sent_to(host: &Path, mac: Mac) -> Vec<IpAddr> {
    let all = by_hand(host, "ip neighbour show");
    let lines = all.lines().filter(|line| line.contains(&mac.to_string()));
    lines.map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect()
}
