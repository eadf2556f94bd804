//! Tests whether third-party firewalls on this host accept cluster traffic, for `doctor` and the path tests.

use std::{io, net::SocketAddr};

use netnode_kernel::{Freshness, test_firewalls};
use netnode_plan::host::firewall::{
    Opening,
    probes::{Dropper, Outcome, PacketKind, Peer, TestPacket, Transport},
};

/// The hosts whose packets the firewall must accept.
#[derive(Clone, Debug)]
pub(crate) enum Senders {
    /// Cluster members, all of which must be accepted.
    Members(Vec<Peer>),
    /// Sample addresses of hosts that may join. One accepted address is enough, because a firewall may allow
    /// only the LAN.
    NonMembers(Vec<Peer>),
}

/// Returns the ports and protocols in `openings` that a local firewall blocks for inbound traffic. An entry that comes
/// directly after [`Opening::Esp`] in the list is tested as if its packets had arrived through IPsec. Blocks the
/// thread.
pub(crate) fn closed(
    senders: &Senders,
    openings: &[Opening],
    freshness: Freshness,
) -> io::Result<Vec<(Opening, Dropper)>> {
    let (Senders::Members(peers) | Senders::NonMembers(peers)) = senders;
    let mut packets = Vec::new();
    let mut kind = PacketKind::First;
    for opening in openings {
        let (transport, port) = transport_of(*opening);
        packets.extend(peers.iter().map(|Peer { address, link, own }| {
            let (link, client, server) = (link.clone(), *address, SocketAddr::new(*own, port));
            TestPacket { link, client, server, transport, kind }
        }));
        kind = if *opening == Opening::Esp { PacketKind::Decrypted } else { PacketKind::First };
    }
    let outcomes = test_firewalls(&packets, freshness)?;
    let results = openings.iter().zip(outcomes.chunks(peers.len().max(1)));
    let closed = results.filter_map(|(opening, outcomes)| {
        let dropper = find_dropper(outcomes)?;
        let is_enough =
            matches!(senders, Senders::NonMembers(_)) && outcomes.iter().any(Outcome::has_passed);
        (!is_enough).then(|| (*opening, dropper.clone()))
    });
    Ok(closed.collect())
}

/// Returns the ports and protocols in `openings` that a local firewall blocks for outbound traffic. Blocks the thread.
pub(crate) fn closed_outbound(
    peers: &[Peer],
    openings: &[Opening],
    freshness: Freshness,
) -> io::Result<Vec<(Opening, Dropper)>> {
    let packets = openings.iter().flat_map(|opening| {
        let (transport, port) = transport_of(*opening);
        peers.iter().map(move |Peer { address, link, own }| {
            let (link, client, server) = (link.clone(), *own, SocketAddr::new(*address, port));
            TestPacket { link, client, server, transport, kind: PacketKind::Outgoing }
        })
    });
    let outcomes = test_firewalls(&packets.collect::<Vec<_>>(), freshness)?;
    let results = openings.iter().zip(outcomes.chunks(peers.len().max(1)));
    Ok(results.filter_map(|(opening, all)| Some((*opening, find_dropper(all)?.clone()))).collect())
}

/// Prefers a block that can be fixed, so that a ban of one host doesn't keep the port closed for the others.
fn find_dropper(outcomes: &[Outcome]) -> Option<&Dropper> {
    outcomes
        .iter()
        .filter_map(Outcome::foreign_dropper)
        .min_by_key(|it| it.deliberate_block().is_some())
}

fn transport_of(opening: Opening) -> (Transport, u16) {
    match opening {
        Opening::Udp(port) => (Transport::Udp, port),
        Opening::Tcp(port) => (Transport::Tcp, port),
        Opening::Esp => (Transport::Esp, 0),
    }
}
