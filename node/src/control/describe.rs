//! Lists every table that netnode and its plugins write, and decodes their rows into readable fields.
//!
//! The fields are for people. They must never contain a secret, and an application's rows must never be decoded.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use netdb::{CLUSTER_NETWORK, ClusterId, Entry, NodeId};
use netnode_api::{
    compose::{
        Decision, HostRow, Instance, Participation, Pin, PinUse, Placement, ProjectActivity,
    },
    networks::PODMAN_CLAIMS_TABLE,
};
use netnode_plan::{
    numbers::{allocator, ring, spaces::SpaceId},
    records::{self, NetworkId, Record, ServiceId, StoredRule},
    tables::catalog::Catalog,
    wireguard,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Control, names::Names, traffic::PROBE_TABLE};
use crate::{
    cluster::{network_lists, rpc::from_json, shutdowns},
    devices,
    diagnose::duplicates,
    discovery, endpoints,
    policies::learning,
};

/// A row whose fields are longer is shown as bytes, so that it stays within the clients' limit for a line.
const MAX_FIELD_BYTES: usize = 32 * 1024;

/// Decodes a row's key or value into a JSON object.
type Decoder = fn(&Input<'_>) -> Option<Value>;

struct Input<'a> {
    key: &'a [u8],
    value: &'a [u8],
    cluster: ClusterId,
    catalog: &'a Catalog,
}

/// The tables of the cluster-wide scope.
const CLUSTER_TABLES: &[(&str, &[Decoder])] = &[
    (records::NETWORKS, &[record::<records::NetworkRecord>]),
    (records::SERVICES, &[record::<records::ServiceRecord>]),
    (records::POOLS, &[record::<records::Pool>]),
    (records::ROUTES, &[record::<records::RoutesRecord>]),
    (records::POLICY_RULES, &[rule_key]),
    (records::KEPT_RULES, &[rule_key, |row| text("network", row)]),
    (records::REMOVED_RULES, &[rule_key, |row| text("network", row)]),
    (records::FEATURES, &[host_key, |row| Some(json!({ "newest": row.value.first()? }))]),
    (records::LOST, &[host_key, |row| text("name", row)]),
    (records::DEPARTING, &[]),
    (allocator::RANGES, &[range]),
    (allocator::BORROWED, &[loan]),
    (allocator::INHERITED, &[loan]),
    (wireguard::TABLE, &[announcement]),
    (network_lists::READERS, &[host_key, network_list]),
    (network_lists::HOST_ONLY, &[host_key, network_list]),
    (network_lists::OUTSIDE_DOCKER, &[host_key, network_list]),
    (shutdowns::TABLE, &[json_value]),
    (duplicates::TABLE, &[host_key, |row| text("address", row)]),
    (endpoints::MOVES, &[host_key, move_count]),
    (endpoints::RELEASED_ADDRESSES, &[released_address, json_value]),
    (devices::DEVICES, &[json_value]),
    (devices::REMOVALS, &[|row| object(devices::decode_removal(row.key)?)]),
    (learning::SESSIONS, &[json_value]),
    (learning::OBSERVATIONS, &[|row| Some(json!({ "observed": json_value(row)? }))]),
    (PROBE_TABLE, &[]),
    (netnode_docker::CLAIMS_TABLE, &[plugin_key, json_value]),
    (netnode_docker::KEPT_TABLE, &[|row| Some(json!({ "name": str::from_utf8(row.key).ok()? }))]),
    (netnode_docker::USAGE, &[plugin_key, json_value]),
    (PODMAN_CLAIMS_TABLE, &[plugin_key]),
    (Participation::TABLE, &[plugin_key, json_value]),
    (Instance::TABLE, &[plugin_key, json_value]),
    (Instance::LABEL_TABLE, &[plugin_key, json_value]),
    (Decision::TABLE, &[plugin_key, json_value]),
    (Placement::TABLE, &[plugin_key, json_value]),
    (ProjectActivity::TABLE, &[plugin_key, json_value]),
    (Pin::TABLE, &[plugin_key, json_value]),
    (PinUse::TABLE, &[plugin_key, json_value]),
];

