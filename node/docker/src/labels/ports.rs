//! Parses the `netnode.publish` label, and stores it in a service's labels. This module does no I/O.
//!
//! Release 0.5.0 ignored an entry with an address, but stored it. Such an entry must not open a port after the upgrade,
//! so [`parse`] accepts an address only after `bind=`.

use std::{collections::BTreeSet, net::IpAddr};

use netnode_api::{
    services::{PublishedPort, Service, TargetPort, UpdateService},
    values::{
        Protocol, PublishMode,
        ports::{self, MAX_PORTS, MAX_RANGE, PortRange, RangeError},
    },
};

use crate::{
    labels::names::{Labels, MAX_LABEL_VALUE, PUBLISH_LABEL, PUBLISH_ON_LABEL},
    notes::Note,
};

const SYNTAX_HINT: &str = "expected [bind=ADDRESS:]PORT:PORT[/udp][@host], such as 8080:80";
const BIND_PREFIX: &str = "bind=";
/// The maximum number of labels of a service, of which each port range takes one.
const MAX_SERVICE_LABELS: usize = 64;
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
    let marked = text.strip_prefix(BIND_PREFIX);
    let entry = marked.unwrap_or(&text);
    let (ports, mode) = entry.split_once('@').unwrap_or((entry, "ingress"));
    let alone = ports.split('/').next().filter(|ports| !ports.contains(':'));
    let both = alone.map_or_else(|| ports.to_owned(), |port| format!("{port}:{ports}"));
    if both.contains('=') {
        return Err(SYNTAX_HINT.to_owned());
    }
    let port = PublishedPort { mode: mode.to_owned(), ..both.parse()? };
    // The daemon returns an address in its canonical spelling, and ports are compared as text.
    let address = port.bind().filter(|it| !it.is_multicast()).as_ref().map(IpAddr::to_string);
    match (&port.bind, &address, marked) {
        _ if !is_supported(&port) => Err(SYNTAX_HINT.to_owned()),
        (None, _, None) | (_, Some(_), Some(_)) => Ok(PublishedPort { bind: address, ..port }),
        (_, Some(_), None) => Err(format!("an address needs a prefix; write {BIND_PREFIX}{text}")),
        _ => Err(SYNTAX_HINT.to_owned()),
    }
}

/// Whether the plugin can publish the port for a service.
fn is_supported(port: &PublishedPort) -> bool {
    let has_protocol = matches!(port.protocol(), Some(Protocol::Tcp | Protocol::Udp));
    has_protocol && port.mode().is_some() && port.published != 0
}

/// Checks that both labels can be applied whole to `service`, or to a new service.
pub(crate) fn check_limits(
    (label, hosts): (&str, Option<&str>),
    service: Option<&Service>,
) -> Result<(), String> {
    if let Some(length) = hosts.map(str::len).filter(|it| *it > MAX_LABEL_VALUE) {
        return Err(format!(
            "the label {PUBLISH_ON_LABEL} has {length} bytes (maximum {MAX_LABEL_VALUE})"
        ));
    }
    let parts = split_label(label);
    if parts.values().map(String::len).sum::<usize>() < label.len() {
        let most = MAX_PARTS * MAX_PART_BYTES;
        return Err(format!(
            "the label {PUBLISH_LABEL} has {} bytes (maximum {most})",
            label.len()
        ));
    }
    let (mut all, _) = parse(label);
    let mut other_labels = usize::from(hosts.is_some());
    if let Some(service) = service {
        let (before, _) = parse(&stored_label(service));
        let manual = service.ports.iter().filter(|it| !before.contains(it) && !all.contains(it));
        all.extend(manual.cloned().collect::<Vec<_>>());
        other_labels += service.labels.keys().filter(|it| !it.starts_with(PUBLISH_LABEL)).count();
    }
    let exceeds = |why: String| Err(format!("the label {PUBLISH_LABEL} exceeds a limit: {why}"));
    if all.len() > MAX_PORTS {
        return exceeds(format!(
            "the service would have {} ports or ranges (maximum {MAX_PORTS})",
            all.len()
        ));
    }
    let labels = other_labels + parts.len() + all.iter().filter(|it| it.count.is_some()).count();
    if labels > MAX_SERVICE_LABELS {
        return exceeds(format!(
            "the service would have {labels} labels (maximum {MAX_SERVICE_LABELS}), because each port range counts as one"
        ));
    }
    let range = |it: &PublishedPort| {
        (PortRange { first: it.published, count: it.count.unwrap_or(1) }, it.target)
    };
    PortRange::check_all(all.iter().map(range)).or_else(|error| exceeds(error.to_string()))
}

