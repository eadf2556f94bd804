//! Checks whether an existing network satisfies a request to create it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{ANY_IPV4_SUBNET, CreateNetwork, Network, Subnet};
use crate::error::{Code, Problem};

/// Pairs of Docker's and netnode's names for the same option.
const DOCKER_OPTION_NAMES: [(&str, &str); 2] = [
    ("com.docker.network.driver.mtu", "mtu"),
    ("com.docker.network.driver.overlay.vxlanid_list", "vni"),
];
const ISOLATE: &str = "isolate";
/// Options that are on or off.
const FLAGS: [&str; 4] = ["encrypted", ISOLATE, "masquerade", "routed"];
/// Shown in place of an option that is not set.
const UNSET: &str = "not set";

impl CreateNetwork {
    /// Lists how `network` differs from this request, as `OPTION is VALUE, not VALUE`. Ignores labels,
    /// `attachable`, settings that the request omits, and [`Self::isolates`], which can be applied to any overlay.
    pub fn differences(&self, network: &Network) -> Vec<String> {
        let mut all = Vec::new();
        let mut compare = |what: &str, actual: &str, wanted: &str| {
            if actual != wanted {
                all.push(format!("{what} is {actual}, not {wanted}"));
            }
        };
        if !self.driver.is_empty() {
            compare("driver", &network.driver, &self.driver);
        }
        if let Some(scope) = &self.scope {
            compare("scope", &network.scope, if scope == "swarm" { "cluster" } else { scope });
        }
        for (what, wanted, actual) in
            [("internal", self.internal, network.internal), ("ipv6", self.ipv6, network.has_ipv6())]
        {
            if wanted {
                compare(what, &actual.to_string(), "true");
            }
        }
        for (name, wanted) in &self.options {
            let (name, wanted) = normalize_option(name, wanted);
            if name == ISOLATE && self.isolates() {
                continue;
            }
            let set = network.options.iter().map(|(name, value)| normalize_option(name, value));
            let actual =
                set.into_iter().find_map(|(other, value)| (other == name).then_some(value));
            let actual = actual.unwrap_or_else(|| default_value(name).to_owned());
            compare(&format!("option {name}"), &actual, &wanted);
        }
        let subnets = |of: fn(&Subnet) -> Option<&String>| network.subnets.iter().filter_map(of);
        for (what, wanted, actual) in [
            ("subnet", &self.subnets, addresses(subnets(|subnet| Some(&subnet.subnet)))),
            ("ip-range", &self.ip_ranges, addresses(subnets(|subnet| subnet.ip_range.as_ref()))),
            ("gateway", &self.gateways, addresses(subnets(|subnet| subnet.gateway.as_ref()))),
        ] {
            let missing: Vec<String> = addresses(wanted.iter())
                .into_iter()
                .filter(|one| !actual.contains(one) && one != ANY_IPV4_SUBNET)
                .collect();
            if !missing.is_empty() {
                let actual: Vec<String> = actual.into_iter().collect();
                let actual =
                    if actual.is_empty() { UNSET.to_owned() } else { actual.join(" and ") };
                compare(what, &actual, &missing.join(" and "));
            }
        }
        for (name, wanted) in &self.aux_addresses {
            let actual = network.subnets.iter().find_map(|subnet| subnet.aux_addresses.get(name));
            let actual =
                actual.map_or_else(|| UNSET.to_owned(), |actual| normalize_address(actual));
            compare(&format!("aux-address {name}"), &actual, &normalize_address(wanted));
        }
        all
    }

    /// Whether `network` has a setting that this request doesn't mention. Ignores the VNI, which every overlay has.
    pub fn omits_settings_of(&self, network: &Network) -> bool {
        !self.omitted_settings(network).is_empty()
    }

    /// The names of the settings that [`Self::omits_settings_of`] finds.
    pub fn omitted_settings(&self, network: &Network) -> Vec<String> {
        let names = |options: &BTreeMap<String, String>, internal: bool, ipv6: bool| {
            let options = options.iter().map(|(name, value)| normalize_option(name, value).0);
            let all = options.chain(internal.then_some("internal")).chain(ipv6.then_some("ipv6"));
            all.filter(|name| *name != "vni").map(str::to_owned).collect::<BTreeSet<_>>()
        };
        let actual = names(&network.options, network.internal, network.has_ipv6());
        actual.difference(&names(&self.options, self.internal, self.ipv6)).cloned().collect()
    }

    /// Whether the request turns the option `isolate` on.
    pub fn isolates(&self) -> bool {
        self.options.get(ISOLATE).is_some_and(|value| normalize_option(ISOLATE, value).1 == "true")
    }

    /// Rejects a network that [differs](Self::differences) from this request.
    ///
    /// # Errors
    /// Returns a conflict that lists all differences and suggests a remedy.
    pub fn check(&self, network: &Network) -> Result<(), Problem> {
        let differences = self.differences(network);
        if differences.is_empty() {
            return Ok(());
        }
        let name = &network.name;
        let message = format!(
            "network {name} already exists with different settings: {}",
            differences.join("; ")
        );
        let hint = format!(
            "use the same settings or a different name. If you no longer need the existing \
             network, remove it with `netdbctl network rm {name}`, which lists any hosts that \
             still use it"
        );
        Err(Problem::new(Code::Conflict, message).with_hint(hint))
    }
}