/// The tables in the scope of each network.
const NETWORK_TABLES: &[(&str, &[Decoder])] = &[
    (records::ENDPOINTS, &[record::<records::EndpointRecord>]),
    (records::ENDPOINT_ALIASES, &[record::<records::AliasesRecord>]),
    (records::ENDPOINT_POLICIES, &[record::<records::PolicyLabels>]),
    (records::PEERS, &[record::<records::PeerRecord>]),
    (records::MESH, &[service_key, record::<records::MeshRecord>]),
    (records::INGRESS_PORTS, &[service_key, record::<records::IngressRecord>]),
    (records::INGRESS_HOSTS, &[record::<records::AddressesRecord>]),
    (discovery::TABLE, &[container]),
];

/// Decodes a row. Returns `None` if the row is invalid or belongs to an application.
pub(super) fn fields(
    control: &Control,
    hosts: &Names,
    scope: &str,
    entry: &Entry,
) -> Option<BTreeMap<String, String>> {
    let (table, key, value) = (&*entry.row.table, &*entry.row.key, entry.value.as_deref()?);
    let tables = if scope != CLUSTER_NETWORK {
        scope.parse::<NetworkId>().ok().and(Some(NETWORK_TABLES))?
    } else if let Some(fields) = netdb::diagnostics::describe(table, key, value) {
        return Some(fields.into_iter().map(|(name, text)| (name.to_owned(), text)).collect());
    } else {
        CLUSTER_TABLES
    };
    let (_, decoders) = tables.iter().find(|(name, _)| *name == table)?;
    let (catalog, services) = (control.networks.catalog(), control.services.all());
    let name_of = |id: NodeId| {
        let network = catalog.get(NetworkId(id.0)).map(|it| &it.record.name);
        let service = services.get(ServiceId(id.0)).map(|it| &it.record.name);
        network.or(service).map_or_else(|| hosts.name_or_id(id), ToString::to_string)
    };
    let input = Input { key, value, cluster: control.db.cluster(), catalog: &catalog };
    let mut fields = BTreeMap::new();
    for decode in *decoders {
        for (name, value) in decode(&input)?.as_object()? {
            fields.extend(render(name, value, &name_of).map(|text| (name.clone(), text)));
        }
    }
    let size: usize = fields.iter().map(|(name, text)| name.len() + text.len()).sum();
    (size <= MAX_FIELD_BYTES).then_some(fields)
}

/// Formats a field with names in place of IDs. Returns `None` if the field is unset, false or an empty collection.
fn render(field: &str, value: &Value, name_of: &dyn Fn(NodeId) -> String) -> Option<String> {
    let join = |parts: Vec<String>, separator| (!parts.is_empty()).then(|| parts.join(separator));
    match value {
        Value::Null | Value::Bool(false) => None,
        Value::Bool(true) | Value::Number(_) => Some(value.to_string()),
        Value::String(text) => Some(text.parse().map_or_else(|_| text.clone(), name_of)),
        // Serde represents MAC addresses, IDs and public keys as arrays of bytes.
        Value::Array(items) => match (Vec::<u8>::deserialize(value), items.len()) {
            (Ok(mac), 6) if field == "mac" => Some(records::Mac(mac.try_into().ok()?).to_string()),
            (Ok(id), 16) => Some(name_of(NodeId(id.try_into().ok()?))),
            (Ok(key), 32) => Some(BASE64.encode(&key)),
            _ => join(items.iter().filter_map(|item| render(field, item, name_of)).collect(), ","),
        },
        Value::Object(fields) => {
            let pairs = fields.iter().filter_map(|(name, value)| {
                render(name, value, name_of).map(|text| format!("{name}={text}"))
            });
            join(pairs.collect(), " ").map(|text| format!("{{{text}}}"))
        }
    }
}

fn object(record: impl Serialize) -> Option<Value> {
    serde_json::to_value(record).ok()
}

fn record<T: Record>(row: &Input<'_>) -> Option<Value> {
    object(records::decode::<T>(row.value).ok()?)
}

