//! API handlers that add, list and remove this host's devices.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Json,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use ipnet::IpNet;
use netdb::Name;
use netnode_api::{
    devices::{AddDevice, Device, DeviceConfig, DeviceDns, Key, RemoveDevice, RemovedDevice},
    error::{Code, Problem},
    hosts::{Action, Kind},
};
use netnode_kernel::Freshness;
use netnode_plan::{
    devices::{MTU, POLICY_NAME, RANGE, gateway_address, to_v6},
    host::planner::State::{Conflict, Error, Pending},
    records::NetworkRecord,
    wireguard::{self, is_public},
};

use super::{
    Control,
    problem::{ApiError, JsonBody},
};
use crate::{
    devices::{self, DeviceError, Gateway, GatewayStatus, NewDevice, Refusal, Running},
    diagnose::doctor::devices::check_port,
    settings::Endpoint,
};

pub(super) async fn add(
    State(control): State<Arc<Control>>,
    JsonBody(AddDevice { name, network, public_key, endpoint, port }): JsonBody<AddDevice>,
) -> Result<Json<DeviceConfig>, ApiError> {
    let (name, (network, listed)) = (Name::new(&name)?, control.networks.find(&network)?);
    let record = &listed.record;
    check_network(record)?;
    let host = match &endpoint {
        Some(given) => Some(given.clone()).filter(|given| with_port(given, 0).is_some()),
        None => control.wireguard.external_host().await,
    };
    let host = host.ok_or_else(|| {
        Problem::new(Code::Invalid, "the device needs a valid address for this host")
            .with_hint("specify a host name or IP address with an optional port, as in --endpoint home.example.org")
    })?;
    let what = format!("added device {name}");
    let new =
        NewDevice { name, network, network_name: record.name.clone(), public_key, endpoint, port };
    let (device, Running { gateway, link, .. }) = control.devices.add(new).await?;
    control.record_event((Kind::Network, record.name.as_str(), None), Action::Other, &what).await;

    let server = IpAddr::from(gateway_address(network));
    let v6 = record.has_v6().then(|| to_v6(device.address).into());
    let routes = record.subnets.iter().map(|it| it.prefix).chain([server.into()]);
    Ok(Json(DeviceConfig {
        addresses: [device.address.into()].into_iter().chain(v6).collect(),
        dns: control.devices.dns_domain.clone().map(|domain| DeviceDns { server, domain }),
        mtu: MTU,
        host_public_key: Key(link.public.map(|key| key.0).unwrap_or_default()),
        endpoint: with_port(gateway.endpoint.as_ref().unwrap_or(&host), gateway.port)
            .unwrap_or_default(),
        allowed_ips: routes.map(|it| it.to_string()).collect(),
        warnings: warnings(&control, &gateway, record, &host).await,
    }))
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Device>>, ApiError> {
    let all = control.devices.status().await?;
    let devices =
        all.iter().flat_map(|status| status.gateway.devices.iter().map(|it| describe(status, it)));
    Ok(Json(devices.collect()))
}

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
    query: Result<Query<RemoveDevice>, QueryRejection>,
) -> Result<Json<RemovedDevice>, ApiError> {
    let Query(RemoveDevice { network }) = query?;
    let place =
        network.as_ref().map(|network| format!(" on network {network}")).unwrap_or_default();
    let id = network.as_ref().and_then(|network| Some(control.networks.find(network).ok()?.0));
    // The stored name also matches a network that has been removed.
    let is_selected = move |it: &Gateway| {
        id == Some(it.network)
            || network.as_ref().is_none_or(|name| name == it.network_name.as_str())
    };
    let networks = control.devices.remove(Name::new(&name)?, is_selected).await?;
    if networks.is_empty() {
        let hint = "run `netdbctl device ls` on the host where the device was added";
        return Err(Problem::new(Code::NotFound, format!("this host has no device {name}{place}"))
            .with_hint(hint)
            .into());
    }
    for network in &networks {
        let subject = (Kind::Network, network.as_str(), None);
        control.record_event(subject, Action::Other, &format!("removed device {name}")).await;
    }
    Ok(Json(RemovedDevice { name, networks: networks.iter().map(Name::to_string).collect() }))
}

/// Refuses networks on which a device would reach more than containers, or would have a conflicting address.
fn check_network(record: &NetworkRecord) -> Result<(), Problem> {
    let range = IpNet::V4(RANGE);
    let remedy = if !record.supports_policies() {
        "use an overlay that is neither routed nor the ingress network".to_owned()
    } else if record
        .subnets
        .iter()
        .any(|it| it.prefix.contains(&range) || range.contains(&it.prefix))
    {
        format!("use a subnet outside {range}, from which devices get their addresses")
    } else {
        return Ok(());
    };
    Err(Problem::new(Code::Invalid, format!("network {} does not support devices", record.name))
        .with_hint(remedy))
}

