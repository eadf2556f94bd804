//! Duplicate address detection, which checks a LAN for an address before an endpoint uses it (RFC 5227,
//! section 2.1; RFC 4862, section 5.4).
//!
//! The kernel sends ARP and neighbour solicitations from a macvlan link in a temporary namespace. The link
//! has no address, so the probes claim nothing and change no neighbour's cache.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::IpAddr,
    panic, thread,
    time::{Duration, Instant},
};

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage},
};
use netnode_plan::{
    host::{
        links::{Kind, Link, Mark, Setting},
        reconcile::LinkChange,
    },
    records::{LinkName, Mac, MacvlanMode, NetworkId},
};
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
};

use super::{
    LOOPBACK,
    index::IndexCache,
    query, settings,
    socket::{Request, Socket},
    write::{self, Placement, family_of},
};

/// Name of the probing link.
const LINK: &str = "probe0";
/// Number of probes per address, and their interval. RFC 5227 waits for seconds to catch hosts that are just
/// connecting. That is too slow for a container start, and established hosts respond immediately.
const MCAST_SOLICIT: u32 = 3;
const RETRANS_TIME_MS: u32 = 60;
/// The detection timeout, which covers all probes and a response to the last probe.
const TIMEOUT: Duration = Duration::from_millis(220);
/// Interval between reads of the neighbour table.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum MTU for IPv6.
const MTU: u32 = 1280;

/// Returns the addresses that are in use on the LAN of `parent`, with their MAC addresses. Takes about 200
/// ms, unless all are in use.
///
/// # Errors
/// There is no such link ([`io::ErrorKind::NotFound`]), or the probes can't be sent.
pub fn holders(parent: &LinkName, addresses: &[IpAddr]) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let mut host = Socket::route()?;
    let parent_index = IndexCache::default().resolve(&mut host, parent).map_err(no_such_link)?;
    thread::scope(|scope| {
        let asked = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let own = File::open("/proc/thread-self/ns/net")?;
            send_probes(&mut host, &own, parent, parent_index, addresses)
        });
        asked.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

/// Converts `ENODEV`, the kernel's error for a missing link, to `NotFound`.
fn no_such_link(error: io::Error) -> io::Error {
    let is_missing = error.raw_os_error() == Some(Errno::ENODEV as i32);
    if is_missing { io::ErrorKind::NotFound.into() } else { error }
}

/// Sends the probes from the calling thread's temporary namespace. `host` is a socket in the host's
/// namespace.
fn send_probes(
    host: &mut Socket,
    own: &File,
    parent: &LinkName,
    parent_index: u32,
    addresses: &[IpAddr],
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let name = LinkName::new(LINK).map_err(|error| io::Error::other(error.to_string()))?;
    let kind = Kind::Macvlan { parent: parent.clone(), mode: MacvlanMode::Bridge };
    let link = Link::new(Mark::network(NetworkId([0; 16])), kind, MTU);
    let placement = Placement { into: Some(own), parent: Some(parent_index) };
    execute_all(host, write::add(&name, &link, &placement))?;
    // Skip duplicate detection for the link-local address, which would delay the probes. Without IPv6 this
    // fails harmlessly.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{LINK}/accept_dad"), "0");
    // The link must neither solicit routers nor take an address from them.
    settings::Writer::default().write(&name, Setting::AcceptRa, 0)?;
    let mut socket = Socket::route()?;
    let index = IndexCache::default().resolve(&mut socket, &name)?;
    let counts = [(Setting::McastSolicit, MCAST_SOLICIT), (Setting::McastSolicitV6, MCAST_SOLICIT)];
    let intervals =
        [(Setting::RetransTime, RETRANS_TIME_MS), (Setting::RetransTimeV6, RETRANS_TIME_MS)];
    for (setting, value) in counts.into_iter().chain(intervals) {
        match execute_all(&mut socket, settings::request(index, setting, value)) {
            // A kernel without IPv6 has no neighbour table for it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    // Bring `lo` up too, which adds routes. In a namespace that has never had a route, the kernel treats all
    // IPv4 addresses as broadcast and sends no ARP requests.
    let up =
        [LOOPBACK, index].into_iter().filter_map(|link| write::change(link, &LinkChange::Up, None));
    execute_all(&mut socket, up)?;
    execute_all(&mut socket, addresses.iter().map(|address| probe_request(index, *address)))?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = resolved_neighbours(&mut socket, addresses)?;
        if found.len() >= addresses.len() || Instant::now() >= deadline {
            return Ok(found);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn execute_all(socket: &mut Socket, requests: impl IntoIterator<Item = Request>) -> io::Result<()> {
    match socket.batch(requests.into_iter().collect())?.into_iter().next() {
        Some((_, error)) => Err(error),
        None => Ok(()),
    }
}

/// Builds the equivalent of `ip neighbour add ADDRESS dev LINK use`, which makes the kernel send ARP requests or
/// neighbour solicitations for the address.
fn probe_request(index: u32, address: IpAddr) -> Request {
    let mut message = NeighbourMessage::default();
    message.header.family = family_of(address).0;
    message.header.ifindex = index;
    message.header.flags = NeighbourFlags::Use;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    (RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE)
}

/// Returns the probed addresses that were resolved, ignoring unsolicited entries such as routers.
fn resolved_neighbours(socket: &mut Socket, asked: &[IpAddr]) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let all = query::neighbours(socket, AddressFamily::Unspec)?;
    let answered = all.into_iter().filter_map(|(_, address, mac)| {
        let address = address.filter(|address| asked.contains(address))?;
        Some((address, mac.filter(|mac| mac.is_an_interfaces())?))
    });
    Ok(answered.collect())
}
