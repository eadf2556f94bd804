//! The text of the override file that leaves only this host's services in a project. This module does no I/O.
//!
//! The file contains only names, dependencies and addresses, and never a value from the project's environment.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    net::IpAddr,
};

use netnode_api::compose::Placement;
use netnode_lifecycle::docker::hash;

use super::model::{Dependency, Project, Service};

/// The start of the line that identifies the file. Its checksum covers all other lines.
const MARKER: &str = Placement::FILE_MARKER;

/// The stable addresses that the file asks for, by service and by the network's key in the Compose file.
pub(super) type Addresses = BTreeMap<String, BTreeMap<String, BTreeSet<IpAddr>>>;

/// The project and the host for which a file was written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) project: String,
    pub(super) host: String,
    pub(super) host_id: String,
}

/// A file that netnode wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Generated {
    pub(super) owner: Owner,
    pub(super) is_edited: bool,
    pub(super) text: String,
}

impl Generated {
    /// Returns `None` for a file that netnode didn't write.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let header = text.lines().find_map(|line| line.strip_prefix(MARKER))?;
        let field = |name: &str| {
            let mut fields = header.split_whitespace().filter_map(|it| it.split_once('='));
            fields.find(|it| it.0 == name).map_or_default(|it| it.1.to_owned())
        };
        let owner = Owner { project: field("project"), host: field("host"), host_id: field("id") };
        let body = text.lines().filter(|line| !line.starts_with(MARKER));
        Some(Self { owner, is_edited: field("checksum") != checksum(body), text: text.to_owned() })
    }
}

/// Removes every service of `project` that isn't in `local`, and the dependencies on those services.
pub(super) fn render(
    project: &Project,
    local: &BTreeSet<String>,
    owner: &Owner,
    addresses: &Addresses,
) -> String {
    let mut services = Vec::new();
    for (name, service) in &project.services {
        if !local.contains(name) {
            services.push(format!("  {}: !reset null", quote(name)));
            continue;
        }
        let keys = [dependencies(service, local), networks(addresses.get(name))].concat();
        services.extend((!keys.is_empty()).then(|| format!("  {}:", quote(name))));
        services.extend(keys);
    }
    let mut body = vec![
        "# `netdbctl compose place` wrote this file. Don't edit it, commit it or copy it to another host.".to_owned(),
        if services.is_empty() { "services: {}" } else { "services:" }.to_owned(),
    ];
    body.extend(services);
    let [project, host, id] = [&owner.project, &owner.host, &owner.host_id].map(|it| word(it));
    let checksum = checksum(body.iter().map(String::as_str));
    format!(
        "{MARKER} project={project} host={host} id={id} checksum={checksum}\n{}\n",
        body.join("\n")
    )
}

/// Replaces the whole list, because Compose 2.26 can't reset a single dependency.
fn dependencies(service: &Service, local: &BTreeSet<String>) -> Vec<String> {
    let kept: Vec<_> = service.depends_on.iter().filter(|it| local.contains(it.0)).collect();
    if kept.len() == service.depends_on.len() {
        return Vec::new();
    }
    let mut lines =
        vec![format!("    depends_on: !override{}", if kept.is_empty() { " {}" } else { "" })];
    for (name, Dependency { condition, required, restart }) in kept {
        let (name, condition) = (quote(name), quote(condition));
        lines.push(format!(
            "      {name}: {{ condition: {condition}, required: {required}, restart: {restart} }}"
        ));
    }
    lines
}

fn networks(addresses: Option<&BTreeMap<String, BTreeSet<IpAddr>>>) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, all) in addresses.into_iter().flatten().filter(|it| !it.1.is_empty()) {
        lines.extend(lines.is_empty().then(|| "    networks:".to_owned()));
        lines.push(format!("      {}:", quote(key)));
        let (ipv4, ipv6) = (all.iter().find(|at| at.is_ipv4()), all.iter().find(|at| at.is_ipv6()));
        lines.extend(ipv4.map(|at| format!("        ipv4_address: \"{at}\"")));
        lines.extend(ipv6.map(|at| format!("        ipv6_address: \"{at}\"")));
    }
    lines
}

/// Writes text from `docker compose config` as a YAML string. That command has already doubled each `$`.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        if c == ' ' || (c.is_ascii_graphic() && !matches!(c, '"' | '\\')) {
            quoted.push(c);
        } else {
            // Writing to a String can't fail.
            let _ = write!(quoted, "\\U{:08x}", u32::from(c));
        }
    }
    quoted + "\""
}

/// Keeps a value of the header on its line and in its field.
fn word(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii_graphic(), "?")
}

/// Ignores the line endings, which git may convert.
fn checksum<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    format!("{:016x}", hash(&lines.collect::<Vec<_>>().join("\n")))
}
