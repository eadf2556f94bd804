//! `status`: a summary for an operator on a terminal, and stable keys and values for scripts.

use netnode_api::{
    client::Client,
    doctor::Finding,
    endpoints::{Endpoint, EndpointState},
    keys::Rotation,
    node::{Member, MemberState, Status},
    services::{Service, ServiceState},
    traffic::HostLink,
};

use super::overview::{MAX_QUERIED_HOSTS, best_effort, count_containers, local_links, percent};
use crate::{
    Io,
    commands::{doctor, print_fields, print_json, upgrade},
    failure::Failure,
    terminal::Tone,
    text::{self, counted},
};

/// The maximum number of host names that `status` lists for each member state, as in `1 down (c)`.
const MAX_NAMED_HOSTS: usize = 3;

type Fields = Vec<(&'static str, String)>;

pub(in crate::commands) async fn status(
    client: &Client,
    io: &mut Io<'_>,
    json: bool,
) -> Result<(), Failure> {
    let mut status = client.status().await?;
    if json {
        // Ignore errors, because the status is useful without the findings.
        let findings = client.findings().await.unwrap_or_default();
        let faults = findings.iter().filter(|finding| finding.is_fault);
        let faults =
            faults.filter(|fault| status.warnings.iter().all(|it| !it.contains(&fault.what)));
        status.warnings.extend(faults.map(Finding::told).collect::<Vec<_>>());
        return print_json(io, &status);
    }
    let report = Report::collect(client, status).await;
    let (width, facts) = if io.terminal.width.is_some() {
        (12, report.for_terminal())
    } else {
        (10, report.for_pipe())
    };
    print_fields(io, width, &facts)?;
    for (label, tone, message) in report.problems() {
        let label = if label == "fault" { io.terminal.wording("warning", label) } else { label };
        let label = tone.paint(&format!("{label:<width$}"), io.terminal.color);
        writeln!(io.out, "{label} {}", text::escaped(&message))?;
    }
    Ok(())
}

/// The daemon's responses. `None` means that a response was not available.
struct Report {
    status: Status,
    members: Vec<Member>,
    findings: Option<Vec<Finding>>,
    endpoints: Option<Vec<Endpoint>>,
    services: Option<Vec<Service>>,
    networks: Option<usize>,
    links: Option<Vec<HostLink>>,
}

impl Report {
    async fn collect(client: &Client, status: Status) -> Self {
        let (findings, members, endpoints, services, networks, links) = tokio::join!(
            best_effort(client.findings()),
            best_effort(client.members()),
            best_effort(client.endpoints()),
            best_effort(client.services()),
            best_effort(client.networks()),
            local_links(client, &status.node, live_hosts(&status)),
        );
        let members = members.unwrap_or_default();
        let networks = networks.map(|all| all.len());
        Self { status, members, findings, endpoints, services, networks, links }
    }

    fn for_terminal(&self) -> Fields {
        let status = &self.status;
        let mut facts = vec![
            ("health", self.health()),
            ("hosts", self.hosts()),
            ("containers", or_unknown(self.endpoints.as_deref().map(containers))),
            ("services", or_unknown(self.services.as_deref().map(services))),
            ("networks", self.networks()),
            ("uptime", text::duration(status.uptime_ms)),
            ("packet loss", self.loss()),
            ("this host", format!("{} ({})", status.name, status.node)),
            ("address", status.address.clone()),
            ("cluster", status.cluster.clone()),
            ("version", status.version.clone()),
        ];
        facts.splice(2..2, encryption(status));
        let pending = status.upgrade.iter().filter(|it| it.speaks > it.protocol);
        facts.extend(pending.map(|it| ("protocol", upgrade::summary(it))));
        if status.keys.rotation != Rotation::Idle {
            facts
                .push(("cluster key", "rotation in progress; see `netdbctl keys list`".to_owned()));
        }
        facts
    }

    fn for_pipe(&self) -> Fields {
        let mut facts = stable_fields(&self.status, self.fault_count());
        facts.extend([
            ("faults", or_unknown(self.fault_count())),
            ("containers", or_unknown(self.endpoints.as_ref().map(count_containers))),
            ("services", or_unknown(self.services.as_ref().map(Vec::len))),
            ("loss", or_unknown(self.worst_link().map(|link| percent(link.loss_permille)))),
        ]);
        facts.extend(encryption(&self.status));
        facts
    }

    /// Findings and warnings with their labels, without duplicates.
    fn problems(&self) -> Vec<(&'static str, Tone, String)> {
        let (findings, warnings) =
            (self.findings.as_deref().unwrap_or_default(), &self.status.warnings);
        let labelled = findings.iter().map(|it| {
            let label =
                match (it.is_fault, warnings.iter().any(|warning| warning.contains(&it.what))) {
                    (true, _) => "fault",
                    (false, true) => "warning",
                    (false, false) => "note",
                };
            (label, if label == "note" { doctor::tone(it) } else { Tone::Bad }, it.told())
        });
        let others =
            warnings.iter().filter(|warning| findings.iter().all(|it| !warning.contains(&it.what)));
        labelled.chain(others.map(|warning| ("warning", Tone::Bad, warning.clone()))).collect()
    }

    fn fault_count(&self) -> Option<usize> {
        Some(self.findings.as_ref()?.iter().filter(|finding| finding.is_fault).count())
    }

    fn health(&self) -> String {
        let warnings = self.problems().iter().filter(|(label, ..)| *label == "warning").count();
        let mut parts = match self.fault_count() {
            None => vec!["not checked".to_owned()],
            Some(0) => Vec::new(),
            Some(faults) => vec![counted(faults, "fault")],
        };
        parts.extend((warnings > 0).then(|| counted(warnings, "warning")));
        parts.extend(
            (self.status.local_health > 0)
                .then(|| "probes of other hosts are timing out".to_owned()),
        );
        if parts.is_empty() {
            return "no faults found on this host; `netdbctl doctor` runs more tests".to_owned();
        }
        format!("{}; run `netdbctl doctor`", parts.join(", "))
    }

    fn hosts(&self) -> String {
        let describe = |(&state, &count): (&MemberState, &usize)| {
            let word = match state {
                MemberState::Left => return None,
                MemberState::Alive => return Some(format!("{count} up")),
                MemberState::Suspect => "not responding",
                MemberState::Failed => "down",
                MemberState::Restarting | MemberState::Unknown => state.as_str(),
            };
            let hosts = self.members.iter().filter(|member| member.state == state);
            let names: Vec<_> =
                hosts.take(MAX_NAMED_HOSTS).map(|member| self.name_of(&member.id)).collect();
            let names = if names.len() == count {
                format!(" ({})", names.join(", "))
            } else {
                String::new()
            };
            Some(format!("{count} {word}{names}"))
        };
        self.status.members.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
    }

    fn networks(&self) -> String {
        let is_synced = self.status.networks.iter().all(|scope| scope.synced);
        or_unknown(self.networks)
            + if is_synced { "" } else { " (still syncing; see `netdbctl scope ls`)" }
    }

    fn worst_link(&self) -> Option<&HostLink> {
        self.links.as_ref()?.iter().max_by_key(|link| link.loss_permille)
    }

    fn loss(&self) -> String {
        if let Some(link) = self.links.iter().flatten().find(|link| link.cut_off) {
            return format!("container traffic to {} is being dropped", self.name_of(&link.to));
        }
        match (self.worst_link(), live_hosts(&self.status)) {
            (Some(link), _) if link.loss_permille == 0 => "0.0% of control traffic".to_owned(),
            (Some(link), _) => format!(
                "{} of control traffic to {} (worst path)",
                percent(link.loss_permille),
                self.name_of(&link.to)
            ),
            (None, ..=1) => "not measured (no other host is up)".to_owned(),
            (None, 2..=MAX_QUERIED_HOSTS) => "unknown".to_owned(),
            (None, _) => "not shown for large clusters; see `netdbctl dashboard`".to_owned(),
        }
    }

    fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        let member = self.members.iter().find(|member| member.id == id);
        member.and_then(|member| member.name.as_deref()).unwrap_or_else(|| text::short_id(id))
    }
}

