//! Computes the actions that turn the observed links into the desired links.
//!
//! Stale links are removed first, because they may hold a name or VNI that is needed. Missing links are
//! created next. Finally each link is updated, with additions before removals so that traffic is not
//! interrupted.

use alloc::{
    borrow::Cow,
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{cmp::Ordering, iter};

use ipnet::IpNet;

use super::{Action, LinkChange, announce, container, fresh::initial_state};
use crate::{
    cow_map::CowMap,
    host::links::{
        Kind, LOOPBACK, Link, Mark, Netns, REPLY_TABLE, Route, Seen, SeenLink, Setting, Wanted,
    },
    records::LinkName,
};

/// The result of comparing the desired and observed links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The actions to apply, in order.
    pub actions: Vec<Action>,
    /// The reasons why some links can't be created.
    pub obstacles: Vec<Obstacle>,
}

/// The reason why a link can't be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// An interface that netnode does not manage already has the name.
    #[error(
        "interface {name} already exists in {at} and is not managed by netnode; rename or remove the interface"
    )]
    Foreign {
        /// The namespace of the foreign link.
        at: Netns,
        /// The conflicting interface name.
        name: LinkName,
    },
    /// The container runtime has removed the sandbox.
    #[error("network namespace {0} no longer exists")]
    SandboxGone(alloc::string::String),
}

/// Returns the actions that turn `seen` into `wanted`. Once they are applied, the next plan has no actions.
pub fn plan(wanted: &Wanted, seen: &Seen) -> Plan {
    let mut plan = Plan::default();
    let obstacles = find_obstacles(wanted, seen);
    let blocked = |at: &Netns, name: &LinkName| {
        obstacles.iter().any(|obstacle| match obstacle {
            Obstacle::Foreign { at: place, name: taken } => place == at && taken == name,
            Obstacle::SandboxGone(path) => matches!(at, Netns::Sandbox(gone) if gone == path),
        })
    };
    let comparison = Comparison::new(wanted, seen);
    comparison.remove_links(&mut plan.actions);
    let missing = |place: &Netns| !seen.contains_key(place);
    for place in wanted.keys().filter(|place| missing(place)) {
        if let Netns::Network(network) = place {
            plan.actions.push(Action::AddNamespace(*network));
        }
    }
    let mut links: Vec<(&Netns, &LinkName, &Link)> = all_links(wanted)
        .filter(|(place, name, _)| !blocked(place, name))
        .filter(|(.., link)| link.veth_peer().is_none_or(|(at, peer)| !blocked(at, peer)))
        .filter(|(place, name, link)| !comparison.is_moved_by_runtime((place, name), link))
        .collect();
    // Order matters: creating one end of a veth pair also creates its peer, and a stacked link needs its parent first.
    links.sort_by_key(|(_, _, link)| creation_order(&link.kind));
    let mut kept = Vec::with_capacity(links.len());
    for (at, name, link) in links {
        let there = comparison.reusable_link((at, name));
        if there.is_none() && link.kind != Kind::VethEnd {
            let (at, name, link) = (at.clone(), name.clone(), Box::new(link.clone()));
            plan.actions.push(Action::AddLink { at, name, link });
        }
        let there = there.map_or_else(|| Cow::Owned(initial_state(link)), Cow::Borrowed);
        let is_in_container = matches!(at, Netns::Sandbox(_));
        let link =
            if is_in_container { container::adapt(link, &there) } else { Cow::Borrowed(link) };
        kept.push((at, name, link, there));
    }
    for (at, name, link, there) in &kept {
        let change = |change| Action::Change { at: (*at).clone(), name: (*name).clone(), change };
        plan.actions.extend(property_changes(link, there).into_iter().map(change));
    }
    for (at, name, link, there) in &kept {
        let change = |change| Action::Change { at: (*at).clone(), name: (*name).clone(), change };
        plan.actions.extend(entry_changes(link, there).into_iter().map(change));
    }
    // Send gratuitous ARP and neighbour advertisements last, so that the forwarding entries already exist when
    // neighbours react to them.
    plan.actions.extend(announce::plan(&kept, &plan.actions));
    bring_up_loopbacks(&mut plan.actions, wanted, seen);
    for place in seen.keys().filter(|place| !wanted.contains_key(*place)) {
        if let Netns::Network(network) = place {
            plan.actions.push(Action::RemoveNamespace(*network));
        }
    }
    plan.obstacles = obstacles;
    plan
}

