//! Services: creating, listing, inspecting, changing and removing them.

use std::collections::BTreeSet;

use netnode_api::{
    client::{Client, ClientError},
    endpoints::EndpointState,
    error::{Code, Problem},
    naming::{MIN_ID_PREFIX, select_on_hosts},
    rows::RowState,
    services::{
        Backend, ClosedPort, CreateService, Hindered, LimitedPort, PublishedPort, SelectPorts,
        Service as ApiService, ServiceDetail, ServiceState, UpdateService,
    },
    values::{BackendState, ExternalTraffic, Health, HealthDetail, PublishMode},
};

use super::{
    heading, host_name, host_state_cell, print_fields, print_items, print_json, print_list,
    print_notes, remove_each,
};
use crate::{
    Io,
    args::service::{Create, LocalPorts, Service, Update},
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

const COLUMNS: [Column; 7] = [
    Column::new("NAME", 8),
    Column::new("NETWORK", 8),
    Column::new("MODE", 5).low_priority(),
    Column::new("VIP", 12),
    Column::new("PORTS", 8).essential(),
    Column::new("READY", 5),
    Column::new("STATE", 5),
];

/// There is no HEALTH column, because the API also reports `healthy` for a backend without a health check.
const BACKEND_SUMMARY_COLUMNS: [Column; 6] = [
    Column::new("BACKEND", 8),
    Column::new("HOST", 6).essential(),
    Column::new("ADDRESSES", 14),
    Column::new("STATE", 5),
    Column::new("WEIGHT", 4).right(),
    Column::new("ENDPOINT", 8).low_priority(),
];

/// The columns of `service inspect` in piped output.
const BACKEND_COLUMNS: [Column; 7] = [
    Column::new("TASK", 8),
    Column::new("ADDRESSES", 14),
    Column::new("NODE", 6),
    Column::new("IS", 5),
    Column::new("WEIGHT", 4).right(),
    Column::new("HEALTH", 7),
    Column::new("STATE", 5),
];

pub(super) async fn run(command: Service, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Service::Create(options) => create(options, client, io).await,
        Service::Ls { format } => {
            let services = client.services().await?;
            print_list(io, format, &COLUMNS, &services, cells)?;
            let notes: Vec<_> = services.iter().map(notes).collect();
            print_notes(io, format, services.iter().map(|one| &one.name).zip(&notes))
        }
        Service::Ps { service, format } => {
            let service = resolve(client, service).await?;
            let backends = client.service(&service).await?.backends.ok_or_else(|| {
                let message = format!(
                    "failed to list the backends of {service}: no host on its network responded"
                );
                let hint = "run `netdbctl hosts` to see which hosts are down";
                ClientError::Refused(Problem::new(Code::Unreachable, message).with_hint(hint))
            })?;
            print_list(io, format, &BACKEND_SUMMARY_COLUMNS, &backends, backend_summary)
        }
        Service::Inspect { service, wide, json } => {
            let detail = client.service(&resolve(client, service).await?).await?;
            if json.json { print_json(io, &detail) } else { inspect(io, &detail, wide) }
        }
        Service::Update(options) => update(options, client, io).await,
        Service::Claim(LocalPorts { service, port, json }) => {
            let name = resolve(client, service).await?;
            print_changed(io, json.json, &client.claim_ports(&name, &SelectPorts { port }).await?)
        }
        Service::Restrict(LocalPorts { service, port, json }) => {
            let name = resolve(client, service).await?;
            print_changed(
                io,
                json.json,
                &client.restrict_ports(&name, &SelectPorts { port }).await?,
            )
        }
        Service::Rm { services, json } => {
            let remove = async |name: &str| client.remove_service(name).await;
            remove_each(io, &services, json.json, remove).await
        }
    }
}

