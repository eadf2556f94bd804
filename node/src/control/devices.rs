//! API handlers that add, update, list and remove devices.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Json,
    extract::{Path, State},
};
use ipnet::IpNet;
use netdb::Name;
use netnode_api::{
    devices::{
        AddDevice, Device, DeviceConfig, DeviceDns, Key, RemoveDevice, RemovedDevice, UpdateDevice,
    },
    error::{Code, Problem},
};
use netnode_kernel::Freshness;
use netnode_plan::{
    devices::{MTU, POLICY_NAME, RANGE, find_network, gateway_address, original_id, to_v6},
    host::planner::State::{Conflict, Error, Pending},
    records::{NetworkId, NetworkRecord},
    tables::host_nets::overlap,
    wireguard::{self, is_public},
};

use super::{
    Control,
    names::prefer,
    problem::{ApiError, JsonBody, Params},
};
use crate::{
    devices::{self, DeviceError, Grant, NewDevice, Refusal, Running, Tunnel, TunnelStatus},
    diagnose::doctor::devices::{check_port, orphan_advice},
    settings::Endpoint,
};

pub(super) async fn add(
    State(control): State<Arc<Control>>,
    JsonBody(request): JsonBody<AddDevice>,
) -> Result<Json<DeviceConfig>, ApiError> {
    let AddDevice { name, network, more_networks, public_key, endpoint, port } = request;
    let name = Name::new(&name)?;
    let networks = find_networks(&control, [&network].into_iter().chain(&more_networks))?;
    let (own, listed) = (control.devices.own().await, control.devices.others().await?);
    // Reject a public key that another device uses on any host, because removing a device revokes its key on all hosts.
    let mut all = own.iter().chain(listed.iter().map(|it| &it.device));
    if let Some(other) = all.find(|it| it.public_key == public_key && it.name != name) {
        return Err(DeviceError::from(Refusal::KeyInUse(other.name.clone())).into());
    }
    let own = own.into_iter().filter(|it| it.name == name);
    let (same, others): (Vec<_>, Vec<_>) = own.partition(|it| it.public_key == public_key);
    let mut existing = same.iter().flat_map(|it| &it.networks);
    if let Some(grant) = existing.find(|it| networks.iter().any(|new| new.network == it.network)) {
        return Err(DeviceError::from(Refusal::Exists { name, network: grant.name.clone() }).into());
    }
    let new = NewDevice { name: name.clone(), public_key, networks, endpoint, port };
    let mut config = configure(&control, new, same.first(), false).await?;
    if same.is_empty() && !others.is_empty() {
        config.warnings.push(format!(
            "another device named {name} has a different key, and a phone runs only one tunnel at a time. To give that \
             device this network instead, run `netdbctl device rm --network {network} {name}` and `netdbctl device \
             update --network {network} {name}`"
        ));
    }
    Ok(Json(config))
}

pub(super) async fn update(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
    JsonBody(UpdateDevice { networks, endpoint, move_here }): JsonBody<UpdateDevice>,
) -> Result<Json<DeviceConfig>, ApiError> {
    let (name, networks) = (Name::new(&name)?, find_networks(&control, networks.iter())?);
    let own = control.devices.own().await.into_iter().map(|it| (None, it));
    let others = control
        .devices
        .others()
        .await?
        .into_iter()
        .map(|it| (Some((it.host, it.host_name)), it.device));
    let mut found: Vec<_> = own.chain(others).filter(|(_, it)| it.name == name).collect();
    prefer(&mut found, |(host, _)| host.is_some() == move_here);
    prefer(&mut found, |(_, it)| {
        it.networks.iter().any(|own| networks.iter().any(|it| it.network == own.network))
    });
    let (host, device) = match &found[..] {
        [] => return Err(not_found(&name, "").into()),
        [only] => only,
        _ => {
            let problem = Problem::new(Code::Conflict, format!("several devices are named {name}"));
            return Err(problem
                .with_hint("specify one of its networks with --network. To merge them, remove the others with `device rm --network` first")
                .into());
        }
    };
    if let Some((_, host)) =
        host.as_ref().filter(|(node, _)| *node != control.db.id() && !move_here)
    {
        let problem =
            Problem::new(Code::Conflict, format!("device {name} connects to host {host}"));
        return Err(problem
            .with_hint("run the command there, or add --move-here to connect it to this host")
            .into());
    }
    let new = NewDevice { name, public_key: device.public_key, networks, endpoint, port: None };
    Ok(Json(configure(&control, new, Some(device), host.is_some()).await?))
}

