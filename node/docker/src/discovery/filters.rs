//! The `filters` parameter of the Docker Engine API.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::{Container, LocalNetwork, json::HOST_LABEL};

const MAX_VALUES: usize = 64;
/// The size limit of one compiled name pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 16 << 10;

/// The values of each filter. A container must match all values of `label`, and one value of every other filter.
#[derive(Debug, Default)]
pub struct Filters {
    values: BTreeMap<String, Vec<String>>,
    names: Vec<Regex>,
}

/// The values of one filter. Docker accepts both a list and a map to booleans.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Filters {
    /// The supported filters of `/containers/json`.
    pub const CONTAINERS: &[&str] = &["health", "id", "label", "name", "network", "status"];
    /// The supported filters of `/networks`.
    pub const NETWORKS: &[&str] = &["driver", "id", "label", "name", "scope"];
    /// The supported filters of `/events`.
    pub const EVENTS: &[&str] = &["container", "event", "label", "scope", "type"];

    /// Parses the parameter, which may be empty.
    ///
    /// # Errors
    /// The parameter is malformed or too large, or has a filter that is not `supported`. Ignoring that filter would
    /// show the client objects that it has excluded.
    pub fn parse(text: &str, supported: &[&str]) -> Result<Self, String> {
        let text = if text.is_empty() { "{}" } else { text };
        let parsed: BTreeMap<String, Values> =
            serde_json::from_str(text).map_err(|error| format!("invalid filters: {error}"))?;
        let values = parsed.into_iter().map(|(name, values)| match values {
            Values::List(list) => (name, list),
            Values::Set(set) => (name, set.into_keys().collect()),
        });
        let values: BTreeMap<_, _> = values.filter(|(_, values)| !values.is_empty()).collect();
        if values.values().flatten().count() > MAX_VALUES {
            return Err(format!("too many filter values; the limit is {MAX_VALUES}"));
        }
        if let Some(name) = values.keys().find(|name| !supported.contains(&name.as_str())) {
            let supported = supported.join(", ");
            return Err(format!("netnode doesn't support the filter {name:?}; use {supported}"));
        }
        let names = values.get("name").into_iter().flatten().map(|pattern| {
            let built = RegexBuilder::new(pattern).size_limit(MAX_PATTERN_BYTES).build();
            built.map_err(|error| format!("invalid name filter: {error}"))
        });
        Ok(Self { names: names.collect::<Result<_, _>>()?, values })
    }

    /// Whether the response to `/containers/json` should include this container. A stopped container is listed only
    /// with `all` or a `status` filter.
    pub fn lists(&self, container: &Container, all: bool) -> bool {
        let Container { description: it, placement, .. } = container;
        let has_name = |pattern: &Regex| {
            pattern.is_match(&it.name) || pattern.is_match(&format!("/{}", it.name))
        };
        let is_on = |wanted: &str| {
            placement
                .networks
                .iter()
                .any(|(name, on)| name == wanted || on.network_id.starts_with(wanted))
        };
        (all || it.is_up() || self.values.contains_key("status"))
            && self.allows_labels(&it.labels, Some(&container.host))
            && (self.names.is_empty() || self.names.iter().any(has_name))
            && self.allows("id", |prefix| container.id.starts_with(prefix))
            && self.allows("status", |status| it.status == status)
            && self.allows("health", |health| {
                it.health == health || (it.health.is_empty() && health == "none")
            })
            && self.allows("network", is_on)
    }

    /// Whether the response to `/networks` should include this network.
    pub fn lists_network(&self, (name, network): (&String, &LocalNetwork)) -> bool {
        (self.names.is_empty() || self.names.iter().any(|pattern| pattern.is_match(name)))
            && self.allows("id", |prefix| network.id.starts_with(prefix))
            && self.allows("driver", |driver| network.driver == driver)
            && self.allows("scope", |scope| scope == "local")
            && self.allows_labels(&network.labels, None)
    }

    /// Whether the `/events` stream should include this action of a container.
    pub fn streams(&self, action: &str, container: &Container) -> bool {
        let Container { id, description: it, host, .. } = container;
        self.allows("type", |kind| kind == "container")
            && self.allows("event", |wanted| action.starts_with(wanted))
            && self.allows("scope", |scope| scope == "local")
            && self.allows("container", |start| id.starts_with(start) || it.name.starts_with(start))
            && self.allows_labels(&it.labels, Some(host))
    }

    /// Applies the filter `label`. `host` is the value of the label that netnode adds to containers.
    fn allows_labels(&self, labels: &BTreeMap<String, String>, host: Option<&str>) -> bool {
        self.values.get("label").into_iter().flatten().all(|wanted| {
            let (key, value) =
                wanted.split_once('=').map_or((&**wanted, None), |(k, v)| (k, Some(v)));
            let own = if key == HOST_LABEL { host } else { labels.get(key).map(String::as_str) };
            own.is_some_and(|own| value.is_none_or(|value| own == value))
        })
    }

    fn allows(&self, filter: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.values.get(filter).is_none_or(|values| values.iter().any(|value| matches(value)))
    }
}
