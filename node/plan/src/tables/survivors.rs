//! Keeps a failed node's endpoints in service while they answer probes, because only its daemon may have failed.
//!
//! The rows of such endpoints are treated as if the node were only suspected, which makes their backends a last resort.
//! The node's other rows on the network are then treated in the same way.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};

use netdb_core::view::OwnerState;

use super::{Holder, Rows, Tables};
use crate::records::{EndpointRecord, NetworkId};

/// The endpoints that have answered their latest probe.
pub type Answering = BTreeSet<(NetworkId, Holder)>;

/// The endpoints to probe to find out whether their containers are still running. These are the endpoints on nodes that
/// have failed, are suspected or are restarting.
///
/// An endpoint of a failed node is skipped if an endpoint on a running node has taken over its ID, name or address,
/// because the replacement would answer the probe.
pub fn candidates(rows: &Rows) -> Vec<(Holder, &Arc<EndpointRecord>, OwnerState)> {
    let mut all: Vec<_> =
        rows.with_states().filter(|(.., state)| *state != OwnerState::Alive).collect();
    if all.is_empty() {
        return all;
    }
    let (mut ids, mut names, mut addresses) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::<ipnet::IpNet>::new());
    for ((_, id), record, _) in
        rows.with_states().filter(|(.., state)| *state != OwnerState::Failed)
    {
        ids.insert(id);
        names.insert(&record.name);
        addresses.extend(record.addresses.iter().copied());
    }
    all.retain(|((_, id), record, state)| {
        let is_replaced = ids.contains(id)
            || names.contains(&record.name)
            || record.addresses.iter().any(|it| addresses.contains(it));
        *state != OwnerState::Failed || !is_replaced
    });
    all
}

/// Returns a copy of the tables in which the failed nodes of the `answering` endpoints count as only suspected.
pub fn apply(replicated: &Tables, answering: &Answering) -> Tables {
    let mut shown = replicated.clone();
    for network in answering.iter().map(|(network, _)| *network).collect::<BTreeSet<_>>() {
        let all = replicated.of(network).map_or_default(candidates).into_iter();
        let kept = all.filter(|(holder, _, state)| {
            *state == OwnerState::Failed && answering.contains(&(network, *holder))
        });
        shown.revive(network, &kept.map(|(holder, ..)| holder).collect());
    }
    shown
}

#[cfg(test)]
mod tests {
    use alloc::{sync::Arc, vec};

    use netdb_gossip_core::identity::{Name, NodeId};

    use super::*;
    use crate::{
        records::{EndpointId, Mac},
        tables::{OwnedRow, RowChange},
    };

    const NETWORK: NetworkId = NetworkId([1; 16]);

    fn put(
        tables: &mut Tables,
        (node, id): (u8, u8),
        name: &str,
        last: u8,
        state: OwnerState,
    ) -> Holder {
        let record = EndpointRecord {
            network: NETWORK,
            name: Name::new(name).unwrap(),
            aliases: Vec::new(),
            addresses: vec![ipnet::IpNet::new_assert([10, 0, 0, last].into(), 24)],
            mac: Mac([2, 0, 0, 0, 0, id]),
            netns: "box".into(),
            tunnels: Vec::new(),
            moves: 0,
            mtu: 1450,
            backend: None,
        };
        let holder = (NodeId([node; 16]), EndpointId([id; 16]));
        tables.handle(RowChange::Endpoint(
            NETWORK,
            holder,
            Some(OwnedRow { state, record: Arc::new(record) }),
        ));
        holder
    }

    #[test]
    fn endpoint_on_a_failed_node_stays_in_service_only_if_it_answers_probes_and_is_not_replaced() {
        let mut tables = Tables::default();
        let db = put(&mut tables, (1, 1), "db", 1, OwnerState::Failed);
        let silent = put(&mut tables, (1, 2), "job", 2, OwnerState::Failed);
        let state = |tables: &Tables, holder| {
            apply(tables, &[(NETWORK, db)].into()).of(NETWORK).unwrap().endpoint(holder).unwrap().1
        };
        assert_eq!(
            [db, silent].map(|it| state(&tables, it)),
            [OwnerState::Suspect, OwnerState::Failed]
        );
        for (id, name, last) in [(1, "moved", 9), (9, "db", 9), (9, "other", 1)] {
            let mut tables = tables.clone();
            put(&mut tables, (2, id), name, last, OwnerState::Alive);
            assert_eq!(state(&tables, db), OwnerState::Failed, "{name}");
        }
    }
}