/// Gives a device access to the networks in `new`, in addition to the networks that it already has (in `earlier`), and
/// returns the device's WireGuard configuration. `is_moved` is true if `earlier` does not come from this host's
/// `devices.json`, as when the device moves here from another host.
async fn configure(
    control: &Control,
    mut new: NewDevice,
    earlier: Option<&devices::Device>,
    is_moved: bool,
) -> Result<DeviceConfig, ApiError> {
    let host = match &new.endpoint {
        Some(given) => Some(given.clone()).filter(|given| with_port(given, 0).is_some()),
        None => control.wireguard.external_host().await,
    };
    let host = host.ok_or_else(|| {
        Problem::new(Code::Invalid, "the device needs a valid address for this host")
            .with_hint("specify a host name or IP address with an optional port, as in --endpoint home.example.org")
    })?;
    let (catalog, kept) = (control.networks.catalog(), earlier.map_or(&[][..], |it| &it.networks));
    let mut added = new.networks.clone();
    added.retain(|it| kept.iter().all(|own| own.network != it.network));
    let current = kept.iter().filter_map(|it| find_network(&catalog, it.network));
    new.networks = current.map(|(id, it)| to_grant(id, &it.record)).chain(added.clone()).collect();
    if new.networks.is_empty() {
        let problem = Problem::new(
            Code::NotFound,
            format!("the networks of device {} have been removed", new.name),
        );
        return Err(problem.with_hint("add a network with --network, or remove the device").into());
    }
    let (device, Running { tunnel, link, .. }) =
        control.devices.add(new, earlier.filter(|_| is_moved)).await?;
    for grant in if is_moved { &device.networks } else { &added } {
        let what = format!("added device {}", device.name);
        control.record_network_event(grant.name.as_str(), &what).await;
    }
    let mut warnings = warnings(control, &tunnel, &device, &host).await;
    if earlier.is_some() && (is_moved || !added.is_empty()) {
        warnings.insert(
            0,
            "the device needs this new file. Copy the PrivateKey line from its old file".to_owned(),
        );
    }
    let server = IpAddr::from(gateway_address(tunnel.id));
    let subnets = || device.networks.iter().flat_map(|it| &it.subnets).copied();
    let v6 = subnets().any(|it| it.addr().is_ipv6()).then(|| to_v6(device.address).into());
    Ok(DeviceConfig {
        addresses: [device.address.into()].into_iter().chain(v6).collect(),
        dns: control.devices.dns_domain.clone().map(|domain| DeviceDns { server, domain }),
        mtu: MTU,
        host_public_key: Key(link.public.map_or_default(|key| key.0)),
        endpoint: with_port(tunnel.endpoint.as_ref().unwrap_or(&host), tunnel.port)
            .unwrap_or_default(),
        allowed_ips: subnets().chain([server.into()]).map(|it| it.to_string()).collect(),
        warnings,
    })
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Device>>, ApiError> {
    let mut all = Vec::new();
    for status in control.devices.status().await? {
        for device in &status.tunnel.devices {
            all.extend(
                device.networks.iter().map(|grant| describe_own(&control, &status, device, grant)),
            );
        }
    }
    for listed in control.devices.others().await? {
        let notes = Vec::from_iter(orphan_advice(&listed, control.db.id()));
        let of = |grant| Device {
            notes: notes.clone(),
            ..describe(&listed.device, grant, &listed.host_name, listed.port)
        };
        all.extend(listed.device.networks.iter().map(of));
    }
    Ok(Json(all))
}

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
    Params(RemoveDevice { network, host }): Params<RemoveDevice>,
) -> Result<Json<RemovedDevice>, ApiError> {
    let name = Name::new(&name)?;
    let found = network.as_ref().and_then(|network| control.networks.find(network).ok());
    let id = found.map(|(id, it)| original_id(id, &it.record));
    // Also match by the stored network name, so that access to a network that has been removed can still be revoked.
    let is_selected = |it: &Grant| {
        id == Some(it.network) || network.as_ref().is_none_or(|name| name == it.name.as_str())
    };
    let own = control
        .devices
        .own()
        .await
        .into_iter()
        .map(|it| (control.db.id(), control.db.name().clone(), it));
    let others =
        control.devices.others().await?.into_iter().map(|it| (it.host, it.host_name, it.device));
    let mut found: Vec<_> = own.chain(others).collect();
    found.retain(|(_, on, it)| {
        it.name == name
            && it.networks.iter().any(is_selected)
            && host.as_ref().is_none_or(|host| host == on.as_str())
    });
    prefer(&mut found, |(node, ..)| *node == control.db.id());
    let Some((_, first, _)) = found.first() else {
        let place = network.as_ref().map(|network| format!(" on network {network}"));
        return Err(not_found(&name, &place.unwrap_or_default()).into());
    };
    if found.iter().any(|(_, host, _)| host != first) {
        let problem =
            Problem::new(Code::Conflict, format!("several hosts have a device named {name}"));
        return Err(problem
            .with_hint("select one with --host; `netdbctl device ls` shows the hosts")
            .into());
    }
    let devices: Vec<_> = found.into_iter().map(|(.., it)| it).collect();
    control.devices.remove(&devices, is_selected, network.is_none()).await?;
    let grants = devices.iter().flat_map(|it| &it.networks).filter(|it| is_selected(it));
    let networks: Vec<String> = grants.map(|it| it.name.to_string()).collect();
    for network in &networks {
        control.record_network_event(network, &format!("removed device {name}")).await;
    }
    Ok(Json(RemovedDevice { name: name.to_string(), networks }))
}

