//! Waits until the kernel has delivered or dropped the packets that were sent before.
//!
//! Between namespaces, a packet can wait in three kinds of queues:
//!
//! - Each hop appends the packet to a receive queue, which [`backlogs`] drains.
//! - A packet waits in a neighbour entry while that entry is `INCOMPLETE`. The kernel sends the packet when the neighbour
//!   answers, and drops the packet when the entry becomes `FAILED`.
//! - A packet waits for `netnode-tunnel`, until that process goes back to sleep.
//!
//! The links of the lab have no queueing discipline. A test that adds one must not rely on this module.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Read,
    mem,
    path::{Path, PathBuf},
};

use netdb_tests::{backlogs, tunnels};
use nix::libc;
use socket2::{Domain, Socket, Type};

use crate::{
    daemon::until,
    lab::{by_hand, inside},
};

/// The shortened interval between the sender's three ARP requests. Three intervals must exceed the 800 ms by which
/// proxy ARP can delay a reply.
const ARP_INTERVAL_MS: &str = "300";

/// Waits until no earlier packet is in a receive queue or in one of these neighbour tables.
pub(super) fn drain(tables: &[&Neighbours]) {
    // Wait for each neighbour entry only once, because other traffic can keep making it incomplete again.
    let mut awaited = BTreeSet::new();
    loop {
        // Read the neighbour tables both before and after draining the receive queues, so that a packet can't move
        // unnoticed between a receive queue and a neighbour entry.
        let mut pending = incomplete(tables);
        drain_backlogs();
        pending.extend(incomplete(tables));
        pending.retain(|entry, _| awaited.insert(entry.clone()));
        if pending.is_empty() {
            return;
        }
        until("neighbour resolution succeeds or fails", || {
            // Steady traffic restarts a failed resolution between two reads, which resets its count of probes.
            let now = incomplete(tables);
            pending.retain(|entry, probes| {
                now.get(entry).is_some_and(|count| mem::replace(probes, *count) <= *count)
            });
            pending.is_empty()
        });
        drain_backlogs();
    }
}

/// Waits until every CPU and every userspace tunnel has processed the packets in its receive queues.
pub(crate) fn drain_backlogs() {
    /// A request and its reply each pass through two tunnels, or twice as many with the routing mesh.
    const MAX_TUNNEL_HOPS: usize = 8;
    backlogs::drain().unwrap();
    let all = tunnels::of_test();
    for _ in (0..MAX_TUNNEL_HOPS).filter(|_| !all.is_empty()) {
        for tunnel in &all {
            until("the tunnel is idle", || !tunnels::is_busy(*tunnel));
        }
        backlogs::drain().unwrap();
    }
}

/// The incomplete entries, each with the index of its table and with its count of probes.
fn incomplete(tables: &[&Neighbours]) -> BTreeMap<(usize, Vec<u8>), u32> {
    let of_table = |(index, table): (usize, &&Neighbours)| {
        table.incomplete().into_iter().map(move |(entry, probes)| ((index, entry), probes))
    };
    tables.iter().enumerate().flat_map(of_table).collect()
}

/// The neighbour table of a namespace. It is read by netlink, because starting `ip` is slow in the virtual machine.
pub(super) struct Neighbours(Socket);

impl Neighbours {
    /// Opens the table of the calling thread's namespace.
    pub(super) fn open() -> Self {
        Self(Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, None).unwrap())
    }

    /// The link index and the address of each incomplete entry, and its count of probes. See `nlmsghdr` and `ndmsg` in
    /// rtnetlink(7).
    fn incomplete(&self) -> Vec<(Vec<u8>, u32)> {
        let flags = u16::try_from(libc::NLM_F_REQUEST | libc::NLM_F_DUMP).unwrap().to_ne_bytes();
        let kind = libc::RTM_GETNEIGH.to_ne_bytes();
        self.0.send(&[&28_u32.to_ne_bytes()[..], &kind, &flags, &[0; 20]].concat()).unwrap();
        let (mut entries, mut buffer) = (Vec::new(), vec![0; 32 * 1024]);
        loop {
            let length = (&self.0).read(&mut buffer).unwrap();
            let mut rest = &buffer[..length];
            while let Some(length) = rest.first_chunk().copied().map(u32::from_ne_bytes) {
                let (message, next) = rest.split_at(length.try_into().unwrap());
                let field = |at: usize| u16::from_ne_bytes([message[at], message[at + 1]]);
                if field(4) != libc::RTM_NEWNEIGH {
                    assert_eq!(i32::from(field(4)), libc::NLMSG_DONE, "{message:?}");
                    return entries;
                }
                if field(24) == libc::NUD_INCOMPLETE {
                    // The first attribute is the address. An incomplete entry has no MAC address, so the count is next.
                    let next = 28 + usize::from(field(28));
                    assert_eq!(field(next + 2), libc::NDA_PROBES, "{message:?}");
                    let probes = u32::from_ne_bytes(*message[next + 4..].first_chunk().unwrap());
                    entries.push(([&message[20..24], &message[32..next]].concat(), probes));
                }
                rest = next;
            }
        }
    }
}

/// Makes ARP in a namespace fail after 0.9 s instead of 3 s, until this value is dropped.
///
/// An ARP request and its reply only pass through receive queues, so they don't need the time. The exception is a macvlan,
/// which leaves broadcasts to a worker thread; a namespace with a macvlan keeps its settings.
pub(super) struct FastArp {
    namespace: PathBuf,
    original: Vec<(PathBuf, String)>,
}

impl FastArp {
    pub(super) fn enable(namespace: &Path) -> Self {
        let shorten = |link: std::io::Result<fs::DirEntry>| {
            let setting = link.unwrap().path().join("retrans_time_ms");
            // A daemon may remove the link at any time.
            let original = fs::read_to_string(&setting).ok()?;
            fs::write(&setting, ARP_INTERVAL_MS).ok().map(|()| (setting, original))
        };
        let original = if by_hand(namespace, "ip -oneline link show type macvlan").is_empty() {
            inside(namespace, || {
                fs::read_dir("/proc/sys/net/ipv4/neigh").unwrap().filter_map(shorten).collect()
            })
        } else {
            Vec::new()
        };
        Self { namespace: namespace.to_owned(), original }
    }
}

impl Drop for FastArp {
    fn drop(&mut self) {
        inside(&self.namespace, || {
            for (setting, original) in &self.original {
                drop(fs::write(setting, original));
            }
        });
    }
}
