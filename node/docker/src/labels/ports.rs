//! Parses the `netnode.publish` label, and stores it in a service's labels. This module does no I/O.

use std::collections::BTreeSet;

use netnode_api::{
    services::{PublishedPort, Service, TargetPort, UpdateService},
    values::{Protocol, PublishMode},
};

use crate::{
    labels::names::{Labels, PUBLISH_LABEL},
    notes::Note,
};

const SYNTAX_HINT: &str = "expected PORT:PORT[/udp][@host], such as 8080:80";
/// The maximum size of a service label, in bytes. A longer container label is split into parts.
const MAX_PART_BYTES: usize = 256;
/// The maximum number of service labels across which a container's `netnode.publish` label is stored. Together they
/// have room for more ports than a service can publish.
const MAX_PARTS: usize = 16;

/// Parses a comma-separated list such as `8080:80, 53:53/udp`. Also returns a message for each invalid entry.
pub(crate) fn parse(label: &str) -> (Vec<PublishedPort>, Vec<String>) {
    let (mut ports, mut wrong) = (Vec::new(), Vec::new());
    for text in label.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        match port(text) {
            Ok(port) if ports.contains(&port) => {}
            Ok(port) => ports.push(port),
            Err(why) => {
                wrong.push(format!("{text:?} in the label {PUBLISH_LABEL} is ignored: {why}"));
            }
        }
    }
    (ports, wrong)
}

fn port(text: &str) -> Result<PublishedPort, String> {
    let text = text.to_ascii_lowercase();
    let (text, mode) = text.split_once('@').unwrap_or((&text, "ingress"));
    let alone = text.split('/').next().filter(|ports| !ports.contains(':'));
    let both = alone.map_or_else(|| text.to_owned(), |port| format!("{port}:{text}"));
    if both.contains('=') {
        return Err(SYNTAX_HINT.to_owned());
    }
    let port = PublishedPort { mode: mode.to_owned(), ..both.parse()? };
    Some(port).filter(is_supported).ok_or_else(|| SYNTAX_HINT.to_owned())
}

/// Whether the plugin can publish the port for a service.
fn is_supported(port: &PublishedPort) -> bool {
    let has_protocol = matches!(port.protocol(), Some(Protocol::Tcp | Protocol::Udp));
    has_protocol && port.mode().is_some() && port.bind.is_none() && port.published != 0
}

/// Builds a single-port mapping, unless a service could not publish that port or protocol.
pub(crate) fn single_port(protocol: &str, published: u16, target: u16) -> Option<PublishedPort> {
    let (protocol, mode) = (protocol.to_owned(), PublishMode::Ingress.to_string());
    let port = PublishedPort { protocol, published, target, mode, bind: None, count: None };
    Some(port).filter(is_supported)
}

/// A warning if Docker publishes a port that a container's label names too.
pub(crate) fn duplicate_port_warning(label: &str, by_docker: &[PublishedPort]) -> Option<Note> {
    let (of_label, _) = parse(label);
    let twice = by_docker.iter().find(|port| of_label.iter().any(|other| other.overlaps(port)))?;
    Some(Note::warning(format!(
        "port {} is in both `ports:` and the label {PUBLISH_LABEL}. On this host only `ports:` applies, so connections are \
         not balanced. Remove the port from `ports:`",
        twice.published
    )))
}

/// Reassembles the `netnode.publish` label that is stored, split into parts, in a service's labels. It came from the
/// service's most recent container.
pub(crate) fn stored_label(service: &Service) -> String {
    (0..MAX_PARTS).map_while(|part| service.labels.get(&part_name(part))).cloned().collect()
}

/// Splits a container's publish label into service labels.
pub(crate) fn split_label(label: &str) -> Labels {
    let (mut rest, mut parts) = (label, Labels::new());
    for part in 0..MAX_PARTS {
        let (mut start, end) = rest.split_at(rest.floor_char_boundary(MAX_PART_BYTES));
        if part + 1 == MAX_PARTS && !end.is_empty() {
            // Cut at a comma, because a truncated port number would be a different port.
            start = start.rsplit_once(',').map_or(start, |(whole, _)| whole);
        }
        parts.insert(part_name(part), start.to_owned());
        rest = end;
        if rest.is_empty() {
            break;
        }
    }
    parts
}

fn part_name(part: usize) -> String {
    if part == 0 { PUBLISH_LABEL.to_owned() } else { format!("{PUBLISH_LABEL}.{part}") }
}

/// Builds the update that stores a new `netnode.publish` label in a service, and unpublishes the ports that only the
/// previous label listed. Returns `None` if the label is unchanged.
pub(crate) fn relabel_update(service: &Service, label: &str) -> Option<UpdateService> {
    let (before, parts) = (stored_label(service), split_label(label));
    let is_there = |part: &String| service.labels.contains_key(part);
    let unlabel: Vec<_> = (parts.len()..MAX_PARTS).map(part_name).filter(is_there).collect();
    if unlabel.is_empty() && parts.iter().all(|(part, text)| service.labels.get(part) == Some(text))
    {
        return None;
    }
    let ((before, _), (now, _)) = (parse(&before), parse(label));
    let change =
        unpublish_update(&service.ports, |port| before.contains(port) && !now.contains(port));
    Some(UpdateService { label: parts, unlabel, ..change })
}

