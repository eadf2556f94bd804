//! API handlers that list, attach, update and detach the endpoints of this host.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use netdb::Name;
use netnode_api::{
    endpoints::{
        AttachEndpoint, Backend, Bandwidth, ChangeBackend, ChangeEndpoint, DockerPorts, Endpoint,
    },
    error::{Code, Problem},
    hosts::{Action, Kind},
};
use netnode_plan::{
    access,
    host::{
        firewall,
        publish::{PublishError, Published},
        routed,
    },
    records::{self, NetworkId},
};

use super::{
    Control,
    dns::{case_conflict, parse_aliases, parse_dns_name},
    networks::{parse, parse_all},
    problem::{ApiError, JsonBody, invalid, write_problem},
};
use crate::{
    cluster::former,
    dns::NoResolvConf,
    endpoints::{
        self, AttachRequest, BackendRequest, BackendUpdate, DetachError, EndpointChanges,
        UpdateError,
        policy_labels::{parse_policy, policy_to_api},
    },
    observe::journal::is_provisional,
    settings::DEFAULT_DNS,
};

/// Maximum length in bytes of a caller-supplied endpoint key.
const MAX_KEY_BYTES: usize = 128;

pub(super) async fn list(State(control): State<Arc<Control>>) -> Json<Vec<Endpoint>> {
    Json(all(&control))
}

/// All endpoints of this host.
pub(super) fn all(control: &Control) -> Vec<Endpoint> {
    control.endpoints.list().iter().map(|endpoint| to_api(control, endpoint)).collect()
}

/// The endpoints of this host on one network.
pub(super) fn on_network(control: &Control, network: NetworkId) -> Vec<Endpoint> {
    let on = control.endpoints.select(|_, local| local.network == network);
    on.iter().map(|endpoint| to_api(control, endpoint)).collect()
}

pub(super) async fn attach(
    State(control): State<Arc<Control>>,
    JsonBody(mut wanted): JsonBody<AttachEndpoint>,
) -> Result<(StatusCode, Json<Endpoint>), ApiError> {
    if let Some(fault) = former::fault() {
        return Err(Problem::new(Code::Conflict, fault).into());
    }
    let file = wanted.resolv_conf.take();
    let mut request = attach_request(wanted)?;
    if let Some(BackendRequest { name, .. }) = &request.service {
        let (network, _) = control.networks.find(&request.network)?;
        check_service(&control, name, network)?;
    }
    if let Some(path) = file {
        request.resolv_conf = Some((path, control.dns.resolv_conf().await?));
    }
    let action = if request.move_here { Action::Moved } else { Action::Attached };
    let endpoint = control.endpoints.attach(request).await?;
    // A container may send queries as soon as it is attached, so its DNS server must be ready.
    wait_served(&control, &endpoint).await;
    control.endpoints.write_resolv_conf(&endpoint).await?;
    control.endpoints.forwarding.wait_forwarding_tested(&endpoint.local).await;
    // Read the endpoint again, because other nodes may have reported a conflict with it during the waits above.
    let latest = control.endpoints.get(endpoint.id);
    let attached = to_api(&control, &latest.unwrap_or(endpoint));
    record_attach(&control, &attached, action).await;
    Ok((StatusCode::CREATED, Json(attached)))
}

