//! The commands that query all hosts: `ps --all`, `find`, `events` and `dashboard`.

use std::time::Duration;

use netnode_api::{
    client::{Client, ClientError},
    dashboard::Dashboard,
    error::Code,
    hosts::{Found, HostEndpoint, HostEvent, Kind},
    naming::HostNames,
    node::Who,
};

use super::{endpoint, host_name, join_host_names, print_json_line, print_list, print_notes};
use crate::{
    Io,
    args::Format,
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

const ENDPOINT_COLUMNS: [Column; 8] = [
    Column::new("HOST", 6),
    Column::new("NETWORK", 8).essential(),
    Column::new("NAME", 8),
    Column::new("ADDRESSES", 14),
    Column::new("PORTS", 8),
    Column::new("SERVICE", 7),
    Column::new("STATE", 5),
    Column::new("ALIASES", 7).low_priority(),
];

const FIND_COLUMNS: [Column; 6] = [
    Column::new("KIND", 8),
    Column::new("NAME", 8),
    Column::new("HOST", 6),
    Column::new("NETWORK", 8),
    Column::new("ADDRESSES", 14),
    Column::new("STATE", 5),
];

pub(super) async fn endpoints(
    client: &Client,
    io: &mut Io<'_>,
    format: Format,
) -> Result<(), Failure> {
    let (all, hosts) = (client.all_endpoints().await?, names(client).await?);
    print_list(
        io,
        format,
        &ENDPOINT_COLUMNS,
        &all.endpoints,
        |HostEndpoint { host, endpoint }| {
            let mut cells = vec![Cell::new(host_name(host))];
            cells.extend(endpoint::cluster_cells(endpoint, &hosts));
            cells
        },
    )?;
    let endpoints = all.endpoints.iter().map(|one| &one.endpoint);
    print_notes(io, format, endpoints.map(|one| (hosts.show_endpoint(one), &one.notes)))?;
    warn_unresponsive(io, &all.silent)
}

pub(super) async fn names(client: &Client) -> Result<HostNames, ClientError> {
    let members = client.members().await?.into_iter();
    Ok(HostNames(members.map(|it| Who { id: it.id, name: it.name }).collect()))
}

/// Keeps the dashboard open until the command is interrupted. Each restart of netnode gives a new link, because
/// another user could have listened on the port in the meantime, and received the old secret from the page.
pub(super) async fn dashboard(
    client: &Client,
    io: &mut Io<'_>,
    port: u16,
    json: bool,
) -> Result<(), Failure> {
    let mut opened = client.open_dashboard(port).await?;
    // Keep the port, which may be forwarded by SSH.
    let port = opened.url.split([':', '/']).find_map(|it| it.parse().ok()).unwrap_or(port);
    loop {
        if json {
            print_json_line(io.out, &Dashboard { url: opened.url.clone() })?;
        } else {
            writeln!(io.out, "{}", opened.url)?;
            writeln!(
                io.err,
                "Open this link in a browser on this host. Press Ctrl-C to stop the dashboard."
            )?;
        }
        io.out.flush()?;
        opened.closed().await;
        writeln!(io.err, "netnode has stopped. A new link will follow when it is running again.")?;
        opened = loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            match client.open_dashboard(port).await {
                Err(ClientError::Refused(problem)) if problem.code == Code::Conflict => {
                    return Err(ClientError::Refused(problem).into());
                }
                Err(_) => {}
                Ok(opened) => break opened,
            }
        };
    }
}

/// Warns that the results may be incomplete because some hosts did not respond.
pub(super) fn warn_unresponsive(io: &mut Io<'_>, silent: &[Who]) -> Result<(), Failure> {
    if silent.is_empty() {
        return Ok(());
    }
    let names = join_host_names(silent);
    Ok(writeln!(io.err, "netdbctl: results may be incomplete: no response from {names}")?)
}

