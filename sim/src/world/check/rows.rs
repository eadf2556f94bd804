//! Decodes endpoint and service rows from listings and watch events, for use by the checks.

use std::{collections::BTreeMap, sync::Arc};

use netdb_core::{
    entry::{Entry, Writer},
    view::{Event, Filter, OwnerState},
};
use netdb_gossip_core::identity::{Name, NodeId};
use netnode_plan::{
    records::{EndpointId, EndpointRecord, NetworkId, ServiceId, ServiceRecord},
    tables::{OwnedRow, RowChange},
};

use crate::{
    records::bytes_of,
    world::{Host, World},
};

/// An endpoint's row.
pub(super) struct Endpoint {
    pub(super) node: NodeId,
    pub(super) id: EndpointId,
    pub(super) state: OwnerState,
    /// The node and generation that wrote the row.
    pub(super) writer: Writer,
    pub(super) record: EndpointRecord,
}

/// The rows of one network.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) services: BTreeMap<ServiceId, ServiceRecord>,
}

/// Decodes the change to an endpoint or service row that an event reports.
pub(super) fn change(event: &Event) -> Option<RowChange> {
    let stands = event.kind.standing().is_some();
    decode(&event.network, event.kind.entry()?, event.owner_state, stands)
}

/// Decodes a row with the daemon's decoder, after converting its value from the hexadecimal text that scenarios write.
fn decode(scope: &Name, entry: &Entry, state: OwnerState, exists: bool) -> Option<RowChange> {
    let value = entry.value.as_deref().filter(|_| exists).and_then(bytes_of);
    RowChange::of_value(scope, entry, value.as_deref(), state).map(|(change, _)| change)
}

impl Rows {
    /// Returns the rows that a host lists, by network.
    pub(super) fn listed(world: &World, host: usize) -> BTreeMap<NetworkId, Self> {
        let filter = Filter { include_failed: true, ..Filter::default() };
        let mut networks: BTreeMap<NetworkId, Self> = BTreeMap::new();
        for (name, row) in world.list(host, &filter) {
            match decode(&name, &row.entry, row.owner_state, true) {
                Some(RowChange::Service(id, Some(record))) => {
                    networks.entry(record.network).or_default().services.insert(id, record);
                }
                Some(RowChange::Endpoint(
                    network,
                    (node, id),
                    Some(OwnedRow { state, record }),
                )) => {
                    let (writer, record) = (row.entry.dot.writer, Arc::unwrap_or_clone(record));
                    let endpoint = Endpoint { node, id, state, writer, record };
                    networks.entry(network).or_default().endpoints.push(endpoint);
                }
                _ => {}
            }
        }
        networks
    }

    /// Returns the rows of a host's own endpoints, by network.
    pub(super) fn own(world: &World, host: usize) -> BTreeMap<NetworkId, Self> {
        let me = world.host(host).map(|host| host.id);
        let mut listed = Self::listed(world, host);
        for rows in listed.values_mut() {
            rows.endpoints.retain(|row| Some(row.node) == me);
        }
        listed
    }
}

/// Whether a host watches failed nodes' rows too, as the daemon does.
pub(super) fn watches_failed_rows(world: &World, host: usize) -> bool {
    world.is_running(host)
        && world.view(host).is_some()
        && world.host(host).is_some_and(Host::sees_failed)
}

/// The networks that can contain endpoint and service rows.
pub(super) fn networks(world: &World) -> Vec<(NetworkId, Name)> {
    let all = world.networks().into_iter();
    all.filter_map(|name| Some((name.as_str().parse().ok()?, name))).collect()
}
