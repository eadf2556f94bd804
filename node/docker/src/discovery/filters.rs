//! The `filters` parameter of the Docker Engine API.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;

use super::{Container, json::HOST_LABEL};

const CONTAINER_FILTERS: [&str; 6] = ["health", "id", "label", "name", "network", "status"];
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
    /// Parses the parameter, which may be empty.
    ///
    /// # Errors
    /// The parameter is malformed or too large.
    pub fn parse(text: &str) -> Result<Self, String> {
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
        let names = values.get("name").into_iter().flatten().map(|pattern| {
            let built = RegexBuilder::new(pattern).size_limit(MAX_PATTERN_BYTES).build();
            built.map_err(|error| format!("invalid name filter: {error}"))
        });
        Ok(Self { names: names.collect::<Result<_, _>>()?, values })
    }

    /// Like [`Self::parse`], for the filters of a request to list containers.
    ///
    /// # Errors
    /// Fails like `parse`, and also if a filter is unsupported, because ignoring it would show the client containers
    /// that it has excluded.
    pub fn for_containers(text: &str) -> Result<Self, String> {
        let filters = Self::parse(text)?;
        match filters.values.keys().find(|name| !CONTAINER_FILTERS.contains(&name.as_str())) {
            Some(name) => Err(format!(
                "netnode doesn't support the filter {name:?}; use {}",
                CONTAINER_FILTERS.join(", ")
            )),
            None => Ok(filters),
        }
    }

    /// Whether the response to `/containers/json` should include this container. A stopped container is listed only
    /// with `all` or a `status` filter.
    pub fn lists(&self, container: &Container, all: bool) -> bool {
        let Container { description: it, placement, .. } = container;
        let has_label = |wanted: &String| {
            let (key, value) =
                wanted.split_once('=').map_or((&**wanted, None), |(k, v)| (k, Some(v)));
            let own = it.labels.get(key).map(String::as_str);
            let own = if key == HOST_LABEL { Some(&*container.host) } else { own };
            own.is_some_and(|own| value.is_none_or(|value| own == value))
        };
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
            && self.values.get("label").into_iter().flatten().all(has_label)
            && (self.names.is_empty() || self.names.iter().any(has_name))
            && self.allows("id", |prefix| container.id.starts_with(prefix))
            && self.allows("status", |status| it.status == status)
            && self.allows("health", |health| {
                it.health == health || (it.health.is_empty() && health == "none")
            })
            && self.allows("network", is_on)
    }

    /// Whether the `/events` stream should include a container event with this action. Only the `type` and `event`
    /// filters are applied, because an extra event merely makes the client refresh.
    pub fn streams(&self, action: &str) -> bool {
        self.allows("type", |kind| kind == "container")
            && self.allows("event", |wanted| action.starts_with(wanted))
    }

    fn allows(&self, filter: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.values.get(filter).is_none_or(|values| values.iter().any(|value| matches(value)))
    }
}
