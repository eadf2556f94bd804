//! The `endpoint` commands, which attach, detach, drain and list endpoints.

pub(super) mod lookup;

use std::path::Path;

use netnode_api::{
    client::Client,
    endpoints::{AttachEndpoint, Backend, ChangeBackend, Endpoint as ApiEndpoint, EndpointState},
    naming::HostNames,
    policies::EndpointPolicy,
    values::{BackendState, Health, HealthDetail},
};
use serde_json::json;

use super::{hosts, print_fields, print_json, print_list, print_notes};
use crate::{
    Io,
    args::endpoint::{Attach, Detach, Endpoint, List, Selector},
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

const COLUMNS: [Column; 9] = [
    Column::new("NETWORK", 8),
    Column::new("NAME", 8),
    Column::new("ADDRESSES", 14),
    Column::new("INTERFACE", 5),
    Column::new("PORTS", 8),
    Column::new("SERVICE", 7),
    Column::new("STATE", 5),
    Column::new("NETNS", 8),
    Column::new("ALIASES", 7).low_priority(),
];

pub(super) async fn run(
    command: Endpoint,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    match command {
        Endpoint::Attach(wanted) => attach(*wanted, client, io).await,
        Endpoint::Detach(args) => detach(args, client, io).await,
        Endpoint::Drain { endpoint, now, undo, grace, json } => {
            let state = match (now, undo) {
                (true, _) => BackendState::Disabled,
                (_, true) => BackendState::Ready,
                _ => BackendState::Draining,
            };
            let grace_s = (state == BackendState::Draining).then_some(grace);
            let state = Some(state.to_string());
            let wanted = ChangeBackend { state, health: None, grace_s };
            change_backend(client, io, &endpoint, &wanted, json.json).await
        }
        Endpoint::Health { endpoint, health, json } => {
            let wanted = ChangeBackend { health: Some(health), ..ChangeBackend::default() };
            change_backend(client, io, &endpoint, &wanted, json.json).await
        }
        Endpoint::Inspect { endpoint: Selector { endpoint, network }, json } => {
            let endpoint = lookup::find(client, &endpoint, network.as_deref()).await?;
            if json.json {
                print_json(io, &endpoint)
            } else {
                let hosts = hosts::names(client).await?;
                print_fields(io, 12, &inspect_fields(&endpoint, &hosts))
            }
        }
        Endpoint::Ls(args) => list(args, client, io).await,
    }
}

pub(super) async fn list(args: List, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let List { all, format } = args;
    if all {
        return hosts::endpoints(client, io, format).await;
    }
    let (endpoints, hosts) = (client.endpoints().await?, hosts::names(client).await?);
    print_list(io, format, &COLUMNS, &endpoints, |endpoint| cells(endpoint, &hosts).into())?;
    print_notes(io, format, endpoints.iter().map(|one| (hosts.show_endpoint(one), &one.notes)))
}

async fn detach(args: Detach, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (name, network) = match (args.name, args.network) {
        // With both `--name` and `--network`, detach strictly by name, never by ID. This request succeeds even if the
        // endpoint was just removed because its container exited.
        (Some(name), Some(network)) => {
            if let Err(error) = client.detach_endpoint(&network, &name).await {
                return Err(lookup::refine_not_found(client, &name, Some(&network), error)
                    .await
                    .into());
            }
            (name, network)
        }
        (name, network) => {
            let is_name_only = name.is_some();
            let name = name.or(args.endpoint).unwrap_or_default();
            let endpoint = lookup::find(client, &name, network.as_deref()).await?;
            if !lookup::is_meant_for_removal(&endpoint, &name, is_name_only) {
                return Err(lookup::not_found(&name, None).into());
            }
            client.remove_endpoint(&endpoint.id).await?;
            (endpoint.name.clone(), lookup::network_of(&endpoint).to_owned())
        }
    };
    if args.json.json {
        return print_json(io, &json!({ "detached": name, "network": network }));
    }
    Ok(writeln!(io.out, "{}", text::escaped(&name))?)
}

fn inspect_fields(endpoint: &ApiEndpoint, hosts: &HostNames) -> Vec<(&'static str, String)> {
    let mut facts = vec![
        ("id", endpoint.id.clone()),
        ("name", hosts.show_endpoint(endpoint)),
        ("network", lookup::network_of(endpoint).to_owned()),
        ("state", endpoint.state.to_string()),
        ("netns", endpoint.netns.clone()),
        ("interface", endpoint.interface.clone()),
        ("mac", endpoint.mac.clone()),
    ];
    facts.extend(endpoint.mtu.map(|mtu| ("mtu", mtu.to_string())));
    facts.extend(endpoint.backend.as_ref().map(|backend| ("service", backend_summary(backend))));
    let limits = [("in", endpoint.bandwidth.ingress_bps), ("out", endpoint.bandwidth.egress_bps)];
    let limits = limits
        .into_iter()
        .filter_map(|(direction, bps)| Some(format!("{} bit/s {direction}", bps?)));
    facts.extend(limits.map(|limit| ("limit", limit)));
    let EndpointPolicy { project, allow, egress, pending, .. } = endpoint.policy.clone();
    let pending = pending.then(|| "all traffic is dropped until the labels are known".to_owned());
    let policy = [("project", project), ("allow", allow), ("egress", egress), ("policy", pending)];
    facts.extend(policy.into_iter().filter_map(|(what, text)| Some((what, text?))));
    for (what, all) in [
        ("address", &endpoint.addresses),
        ("port", &endpoint.published),
        ("degraded", &endpoint.degraded),
        ("note", &endpoint.notes),
        ("alias", &endpoint.aliases),
    ] {
        facts.extend(all.iter().map(|one| (what, one.clone())));
    }
    facts
}

async fn change_backend(
    client: &Client,
    io: &mut Io<'_>,
    selector: &Selector,
    wanted: &ChangeBackend,
    json: bool,
) -> Result<(), Failure> {
    let endpoint = lookup::find(client, &selector.endpoint, selector.network.as_deref()).await?;
    let changed = client.change_backend(&endpoint.id, wanted).await?;
    if json {
        return print_json(io, &changed);
    }
    if let Some(backend) = changed.backend.as_ref().filter(|_| io.terminal.width.is_some()) {
        return Ok(writeln!(
            io.out,
            "{}",
            text::escaped(&describe_backend_change(&changed.name, backend))
        )?);
    }
    let (name, serves) =
        (text::escaped(&changed.name), changed.backend.as_ref().map(backend_summary));
    Ok(writeln!(io.out, "{name}: {}", serves.unwrap_or_default())?)
}

/// Describes a backend after a change of its health or state.
fn describe_backend_change(name: &str, backend: &Backend) -> String {
    let condition = match unready_states(backend).as_slice() {
        [] if backend.weight > 0 => return format!("{name} is healthy and ready"),
        [] => "has weight 0".to_owned(),
        states => format!("is {}", states.join(" and ")),
    };
    format!("{name} {condition}, so it receives no new connections for service {}", backend.service)
}

/// The service name, followed by any reasons why the backend receives no new connections.
fn backend_summary(backend: &Backend) -> String {
    let mut words = vec![backend.service.as_str()];
    words.extend(unready_states(backend));
    words.extend((backend.weight == 0).then_some("weight 0"));
    words.join(" ")
}

/// The backend's state unless it is ready, and its health unless it is healthy.
fn unready_states(backend: &Backend) -> Vec<&str> {
    let state = (backend.state() != Some(BackendState::Ready)).then_some(&*backend.state);
    let is_paused = backend.task == HealthDetail::Paused.task();
    let health = if is_paused { "paused" } else { &*backend.health };
    let health = (backend.health() != Some(Health::Healthy)).then_some(health);
    state.into_iter().chain(health).collect()
}

/// The path of a namespace, which may be given by its name in `ip netns`.
fn netns_path(text: String) -> String {
    let named = Path::new("/run/netns").join(&text);
    let is_name = !text.is_empty() && text != "host" && !text.contains('/') && named.exists();
    if is_name { named.display().to_string() } else { text }
}

async fn attach(wanted: Attach, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let netns = match (wanted.netns, wanted.pid) {
        (Some(name), _) => netns_path(name),
        (None, Some(pid)) => format!("/proc/{pid}/ns/net"),
        (None, None) => String::new(),
    };
    let [allow, egress] =
        [wanted.allow, wanted.egress].map(|rules| (!rules.is_empty()).then(|| rules.join(",")));
    let request = AttachEndpoint {
        network: wanted.network,
        name: wanted.name.or(wanted.endpoint).unwrap_or_default(),
        aliases: wanted.alias,
        addresses: wanted.ip,
        mac: wanted.mac,
        netns,
        interface: wanted.interface,
        published: wanted.publish,
        service: wanted.service,
        task: wanted.task,
        weight: wanted.weight,
        gw_priority: wanted.gw_priority,
        move_here: wanted.move_here,
        resolv_conf: wanted.resolv_conf,
        validate_policy: allow.is_some() || egress.is_some(),
        policy: EndpointPolicy { allow, egress, ..EndpointPolicy::default() },
        ..AttachEndpoint::default()
    };
    let endpoint = client.attach_endpoint(&request).await?;
    let ApiEndpoint { interface, addresses, .. } = &endpoint;
    if wanted.json.json {
        print_json(io, &endpoint)?;
    } else {
        let state = text::escape_controls(&endpoint.state.to_string());
        writeln!(io.out, "{interface} {} {state}", addresses.join(" "))?;
        for fault in &endpoint.degraded {
            writeln!(io.err, "warning: {}", text::escape_controls(fault))?;
        }
    }
    let network = lookup::network_of(&endpoint);
    if endpoint.works {
        Ok(())
    } else {
        check_connectivity(network, &endpoint.name, &endpoint.state)
    }
}

/// Fails if the new endpoint is unreachable, so that a script does not go on to start a process in the
/// sandbox.
fn check_connectivity(network: &str, name: &str, state: &EndpointState) -> Result<(), Failure> {
    let (EndpointState::Conflict(why) | EndpointState::Error(why)) = state else { return Ok(()) };
    let message = format!(
        "{name} was attached, but has a connectivity problem: {why}\n\
         To detach it, run `netdbctl endpoint detach {name} --network {network}`"
    );
    Err(Failure::Failed(message))
}

/// The cells for the cluster-wide endpoint list, which omits the interface and namespace.
pub(super) fn cluster_cells(endpoint: &ApiEndpoint, hosts: &HostNames) -> [Cell; 7] {
    let [network, name, addresses, _interface, ports, service, state, _netns, aliases] =
        cells(endpoint, hosts);
    [network, name, addresses, ports, service, state, aliases]
}

fn cells(endpoint: &ApiEndpoint, hosts: &HostNames) -> [Cell; 9] {
    let network = endpoint.network_name.as_deref().unwrap_or(text::short_id(&endpoint.network));
    [
        Cell::new(network),
        Cell::new(hosts.show_endpoint(endpoint)),
        Cell::new(endpoint.addresses.join(" ")),
        Cell::new(&*endpoint.interface),
        Cell::new(endpoint.published.join(" ")),
        Cell::new(endpoint.backend.as_ref().map_or_else(String::new, backend_summary)),
        state_cell(endpoint),
        Cell::new(&*endpoint.netns),
        Cell::new(endpoint.aliases.join(" ")),
    ]
}

/// A cell that shows an endpoint's state.
pub(super) fn state_cell(endpoint: &ApiEndpoint) -> Cell {
    Cell::new(endpoint.describe_state()).tone(match endpoint.state {
        EndpointState::Ready if endpoint.degraded.is_empty() => Tone::Good,
        EndpointState::Pending(_) => Tone::Dimmed,
        _ => Tone::Bad,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attach_fails_and_suggests_detaching_if_the_new_endpoint_is_unreachable() {
        assert!(
            check_connectivity("web", "api", &EndpointState::Pending("a moment".into())).is_ok()
        );
        let failure =
            check_connectivity("web", "api", &EndpointState::Error("no VXLAN".into())).unwrap_err();
        let message = "api was attached, but has a connectivity problem: no VXLAN\n\
                    To detach it, run `netdbctl endpoint detach api --network web`";
        assert_eq!((failure.to_string().as_str(), failure.code()), (message, 1));
    }

    #[test]
    fn backend_summary_shows_why_the_backend_gets_no_traffic() {
        let mut backend = Backend {
            service: "web".into(),
            task: "web.1".into(),
            weight: 2,
            health: "healthy".into(),
            state: "ready".into(),
        };
        assert_eq!(backend_summary(&backend), "web");
        assert_eq!(describe_backend_change("web-1", &backend), "web-1 is healthy and ready");
        backend.state = "draining".into();
        assert!(
            describe_backend_change("web-1", &backend)
                .starts_with("web-1 is draining, so it receives no")
        );
        assert_eq!(backend_summary(&backend), "web draining");
        (backend.health, backend.weight) = ("unhealthy".into(), 0);
        assert_eq!(backend_summary(&backend), "web draining unhealthy weight 0");
    }
}