fn all_links(wanted: &Wanted) -> impl Iterator<Item = (&Netns, &LinkName, &Link)> {
    wanted.iter().flat_map(|(at, links)| links.iter().map(move |(name, link)| (at, name, link)))
}

fn find_obstacles(wanted: &Wanted, seen: &Seen) -> Vec<Obstacle> {
    let mut found = Vec::new();
    for (at, links) in wanted {
        let Some(there) = seen.get(at) else {
            if let (Netns::Sandbox(path), false) = (at, links.is_empty()) {
                found.push(Obstacle::SandboxGone(path.clone()));
            }
            continue;
        };
        for name in links.keys() {
            if there.get(name).is_some_and(|link| link.mark.is_none()) {
                found.push(Obstacle::Foreign { at: at.clone(), name: name.clone() });
            }
        }
    }
    found
}

/// Desired and observed links, side by side.
struct Comparison<'a> {
    wanted: &'a Wanted,
    seen: &'a Seen,
    /// Maps the peer end of each veth pair to the end that creates the pair.
    veth_creators: BTreeMap<LinkRef<'a>, LinkRef<'a>>,
    /// The ownership marks (interface aliases) of the links that a container runtime moves into containers. Such a link
    /// may be in any namespace.
    handed_over: BTreeSet<Mark>,
}

/// A link by its namespace and name.
type LinkRef<'a> = (&'a Netns, &'a LinkName);

impl<'a> Comparison<'a> {
    fn new(wanted: &'a Wanted, seen: &'a Seen) -> Self {
        let (mut veth_creators, mut handed_over) = (BTreeMap::new(), BTreeSet::new());
        for (at, name, link) in all_links(wanted) {
            veth_creators.extend(link.veth_peer().map(|peer| (peer, (at, name))));
            handed_over.extend(link.handed_over.then_some(link.mark));
        }
        Self { wanted, seen, veth_creators, handed_over }
    }

    /// Whether a container runtime has moved the link to another namespace.
    fn is_moved_by_runtime(&self, end: LinkRef<'_>, link: &Link) -> bool {
        let creator = self.veth_creators.get(&end).and_then(|creator| self.observed_link(*creator));
        link.handed_over && self.observed_link(end).is_none() && creator.is_some_and(is_veth)
    }