fn encryption(status: &Status) -> Option<(&'static str, String)> {
    Some(("encryption", status.encryption.as_ref()?.summary.clone()))
}

fn live_hosts(status: &Status) -> usize {
    status.members.get(&MemberState::Alive).copied().unwrap_or(0)
}

fn or_unknown(figure: Option<impl ToString>) -> String {
    figure.map_or_else(|| "unknown".to_owned(), |figure| figure.to_string())
}

fn containers(endpoints: &[Endpoint]) -> String {
    let total = count_containers(endpoints);
    match count_containers(endpoints.iter().filter(|it| it.state != EndpointState::Ready)) {
        0 => format!("{total} on this host"),
        count => format!("{total} on this host, {count} not ready; see `netdbctl ps`"),
    }
}

fn services(services: &[Service]) -> String {
    let total = services.len();
    match services.iter().filter(|it| it.state != ServiceState::Ready).count() {
        0 => format!("{total} in the cluster"),
        count => format!("{total} in the cluster, {count} not ready; see `netdbctl service ls`"),
    }
}

/// The fields of piped `status` output. Scripts depend on these keys, their order and the format of their values.
fn stable_fields(status: &Status, faults: Option<usize>) -> Fields {
    let members: Vec<_> =
        status.members.iter().map(|(state, count)| format!("{count} {}", state.as_str())).collect();
    let synced = status.networks.iter().filter(|network| network.synced).count();
    let rows: usize = status.networks.iter().map(|network| network.entries).sum();
    let health = match (faults, status.local_health) {
        (None, 0) => "not checked".to_owned(),
        (Some(0), 0) => "well".to_owned(),
        (None | Some(0), late) => format!("late with its work ({late} of 8)"),
        (Some(1), _) => "1 fault, see below and `netdbctl doctor`".to_owned(),
        (Some(faults), _) => format!("{faults} faults, see below and `netdbctl doctor`"),
    };
    let mut facts = vec![
        ("node", format!("{} ({})", status.name, status.node)),
        ("cluster", status.cluster.clone()),
        ("address", status.address.clone()),
        ("version", status.version.clone()),
        ("up", format!("{} in generation {}", text::duration(status.uptime_ms), status.generation)),
        ("health", health),
        ("clock", describe_clock_offset(status.clock_offset_us)),
        ("members", members.join(", ")),
        ("networks", format!("{} attached, {synced} in sync, {rows} rows", status.networks.len())),
        ("keys", describe_keys(status)),
    ];
    facts.extend(status.upgrade.as_ref().map(|upgrade| ("protocol", upgrade::summary(upgrade))));
    facts
}

fn describe_clock_offset(offset_us: i64) -> String {
    let size = text::millis(offset_us.unsigned_abs());
    match offset_us {
        0 => "equals cluster time".to_owned(),
        1.. => format!("{size} behind cluster time"),
        _ => format!("{size} ahead of cluster time"),
    }
}

fn describe_keys(status: &Status) -> String {
    let keys = &status.keys;
    let primary = keys.keys.iter().find(|key| key.primary);
    let sealing = primary.map_or_else(
        || "no key".to_owned(),
        |key| format!("epoch {}, key {}", key.epoch, text::short_id(&key.id)),
    );
    let rotation = match &keys.rotation {
        Rotation::Idle => "",
        Rotation::Installing(_) => ", rotating: installing",
        Rotation::Using(_) => ", rotating: changing over",
        Rotation::Removing(_) => ", rotating: removing old keys",
    };
    format!("{sealing}, {} held{rotation}", keys.keys.len())
}