/// The update that unpublishes the ports that match `is_gone`.
pub(crate) fn unpublish_update(
    all: &[PublishedPort],
    is_gone: impl Fn(&PublishedPort) -> bool,
) -> UpdateService {
    let target = |port: &PublishedPort| (port.target, port.protocol.clone());
    // The API unpublishes by target port, so other mappings with the same target must be published again.
    let targets: BTreeSet<_> = all.iter().filter(|port| is_gone(port)).map(target).collect();
    let kept = all.iter().filter(|port| !is_gone(port) && targets.contains(&target(port)));
    UpdateService {
        publish: kept.cloned().collect(),
        unpublish: targets
            .iter()
            .map(|(target, protocol)| TargetPort { target: *target, protocol: protocol.clone() })
            .collect(),
        ..UpdateService::default()
    }
}

/// The ports of `holder` that prevent another service from publishing `wanted`.
pub(crate) fn conflicting<'a>(
    holder: &'a Service,
    wanted: &'a PublishedPort,
) -> impl Iterator<Item = &'a PublishedPort> {
    holder.ports.iter().filter(|port| port.mode == wanted.mode && port.overlaps(wanted))
}

/// Whether all of these ports come from the service's stored `netnode.publish` label, so that none was published
/// manually with `netdbctl`.
pub(crate) fn are_from_label<'a>(
    service: &Service,
    mut ports: impl Iterator<Item = &'a PublishedPort>,
) -> bool {
    let (of_label, _) = parse(&stored_label(service));
    ports.all(|port| of_label.contains(port))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(ports: &str, label: &str) -> Service {
        serde_json::from_value(json!({
            "id": "ab", "name": "web", "network": "cd", "mode": "vip", "vips": [], "ports": parse(ports).0,
            "labels": split_label(label), "prefer_local": false, "external_traffic": "cluster", "created_us": 1,
            "conflicts": [], "closed": [], "hindered": [], "state": { "state": "ready" },
        }))
        .unwrap()
    }

    #[test]
    fn invalid_port_in_a_label_does_not_discard_the_valid_ports() {
        let (ports, wrong) = parse("8080:80, 53:53/UDP,443, 443,30005:3o005,");
        let shown = ports.iter().map(|port| (port.published, port.target, port.protocol.as_str()));
        assert!(shown.eq([(8080, 80, "tcp"), (53, 53, "udp"), (443, 443, "tcp")]));
        assert!(wrong.len() == 1 && wrong[0].contains("30005:3o005"), "{wrong:?}");
        for slip in ["web", "0:80", "80:80/sctp", "1:2:3", "70000:80", "80@node", "mode=host"] {
            assert!(parse(slip).1[0].contains(slip), "{slip}");
        }
        assert_eq!(
            parse("53/udp@host").0,
            ["mode=host,published=53,target=53,protocol=udp".parse().unwrap()]
        );
    }

    #[test]
    fn changing_the_publish_label_unpublishes_only_ports_that_the_old_label_listed() {
        let change = |all: &str, before: &str, now: &str| {
            let UpdateService { publish, unpublish, .. } =
                relabel_update(&service(all, before), now)?;
            Some((publish, unpublish.iter().map(|port| port.target).collect::<Vec<_>>()))
        };
        assert_eq!(change("80:80,9:9", "80:80", "81:80"), Some((vec![], vec![80])));
        let kept = parse("80:80").0;
        assert_eq!(change("80:80,81:80", "80:80,81:80", "80:80"), Some((kept, vec![80])));
        assert_eq!(change("80:80", "", "80:80,53:53/udp"), Some((vec![], vec![])));
        assert_eq!(change("9:9", "80:80", "80:80"), None);
    }

    #[test]
    fn a_long_publish_label_is_split_into_parts_and_never_truncated_within_a_port() {
        let label = |count: u16| -> String {
            (0..count).map(|n| format!("{0}:{0}/udp", 10_000 + n)).collect::<Vec<_>>().join(", ")
        };
        let long = service("", &label(64));
        assert!(long.labels.values().all(|part| part.len() <= MAX_PART_BYTES));
        assert_eq!(stored_label(&long), label(64));
        assert_eq!(relabel_update(&long, "80").unwrap().unlabel.len(), long.labels.len() - 1);
        let (ports, wrong) = parse(&stored_label(&service("", &label(1000))));
        assert!(ports.len() > 64 && ports.iter().all(|port| port.protocol == "udp"));
        assert_eq!(wrong, [""; 0]);
    }
}
