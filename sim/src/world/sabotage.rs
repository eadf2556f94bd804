//! Makes simulated nodes misbehave on purpose, to prove that the invariant checks detect it.

use netdb_core::{
    node::{CLUSTER_NETWORK, Node},
    records::{self, NodeRecord},
    view::Filter,
};
use netdb_gossip_core::{identity::Name, keyring::KeyId, time::Now};
use std::sync::Arc;

use netdb_core::view::{Event, EventKind};

/// The way in which a host misbehaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// Ignores all incoming packets and messages, but keeps sending.
    Deaf,
    /// Hides rows whose key has this prefix.
    DropsRow(Vec<u8>),
    /// Reports every new row twice.
    RepeatsEvents,
    /// Resurrects a deleted row.
    Revives,
    /// Reports values that differ from those written.
    Alters,
    /// Loses track of its allocated numbers on restart.
    ForgetsGiven,
    /// Reports commits as durable without writing them.
    ForgetsCommits,
    /// Records other nodes' packets for replay.
    Lies,
    /// Claims to hold no cluster key, and therefore never confirms any step of a key rotation.
    DeniesKeys,
    /// The host stores forged rows. The invariant checks therefore ignore the rows that it shows.
    Forges,
}

/// Applies `sabotage` to a table event, and returns the events that the host's watcher receives in its place.
pub(super) fn tamper_with(sabotage: Option<&Sabotage>, event: Event) -> Vec<Event> {
    match (sabotage, &event.kind) {
        (Some(Sabotage::RepeatsEvents), EventKind::Created { .. }) => vec![event.clone(), event],
        (Some(Sabotage::Revives), EventKind::Deleted { old, .. }) => {
            let kind = EventKind::Created { new: old.clone() };
            let again = Event { kind, ..event.clone() };
            vec![event, again]
        }
        (Some(Sabotage::Alters), EventKind::Created { new }) => {
            let mut new = (**new).clone();
            new.value = Some(Arc::from(*b"altered"));
            let new = Arc::new(new);
            vec![Event { kind: EventKind::Created { new }, ..event }]
        }
        (Some(Sabotage::DropsRow(prefix)), EventKind::Created { new })
            if new.row.key.starts_with(prefix) =>
        {
            Vec::new()
        }
        _ => vec![event],
    }
}

/// Overwrites the row in which the node lists its cluster keys, so that the node claims to hold no key. Does nothing if
/// the row already lists none.
pub(super) fn deny_keys(node: &mut Node, now: Now) {
    let (network, table) = (Name::new(CLUSTER_NETWORK).ok(), Name::new(records::NODES).ok());
    let owner = Some(node.info().member.id);
    let rows = node.rows(&Filter { network, table, owner, ..Filter::default() });
    let own = rows.first().and_then(|(_, row)| records::decode(row.entry.value.as_ref()?).ok());
    if let Some(own) = own.filter(|own: &NodeRecord| !own.keys.is_empty()) {
        let denied = NodeRecord { keys: Vec::new(), primary: KeyId::default(), ..own };
        node.write_own_table(
            now,
            records::NODES,
            records::SELF_KEY,
            Some(records::encode(&denied)),
        );
    }
}