fn json_value(row: &Input<'_>) -> Option<Value> {
    from_json(row.value)
}

fn text(field: &str, row: &Input<'_>) -> Option<Value> {
    Some(json!({ field: str::from_utf8(row.value).ok()? }))
}

fn host_key(row: &Input<'_>) -> Option<Value> {
    Some(json!({ "host": NodeId(*row.key.first_chunk()?) }))
}

fn service_key(row: &Input<'_>) -> Option<Value> {
    let id = ServiceId(row.key.try_into().ok()?);
    Some(json!({ "service": (id != records::ANNOUNCES).then_some(id) }))
}

fn released_address(row: &Input<'_>) -> Option<Value> {
    let (network, address) = endpoints::decode_released(row.key)?;
    Some(json!({ "network": network, "address": address }))
}

fn rule_key(row: &Input<'_>) -> Option<Value> {
    object(StoredRule::from_key(row.key)?)
}

fn plugin_key(row: &Input<'_>) -> Option<Value> {
    let (subject, host) = str::from_utf8(row.key).ok()?.rsplit_once('/')?;
    Some(json!({ "name": subject, "host": host }))
}

fn network_list(row: &Input<'_>) -> Option<Value> {
    let (ids, rest) = row.value.as_chunks::<16>();
    rest.is_empty().then(|| json!({ "networks": ids }))
}

fn move_count(row: &Input<'_>) -> Option<Value> {
    let moves = u32::from_be_bytes(row.value.try_into().ok()?);
    Some(json!({ "endpoint": row.key.last_chunk::<16>()?, "moves": moves }))
}

/// Omits the values of labels, in which proxies expect passwords and API tokens.
fn container(row: &Input<'_>) -> Option<Value> {
    let mut container = json_value(row)?.get_mut("container")?.take();
    let labels = container.get_mut("labels")?;
    *labels = labels.as_object()?.keys().cloned().collect();
    Some(container)
}

fn announcement(row: &Input<'_>) -> Option<Value> {
    if row.key == wireguard::SWITCH_KEY {
        return Some(json!({ "switch": if row.value == [0] { "off" } else { "on" } }));
    }
    let announcement = wireguard::Announcement::open(row.cluster, row.value).ok()?;
    let mut fields = object(&announcement)?;
    // Show the host's name, and its public key in the form that `wg show` prints.
    *fields.get_mut("identity")? = json!(announcement.node());
    *fields.get_mut("key")? = json!(announcement.key().0);
    Some(fields)
}

fn range(row: &Input<'_>) -> Option<Value> {
    let ring::Row { end, holder, state, version, .. } = ring::Row::decode(row.value).ok()?;
    let (pool, range) = span(row.catalog, row.key, Some(end))?;
    Some(
        json!({ "pool": pool, "range": range, "host": holder, "state": state, "version": version }),
    )
}

fn loan(row: &Input<'_>) -> Option<Value> {
    let (key, host) = row.key.split_last_chunk::<16>()?;
    let (pool, range) = span(row.catalog, key, row.value.try_into().ok().map(u128::from_be_bytes))?;
    Some(json!({ "pool": pool, "range": range, "host": host }))
}

/// Returns the pool of an allocator's key, and the numbers from that key up to `end`. A subnet's numbers are addresses.
fn span(catalog: &Catalog, key: &[u8], end: Option<u128>) -> Option<(String, String)> {
    let (space, first) = ring::parse_key(key)?;
    let last = end.map_or(Some(first), |end| end.checked_sub(1))?;
    let SpaceId::Subnet(network, index) = SpaceId::from_bytes(space)? else {
        return Some((String::from_utf8_lossy(space).into_owned(), format!("{first}-{last}")));
    };
    let subnet = catalog.get(network).and_then(|it| it.record.subnets.get(usize::from(index)));
    let show = |number: u128| {
        let address = subnet.and_then(|it| records::address_in(&it.prefix, number));
        address.map_or_else(|| number.to_string(), |it| it.to_string())
    };
    Some((network.to_string(), format!("{}-{}", show(first), show(last))))
}

#[cfg(test)]
mod tests;