pub(super) async fn detach(
    State(control): State<Arc<Control>>,
    Path((network, endpoint)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    match control.endpoints.detach(&network, &Name::new(&endpoint)?).await {
        unknown @ Err(DetachError::Unknown(_)) => {
            control.with_host_hint(&endpoint, unknown).await?;
        }
        detached => detached?,
    }
    let subject = (Kind::Endpoint, endpoint.as_str(), Some(network.as_str()));
    control.record_event(subject, Action::Detached, "detached").await;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn inspect(
    State(control): State<Arc<Control>>,
    Path(endpoint): Path<String>,
) -> Result<Json<Endpoint>, ApiError> {
    let endpoint = control.with_host_hint(&endpoint, control.endpoints.lookup(&endpoint)).await?;
    Ok(Json(to_api(&control, &endpoint)))
}

pub(super) async fn change(
    State(control): State<Arc<Control>>,
    Path(endpoint): Path<String>,
    JsonBody(wanted): JsonBody<ChangeEndpoint>,
) -> Result<Json<Endpoint>, ApiError> {
    let wanted = parse_changes(wanted)?;
    let endpoints::Endpoint { id, local: before, .. } =
        control.with_host_hint(&endpoint, control.endpoints.lookup(&endpoint)).await?;
    if let Some(container) = &wanted.prepare {
        control.dns.expect_endpoint(id, container).await;
    }
    if let Some(Some(service)) = &wanted.service {
        check_service(&control, service, before.network)?;
    }
    // Record only changes to the name, aliases or service settings in the event journal. A request that sets only the
    // sandbox or key is an internal step of a container runtime's attach or detach.
    let is_named = wanted.name.as_ref().is_some_and(|name| *name != before.name);
    let serves = wanted.service.is_some() || wanted.task.is_some() || wanted.weight.is_some();
    let matters = is_named || serves || wanted.aliases.is_some();
    let endpoint = control.endpoints.change(&endpoint, wanted).await?;
    wait_served(&control, &endpoint).await;
    let changed = to_api(&control, &endpoint);
    if is_named && is_provisional(Kind::Endpoint, before.name.as_str()) {
        record_attach(&control, &changed, Action::Attached).await;
    } else if matters {
        record_change(&control, &changed, Action::Changed, "changed").await;
    }
    Ok(Json(changed))
}

/// Waits until the DNS server in the endpoint's sandbox is running.
async fn wait_served(control: &Control, endpoint: &endpoints::Endpoint) {
    if !endpoint.local.is_waiting() {
        control.dns.wait_served(&endpoint.local.netns, endpoint.local.network).await;
    }
}

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(endpoint): Path<String>,
) -> Result<StatusCode, ApiError> {
    let endpoint = control.with_host_hint(&endpoint, control.endpoints.lookup(&endpoint)).await?;
    let (detached, local) = (to_api(&control, &endpoint), endpoint.local);
    control.endpoints.detach(&local.network.to_string(), &local.name).await?;
    record_change(&control, &detached, Action::Detached, "detached").await;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn change_backend(
    State(control): State<Arc<Control>>,
    Path(endpoint): Path<String>,
    JsonBody(ChangeBackend { health, state, grace_s }): JsonBody<ChangeBackend>,
) -> Result<Json<Endpoint>, ApiError> {
    let health = health.map(|health| parse("health", &health)).transpose()?;
    let state = state.map(|state| parse("state", &state)).transpose()?;
    let served =
        control.endpoints.update_backend(&endpoint, BackendUpdate { health, state, grace_s }).await;
    let endpoint = control.with_host_hint(&endpoint, served).await?;
    let changed = to_api(&control, &endpoint);
    if let Some(Backend { service, health, state, .. }) = &changed.backend {
        let what = format!("is {health} and {state} as a backend of {service}");
        record_change(&control, &changed, Action::Other, &what).await;
    }
    Ok(Json(changed))
}

/// Records that an endpoint was attached or moved here, with its addresses.
async fn record_attach(control: &Control, endpoint: &Endpoint, action: Action) {
    let how = if action == Action::Moved { "moved here" } else { "attached" };
    let what = format!("{how}, {}", endpoint.addresses.join(" "));
    record_change(control, endpoint, action, &what).await;
}

/// Records an endpoint change in the journal.
async fn record_change(control: &Control, endpoint: &Endpoint, action: Action, what: &str) {
    let network = endpoint.network_name.as_ref().unwrap_or(&endpoint.network);
    control.record_event((Kind::Endpoint, &endpoint.name, Some(network)), action, what).await;
}

/// Checks that the endpoint is on its service's network. Any network is valid if the service does not exist
/// yet.
fn check_service(control: &Control, name: &Name, network: NetworkId) -> Result<(), ApiError> {
    let all = control.services.all();
    if all.named(name).is_none() {
        parse_dns_name(name.as_str())?;
    }
    if let Some(there) = control.misspelt_service(name, network) {
        return Err(case_conflict("service", &there, name).into());
    }
    let Some((_, listed)) = all.named(name).filter(|(_, of)| of.record.network != network) else {
        return Ok(());
    };
    let catalog = control.networks.catalog();
    let there = catalog.get(listed.record.network);
    let there = there
        .map_or_else(|| listed.record.network.short(), |network| network.record.name.to_string());
    let message =
        format!("service {name} is on network {there}; attach its backends to that network");
    Err(invalid(message))
}

fn parse_backend(wanted: &AttachEndpoint) -> Result<Option<BackendRequest>, ApiError> {
    let AttachEndpoint { service, task, weight, .. } = wanted;
    let Some(service) = service else {
        if task.is_some() || weight.is_some() {
            let why =
                "a task name or weight can only be set for a backend; specify a service as well";
            return Err(invalid(why));
        }
        return Ok(None);
    };
    let task = task.as_deref().map(parse_dns_name).transpose()?;
    Ok(Some(BackendRequest { name: Name::new(service)?, task, weight: *weight }))
}

fn parse_changes(wanted: ChangeEndpoint) -> Result<EndpointChanges, ApiError> {
    let service = |name: String| (!name.is_empty()).then(|| Name::new(&name)).transpose();
    let guarded = wanted.prepare.as_ref().map_or(&[][..], |it| &it.guarded_ports);
    Ok(EndpointChanges {
        guarded_ports: parse_all("port", guarded)?,
        name: wanted.name.as_deref().map(parse_dns_name).transpose()?,
        aliases: wanted.aliases.map(parse_aliases).transpose()?,
        service: wanted.service.map(service).transpose()?,
        task: wanted.task.as_deref().map(parse_dns_name).transpose()?,
        weight: wanted.weight,
        key: wanted.key.map(validate_key).transpose()?,
        netns: wanted.netns,
        // An invalid rule allows nothing, which is safer for a running container than keeping its previous rules.
        policy: wanted.policy.map(|it| parse_policy(it, false)).transpose()?,
        docker_ports: wanted.docker_ports.map(parse_docker_ports).transpose()?,
        require_enforcement: wanted.require_enforcement,
        prepare: wanted.prepare,
    })
}

fn parse_docker_ports(wanted: DockerPorts) -> Result<access::DockerPorts, ApiError> {
    let published = wanted.published.into_iter().map(|it| it.parse::<Published>().map_err(invalid));
    let published = published.collect::<Result<_, _>>()?;
    let addresses = wanted.addresses.into_iter().collect();
    Ok(access::DockerPorts { published, is_complete: wanted.is_complete, addresses })
}

/// Validates an endpoint key, which is the caller's own ID for the endpoint.
fn validate_key(text: String) -> Result<String, ApiError> {
    if text.is_empty() || text.len() > MAX_KEY_BYTES {
        let message =
            format!("an endpoint key must be 1 to {MAX_KEY_BYTES} bytes long, not {}", text.len());
        return Err(invalid(message));
    }
    Ok(text)
}

fn parse_bandwidth(
    Bandwidth { ingress_bps, egress_bps }: Bandwidth,
) -> Result<firewall::Bandwidth, Problem> {
    let rates = Bandwidth::RATES_BPS;
    if let Some(bad) = ingress_bps.iter().chain(&egress_bps).find(|bps| !rates.contains(bps)) {
        let (min, max) = (rates.start(), rates.end());
        let message =
            format!("a bandwidth limit must be between {min} and {max} bits per second, not {bad}");
        return Err(Problem::new(Code::Invalid, message));
    }
    Ok(firewall::Bandwidth { ingress_bps, egress_bps })
}

fn attach_request(wanted: AttachEndpoint) -> Result<AttachRequest, ApiError> {
    let service = parse_backend(&wanted)?;
    let has_overrides = !(wanted.addresses.is_empty() && wanted.aliases.is_empty())
        || wanted.mac.is_some()
        || wanted.policy.has_rules()
        || service.is_some();
    if wanted.move_here && has_overrides {
        let why = "cannot set IP addresses, a MAC address, aliases, rules or a service when moving an endpoint; \
         the endpoint keeps its existing values";
        return Err(invalid(why));
    }
    let published = wanted.published.iter().map(|port| Ok(port.parse()?));
    Ok(AttachRequest {
        network: wanted.network,
        // A moved endpoint keeps its name, even if the name would be rejected for a new endpoint.
        name: if wanted.move_here {
            Name::new(&wanted.name)?
        } else {
            parse_dns_name(&wanted.name)?
        },
        aliases: parse_aliases(wanted.aliases)?,
        addresses: parse_all("addresses", &wanted.addresses)?,
        mac: wanted.mac.map(|mac| parse("mac", &mac)).transpose()?,
        netns: wanted.netns,
        interface: wanted.interface.map(|name| parse("interface", &name)).transpose()?,
        published: published.collect::<Result<_, ApiError>>()?,
        service,
        gw_priority: wanted.gw_priority,
        move_here: wanted.move_here,
        resolv_conf: None,
        key: wanted.key.map(validate_key).transpose()?,
        hand_over: wanted.hand_over,
        ports_held: wanted.ports_held,
        bandwidth: parse_bandwidth(wanted.bandwidth)?,
        policy: parse_policy(wanted.policy, wanted.validate_policy)?,
        dns_servers: parse_all("dns_servers", &wanted.dns_servers)?,
        device_resolver: None,
    })
}

pub(super) fn to_api(control: &Control, endpoint: &endpoints::Endpoint) -> Endpoint {
    let endpoints::Endpoint { id, local, hosted, mtu, .. } = endpoint;
    let catalog = control.networks.catalog();
    let network = catalog.get(local.network).map(|listed| listed.record.name.to_string());
    let (state, works) = control.endpoint_condition(endpoint);
    let firewall::Bandwidth { ingress_bps, egress_bps } = local.bandwidth;
    let is_routed = control.networks.is_routed(local.network) && !local.is_router();
    Endpoint {
        id: id.to_string(),
        name: local.name.to_string(),
        aliases: local.aliases.iter().map(str::to_owned).collect(),
        network: local.network.to_string(),
        network_name: network,
        netns: local.netns.clone(),
        interface: local.interface.to_string(),
        host_interface: routed::link_name(*id).filter(|_| is_routed).map(|name| name.to_string()),
        addresses: local.addresses.iter().map(ToString::to_string).collect(),
        mac: local.mac.to_string(),
        published: local.published.iter().chain(hosted).map(ToString::to_string).collect(),
        docker_ports: control
            .docker_ports(local.key.as_deref())
            .into_iter()
            .map(String::from)
            .collect(),
        default_route: local.default_route,
        gw_priority: local.gw_priority,
        mtu: *mtu,
        backend: local.backend.as_ref().map(backend_to_api),
        resolv_conf: local.resolv_conf.as_ref().map(|file| file.path.clone()),
        state,
        works,
        key: local.key.clone(),
        handed_over: local.handed_over,
        degraded: endpoint.degraded.clone(),
        bandwidth: Bandwidth { ingress_bps, egress_bps },
        policy: policy_to_api(&local.policy),
        notes: docker_notes(control, local.key.as_deref()),
    }
}

fn docker_notes(control: &Control, key: Option<&str>) -> Vec<String> {
    let Some((docker, key)) = control.components.docker.as_ref().zip(key) else {
        return Vec::new();
    };
    docker.notes.of_endpoint(key).into_iter().map(|note| note.what).collect()
}

pub(super) fn backend_to_api(backend: &records::Backend) -> Backend {
    Backend {
        service: backend.service.to_string(),
        task: backend.task.to_string(),
        weight: backend.weight,
        health: backend.health.to_string(),
        state: backend.state.to_string(),
    }
}

impl From<PublishError> for ApiError {
    fn from(error: PublishError) -> Self {
        invalid(error)
    }
}

impl From<NoResolvConf> for ApiError {
    fn from(error: NoResolvConf) -> Self {
        match error {
            NoResolvConf::Off | NoResolvConf::Port(_) => Problem::new(Code::Conflict, error)
                .with_hint(format!("start netnode with --dns-listen {DEFAULT_DNS}"))
                .into(),
            NoResolvConf::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<UpdateError> for ApiError {
    fn from(error: UpdateError) -> Self {
        let with = |code| Problem::new(code, &error);
        match error {
            UpdateError::Find(error) => error.into(),
            UpdateError::Ambiguous(_) => with(Code::Conflict)
                .with_hint("specify the endpoint by its ID, which `netdbctl ps --json` shows")
                .into(),
            UpdateError::NoService(_) => with(Code::Conflict)
                .with_hint("to make the endpoint a backend, attach it with --service")
                .into(),
            UpdateError::Attach(error) => (*error).into(),
        }
    }
}

impl From<DetachError> for ApiError {
    fn from(error: DetachError) -> Self {
        let with = |code| Problem::new(code, &error);
        match &error {
            DetachError::Find(error) => error.clone().into(),
            DetachError::Unknown(_) => with(Code::NotFound)
                .with_hint("run `netdbctl ps` to list the endpoints on this host")
                .into(),
            DetachError::File(_) => with(Code::Storage).into(),
            DetachError::Name(_) => with(Code::Invalid).into(),
            DetachError::Visit(_) => with(Code::Conflict).into(),
            DetachError::Write(error) => write_problem(error).into(),
            DetachError::Stopped(stopped) => (*stopped).into(),
        }
    }
}