    fn observed_link(&self, (at, name): LinkRef<'_>) -> Option<&'a SeenLink> {
        self.seen.get(at)?.get(name)
    }

    /// Returns the observed link if it can be kept: it is ours, still desired, of the right type, and has its
    /// veth peer.
    fn reusable_link(&self, end: LinkRef<'_>) -> Option<&'a SeenLink> {
        let (at, name) = end;
        let link = self.wanted.get(at)?.get(name)?;
        let there = self.observed_link(end)?;
        let alike = match (&link.kind, &there.kind) {
            // The kernel doesn't say where the peer end is, so look where it should be.
            (Kind::Veth { peer_at, peer }, Some(Kind::Veth { .. } | Kind::VethEnd)) => {
                let other = self.observed_link((peer_at, peer));
                self.handed_over.contains(&link.mark)
                    || other.is_some_and(|other| is_veth(other) && other.mark == Some(link.mark))
            }
            (Kind::VethEnd, Some(Kind::Veth { .. } | Kind::VethEnd)) => {
                let creator =
                    self.veth_creators.get(&end).and_then(|creator| self.observed_link(*creator));
                creator.is_some_and(is_veth)
            }
            // If privileged source ports are not required, keep the existing VXLAN device whether or not it uses them,
            // because recreating the device loses packets.
            (
                Kind::Vxlan { vni, port, local, low_ports: false },
                Some(Kind::Vxlan { vni: v, port: p, local: l, .. }),
            ) => (vni, port, local) == (v, p, l),
            (kind, there) => there.as_ref() == Some(kind),
        };
        // Several networks may share a VLAN device, which stays while one of them needs it.
        let has_same_owner =
            there.mark == Some(link.mark) || matches!(link.kind, Kind::Vlan { .. });
        (alike && has_same_owner).then_some(there)
    }

    /// Removes our links that are no longer desired, or that differ in an immutable property.
    fn remove_links(&self, actions: &mut Vec<Action>) {
        for (at, links) in self.seen {
            let wanted = self.wanted.get(at);
            let is_moved_by_runtime = |name, mark| {
                self.handed_over.contains(&mark)
                    && !wanted.is_some_and(|all| all.contains_key(name))
            };
            let ours = links.iter().filter(|(name, link)| {
                link.mark.is_some_and(|mark| !is_moved_by_runtime(*name, mark))
            });
            for (name, _) in ours.filter(|(name, _)| self.reusable_link((at, *name)).is_none()) {
                actions.push(Action::RemoveLink { at: at.clone(), name: name.clone() });
            }
        }
    }
}

fn is_veth(link: &SeenLink) -> bool {
    matches!(link.kind, Some(Kind::Veth { .. } | Kind::VethEnd))
}

fn creation_order(kind: &Kind) -> u8 {
    match kind {
        Kind::Bridge => 0,
        Kind::Vlan { .. } | Kind::Vxlan { .. } => 1,
        Kind::Macvlan { .. } | Kind::Veth { .. } => 2,
        Kind::VethEnd => 3,
    }
}

/// The changes to properties that must be correct before a link carries traffic.
fn property_changes(link: &Link, there: &SeenLink) -> Vec<LinkChange> {
    let mut changes = Vec::new();
    if there.mark != Some(link.mark) {
        changes.push(LinkChange::Mark(link.mark));
    }
    // Apply settings before the link is up, or it could accept a router advertisement.
    let new = there.settings.is_empty() && !there.up;
    for (setting, value) in &link.settings {
        // On an existing link, a sysctl without an observed value is unsupported by the kernel, so don't try to set it.
        let seen = there.settings.get(setting);
        if seen.is_some_and(|seen| seen != value) || (seen.is_none() && new) {
            changes.push(LinkChange::Setting(*setting, *value));
        }
    }
    if let Some(mac) = link.mac.filter(|mac| there.mac != Some(*mac)) {
        changes.push(LinkChange::Mac(mac));
    }
    if there.mtu != link.mtu {
        changes.push(LinkChange::Mtu(link.mtu));
    }
    let bridge = link.port_of.as_ref().map(|(bridge, _)| bridge);
    let seen_bridge = there.port_of.as_ref().map(|(bridge, _)| bridge);
    if bridge != seen_bridge {
        changes.push(LinkChange::PortOf(bridge.cloned()));
    }
    if let Some((_, port)) = &link.port_of
        && there.port_of.as_ref().is_none_or(|(seen, how)| Some(seen) != bridge || how != port)
    {
        changes.push(LinkChange::Port(*port));
    }
    if !there.up && !link.handed_over && !link.stays_down {
        changes.push(LinkChange::Up);
    }
    changes
}

/// The changes to a link's addresses, routes, forwarding entries and neighbour entries.
fn entry_changes(link: &Link, there: &SeenLink) -> Vec<LinkChange> {
    let mut changes = Vec::new();
    // The kernel drops a link's entries when IPv6 is toggled or the link moves to another bridge, so in those cases the
    // entries are added again.
    let v6 = |settings: &BTreeMap<Setting, u32>| settings.get(&Setting::DisableV6).copied();
    let (v6_wanted, v6_seen) = (v6(&link.settings), v6(&there.settings));
    let kept_v6 = v6_wanted.is_none() || v6_seen.is_none() || v6_wanted == v6_seen;
    let same_bridge =
        there.port_of.as_ref().map(|(b, _)| b) == link.port_of.as_ref().map(|(b, _)| b);
    for address in &link.addresses {
        if !there.addresses.contains_key(address) || (address.addr().is_ipv6() && !kept_v6) {
            changes.push(LinkChange::AddAddress(*address));
        }
    }
    for (address, ours) in &there.addresses {
        if *ours && !link.addresses.contains(address) {
            changes.push(LinkChange::RemoveAddress(*address));
        }
    }
    // Restore the kernel's routes first, because our routes need them to reach their gateways.
    let lost = there.lost.iter().filter(|lost| lost.is_needed_by(link));
    changes.extend(lost.copied().map(LinkChange::Restore));
    route_changes(link, there, &mut changes);
    // There may be ten thousand forwarding and neighbour entries, so walk the desired and observed maps together in one
    // pass.
    let mut stale = Vec::new();
    for (mac, wanted, seen) in merge_join(&link.fdb_remote, &there.fdb_remote) {
        match (wanted, seen) {
            (Some(to), seen) if seen.is_none_or(|(seen, _)| seen != to) => {
                changes.push(LinkChange::PutFdbRemote(*mac, *to));
            }
            (None, Some((_, true))) => stale.push(LinkChange::RemoveFdbRemote(*mac)),
            _ => {}
        }
    }
    let mut stale_local = Vec::new();
    let seen_local = there.fdb_local.iter().map(|mac| (mac, ()));
    for (mac, wanted, seen) in merge_join(&link.fdb_local, seen_local) {
        if wanted.is_none() {
            stale_local.push(LinkChange::RemoveFdbLocal(*mac));
        } else if seen.is_none() || !same_bridge {
            changes.push(LinkChange::PutFdbLocal(*mac));
        }
    }
    for (address, wanted, seen) in merge_join(&link.neighbours, &there.neighbours) {
        let lost = address.is_ipv6() && !kept_v6;
        match (wanted, seen) {
            (Some(mac), seen) if lost || seen.is_none_or(|(seen, _)| seen != mac) => {
                changes.push(LinkChange::PutNeighbour(*address, *mac));
            }
            (None, Some((_, true))) => stale.push(LinkChange::RemoveNeighbour(*address)),
            _ => {}
        }
    }
    if !link.partial {
        changes.append(&mut stale);
        changes.append(&mut stale_local);
    }
    changes
}

fn route_changes(link: &Link, there: &SeenLink, changes: &mut Vec<LinkChange>) {
    // Add on-link routes first, because a route through a gateway may need one of them to reach that gateway.
    for has_gateway in [false, true] {
        let new =
            link.routes.difference(&there.routes).filter(|it| it.via.is_some() == has_gateway);
        // If a default route that netnode added earlier is missing, the container has removed it, so don't add it
        // again. The exception is when another route to the same destination exists, which an earlier release may have
        // put there after a rollback.
        let is_replaced = |it: &Route| there.routes.iter().any(|other| other.to == it.to);
        let was_removed = |it: &Route| {
            it.record().is_some_and(|record| there.table_routes.contains(&record))
                && !is_replaced(it)
        };
        let new = new.filter(|it| !was_removed(it)).cloned();
        changes.extend(new.map(LinkChange::PutRoute));
    }
    changes.extend(there.routes.difference(&link.routes).cloned().map(LinkChange::RemoveRoute));
    // Add the routes in tables other than the main table last, because a later plan takes their presence as proof that
    // all preceding changes to this link were applied.
    for (table, route) in link.table_routes.difference(&there.table_routes) {
        if *table == REPLY_TABLE && route.to.addr().is_unspecified() {
            let is_v6 = route.to.addr().is_ipv6();
            let own = link.addresses.iter().map(IpNet::addr).filter(|at| at.is_ipv6() == is_v6);
            changes
                .extend(own.map(Some).chain(is_v6.then_some(None)).map(LinkChange::AddReplyRule));
        }
        changes.push(LinkChange::PutTableRoute(*table, route.clone()));
    }
    let stale = there.table_routes.difference(&link.table_routes).cloned();
    changes.extend(stale.map(|(table, route)| LinkChange::RemoveTableRoute(table, route)));
}

/// Iterates over the union of two maps' keys in order, with the value from each map.
fn merge_join<'a, K: Ord, A, B: Copy>(
    one: &'a CowMap<K, A>,
    other: impl IntoIterator<Item = (&'a K, B)>,
) -> impl Iterator<Item = (&'a K, Option<&'a A>, Option<B>)> {
    let (mut one, mut other) = (one.iter().peekable(), other.into_iter().peekable());
    iter::from_fn(move || {
        let order = match (one.peek(), other.peek()) {
            (Some((here, _)), Some((there, _))) => here.cmp(there),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let here = if order.is_le() { one.next() } else { None };
        let there = if order.is_ge() { other.next() } else { None };
        let key = here.map(|(key, _)| key).or_else(|| there.map(|(key, _)| key))?;
        Some((key, here.map(|(_, value)| value), there.map(|(_, value)| value)))
    })
}

/// Brings up the loopback interface in every namespace with desired links, except the host's.
fn bring_up_loopbacks(actions: &mut Vec<Action>, wanted: &Wanted, seen: &Seen) {
    let Ok(name) = LinkName::new(LOOPBACK) else { return };
    let ours = wanted.iter().filter(|(at, links)| **at != Netns::Host && !links.is_empty());
    for (at, _) in ours {
        let up = seen.get(at).map(|links| links.get(&name).is_some_and(|link| link.up));
        let needed = match up {
            Some(up) => !up,
            None => matches!(at, Netns::Network(_)),
        };
        if needed {
            let change = LinkChange::Up;
            actions.push(Action::Change { at: at.clone(), name: name.clone(), change });
        }
    }
}
