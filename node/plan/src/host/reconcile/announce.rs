//! Gratuitous ARP and unsolicited neighbour advertisements. When an IP address moves to another MAC address,
//! neighbours would otherwise send to the old one for up to a minute.
//!
//! A local interface announces its own addresses, and the bridge floods the announcement to all other ports.
//! The interface must not receive it, because Linux would report an address conflict. The bridge announces
//! the addresses of remote endpoints.

use alloc::{borrow::Cow, collections::BTreeMap, vec::Vec};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::{Action, LinkChange};
use crate::{
    host::{
        checksum::checksum,
        links::{Kind, Link, Netns, SeenLink},
    },
    records::{LinkName, Mac},
};

/// Ethernet frame types.
const ETH_P_ARP: [u8; 2] = [0x08, 0x06];
const ETH_P_IPV6: [u8; 2] = [0x86, 0xdd];
/// All nodes on a link (RFC 4291, section 2.7.1), and the multicast MAC address for it (RFC 2464, section 7).
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
const ICMPV6: u8 = 58;

/// An IP address and its new MAC address.
pub type Neighbour = (IpAddr, Mac);

/// The two forms of gratuitous ARP (RFC 5227, section 3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArpForm {
    /// An ARP request, which is used on physical networks because some devices ignore unsolicited replies.
    Request,
    /// An ARP reply, which is used on netnode's own bridges. Linux accepts both forms, but a request costs a route
    /// lookup in every container.
    Reply,
}

/// A link's namespace, name, desired state and observed state.
pub(super) type LinkStates<'a> = (&'a Netns, &'a LinkName, Cow<'a, Link>, Cow<'a, SeenLink>);

/// Returns the actions that update neighbour caches after addresses or neighbour entries change.
pub(super) fn plan(kept: &[LinkStates<'_>], changes: &[Action]) -> Vec<Action> {
    let mut by_link: BTreeMap<(&Netns, &LinkName), Vec<&LinkChange>> = BTreeMap::new();
    for action in changes {
        let Action::Change { at, name, change } = action else { continue };
        if may_need_announcement(change) {
            by_link.entry((at, name)).or_default().push(change);
        }
    }
    let mut actions = Vec::new();
    if by_link.is_empty() {
        return actions;
    }
    // Announce only on bridges that existed before this plan. A new bridge has had no containers attached, so none can
    // have stale neighbour entries.
    let bridges =
        kept.iter().filter(|(_, _, link, there)| link.kind == Kind::Bridge && there.mark.is_some());
    let bridges: BTreeMap<_, _> =
        bridges.map(|(at, name, link, _)| ((*at, *name), &link.neighbours)).collect();
    let ports = kept.iter().filter_map(|(at, _, link, _)| {
        let (bridge, port) = link.port_of.as_ref()?;
        Some((link.veth_peer()?, (*at, bridge, port, *bridges.get(&(*at, bridge))?)))
    });
    let ports: BTreeMap<_, _> = ports.collect();
    let mut push_change = |at: &Netns, name: &LinkName, change| {
        actions.push(Action::Change { at: at.clone(), name: name.clone(), change });
    };
    for (at, name, link, there) in kept {
        let Some(changes) = by_link.get(&(*at, *name)) else { continue };
        match (&link.kind, &link.port_of) {
            (Kind::Vxlan { .. }, Some((bridge, _))) if there.mark.is_some() => {
                let put = changes.iter().filter_map(|change| match change {
                    LinkChange::PutNeighbour(address, mac) => Some((*address, *mac)),
                    _ => None,
                });
                let put: Vec<Neighbour> = put.collect();
                if !put.is_empty() {
                    push_change(at, bridge, LinkChange::Announce(put, ArpForm::Reply));
                }
            }
            (Kind::Macvlan { .. }, _) => {
                let own = new_addresses(link, changes);
                if !own.is_empty() {
                    push_change(at, name, LinkChange::Announce(own, ArpForm::Request));
                }
            }
            (Kind::VethEnd, _) => {
                let Some((bridge_at, bridge, port, fixed)) = ports.get(&(*at, *name)) else {
                    continue;
                };
                let own = new_addresses(link, changes);
                // Skip addresses that have a permanent neighbour entry, because a correction would make that entry
                // dynamic.
                let learnt = own.iter().filter(|(address, _)| !fixed.contains_key(address));
                for (address, mac) in learnt.filter(|_| **bridge_at == Netns::Host) {
                    push_change(bridge_at, bridge, LinkChange::CorrectNeighbour(*address, *mac));
                }
                if !port.isolated && !own.is_empty() {
                    push_change(at, name, LinkChange::Announce(own, ArpForm::Reply));
                }
            }
            _ => {}
        }
    }
    actions
}

fn may_need_announcement(change: &LinkChange) -> bool {
    use LinkChange::{AddAddress, Mac, PutNeighbour, Setting};
    matches!(change, Mac(_) | AddAddress(_) | PutNeighbour(..) | Setting(..))
}

/// The link's addresses that must be announced to neighbours. These are the newly added addresses, or all addresses if
/// the MAC address has changed or a container runtime has just moved the link.
///
/// A runtime adds the addresses itself, so its move is detected from the link's sysctls, which the move resets.
fn new_addresses(link: &Link, changes: &[&LinkChange]) -> Vec<Neighbour> {
    let Some(mac) = link.mac else { return Vec::new() };
    let all = changes.iter().any(|change| match change {
        LinkChange::Mac(_) => true,
        LinkChange::Setting(..) => link.handed_over,
        _ => false,
    });
    let is_new = |net: &&IpNet| all || changes.contains(&&LinkChange::AddAddress(**net));
    link.addresses.iter().filter(is_new).map(|net| (net.addr(), mac)).collect()
}

/// The Ethernet frame of an announcement: gratuitous ARP in this form, or an unsolicited
/// neighbour advertisement that overrides older entries (RFC 4861, section 7.2.6).
pub fn frame((address, mac): Neighbour, form: ArpForm) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp_frame(address, mac, form),
        IpAddr::V6(address) => advertisement_frame(address, mac),
    }
}