/// Formats `HOST[:PORT]` as a WireGuard endpoint. Returns `None` if the text is invalid.
fn with_port(text: &str, default: u16) -> Option<String> {
    let (host, port) = Endpoint::split(text)?;
    let port = port.unwrap_or(default);
    match host.parse() {
        Ok(IpAddr::V6(address)) => Some(format!("[{address}]:{port}")),
        _ => (!host.contains([':', '[', ']'])).then(|| format!("{host}:{port}")),
    }
}

/// Lists the remaining steps before a new device works. `host` is the default address of this host.
async fn warnings(
    control: &Control,
    gateway: &Gateway,
    record: &NetworkRecord,
    host: &str,
) -> Vec<String> {
    let (mut warnings, network, port) = (Vec::new(), &record.name, gateway.port);
    if gateway.endpoint.is_none() && host.parse().is_ok_and(|address| !is_public(address)) {
        warnings.push(format!(
            "{host} is a private address. To connect from the internet, forward UDP port {port} to this host, and \
             set the device's Endpoint to your public name or address (see --endpoint)"
        ));
    }
    let state = control.endpoints.device_gateway(gateway.network).map(|it| it.state);
    if let Some(Pending(why) | Conflict(why) | Error(why)) = state {
        warnings.push(format!("the device cannot reach the network yet: {why}"));
    }
    if let Some(blocked) = check_port(gateway, Freshness::Now).await {
        warnings.push(format!("{}. Run `netdbctl doctor --fix`", blocked.what));
    }
    if record.options.is_isolated() {
        warnings.push(format!(
            "network {network} is isolated, so the device reaches only what you allow with `netdbctl policy allow \
             {network} {POLICY_NAME} SERVER:PORT`"
        ));
    }
    if control.devices.dns_domain.is_none() {
        warnings.push("the device cannot resolve container names, because `dns_listen` is not an IPv4 address".into());
    }
    warnings
}

fn describe(status: &GatewayStatus, (name, device): (&Name, &devices::Device)) -> Device {
    let key = wireguard::Key(device.public_key.0);
    let peer = status.link.device.0.get(&key).cloned().unwrap_or_default();
    let handshake = status.link.handshakes.get(&key);
    Device {
        name: name.to_string(),
        network: status.gateway.network_name.to_string(),
        public_key: device.public_key,
        address: device.address,
        port: status.gateway.port,
        endpoint: peer.endpoint,
        last_handshake_age_s: handshake.map(|time| time.elapsed().unwrap_or_default().as_secs()),
        received_bytes: peer.received,
        sent_bytes: peer.sent,
        notes: status.error.iter().cloned().collect(),
    }
}

impl From<DeviceError> for ApiError {
    fn from(error: DeviceError) -> Self {
        let code = match error {
            DeviceError::Attach(error) => return (*error).into(),
            DeviceError::Stopped(stopped) => return stopped.into(),
            DeviceError::Refused(Refusal::Exists { .. }) => Code::Exists,
            DeviceError::Refused(Refusal::Full) => Code::Full,
            DeviceError::Refused(_) | DeviceError::PortTaken(_) | DeviceError::Removed => {
                Code::Conflict
            }
            DeviceError::NoNetwork => Code::NotFound,
            DeviceError::Load(_) | DeviceError::Save(_) | DeviceError::UnsavedRemoval(_) => {
                Code::Storage
            }
            DeviceError::NoWireGuard | DeviceError::Kernel(_) | DeviceError::Entropy(_) => {
                Code::Internal
            }
        };
        Problem::new(code, error).into()
    }
}

#[cfg(test)]
mod tests {
    use super::with_port;

    #[test]
    fn an_endpoint_always_has_a_port_and_cannot_add_lines_to_the_file() {
        for (text, expected) in [
            ("home.example.org", Some("home.example.org:7950")),
            ("192.0.2.1:443", Some("192.0.2.1:443")),
            ("2001:db8::1", Some("[2001:db8::1]:7950")),
            ("[2001:db8::1]:443", Some("[2001:db8::1]:443")),
            ("a:b:c", None),
            ("home\nPostUp = id", None),
        ] {
            assert_eq!(with_port(text, 7950).as_deref(), expected, "{text}");
        }
    }
}
