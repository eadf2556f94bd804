//! Resolves conflicting claims to endpoints and addresses.
//!
//! A moving endpoint briefly has rows from both the old and the new node. The higher move counter wins, and
//! then the higher node ID.
//!
//! Two endpoints share an address only if the allocator had stale state, from an old disk copy or from a host
//! that returned after its addresses were taken over. An endpoint on a live node then beats one on a failed
//! node, and otherwise the older endpoint wins. The decision depends only on the rows, so all nodes agree.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::net::IpAddr;

use ipnet::IpNet;
use netdb_gossip_core::identity::NodeId;

use crate::{
    host::links::Interface,
    records::{EndpointId, EndpointRecord, Mac},
    tables::{Holder, Precedence, Row, precedence},
};

/// A resource over which two endpoints can conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// An IP address.
    Address(IpAddr),
    /// A MAC address.
    Mac(Mac),
    /// The endpoint's ID, if two nodes both moved the endpoint to themselves at the same time.
    Endpoint,
    /// A name. Both endpoints keep working, and lookups return the addresses of both.
    Name,
}

/// A conflict between two live endpoints that claim the same resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Clash {
    /// The address, endpoint or name that both claim.
    pub claim: Claim,
    /// The endpoint whose claim succeeds.
    pub winner: Holder,
    /// The endpoint whose claim fails.
    pub loser: Holder,
}

/// The result of conflict resolution: the owner of each address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settled {
    /// The winning endpoint for each IP address.
    pub addresses: BTreeMap<IpAddr, Holder>,
    /// The winning endpoint for each MAC address.
    pub macs: BTreeMap<Mac, Holder>,
    /// All conflicts between live endpoints, sorted.
    pub clashes: Vec<Clash>,
    /// The IDs of all endpoints.
    pub ids: BTreeSet<EndpointId>,
    /// The rows that share an ID or an address with another row, even if that row's node has failed.
    pub contested: BTreeSet<Holder>,
}

/// The IP and MAC addresses that endpoints have lost in conflicts. An endpoint must stop using a lost address (RFC
/// 5227, section 2.4). Otherwise, other endpoints on its host would reach it instead of the winner.
pub type Lost = BTreeSet<(EndpointId, Claim)>;

/// Removes the IP addresses that the interface's endpoint has lost in conflicts.
pub fn without_lost(mut interface: Interface, lost: &Lost) -> Interface {
    let id = interface.id;
    interface.addresses.retain(|net| !lost.contains(&(id, Claim::Address(net.addr()))));
    interface
}

impl Settled {
    /// The claims that endpoints of `node` have lost.
    pub fn lost(&self, node: NodeId, rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>) -> Lost {
        let mut lost = Lost::new();
        for (holder, row) in rows.iter().filter(|((owner, _), _)| *owner == node) {
            let addresses = row.record.addresses.iter().map(IpNet::addr);
            let addresses = addresses.filter(|address| self.addresses.get(address) != Some(holder));
            let mac = Some(row.record.mac).filter(|mac| self.macs.get(mac) != Some(holder));
            let claims = addresses.map(Claim::Address).chain(mac.map(Claim::Mac));
            lost.extend(claims.map(|claim| (holder.1, claim)));
        }
        lost
    }
}

/// Resolves conflicting claims to endpoints, IP addresses and MAC addresses. Nodes with the same rows reach
/// the same result.
pub fn settle(rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>) -> Settled {
    let mut settled = Settled::default();
    let Settled { addresses, macs, clashes, contested, .. } = &mut settled;
    // First decide which node owns each endpoint, and then which endpoint owns each address.
    let mut places: BTreeMap<EndpointId, (NodeId, &Row<'_, EndpointRecord>)> = BTreeMap::new();
    for ((owner, id), row) in rows {
        let Some((other, there)) = places.get(id).copied() else {
            places.insert(*id, (*owner, row));
            continue;
        };
        contested.extend([(*owner, *id), (other, *id)]);
        let wins = (row.record.moves, *owner) > (there.record.moves, other);
        let (winner, loser) = if wins { (*owner, other) } else { (other, *owner) };
        if row.record.moves == there.record.moves && row.live && there.live {
            let (winner, loser) = ((winner, *id), (loser, *id));
            clashes.push(Clash { claim: Claim::Endpoint, winner, loser });
        }
        if wins {
            places.insert(*id, (*owner, row));
        }
    }
    for (id, (owner, row)) in &places {
        let place = (*owner, *id);
        for net in &row.record.addresses {
            let claim = Claim::Address(net.addr());
            let clash = resolve_claim(rows, addresses, contested, net.addr(), place);
            clashes.extend(clash.map(|(winner, loser)| Clash { claim, winner, loser }));
        }
        let claim = Claim::Mac(row.record.mac);
        let clash = resolve_claim(rows, macs, contested, row.record.mac, place);
        clashes.extend(clash.map(|(winner, loser)| Clash { claim, winner, loser }));
    }
    settled.ids = places.into_keys().collect();
    settled.clashes.sort();
    settled
}

/// The endpoints that have moved away from `node`, each with its new node. `own` holds the move counters of
/// the endpoints on `node`.
pub fn moved_away<'a>(
    rows: impl IntoIterator<Item = (&'a Holder, &'a EndpointRecord)>,
    node: NodeId,
    own: &BTreeMap<EndpointId, u32>,
) -> BTreeMap<EndpointId, NodeId> {
    let mut latest: BTreeMap<EndpointId, (u32, NodeId)> = BTreeMap::new();
    for ((owner, id), record) in rows.into_iter().filter(|((owner, _), _)| *owner != node) {
        let later = own.get(id).is_some_and(|moves| record.moves > *moves);
        if later && latest.get(id).is_none_or(|known| (record.moves, *owner) > *known) {
            latest.insert(*id, (record.moves, *owner));
        }
    }
    latest.into_iter().map(|(id, (_, owner))| (id, owner)).collect()
}

pub(super) fn rank(place: Holder, row: &Row<'_, EndpointRecord>) -> Precedence {
    precedence(place, row.live, row.record.moves)
}

/// Assigns an address to an endpoint that claims it, unless the current holder has precedence. Returns the winner and
/// the loser if both are on live nodes, so that the conflict can be reported.
fn resolve_claim<K: Ord>(
    rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
    holders: &mut BTreeMap<K, Holder>,
    contested: &mut BTreeSet<Holder>,
    what: K,
    place: Holder,
) -> Option<(Holder, Holder)> {
    let Some(holder) = holders.get(&what).copied() else {
        holders.insert(what, place);
        return None;
    };
    contested.extend([holder, place]);
    let rank = |place: Holder| rows.get(&place).map(|row| rank(place, row));
    let live = |place: Holder| rows.get(&place).is_some_and(|row| row.live);
    let (winner, loser) =
        if rank(place) > rank(holder) { (place, holder) } else { (holder, place) };
    holders.insert(what, winner);
    (live(winner) && live(loser)).then_some((winner, loser))
}
