//! Announces addresses to neighbours, by ARP and neighbour advertisements.

use std::{collections::BTreeMap, fs::File, io, os::fd::AsRawFd, thread, time::Duration};

use netnode_plan::records::LinkName;
use nix::{
    ifaddrs::getifaddrs,
    net::if_::InterfaceFlags,
    sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto},
};

use super::namespace::inside;

/// The Ethernet frames to send over each link.
pub(super) type Announcements = BTreeMap<LinkName, Vec<Vec<u8>>>;

/// Maximum number of checks for `IFF_RUNNING`, which a new link gets shortly after it is brought up.
const MAX_LINK_POLLS: u32 = 20;
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(5);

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
    let links = || -> io::Result<Vec<_>> {
        let links = getifaddrs()?.filter_map(|link| {
            let announced = announcements.get(&LinkName::new(&link.interface_name).ok()?)?;
            let at: LinkAddr = *link.address.as_ref()?.as_link_addr()?;
            Some((link.flags.contains(InterfaceFlags::IFF_RUNNING), at, announced))
        });
        Ok(links.collect())
    };
    let mut found = links()?;
    for _ in 1..MAX_LINK_POLLS {
        if found.iter().all(|(is_running, ..)| *is_running) {
            break;
        }
        thread::sleep(LINK_POLL_INTERVAL);
        found = links()?;
    }
    for (_, at, announced) in found {
        for frame in announced {
            // Errors don't matter: a link that is down has no neighbours.
            let _ = sendto(fd.as_raw_fd(), frame, &at, MsgFlags::empty());
        }
    }
    Ok(())
}
