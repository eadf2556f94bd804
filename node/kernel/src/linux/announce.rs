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

use netlink_packet_route::link::LinkFlags;
use netnode_plan::records::LinkName;
use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto},
};

use super::{namespace::inside, query, socket::Socket, write::link_named};

/// The Ethernet frames to send over each link.
pub(super) type Announcements = BTreeMap<LinkName, Vec<Vec<u8>>>;

/// Maximum number of checks for `IFF_RUNNING`, which a new link gets shortly after it is brought up.
const MAX_LINK_POLLS: u32 = 20;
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
    let mut links = || -> Vec<_> {
        let links = announcements.iter().filter_map(|(name, announced)| {
            let link = query::link(&mut netlink, link_named(name.as_str(), [])).ok()??;
            Some((link.header, announced))
        });
        links.collect()
    };
    let mut found = links();
    for _ in 1..MAX_LINK_POLLS {
        if found.iter().all(|(link, _)| link.flags.contains(LinkFlags::Running)) {
            break;
        }
        thread::sleep(LINK_POLL_INTERVAL);
        found = links();
    }
    for (link, announced) in found {
        let Some(at) = link_address(link.index) else { continue };
        for frame in announced {
            // Errors don't matter: a link that is down has no neighbours.
            let _ = sendto(fd.as_raw_fd(), frame, &at, MsgFlags::empty());
        }
    }
    Ok(())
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