fn not_found(name: &Name, place: &str) -> Problem {
    Problem::new(Code::NotFound, format!("there is no device {name}{place}"))
        .with_hint("run `netdbctl device ls` to list the devices")
}

/// Looks up the networks that a request names. If a name is that of a Compose project instead of a network, the error
/// suggests the project's network.
fn find_networks<'a>(
    control: &Control,
    names: impl Iterator<Item = &'a String>,
) -> Result<Vec<Grant>, ApiError> {
    let grants = names.map(|name| {
        let (id, listed) = control.networks.find(name).map_err(|error| {
            let (catalog, prefix) = (control.networks.catalog(), format!("{name}_"));
            let of_project = catalog
                .iter()
                .map(|(_, it)| it.record.name.as_str())
                .filter(|it| it.starts_with(&prefix));
            match of_project.min_by_key(|it| !it.ends_with("_default")) {
                Some(other) => Problem::new(Code::NotFound, error)
                    .with_hint(format!("did you mean {other}?"))
                    .into(),
                None => ApiError::from(error),
            }
        })?;
        check_network(&listed.record)?;
        Ok(to_grant(id, &listed.record))
    });
    grants.collect()
}

fn to_grant(id: NetworkId, record: &NetworkRecord) -> Grant {
    Grant::new(
        original_id(id, record),
        record.name.clone(),
        record.subnets.iter().map(|it| it.prefix).collect(),
    )
}

/// Rejects a network that devices must not join, because a device could reach machines other than containers through
/// it, or would get a conflicting address.
fn check_network(record: &NetworkRecord) -> Result<(), Problem> {
    let range = IpNet::V4(RANGE);
    let remedy = if !record.supports_policies() {
        "use an overlay that is neither routed nor the ingress network".to_owned()
    } else if record.subnets.iter().any(|it| overlap(&it.prefix, &range)) {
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

/// Returns warnings about what the user must still do before a newly added device works. `host` is the default address
/// at which devices reach this host.
async fn warnings(
    control: &Control,
    tunnel: &Tunnel,
    device: &devices::Device,
    host: &str,
) -> Vec<String> {
    let (mut warnings, catalog, port) = (Vec::new(), control.networks.catalog(), tunnel.port);
    if tunnel.endpoint.is_none() && host.parse().is_ok_and(|address| !is_public(address)) {
        warnings.push(format!(
            "{host} is a private address. To connect from the internet, forward UDP port {port} to this host, and \
             set the device's Endpoint to your public name or address (see --endpoint)"
        ));
    }
    if let Some(blocked) = check_port(tunnel, Freshness::Now).await {
        warnings.push(format!("{}. Run `netdbctl doctor --fix`", blocked.what));
    }
    for grant @ Grant { name: network, .. } in &device.networks {
        let state = control.devices.endpoint(tunnel, device, grant).map(|it| it.state);
        if let Some(Pending(why) | Conflict(why) | Error(why)) = state {
            warnings.push(format!("the device cannot reach network {network} yet: {why}"));
        }
        if find_network(&catalog, grant.network)
            .is_some_and(|(_, it)| it.record.options.is_isolated())
        {
            warnings.push(format!(
                "network {network} is isolated, so the device reaches only what you allow with `netdbctl policy \
                 allow {network} {POLICY_NAME} SERVER:PORT`"
            ));
        }
    }
    if control.devices.dns_domain.is_none() {
        warnings.push("the device cannot resolve container names, because `dns_listen` is not an IPv4 address".into());
    }
    warnings
}

fn describe(device: &devices::Device, grant: &Grant, host: &Name, port: u16) -> Device {
    Device {
        name: device.name.to_string(),
        network: grant.name.to_string(),
        host: host.to_string(),
        public_key: device.public_key,
        address: device.address,
        port,
        endpoint: None,
        last_handshake_age_s: None,
        received_bytes: 0,
        sent_bytes: 0,
        notes: Vec::new(),
    }
}

fn describe_own(
    control: &Control,
    status: &TunnelStatus,
    device: &devices::Device,
    grant: &Grant,
) -> Device {
    let TunnelStatus { tunnel, link, error } = status;
    let key = wireguard::Key(device.public_key.0);
    let peer = link.device.0.get(&key).cloned().unwrap_or_default();
    Device {
        endpoint: peer.endpoint,
        last_handshake_age_s: link
            .handshakes
            .get(&key)
            .map(|time| time.elapsed().unwrap_or_default().as_secs()),
        received_bytes: peer.received,
        sent_bytes: peer.sent,
        notes: error
            .clone()
            .or_else(|| control.devices.obstacle(tunnel, device, grant))
            .into_iter()
            .collect(),
        ..describe(device, grant, control.db.name(), tunnel.port)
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
    fn wireguard_endpoint_gets_a_default_port_and_cannot_inject_config_lines() {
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
