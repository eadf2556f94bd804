//! Describes endpoint conflicts to users: the other endpoint, its host, and the remedy.

use alloc::{
    borrow::ToOwned,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec::Vec,
};

use netdb_gossip_core::identity::{Name, NodeId};

use super::clash::{Claim, Clash, rank};
use crate::{
    records::{EndpointId, EndpointRecord},
    tables::{Holder, Row},
};

/// A live endpoint whose claim conflicts with a local endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rival {
    /// The address, endpoint or name that both claim.
    pub claim: Claim,
    /// The other endpoint's node.
    pub node: NodeId,
    /// The other endpoint's name.
    pub name: Name,
    /// Whether the other endpoint wins the conflict because it is older.
    pub wins: bool,
    /// Whether the other endpoint was moved to its node.
    pub has_moved: bool,
}

impl Rival {
    /// Whether attaching the endpoint again ends the conflict.
    pub fn needs_reattach(&self) -> bool {
        matches!(self.claim, Claim::Address(_) | Claim::Mac(_))
    }

    /// The message for users. `host` is the name of the other endpoint's host.
    pub fn describe(&self, host: &str) -> String {
        let Self { claim, name, wins, .. } = self;
        let of = |what: String| {
            format!("{what} is already in use by the older endpoint {name} on {host}")
        };
        match claim {
            Claim::Address(address) => of(address.to_string()),
            Claim::Mac(mac) => of(format!("MAC address {mac}")),
            Claim::Endpoint => {
                format!(
                    "this endpoint was moved to {host} by a concurrent request; detach it from this host"
                )
            }
            Claim::Name => {
                let age = if *wins { "an older" } else { "a newer" };
                format!(
                    "{host} has {age} endpoint that is also named {name}, so DNS lookups return both; rename one of \
                     them, or use --alias or --service to share a name"
                )
            }
        }
    }
}

/// A placeholder for a host whose name is unknown.
pub fn unnamed_host(node: NodeId) -> String {
    format!("host {node}")
}

/// Maps each endpoint of `node` that lost an address or ownership conflict to an endpoint that won against it.
pub fn winners(
    node: NodeId,
    clashes: &[Clash],
    rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
) -> BTreeMap<EndpointId, Rival> {
    // Iterate in reverse, so that an endpoint with both an IP and a MAC address conflict is reported with the IP
    // conflict.
    let lost = clashes.iter().rev().filter(|clash| clash.loser.0 == node);
    let rivals = lost.filter_map(|Clash { claim, winner, loser }| {
        let record = rows.get(winner)?.record;
        let (name, has_moved) = (record.name.clone(), record.moves > 0);
        Some((loser.1, Rival { claim: *claim, node: winner.0, name, wins: true, has_moved }))
    });
    rivals.collect()
}

/// Finds the endpoints of `node` that have the same name as another live endpoint on the network, and maps each to the
/// oldest such endpoint. Shared aliases, and names shared by replicas of one service, are not conflicts.
pub fn namesakes(
    node: NodeId,
    rows: &BTreeMap<Holder, Row<'_, EndpointRecord>>,
) -> BTreeMap<EndpointId, Rival> {
    let mut own: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for (place, row) in rows.iter().filter(|((owner, _), _)| *owner == node) {
        own.entry(row.record.name.as_str().to_ascii_lowercase()).or_default().push((*place, row));
    }
    let mut found = BTreeMap::new();
    // DNS ignores case (RFC 4343). One buffer serves all rows, because a network may have many.
    let mut lowercase = String::new();
    for (place, row) in rows.iter().filter(|(_, row)| row.live) {
        let (there, name) = (rank(*place, row), &row.record.name);
        name.as_str().clone_into(&mut lowercase);
        lowercase.make_ascii_lowercase();
        for (at, here) in own.get(&lowercase).into_iter().flatten() {
            // An endpoint that is moving has a row on its old node and on its new node, and must not conflict with
            // itself.
            let is_other = at.1 != place.1 && !is_replica(here.record, row.record);
            if is_other && found.get(&at.1).is_none_or(|(known, _)| there > *known) {
                let (node, wins) = (place.0, there > rank(*at, here));
                let has_moved = row.record.moves > 0;
                found.insert(
                    at.1,
                    (
                        there,
                        Rival { claim: Claim::Name, node, name: name.clone(), wins, has_moved },
                    ),
                );
            }
        }
    }
    found.into_iter().map(|(id, (_, rival))| (id, rival)).collect()
}

fn is_replica(one: &EndpointRecord, other: &EndpointRecord) -> bool {
    let services = one.backend.as_ref().zip(other.backend.as_ref());
    services.is_some_and(|(one, other)| {
        one.service.as_str().eq_ignore_ascii_case(other.service.as_str())
    })
}