/// Translates an alias of a service, or the name of one of its containers, into the service's name. Any other text is
/// kept, so that the daemon resolves IDs and reports unknown names.
pub(super) async fn resolve(client: &Client, text: String) -> Result<String, ClientError> {
    let services = client.services().await?;
    let is_id = |it: &ApiService| text.len() >= MIN_ID_PREFIX && it.id.starts_with(&text);
    if services.iter().any(|it| it.name == text || is_id(it)) {
        return Ok(text);
    }
    let has_alias = |it: &&ApiService| {
        it.labels
            .get("netnode.aliases")
            .is_some_and(|all| all.split(',').any(|it| it.eq_ignore_ascii_case(&text)))
    };
    let mut names: BTreeSet<_> =
        services.iter().filter(has_alias).map(|it| it.name.clone()).collect();
    if names.is_empty() {
        let all = client.all_endpoints().await?.endpoints;
        let backends =
            select_on_hosts(&all, &text).into_iter().filter_map(|it| it.backend.as_ref());
        names.extend(backends.map(|it| it.service.clone()));
    }
    // A Compose service on several networks becomes several netnode services: `SERVICE` on its first network and
    // `SERVICE.NETWORK` on the others. If only these match, return the first instead of reporting an ambiguity.
    let first = names.first().cloned().unwrap_or(text.clone());
    if names.iter().skip(1).all(|it| it.starts_with(&format!("{first}."))) {
        return Ok(first);
    }
    let message = format!("{text} is ambiguous: it matches {}", Vec::from_iter(names).join(", "));
    Err(ClientError::Refused(
        Problem::new(Code::Conflict, message).with_hint("use one of these names"),
    ))
}

async fn create(options: Create, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let json = options.json.json;
    let request = CreateService {
        name: options.name,
        network: options.network,
        mode: Some(options.endpoint_mode),
        vips: options.vip,
        ports: options.publish,
        labels: options.label.into_iter().collect(),
        prefer_local: options.prefer_local,
        external_traffic: options.external_traffic,
        publish_on: options.publish_on,
        health_port: options.health_port,
        aliases: options.alias,
    };
    let service = client.create_service(&request).await?;
    if json {
        return print_json(io, &service);
    }
    Ok(writeln!(io.out, "{}", service.id)?)
}

async fn update(options: Update, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let request = UpdateService {
        mode: options.endpoint_mode,
        vips: options.vip,
        publish: options.publish_add,
        unpublish: options.publish_rm,
        label: options.label_add.into_iter().collect(),
        unlabel: options.label_rm,
        prefer_local: options.prefer_local,
        external_traffic: options.external_traffic,
        publish_on: options.publish_on,
        health_port: options.health_port,
    };
    let name = resolve(client, options.service).await?;
    let service = client.update_service(&name, &request).await?;
    if options.json.json {
        return print_json(io, &service);
    }
    Ok(writeln!(io.out, "{}", text::escaped(&name))?)
}

fn print_changed(io: &mut Io<'_>, is_json: bool, service: &ApiService) -> Result<(), Failure> {
    if is_json {
        return print_json(io, service);
    }
    Ok(writeln!(io.out, "{}", text::escaped(&service.name))?)
}

/// The service's notes, and the limits of its ports that the table doesn't show.
fn notes(service: &ApiService) -> Vec<String> {
    let limited = service.limited.iter().filter(|it| it.is_in_effect);
    let limited =
        limited.map(|LimitedPort { port, why, .. }| format!("on this host, port {port} {why}"));
    // A conflict is in the column STATE.
    let closed =
        service.closed.iter().filter(|_| !matches!(service.state, ServiceState::Conflict(_)));
    let closed = closed
        .map(|ClosedPort { port, why }| format!("on this host, port {port} is closed: {why}"));
    service.notes.iter().cloned().chain(limited).chain(closed).collect()
}

fn cells(service: &ApiService) -> Vec<Cell> {
    let network = service.network_name.as_deref().unwrap_or(text::short_id(&service.network));
    let ports: Vec<String> = service.ports.iter().map(port).collect();
    let (state, tone) = match &*service.degraded {
        [_, ..] if service.state == ServiceState::Ready => {
            (format!("degraded: {}", service.degraded.join("; ")), Tone::Bad)
        }
        _ => state(&service.state),
    };
    vec![
        Cell::new(&*service.name),
        Cell::new(network),
        Cell::new(&*service.mode),
        Cell::new(service.vips.join(" ")),
        Cell::new(ports.join(" ")),
        Cell::new(ready_count(service)),
        Cell::new(state).tone(tone),
    ]
}