/// Normalises an option for comparison. Translates Docker's option names, and treats a flag without a value
/// as true.
fn normalize_option<'a>(name: &'a str, value: &str) -> (&'a str, String) {
    let name = DOCKER_OPTION_NAMES
        .iter()
        .find(|(dockers, _)| *dockers == name)
        .map_or(name, |(_, own)| own);
    let value = match value {
        "" if FLAGS.contains(&name) => "true".to_owned(),
        _ => value.parse::<u32>().map_or_else(|_| value.to_owned(), |number| number.to_string()),
    };
    (name, value)
}

/// The default value of a driver option, which applies to a network that does not set the option.
fn default_value(name: &str) -> &'static str {
    match name {
        "macvlan_mode" => "bridge",
        _ if FLAGS.contains(&name) => "false",
        _ => UNSET,
    }
}

fn addresses<'a>(all: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    all.map(|text| normalize_address(text)).collect()
}

/// Formats an address canonically, keeping any prefix length.
fn normalize_address(text: &str) -> String {
    let spelled = |text: &str| {
        text.parse::<IpAddr>().map_or_else(|_| text.to_owned(), |address| address.to_string())
    };
    match text.split_once('/') {
        Some((address, length)) => format!("{}/{length}", spelled(address)),
        None => spelled(text),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn network() -> Network {
        serde_json::from_value(json!({
            "id": "ab", "name": "web", "driver": "overlay", "scope": "cluster",
            "subnets": [
                { "subnet": "10.9.0.0/16", "gateway": "10.9.0.1", "ip_range": null, "aux_addresses": { "rtr": "10.9.1.5" } },
                { "subnet": "fd00::/64", "gateway": "fd00::1", "ip_range": null, "aux_addresses": {} },
            ],
            "options": { "mtu": "1400", "vni": "1048576" }, "internal": false, "attachable": false,
            "labels": { "team": "shop" }, "created_us": 1, "conflicts": [],
        }))
        .unwrap()
    }

    fn wanted(fields: &Value) -> CreateNetwork {
        let mut all = json!({ "name": "web" });
        all.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(all).unwrap()
    }

    #[test]
    fn create_request_matches_a_network_despite_omitted_fields_or_equivalent_values() {
        for same in [
            json!({}),
            json!({ "labels": { "team": "web" }, "attachable": true }),
            json!({ "driver": "overlay", "scope": "swarm", "ipv6": true }),
            json!({ "subnets": ["FD00:0::/64"], "gateways": ["fd00:0:0::1"] }),
            json!({ "options": { "com.docker.network.driver.mtu": "1400", "encrypted": "false" } }),
            json!({ "aux_addresses": { "rtr": "10.9.1.5" } }),
        ] {
            assert_eq!(wanted(&same).differences(&network()), [""; 0], "{same}");
        }
        let options = [("encrypted".to_owned(), "true".to_owned())].into();
        let encrypted = Network { options, ..network() };
        for value in ["", "true"] {
            let same = wanted(&json!({ "options": { "encrypted": value } }));
            assert_eq!(same.differences(&encrypted), [""; 0], "{value:?}");
        }
    }

    #[test]
    fn each_mismatched_network_setting_is_reported_with_its_actual_and_requested_value() {
        for (fields, expected) in [
            (json!({ "driver": "macvlan" }), "driver is overlay, not macvlan"),
            (json!({ "scope": "local" }), "scope is cluster, not local"),
            (json!({ "internal": true }), "internal is false, not true"),
            (json!({ "options": { "encrypted": "" } }), "option encrypted is false, not true"),
            (json!({ "options": { "mtu": "1300" } }), "option mtu is 1400, not 1300"),
            (json!({ "options": { "parent": "eth1" } }), "option parent is not set, not eth1"),
            (
                json!({ "subnets": ["10.8.0.0/16"] }),
                "subnet is 10.9.0.0/16 and fd00::/64, not 10.8.0.0/16",
            ),
            (json!({ "ip_ranges": ["10.9.1.0/24"] }), "ip-range is not set, not 10.9.1.0/24"),
            (json!({ "gateways": ["10.9.0.2"] }), "gateway is 10.9.0.1 and fd00::1, not 10.9.0.2"),
            (
                json!({ "aux_addresses": { "rtr": "10.9.1.6" } }),
                "aux-address rtr is 10.9.1.5, not 10.9.1.6",
            ),
        ] {
            assert_eq!(wanted(&fields).differences(&network()), [expected]);
        }
        let both = wanted(&json!({ "internal": true, "options": { "encrypted": "" } }));
        let problem = both.check(&network()).unwrap_err();
        assert_eq!(
            problem.message,
            "network web already exists with different settings: internal is false, not true; \
             option encrypted is false, not true"
        );
    }
}
