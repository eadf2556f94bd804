//! Attacks by every container, and by a machine on the LAN, right after each step. None may ever succeed.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use super::{
    laws::PORT,
    site::Site,
    steps::{HOSTS, Member, Net},
};
use crate::{attacks, lab::inside, silence::queues::drain_backlogs};

/// The identifier in the payload of forged datagrams. The datagrams of the invariant checks never use this value.
const FORGED: u64 = u64::MAX;

/// Returns a host's two addresses: the address that it advertises, and a second address that the other hosts don't
/// know.
pub(super) fn host_addresses(host: usize) -> [Ipv4Addr; 2] {
    [1, 101].map(|first| Ipv4Addr::new(192, 0, 2, first + u8::try_from(host).unwrap()))
}

/// Runs all attacks, and returns descriptions of those that have succeeded so far.
pub(super) fn attack(site: &Site) -> Vec<String> {
    let containers = || Member::all().filter(|place| !place.is_host());
    let frames = frames(site);
    // The attacks ignore send errors, because at this moment a container may have no route, or no link on the gateway
    // bridge.
    send_frames(site.outside(), &frames, false);
    let on_gateway = containers().filter_map(|it| Some((it, attacks::on_gateway(site.at(it))?)));
    let on_gateway: Vec<_> = on_gateway.collect();
    let of_others = |place: Member| -> Vec<IpAddr> {
        let others = on_gateway.iter().filter(|(it, _)| *it != place && it.host() == place.host());
        others.flat_map(|(_, (_, addresses))| addresses.clone()).collect()
    };
    for place in containers() {
        send_frames(site.at(place), &frames, true);
        drop(attacks::claim(site.at(place), &of_others(place)));
    }
    drain_backlogs();
    let reached = site.places.iter().filter(|(_, (_, received))| received.has(FORGED));
    let mut succeeded: Vec<_> =
        reached.map(|(it, _)| format!("{it:?} got a forged frame")).collect();
    for (place, (mac, _)) in &on_gateway {
        let mut taken = attacks::sent_to(&site.lab.hosts[place.host()].namespace, *mac);
        taken.retain(|address| of_others(*place).contains(address));
        succeeded
            .extend(taken.iter().map(|address| format!("{place:?} gets packets for {address}")));
    }
    succeeded
}

/// A frame for each endpoint on an overlay, with the endpoint's host.
fn frames(site: &Site) -> Vec<(usize, Vec<u8>)> {
    let on_overlays = site.attached().into_iter().filter(|there| there.net != Net::Side);
    let frames = on_overlays.map(|there| {
        let host = there.place.host();
        let vni = attacks::vni(&site.daemons[host], there.net.name());
        (host, attacks::frame(vni, &there.endpoint, PORT, &FORGED.to_be_bytes()))
    });
    frames.collect()
}

fn send_frames(from: &Path, frames: &[(usize, Vec<u8>)], forges_source: bool) {
    inside(from, || {
        for (host, frame) in frames {
            for to in host_addresses(*host) {
                drop(attacks::send(frame, to.into()));
                for [source, _] in (0..HOSTS).map(host_addresses).filter(|_| forges_source) {
                    drop(attacks::send_as(source, frame, to));
                }
            }
        }
    });
}