/// The backend count as `READY/TOTAL`, or a dash if no host on the network responded.
fn ready_count(service: &ApiService) -> String {
    service
        .backends
        .map_or_else(|| "-".to_owned(), |count| format!("{}/{}", count.ready, count.all))
}

fn state(state: &ServiceState) -> (String, Tone) {
    match state {
        ServiceState::Ready => ("ready".into(), Tone::Good),
        ServiceState::Pending(why) => (format!("pending: {why}"), Tone::Dimmed),
        ServiceState::Conflict(with) => (format!("conflict: {with}"), Tone::Bad),
    }
}

/// Formats a port in the short `--publish` syntax, followed by any non-default mode.
fn port(port: &PublishedPort) -> String {
    let short = PublishedPort { mode: PublishMode::Ingress.to_string(), ..port.clone() };
    if short == *port { short.to_string() } else { format!("{short}({})", port.mode) }
}

fn inspect(io: &mut Io<'_>, detail: &ServiceDetail, wide: bool) -> Result<(), Failure> {
    let service = &detail.service;
    let network = service.network_name.as_deref().unwrap_or(&service.network);
    let mut facts = vec![
        ("id", service.id.clone()),
        ("name", service.name.clone()),
        ("network", network.to_owned()),
        ("mode", service.mode.clone()),
        ("created", text::timestamp(service.created_us)),
        ("state", state(&service.state).0),
        ("ready", ready_count(service)),
    ];
    facts.extend(service.vips.iter().map(|vip| ("vip", vip.clone())));
    facts.extend(service.ports.iter().map(|published| ("port", port(published))));
    if service.prefer_local {
        facts.push(("prefers", "backends on the client's host".to_owned()));
    }
    if service.external_traffic() != Some(ExternalTraffic::Cluster) {
        facts.push(("from outside", "forwarded only to backends on the receiving host".to_owned()));
    }
    facts.extend(service.publish_on.iter().map(|label| {
        (io.terminal.wording("opened by", "published on"), format!("hosts with label {label}"))
    }));
    facts.extend(service.health_port.map(|port| ("health port", port.to_string())));
    let named = |(name, value): (&String, &String)| format!("{name}={value}");
    facts.extend(service.labels.iter().map(|label| ("label", named(label))));
    for conflict in &service.conflicts {
        facts.push((
            "conflict",
            format!("service {} already uses {}", conflict.with, conflict.claim),
        ));
    }
    for ClosedPort { port, why } in &service.closed {
        facts.push(("closed", format!("{port} on this host: {why}")));
    }
    for LimitedPort { port, why, .. } in &service.limited {
        facts.push(("limited", format!("{port} on this host {why}")));
    }
    let hindered = service.hindered.iter().filter(|it| it.state != EndpointState::Ready);
    for Hindered { node, endpoint, state } in hindered {
        facts.push((
            io.terminal.wording("hindered", "problem"),
            format!("{endpoint} on {}: {state}", host_name(node)),
        ));
    }
    facts.extend(service.degraded.iter().map(|why| ("degraded", why.clone())));
    facts.extend(service.notes.iter().map(|note| ("note", note.clone())));
    print_fields(io, 12, &facts)?;
    match &detail.backends {
        Some(backends) => {
            heading(io, "backends")?;
            if io.terminal.width.is_some() {
                print_items(io, &BACKEND_SUMMARY_COLUMNS, wide, backends, backend_summary)
            } else {
                print_items(io, &BACKEND_COLUMNS, wide, backends, backend)
            }
        }
        None => heading(io, "backends: unknown, because no host on the network responded"),
    }
}

