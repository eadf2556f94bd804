//! Tests that TCP segments which conntrack considers invalid neither reset translated connections nor leak an
//! untranslated address.

use std::{
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
};

use netnode_api::services::CreateService;
use nix::sys::{
    socket::{
        AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, recv, sendto,
        setsockopt, socket, sockopt::ReceiveTimeout,
    },
    time::TimeVal,
};

use crate::{
    daemon::{addresses, serving, until},
    lab::inside,
    outbound::Site,
    talk::{Call, ask, serve_as},
};

const ACK: u8 = 0x10;
const FIN_PSH_URG: u8 = 0x29;
/// The offset added to a TCP sequence number to put it outside any receive window.
const SEQUENCE_OFFSET: u32 = 10_000_000;

/// Captures the TCP segments that reach a namespace, and sends forged ones.
struct Wire(OwnedFd);

struct Segment {
    from: SocketAddrV4,
    to: SocketAddrV4,
    sequence: u32,
    acknowledged: u32,
    payload: usize,
}

impl Wire {
    fn of(namespace: &Path) -> Self {
        let fd = inside(namespace, || {
            let flags = SockFlag::SOCK_CLOEXEC;
            socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Tcp).unwrap()
        });
        setsockopt(&fd, ReceiveTimeout, &TimeVal::new(0, 300_000)).unwrap();
        Self(fd)
    }

    /// The next captured segment; `None` if there is none.
    fn hear(&self) -> Option<Segment> {
        let mut buffer = [0; 2048];
        let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()).ok()?;
        let bytes = &buffer[..length];
        let (header, tcp) = bytes.split_at(usize::from(bytes[0] & 15) * 4);
        let address = |at: usize| Ipv4Addr::from(<[u8; 4]>::try_from(&header[at..at + 4]).unwrap());
        let port = |at: usize| u16::from_be_bytes([tcp[at], tcp[at + 1]]);
        let number = |at: usize| u32::from_be_bytes(tcp[at..at + 4].try_into().unwrap());
        Some(Segment {
            from: SocketAddrV4::new(address(12), port(0)),
            to: SocketAddrV4::new(address(16), port(2)),
            sequence: number(4),
            acknowledged: number(8),
            payload: tcp.len() - usize::from(tcp[12] >> 4) * 4,
        })
    }

    fn send(&self, segment: &Segment, flags: u8) {
        let Segment { from, to, sequence, acknowledged, .. } = segment;
        let build = |sum: u16| {
            let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
            let numbers = [sequence.to_be_bytes(), acknowledged.to_be_bytes()].concat();
            let rest = [&[5 << 4, flags, 255, 255][..], &sum.to_be_bytes(), &[0, 0], b"late"];
            [ports, numbers, rest.concat()].concat()
        };
        let unsummed = build(0);
        let length = u16::try_from(unsummed.len()).unwrap().to_be_bytes();
        let pseudo = [&from.ip().octets()[..], &to.ip().octets(), &[0, 6], &length, &unsummed];
        let words = pseudo.concat();
        let words =
            words.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
        let sum: u32 = words.sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        let sum = !u16::try_from((folded & 0xffff) + (folded >> 16)).unwrap();
        let to = SockaddrIn::from(*to);
        sendto(self.0.as_raw_fd(), &build(sum), &to, MsgFlags::empty()).unwrap();
    }

    /// Sends back a segment of a live connection, with a sequence number far ahead.
    fn interfere(&self, call: &mut Call) {
        while self.hear().is_some() {}
        call.goes_on().unwrap();
        let heard = std::iter::from_fn(|| self.hear()).find(|segment| segment.payload > 0).unwrap();
        let seen = heard.sequence.wrapping_add(u32::try_from(heard.payload).unwrap());
        let sequence = heard.acknowledged.wrapping_add(SEQUENCE_OFFSET);
        let stray =
            Segment { from: heard.to, to: heard.from, sequence, acknowledged: seen, payload: 4 };
        self.send(&stray, ACK);
    }
}

#[test]
fn invalid_tcp_segment_neither_resets_connections_nor_leaks_addresses() {
    let test = "invalid_tcp_segment_neither_resets_connections_nor_leaks_addresses";
    let Some(site) = Site::new(test, 1) else { return };
    let daemon = &site.daemons[0];
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let wanted = CreateService { name, network, ..CreateService::default() };
    let vip = daemon.ask(daemon.client.create_service(&wanted)).unwrap().vips[0].clone();
    let (client, backend) = (site.lab.namespace("client"), site.lab.namespace("backend"));
    serve_as(&backend, "0.0.0.0:80", "backend");
    let wanted = serving("web", "backend", &backend);
    let wanted =
        netnode_api::endpoints::AttachEndpoint { published: vec!["8080:80".into()], ..wanted };
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
    let endpoint = daemon.attach("web", "client", &client);
    // The backend injects an invalid segment into a connection that was made through a virtual IP.
    let to = SocketAddr::new(vip.parse().unwrap(), 80);
    until("it is served", || Call::to(&client, to).is_ok());
    let mut call = Call::to(&client, to).unwrap();
    Wire::of(&backend).interfere(&mut call);
    for _ in 0..3 {
        call.goes_on().unwrap();
    }
    // The client injects an invalid segment into a connection that was made through a published port.
    let mut call = Call::to(site.outside(), "192.0.2.1:8080".parse().unwrap()).unwrap();
    Wire::of(site.outside()).interfere(&mut call);
    for _ in 0..3 {
        call.goes_on().unwrap();
    }
    // A segment without a connection is dropped: hosts outside never see the endpoint's own address.
    let (inner, outer) = (Wire::of(&client), Wire::of(site.outside()));
    let to = SocketAddrV4::new([192, 0, 2, 2].into(), 80);
    let from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 4000);
    for address in addresses(&endpoint) {
        let std::net::IpAddr::V4(address) = address else { continue };
        let from = SocketAddrV4::new(address, from.port());
        inner.send(&Segment { from, to, sequence: 1, acknowledged: 0, payload: 4 }, FIN_PSH_URG);
    }
    assert!(ask(&client, "192.0.2.2:80").is_some());
    let mut heard = std::iter::from_fn(|| outer.hear()).peekable();
    assert!(heard.peek().is_some());
    assert!(heard.all(|segment| *segment.from.ip() == Ipv4Addr::new(192, 0, 2, 1)));
}
