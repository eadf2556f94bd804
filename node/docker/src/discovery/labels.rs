//! Reads just enough of Traefik's labels to tell replicas from containers that are in conflict.

use std::collections::{BTreeMap, BTreeSet};

use netnode_lifecycle::docker::COMPOSE_PROJECT;

use super::Description;
use crate::labels::names::COMPOSE_SERVICE;

/// The kinds of object that Traefik discards if two containers define them differently.
const KINDS: [&str; 4] = ["routers", "services", "middlewares", "stores"];
/// The options that describe one server of a service, and may differ between its containers.
const SERVER_OPTIONS: &str = "loadbalancer.server.";

/// The prefixes of the labels in which Compose and image builders record hashes, versions and dates.
const BOOKKEEPING: [&str; 4] =
    ["com.docker.compose.", "org.opencontainers.image.", "org.label-schema.", "build_version"];

/// The options of one object, with keys in lower case.
pub(super) type Options = BTreeMap<String, String>;

/// The Traefik objects that a container defines.
#[derive(Debug, Default)]
pub(super) struct Definitions {
    /// The objects by their label prefix, such as `traefik.http.routers.shop`.
    pub(super) objects: BTreeMap<String, Options>,
    /// The services that have the container as a server, each with the container's routers that lead to it.
    pub(super) routes: BTreeMap<String, BTreeSet<Options>>,
}

impl Definitions {
    pub(super) fn of(container: &Description) -> Self {
        let mut found = Self::default();
        if is_enabled(container) == Some(false) {
            return found;
        }
        for (key, value) in &container.labels {
            let Some((object, option)) = split_key(key) else { continue };
            let options = found.objects.entry(object).or_default();
            if !option.starts_with(SERVER_OPTIONS) {
                let is_boolean = ["true", "false"].iter().any(|it| value.eq_ignore_ascii_case(it));
                options
                    .insert(option, if is_boolean { value.to_lowercase() } else { value.clone() });
            }
        }
        found.add_implied_services(container);
        found
    }

    /// Fills in the `service` option that Traefik assumes for a router without one: the container's only service, or
    /// else a service named after the container. Two containers with identical labels can therefore still define a
    /// router differently. Also collects [`Self::routes`].
    fn add_implied_services(&mut self, container: &Description) {
        let default = match service_of(container) {
            ("", name) => name.to_owned(),
            (project, service) => format!("{service}-{project}"),
        };
        for protocol in ["http", "tcp", "udp"] {
            let services = format!("traefik.{protocol}.services.");
            let own = self.objects.keys().filter_map(|object| object.strip_prefix(&services));
            let own: Vec<String> = own.map(str::to_owned).collect();
            let implied = own.first().unwrap_or(&default);
            let routers = format!("traefik.{protocol}.routers.");
            for (_, options) in self.objects.iter_mut().filter(|(it, _)| it.starts_with(&routers)) {
                let name = options.entry("service".to_owned()).or_insert_with(|| implied.clone());
                let name = name.trim_end_matches("@docker").to_owned();
                if name == *implied || own.contains(&name) {
                    let routers = self.routes.entry(format!("{services}{name}")).or_default();
                    routers.insert(options.clone());
                }
            }
        }
    }
}

/// Splits a label's key into an object and an option. Traefik ignores case, except in the object's name.
fn split_key(key: &str) -> Option<(String, String)> {
    let mut parts = key.splitn(5, '.');
    let [root, protocol, kind] =
        [parts.next()?, parts.next()?, parts.next()?].map(str::to_lowercase);
    let (name, option) = (parts.next()?, parts.next().unwrap_or_default());
    (root == "traefik" && KINDS.contains(&kind.as_str()))
        .then(|| (format!("traefik.{protocol}.{kind}.{name}"), option.to_lowercase()))
}

/// The rules of the Traefik routers that lead to a container with these labels.
pub(crate) fn served_rules(labels: &BTreeMap<String, String>) -> BTreeSet<String> {
    let container = Description { labels: labels.clone(), ..Description::default() };
    let routers = Definitions::of(&container).routes.into_values().flatten();
    routers.filter_map(|mut options| options.remove("rule")).collect()
}

/// Whether an object's label prefix names a service.
pub(super) fn is_service(object: &str) -> bool {
    object.split('.').nth(2) == Some("services")
}

/// The program name of the reverse proxy from which the container's labels request a route.
pub(crate) fn wanted_proxy(container: &Description) -> Option<&'static str> {
    if is_enabled(container) == Some(true) || !Definitions::of(container).routes.is_empty() {
        return Some("traefik");
    }
    ["caddy", "caddy_0"].iter().any(|key| container.labels.contains_key(*key)).then_some("caddy")
}

/// The value of `traefik.enable`, if the container has that label.
pub(super) fn is_enabled(container: &Description) -> Option<bool> {
    let mut labels = container.labels.iter();
    let (_, value) = labels.find(|(key, _)| key.eq_ignore_ascii_case("traefik.enable"))?;
    Some(["true", "t", "1"].iter().any(|word| value.eq_ignore_ascii_case(word)))
}

/// The Compose project and service, or an empty project and the container's name.
pub(super) fn service_of(container: &Description) -> (&str, &str) {
    let label = |key| container.labels.get(key).map(String::as_str);
    label(COMPOSE_PROJECT).zip(label(COMPOSE_SERVICE)).unwrap_or(("", &container.name))
}

/// Whether two containers are replicas, so that a request for one may be sent to the other. A proxy may exclude
/// containers by any label, so all labels must be equal, except for hashes, versions and dates, which change with every
/// update.
pub(super) fn are_replicas(one: &Description, other: &Description) -> bool {
    let is_significant =
        |(key, _): &(&String, &String)| !BOOKKEEPING.iter().any(|it| key.starts_with(it));
    service_of(one) == service_of(other)
        && one.is_one_off() == other.is_one_off()
        && one.labels.iter().filter(is_significant).eq(other.labels.iter().filter(is_significant))
}