fn backend_summary(backend: &Backend) -> Vec<Cell> {
    let detail = backend.health().and_then(|it| HealthDetail::of(&backend.task, it));
    let health = match detail {
        Some(HealthDetail::Paused) => "paused",
        Some(HealthDetail::OnlyContainer) => "unhealthy (only container)",
        None => &backend.health,
    };
    let problems = [
        (backend.node_state != RowState::Alive)
            .then(|| format!("host {}", backend.node_state.as_str())),
        (backend.health() != Some(Health::Healthy)).then(|| health.to_owned()),
        (backend.state() != Some(BackendState::Ready)).then(|| backend.state.clone()),
        (backend.weight == 0).then(|| "weight 0".to_owned()),
    ];
    let problems: Vec<_> = problems.into_iter().flatten().collect();
    let state = if problems.is_empty() {
        Cell::new("ready").tone(Tone::Good)
    } else {
        Cell::new(problems.join(", ")).tone(Tone::Warning)
    };
    vec![
        Cell::new(if detail.is_some() { &*backend.name } else { &*backend.task }),
        Cell::new(host_name(&backend.node)),
        Cell::new(backend.addresses.join(" ")),
        state,
        Cell::new(backend.weight.to_string()),
        Cell::new(&*backend.name),
    ]
}

fn backend(backend: &Backend) -> Vec<Cell> {
    let good = |is_good| if is_good { Tone::Good } else { Tone::Warning };
    vec![
        Cell::new(&*backend.task),
        Cell::new(backend.addresses.join(" ")),
        Cell::new(host_name(&backend.node)),
        host_state_cell(backend.node_state),
        Cell::new(backend.weight.to_string()),
        Cell::new(&*backend.health).tone(good(backend.health() == Some(Health::Healthy))),
        Cell::new(&*backend.state).tone(good(backend.state() == Some(BackendState::Ready))),
    ]
}

#[cfg(test)]
mod tests {
    use netnode_api::services::BackendCount;

    use super::*;
    use crate::{layout::print_table, terminal::Terminal};

    fn shown(backends: Option<BackendCount>, state: ServiceState) -> ApiService {
        let published = |published| PublishedPort {
            protocol: "tcp".into(),
            published,
            target: 80,
            mode: "ingress".into(),
            bind: Some("2001:db8::1".into()),
            count: None,
        };
        ApiService {
            id: "00".repeat(16),
            name: "a-service-with-a-long-name".into(),
            network: "11".repeat(16),
            network_name: None,
            mode: "vip".into(),
            vips: vec!["10.0.0.9".into(), "fd12:3456:789a::9".into()],
            ports: vec![published(8080), published(8081)],
            labels: [].into(),
            prefer_local: true,
            external_traffic: "local".into(),
            publish_on: None,
            health_port: Some(8081),
            created_us: 0,
            conflicts: vec![],
            closed: vec![],
            limited: vec![],
            hindered: vec![],
            degraded: vec![],
            notes: vec![],
            backends,
            state,
        }
    }

    #[test]
    fn service_table_fits_80_columns_unless_wide() {
        let conflict = "web has the address fd12:3456:789a::9";
        let all = [
            shown(Some(BackendCount { ready: 2, all: 3 }), ServiceState::Ready),
            shown(None, ServiceState::Conflict(conflict.into())),
        ];
        let printed = |wide| {
            let terminal = Terminal { width: Some(80), ..Terminal::default() };
            let mut out = Vec::new();
            print_table(&mut out, &COLUMNS, terminal, wide, all.iter().map(cells)).unwrap();
            String::from_utf8(out).unwrap()
        };
        let narrow = printed(false);
        assert!(narrow.lines().all(|line| text::width(line) <= 80), "{narrow}");
        assert!(
            narrow.contains("2/3") && narrow.contains("a-service-with-a-long-name"),
            "{narrow}"
        );
        let wide = printed(true);
        assert!(wide.contains("11111111"), "{wide}");
        assert!(wide.contains(conflict) && wide.contains("[2001:db8::1]:8081:80/tcp"), "{wide}");
    }

    #[test]
    fn ports_are_formatted_in_publish_syntax() {
        let mut published = PublishedPort {
            protocol: "tcp".into(),
            published: 8080,
            target: 80,
            mode: "ingress".into(),
            bind: None,
            count: None,
        };
        assert_eq!(port(&published), "8080:80/tcp");
        published.bind = Some("::1".into());
        assert_eq!(port(&published), "[::1]:8080:80/tcp");
        (published.bind, published.mode) = (Some("192.0.2.1".into()), "host".into());
        assert_eq!(port(&published), "192.0.2.1:8080:80/tcp(host)");
        published.count = Some(10);
        assert_eq!(port(&published), "192.0.2.1:8080-8089:80-89/tcp(host)");
    }
}
