//! Normalises configuration field names, which Go plugins match case-insensitively. Also detects misspelled
//! or misplaced fields, which would have no effect.

use serde_json::{Map, Value};

/// The top-level fields that an administrator writes.
const SETTINGS: [&str; 14] = [
    "network",
    "socket",
    "create",
    "host",
    "driver",
    "scope",
    "subnet",
    "subnets",
    "ipv6",
    "internal",
    "options",
    "ingressRate",
    "egressRate",
    "dns",
];
/// The options of drivers.
const OPTIONS: [&str; 8] =
    ["encrypted", "isolate", "masquerade", "routed", "mtu", "vni", "parent", "macvlan_mode"];
/// The names that other tools use for `options`.
const OPTIONS_SYNONYMS: [&str; 4] = ["opt", "opts", "option", "driver_opts"];
/// Where other plugins expect subnets, below `ipam`.
const IPAM_SUBNETS: [&str; 3] = ["subnet", "subnets", "ranges"];

/// Reports which fields of a CNI configuration have no effect, and whether any field name had the wrong letter case.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldReport {
    /// A sentence for each field that has no effect.
    pub(crate) ignored: Vec<String>,
    /// Whether a field's letter case was corrected. Earlier releases ignored such fields, so an existing
    /// network may lack the setting.
    pub(crate) is_respelled: bool,
}

/// Rewrites the fields to the spelling that `Config` expects. `is_valid` checks the type of one field's value.
pub(super) fn normalize(
    fields: &mut Map<String, Value>,
    is_valid: impl Fn(&str, &Value) -> bool,
) -> FieldReport {
    let mut review = FieldReport::default();
    for (key, mut value) in fields.clone() {
        if key.eq_ignore_ascii_case("options") {
            review.normalize_options(&mut value);
        } else if key.eq_ignore_ascii_case("ipam") {
            review.check_ipam(&value);
        }
        let Some(name) = find_similar(&SETTINGS, &key) else {
            review.check_unknown_field(&key);
            continue;
        };
        if key == name {
            fields.insert(key, value);
        } else if !key.eq_ignore_ascii_case(name) {
            review.ignore(&key, &format!("rename it to {name:?}"));
        } else if fields.get(name).is_some_and(|other| *other != value) {
            review.ignore(&key, &format!("{name:?} is also set, to a different value"));
        } else if is_valid(name, &value) {
            fields.insert(name.to_owned(), value);
            review.is_respelled = true;
        } else {
            review.ignore(&key, "its value has the wrong type");
        }
    }
    review
}

impl FieldReport {
    fn normalize_options(&mut self, options: &mut Value) {
        let Some(options) = options.as_object_mut() else { return };
        for (key, value) in std::mem::take(options) {
            if let Some(name) = find_similar(&SETTINGS, &key) {
                self.ignore(&key, &format!("move {name:?} out of \"options\""));
                continue;
            }
            let value = match value {
                Value::Bool(_) | Value::Number(_) => value.to_string().into(),
                value => value,
            };
            options.insert(key.to_ascii_lowercase(), value);
        }
    }

    fn check_ipam(&mut self, ipam: &Value) {
        let keys = ipam.as_object().into_iter().flat_map(Map::keys);
        for key in keys.filter(|key| find_similar(&IPAM_SUBNETS, key).is_some()) {
            self.ignore(
                &format!("ipam.{key}"),
                "set \"subnet\" or \"subnets\" at the same level as \"type\"",
            );
        }
    }

    fn check_unknown_field(&mut self, key: &str) {
        if let Some(name) = find_similar(&OPTIONS, key) {
            self.ignore(key, &format!("move it into \"options\": {{{name:?}: …}}"));
        } else if find_similar(&["encrypt", "encryption"], key).is_some() {
            self.ignore(key, "write \"options\": {\"encrypted\": true}");
        } else if find_similar(&OPTIONS_SYNONYMS, key).is_some() {
            self.ignore(key, "rename it to \"options\"");
        }
    }

    fn ignore(&mut self, key: &str, advice: &str) {
        self.ignored.push(format!("the field {key:?} has no effect: {advice}"));
    }
}

/// The name that differs from a key only in letter case, dashes and underscores.
fn find_similar(names: &[&'static str], key: &str) -> Option<&'static str> {
    let letters = |text: &str| text.replace(['-', '_'], "").to_ascii_lowercase();
    names.iter().copied().find(|name| letters(name) == letters(key))
}
