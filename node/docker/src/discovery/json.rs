//! The responses of the Docker Engine API, limited to the fields that the read-only API exposes.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{SystemTime, UNIX_EPOCH},
};

use serde_json::{Map, Value, json};

use super::{Container, LocalNetwork, View};

/// The newest version of the Engine API that the responses follow.
pub const API_VERSION: &str = "1.44";
/// The label that is added to every container.
pub(super) const HOST_LABEL: &str = "netnode.host";

/// The response to `/version`.
pub fn version() -> Value {
    json!({
        "Platform": { "Name": "netnode" },
        "Version": env!("CARGO_PKG_VERSION"),
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
    })
}

/// The response to `/info`. Clients that see an inactive swarm don't request its services.
pub fn info(host: &str) -> Value {
    json!({ "Name": host, "OSType": "linux", "Swarm": { "LocalNodeState": "inactive" } })
}

/// An element of `/networks`.
pub fn network((name, network): (&String, &LocalNetwork)) -> Value {
    json!({
        "Id": network.id,
        "Name": name,
        "Driver": network.driver,
        "Scope": "local",
        "Internal": network.is_internal,
        "Ingress": false,
        "Labels": network.labels,
    })
}

/// An element of `/containers/json`.
pub fn summary(container: &Container) -> Value {
    let Container { description: it, placement, .. } = container;
    let mut ports = Vec::new();
    for (port, protocol) in &it.ports {
        let bound = placement.bindings_of(*port, protocol);
        let published = bound.iter().map(|it| {
            json!({ "PrivatePort": port, "Type": protocol, "IP": it.address, "PublicPort": it.public_port })
        });
        ports.extend(published);
        ports.extend(bound.is_empty().then(|| json!({ "PrivatePort": port, "Type": protocol })));
    }
    let status = match it.health.as_str() {
        "" => it.status.clone(),
        health => format!("{} ({health})", it.status),
    };
    json!({
        "Id": container.id,
        "Names": [format!("/{}", it.name)],
        "Image": it.image,
        "Created": it.created_at().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        "Labels": labels(container),
        "State": it.status,
        "Status": status,
        "Ports": ports,
        "HostConfig": { "NetworkMode": placement.mode },
        "NetworkSettings": { "Networks": networks(container) },
    })
}

/// The response to `/containers/ID/json`.
pub fn details(container: &Container) -> Value {
    let Container { description: it, placement, .. } = container;
    let names = || it.ports.iter().map(|(port, protocol)| format!("{port}/{protocol}"));
    let exposed: Map<_, _> = names().map(|port| (port, json!({}))).collect();
    let ports = names().zip(&it.ports).map(|(name, (port, protocol))| {
        let bound = placement.bindings_of(*port, protocol);
        let all = bound
            .iter()
            .map(|it| json!({ "HostIp": it.address, "HostPort": it.public_port.to_string() }));
        (name, if bound.is_empty() { Value::Null } else { all.collect() })
    });
    let mut state = json!({
        "Status": it.status,
        "Running": it.is_up(),
        "Paused": it.status == "paused",
        "Restarting": it.status == "restarting",
    });
    if let Some(state) = state.as_object_mut().filter(|_| !it.health.is_empty()) {
        state.insert("Health".to_owned(), json!({ "Status": it.health }));
    }
    json!({
        "Id": container.id,
        "Name": format!("/{}", it.name),
        "Created": it.created,
        "State": state,
        "Config": { "Image": it.image, "Labels": labels(container), "ExposedPorts": exposed },
        "HostConfig": { "NetworkMode": placement.mode },
        "NetworkSettings": { "Ports": ports.collect::<Map<_, _>>(), "Networks": networks(container) },
    })
}

fn labels(container: &Container) -> BTreeMap<&str, &str> {
    let own = container.description.labels.iter().map(|(key, value)| (&**key, &**value));
    own.chain([(HOST_LABEL, &*container.host)]).collect()
}

fn networks(container: &Container) -> Map<String, Value> {
    let networks = container.placement.networks.iter().map(|(name, on)| {
        let [v4, v6] = [IpAddr::is_ipv4, IpAddr::is_ipv6].map(|is_wanted| {
            on.addresses.iter().find(|it| is_wanted(it)).map_or_default(ToString::to_string)
        });
        (
            name.clone(),
            json!({ "NetworkID": on.network_id, "IPAddress": v4, "GlobalIPv6Address": v6 }),
        )
    });
    networks.collect()
}

/// The action and container of each event that leads from one view to the next.
pub fn changes<'a>(before: &'a View, now: &'a View) -> Vec<(String, &'a Container)> {
    let running =
        |view: &'a View| view.containers.values().filter(|it| it.description.is_running());
    let find =
        |view: &'a View, id| view.containers.get(id).filter(|it| it.description.is_running());
    let started = running(now).filter_map(|container| {
        let action = match find(before, &container.id) {
            Some(old) if old.description.health != container.description.health => {
                format!("health_status: {}", container.description.health)
            }
            Some(old)
                if (&old.description, &old.placement)
                    == (&container.description, &container.placement) =>
            {
                return None;
            }
            _ => "start".to_owned(),
        };
        Some((action, container))
    });
    let ended = running(before).filter(|it| find(now, &it.id).is_none());
    started.chain(ended.map(|it| ("die".to_owned(), it))).collect()
}

/// An element of `/events`.
pub fn event(action: &str, id: &str, at: SystemTime) -> Value {
    let time = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    json!({
        "Type": "container",
        "Action": action,
        "Actor": { "ID": id, "Attributes": {} },
        "status": action,
        "id": id,
        "scope": "local",
        "time": time.as_secs(),
        "timeNano": u64::try_from(time.as_nanos()).unwrap_or_default(),
    })
}