/// Checks the length of each range. For a service that has run before, [`parse`] skips a range that is too long.
pub(crate) fn check_ranges(label: &str) -> Result<(), String> {
    let long = label.split(',').filter_map(range_size).find(|it| *it > MAX_RANGE);
    long.map_or(Ok(()), |count| {
        Err(format!("the label {PUBLISH_LABEL} exceeds a limit: {}", RangeError::Count(count)))
    })
}

/// The number of container ports in an entry, even if the entry is invalid otherwise.
fn range_size(entry: &str) -> Option<u16> {
    let (mapping, _) = ports::split_protocol(entry.trim().split('@').next()?);
    Some(mapping.rsplit(':').next()?.parse::<PortRange>().ok()?.count)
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

/// Splits a container's publish label, which must have passed [`check_limits`], into service labels.
pub(crate) fn split_label(label: &str) -> Labels {
    let (mut rest, mut parts) = (label, Labels::new());
    for part in 0..MAX_PARTS {
        let (start, end) = rest.split_at(rest.floor_char_boundary(MAX_PART_BYTES));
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

/// Adds the changes for a container's `netnode.publish-on` label to an update. The service stores the label's last value,
/// so that an unchanged label doesn't override `netdbctl service update`.
pub(crate) fn with_hosts(
    change: Option<UpdateService>,
    service: &Service,
    hosts: Option<&str>,
) -> Option<UpdateService> {
    if service.labels.get(PUBLISH_ON_LABEL).map(String::as_str) == hosts {
        return change;
    }
    let mut change = change.unwrap_or_default();
    change.publish_on = Some(hosts.unwrap_or_default().to_owned());
    match hosts {
        Some(hosts) => change.label.extend([(PUBLISH_ON_LABEL.to_owned(), hosts.to_owned())]),
        None => change.unlabel.push(PUBLISH_ON_LABEL.to_owned()),
    }
    Some(change)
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
    fn a_long_publish_label_is_split_into_parts() {
        let label = |count: u16| -> String {
            (0..count).map(|n| format!("{0}:{0}/udp", 10_000 + n)).collect::<Vec<_>>().join(", ")
        };
        let long = service("", &label(64));
        assert!(long.labels.values().all(|part| part.len() <= MAX_PART_BYTES));
        assert_eq!(stored_label(&long), label(64));
        assert_eq!(relabel_update(&long, "80").unwrap().unlabel.len(), long.labels.len() - 1);
    }

    #[test]
    fn each_limit_is_named_before_a_label_is_applied() {
        let list =
            |count: u16, entry: fn(u16) -> String| Vec::from_iter((1..=count).map(entry)).join(",");
        let singles = |count| list(count, |it| it.to_string());
        let ranges = |count| list(count, |it| format!("{it}0-{it}1"));
        let told = |label: &str, hosts, of| check_limits((label, hosts), of).unwrap_err();
        assert_eq!(check_limits((&singles(64), None), Some(&service("99", "99"))), Ok(()));
        assert!(told(&singles(65), None, None).contains("65 ports or ranges (maximum 64)"));
        let manual = service("99", "");
        assert!(told(&singles(64), None, Some(&manual)).contains("65 ports or ranges"));
        assert!(
            told(&format!("80{}", " ".repeat(4095)), None, None)
                .contains("4097 bytes (maximum 4096)")
        );
        assert!(check_ranges("80, 1-16385/udp").unwrap_err().contains("1 to 16384 ports"));
        assert_eq!(check_limits(("80, 1-16385/udp", None), None), Ok(()));
        assert!(
            told("1-1000:2-1001, 2000-2024:3000-3024", None, None).contains("1025 (maximum 1024)")
        );
        assert!(told(&ranges(64), None, None).contains("labels (maximum 64)"));
        assert!(told("80", Some(&"x".repeat(257)), None).contains("257 bytes (maximum 256)"));
    }

    #[test]
    fn an_address_that_release_0_5_stored_opens_no_port_until_it_is_marked() {
        let label = "0.0.0.0:8080:80, [2001:DB8:0::1]:53:53/udp@host, 443, eth0:81:80";
        let (ports, wrong) = parse(label);
        assert_eq!((ports.len(), wrong.len()), (1, 3));
        assert!(wrong[0].ends_with("write bind=0.0.0.0:8080:80"), "{wrong:?}");
        let marked =
            "bind=0.0.0.0:8080:80, bind=[2001:DB8:0::1]:53:53/udp@host, 443, bind=eth0:81:80";
        let binds: Vec<_> =
            parse(marked).0.into_iter().map(|it| it.bind.unwrap_or_default()).collect();
        assert_eq!(binds, ["0.0.0.0", "2001:db8::1", ""]);
    }
}