fn arp_frame(address: Ipv4Addr, Mac(mac): Mac, form: ArpForm) -> Vec<u8> {
    let address = address.octets();
    // Linux treats a reply as gratuitous only if the target's MAC address is the sender's.
    let (opcode, target) = match form {
        ArpForm::Request => (1, [0; 6]),
        ArpForm::Reply => (2, mac),
    };
    // Ethernet and IPv4, with addresses of 6 and 4 bytes.
    let kind = [0, 1, 8, 0, 6, 4, 0, opcode];
    let body = [&kind[..], &mac, &address, &target, &address].concat();
    [&[0xff; 6][..], &mac, &ETH_P_ARP, &body].concat()
}

fn advertisement_frame(address: Ipv6Addr, Mac(mac): Mac) -> Vec<u8> {
    let (from, to) = (address.octets(), ALL_NODES.octets());
    // Type 136 with the flag "override", the target address, and the option "target link-layer address".
    let message = |sum: [u8; 2]| {
        let head = [136, 0, sum[0], sum[1], 0x20, 0, 0, 0];
        [&head[..], &from, &[2, 1], &mac].concat()
    };
    let unsummed = message([0; 2]);
    let length = u16::try_from(unsummed.len()).unwrap_or(u16::MAX).to_be_bytes();
    // The checksum covers this pseudo-header, too (RFC 8200, section 8.1).
    let pseudo = [&from[..], &to, &[0, 0], &length, &[0, 0, 0, ICMPV6], &unsummed].concat();
    let header = [&[0x60, 0, 0, 0][..], &length, &[ICMPV6, 255], &from, &to].concat();
    [&ALL_NODES_MAC[..], &mac, &ETH_P_IPV6, &header, &message(checksum(&pseudo))].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 7]);

    #[test]
    fn gratuitous_arp_request_targets_the_senders_address() {
        let frame = frame(([10, 0, 0, 7].into(), MAC), ArpForm::Request);
        assert_eq!(frame.len(), 14 + 28);
        assert_eq!(frame[..14], [255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 7, 8, 6]);
        assert_eq!(
            frame[20..],
            [0, 1, 2, 0, 0, 0, 0, 7, 10, 0, 0, 7, 0, 0, 0, 0, 0, 0, 10, 0, 0, 7]
        );
    }

    #[test]
    fn a_gratuitous_reply_has_the_sender_as_its_target() {
        let frame = frame(([10, 0, 0, 7].into(), MAC), ArpForm::Reply);
        assert_eq!(frame[20..32], [0, 2, 2, 0, 0, 0, 0, 7, 10, 0, 0, 7]);
        assert_eq!(frame[32..], frame[22..32]);
    }

    #[test]
    fn neighbour_advertisement_has_a_valid_header_and_checksum() {
        let address: Ipv6Addr = "fd00::7".parse().unwrap();
        let frame = frame((address.into(), MAC), ArpForm::Reply);
        assert_eq!(frame.len(), 14 + 40 + 32);
        let (header, message) = frame[14..].split_at(40);
        assert_eq!((header[7], &header[8..24]), (255, &address.octets()[..]));
        let pseudo = [&header[8..40], &[0, 0, 0, 32, 0, 0, 0, ICMPV6], message].concat();
        assert_eq!(checksum(&pseudo), [0, 0], "with its own sum in it, it is zero");
    }
}
