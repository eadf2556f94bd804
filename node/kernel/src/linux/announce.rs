//! Announces addresses to neighbours, by ARP and neighbour advertisements.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::AsRawFd,
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netnode_plan::records::LinkName;
use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto},
};

use super::{namespace::inside, query, socket::Socket, write::link_named};

/// The Ethernet frames to send over each link.
pub(super) type Announcements = BTreeMap<LinkName, Vec<Vec<u8>>>;

/// Maximum number of checks for `IFF_RUNNING`. The kernel may take a second to notice a new link's carrier.
const MAX_LINK_POLLS: u32 = 400;
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of cached link addresses. The lowest indexes are kept, which include those of overlay bridges.
const MAX_CACHED_ADDRESSES: usize = 64;

/// Sends announcements on a background thread, because closing a packet socket takes tens of milliseconds. A
/// neighbour that misses an announcement resolves the address again later.
pub(super) fn announce(namespace: &File, announcements: Announcements) -> io::Result<()> {
    let namespace = namespace.try_clone()?;
    thread::Builder::new().name("announce".into()).spawn(move || {
        let announced = inside(&namespace, || send(&announcements)).flatten();
        if let Err(error) = announced {
            tracing::debug!("failed to announce a new MAC address to neighbours: {error}");
        }
    })?;
    Ok(())
}

/// Waits briefly for the links to be running, and sends the frames. The calling thread must be in their
/// namespace.
fn send(announcements: &Announcements) -> io::Result<()> {
    // Open the packet socket without a protocol, so that it can send frames but doesn't receive any.
    let fd = socket::socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    let mut netlink = Socket::route()?;
    let mut polls = 0..MAX_LINK_POLLS;
    for (name, announced) in announcements {
        let link = loop {
            let link = query::link(&mut netlink, link_named(name.as_str(), [])).ok().flatten();
            let is_starting = link.as_ref().is_some_and(|it| is_starting(&mut netlink, it));
            if !is_starting || polls.next().is_none() {
                break link;
            }
            thread::sleep(LINK_POLL_INTERVAL);
        };
        let Some(at) = link.and_then(|it| link_address(it.header.index)) else { continue };
        for frame in announced {
            // Errors don't matter: a link that is down has no neighbours.
            let _ = sendto(fd.as_raw_fd(), frame, &at, MsgFlags::empty());
        }
    }
    Ok(())
}

/// Whether a link is up, but can't pass frames yet. The kernel activates the ends of a veth pair one after the other, and a
/// bridge discards the frames of a port until the port's own end is running.
fn is_starting(netlink: &mut Socket, link: &LinkMessage) -> bool {
    let is_waiting = |it: &LinkMessage| {
        it.header.flags.contains(LinkFlags::Up) && !it.header.flags.contains(LinkFlags::Running)
    };
    let mut peer = LinkMessage::default();
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Link(index) => peer.header.index = *index,
            LinkAttribute::LinkNetNsId(id) => peer.attributes.push(LinkAttribute::IfNetnsId(*id)),
            _ => {}
        }
    }
    is_waiting(link)
        || (peer.header.index != 0
            && query::link(netlink, peer).is_ok_and(|it| it.as_ref().is_some_and(is_waiting)))
}

/// Returns the socket address for sending frames over a link.
///
/// Safe code can get such an address only by listing all links, which is slow next to many containers. A raw packet
/// socket uses only the index in the address, so a cached address is valid in every namespace.
fn link_address(index: u32) -> Option<LinkAddr> {
    static CACHE: Mutex<BTreeMap<u32, LinkAddr>> = Mutex::new(BTreeMap::new());
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(address) = cache().get(&index) {
        return Some(*address);
    }
    let mut all = getifaddrs().ok()?.filter_map(|link| Some(*link.address?.as_link_addr()?));
    let address = all.find(|address| u32::try_from(address.ifindex()) == Ok(index))?;
    let mut cache = cache();
    cache.insert(index, address);
    if cache.len() > MAX_CACHED_ADDRESSES {
        cache.pop_last();
    }
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_address_has_the_requested_index_also_when_it_is_cached() {
        for _ in 0..2 {
            assert_eq!(link_address(1).unwrap().ifindex(), 1);
            assert_eq!(link_address(u32::MAX), None);
        }
    }
}