pub(super) async fn find(
    client: &Client,
    io: &mut Io<'_>,
    what: &str,
    format: Format,
) -> Result<(), Failure> {
    let all = client.find(what).await?;
    print_list(io, format, &FIND_COLUMNS, &all.found, |found: &Found| {
        vec![
            Cell::new(found.kind.to_string()),
            Cell::new(shown_name(found.kind, &found.name, found.host.as_ref())),
            Cell::new(found.host.as_ref().map_or_else(String::new, host_name)),
            Cell::new(found.network.as_deref().unwrap_or_default()),
            Cell::new(found.addresses.join(" ")),
            Cell::new(&*found.state),
        ]
    })?;
    warn_unresponsive(io, &all.silent)?;
    if all.found.is_empty() {
        let what = text::escaped(what);
        return Err(Failure::NotFound(format!("nothing in the cluster matches {what}")));
    }
    Ok(())
}

/// Options of the `events` command.
#[derive(Clone, Copy)]
pub(super) struct Events {
    pub(super) since_s: u64,
    pub(super) count: Option<u64>,
    pub(super) no_follow: bool,
    pub(super) json: bool,
}

pub(super) async fn events(
    client: &Client,
    io: &mut Io<'_>,
    Events { since_s, count, no_follow, json }: Events,
) -> Result<(), Failure> {
    let mut events =
        if no_follow { client.past_events(since_s).await? } else { client.events(since_s).await? };
    if !no_follow && count.is_none() {
        writeln!(
            io.err,
            "Following events; press Ctrl-C to stop. To print past events and exit, use `--since 1h --no-follow`."
        )?;
    }
    let mut left = count;
    while left != Some(0) {
        let Some(event) = events.next().await? else {
            return if no_follow { Ok(()) } else { Err(Failure::Stopped) };
        };
        if json {
            print_json_line(io.out, &event)?;
        } else {
            writeln!(io.out, "{}", format_event(&event, io.terminal.color))?;
        }
        // Flush, so that a pipe receives each event immediately.
        io.out.flush()?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

fn format_event(event: &HostEvent, color: bool) -> String {
    let HostEvent { at_us, host, kind, name, network, what, by, repeated, .. } = event;
    let on = network.as_ref().map(|network| format!(" on {}", text::escaped(network)));
    let by = by.as_ref().map(|by| format!(", by {}", text::escaped(by)));
    let timestamp = Tone::Dimmed.paint(&text::timestamp(*at_us), color);
    let (name, what) =
        (text::escaped(&shown_name(*kind, name, Some(host))), text::escape_controls(what));
    let (on, by) = (on.unwrap_or_default(), by.unwrap_or_default());
    let again =
        repeated.map(|it| format!(" ({} times since {})", it.times, text::timestamp(it.first_us)));
    let again = again.unwrap_or_default();
    format!("{timestamp} {}: {kind} {name}{on}: {what}{by}{again}", host_name(host))
}

/// The name to show for an object on `host`, which is `@HOST` for the host's own endpoints.
fn shown_name(kind: Kind, name: &str, host: Option<&Who>) -> String {
    match (kind, host) {
        (Kind::Endpoint, Some(host)) => HostNames(vec![host.clone()]).show(name),
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use netnode_api::hosts::Repeated;

    use super::*;

    #[test]
    fn event_is_formatted_with_host_subject_user_and_repeat_count() {
        let event = HostEvent {
            at_us: 1_797_923_214_000_000,
            host: Who { id: "ab".repeat(16), name: Some("a".into()) },
            kind: Kind::Endpoint,
            name: "api-1".into(),
            network: Some("web".into()),
            action: None,
            what: "attached, 10.0.0.2/20".into(),
            by: Some("root (netdbctl)".into()),
            repeated: None,
        };
        let told = format_event(&event, false);
        let rest = "a: endpoint api-1 on web: attached, 10.0.0.2/20, by root (netdbctl)";
        assert!(told.ends_with(rest), "{told}");
        for (kind, name, shown) in [
            (Kind::Endpoint, "host-abababab", "endpoint @a on"),
            (Kind::Endpoint, "node-abababababab", "endpoint @a on"),
            (Kind::Endpoint, "host-cdcdcdcd", "endpoint host-cdcdcdcd on"),
            (Kind::Service, "host-abababab", "service host-abababab on"),
        ] {
            let line = format_event(&HostEvent { kind, name: name.into(), ..event.clone() }, false);
            assert!(line.contains(shown), "{line}");
        }
        let repeated = Some(Repeated { times: 3, first_us: 1_797_923_000_000_000 });
        assert!(
            format_event(&HostEvent { repeated, ..event }, false)
                .contains(") (3 times since 2026-")
        );
    }
}
