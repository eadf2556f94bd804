//! Interprets Podman's definition of a network. Every field is either applied or listed as unsupported. This module
//! does no I/O.

use std::collections::BTreeMap;

use ipnet::Ipv6Net;
use netnode_api::{
    client::ClientError,
    networks::{CreateNetwork, Network},
};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    attach::find_network,
    failure::{Failure, Kind},
};

/// The Podman network options that this plugin interprets. All others are passed to the netnode driver.
const NETWORK_OPTION: &str = "netnode.network";
const DRIVER_OPTION: &str = "netnode.driver";
/// The option in which the plugin stores the cluster network's ID.
pub(super) const ID_OPTION: &str = "netnode.id";
/// The fields of a network definition that are never reported as unsupported, because Podman uses them itself or only
/// the plugin's `create` call can interpret them.
const PODMAN_FIELDS: [&str; 4] = ["id", "driver", "created", "dns_enabled"];

/// Podman's definition of a network.
#[derive(Deserialize)]
pub(super) struct PodmanNetwork {
    pub(super) name: String,
    options: Option<BTreeMap<String, String>>,
    subnets: Option<Vec<PodmanSubnet>>,
    #[serde(default)]
    ipv6_enabled: bool,
    #[serde(default)]
    internal: bool,
    /// The servers from `podman network update --dns-add`.
    pub(super) network_dns_servers: Option<Vec<String>>,
    /// The fields that netnode doesn't apply.
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize)]
struct PodmanSubnet {
    subnet: String,
    gateway: Option<String>,
    lease_range: Option<Value>,
}

impl PodmanNetwork {
    pub(super) fn cluster_name(&self) -> String {
        self.option(NETWORK_OPTION).unwrap_or_else(|| self.name.clone())
    }

    /// Describes each setting that netnode can't apply, with a remedy.
    pub(super) fn unsupported(&self) -> Vec<String> {
        let describe = |(field, value): (&String, &Value)| {
            let (setting, remedy) = match field.as_str() {
                "routes" => ("--route", "add the route inside the container instead"),
                "network_interface" => {
                    ("--interface-name", "a macvlan network takes `-o parent=INTERFACE` instead")
                }
                "ipam_options" if *value == serde_json::json!({ "driver": "none" }) => return None,
                "ipam_options" => ("--ipam-driver", "netnode allocates the addresses itself"),
                // Report only `netnode.*` labels as unsupported. Other labels are just metadata for Podman.
                "labels" => (
                    &**value.as_object()?.keys().find(|key| key.starts_with("netnode."))?,
                    "a network's labels have no effect, so use `-o` for driver options",
                ),
                field if PODMAN_FIELDS.contains(&field) => return None,
                field => (field, "a newer release of netnode may support it"),
            };
            Some(format!("netnode does not support {setting} on a Podman network; {remedy}"))
        };
        self.others.iter().filter(|(_, value)| is_set(value)).filter_map(describe).collect()
    }

    /// Rejects a cluster network that was recreated with settings that differ from Podman's definition.
    pub(super) fn check(&self, all: &[Network]) -> Result<(), Failure> {
        let (Some(found), Some(id)) =
            (find_network(all, &self.cluster_name()), self.option(ID_OPTION))
        else {
            return Ok(());
        };
        if found.id == id {
            return Ok(());
        }
        // The cluster network has been recreated. Leave the subnets out of the comparison, because Podman's definition
        // merely copied them from the removed network.
        let (subnets, gateways, ipv6) = (Vec::new(), Vec::new(), false);
        let wanted = CreateNetwork { subnets, gateways, ipv6, ..self.create_request()? };
        Ok(wanted.check(found).map_err(ClientError::Refused)?)
    }

    fn option(&self, name: &str) -> Option<String> {
        self.options.as_ref()?.get(name).cloned()
    }

    pub(super) fn create_request(&self) -> Result<CreateNetwork, Failure> {
        let subnets: Vec<&PodmanSubnet> = self.subnets.iter().flatten().collect();
        if subnets.iter().any(|subnet| subnet.lease_range.is_some()) {
            let message = "netnode does not support setting an IP range through Podman";
            let hint = "create the network with `netdbctl network create --ip-range` first, then create it in \
                 Podman without the range";
            return Err(Failure::new(Kind::Unsupported, message).with_hint(hint));
        }
        let options = self.options.iter().flatten();
        let of_driver = options.filter(|(name, _)| {
            ![NETWORK_OPTION, DRIVER_OPTION, ID_OPTION].contains(&name.as_str())
        });
        Ok(CreateNetwork {
            name: self.cluster_name(),
            driver: self.option(DRIVER_OPTION).unwrap_or_default(),
            subnets: subnets.iter().map(|subnet| subnet.subnet.clone()).collect(),
            gateways: subnets.iter().filter_map(|subnet| subnet.gateway.clone()).collect(),
            options: of_driver.map(|(name, value)| (name.clone(), value.clone())).collect(),
            ipv6: self.ipv6_enabled
                && !subnets.iter().any(|it| it.subnet.parse::<Ipv6Net>().is_ok()),
            internal: self.internal,
            or_existing: true,
            compare: true,
            ..CreateNetwork::default()
        })
    }
}

/// Whether a field has a value. Podman and netavark write an unset field in several ways.
fn is_set(value: &Value) -> bool {
    !["null", "false", "0", "\"\"", "[]", "{}"].contains(&value.to_string().as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{attach::samples::network, netavark::read};

    #[test]
    fn podman_network_options_are_converted_to_a_create_request() {
        let text = r#"{"name":"web","options":{"netnode.network":"shop","netnode.driver":"bridge","mtu":"1400"},
            "subnets":[{"subnet":"10.9.0.0/16"}]}"#;
        let wanted = read::<PodmanNetwork>(text.as_bytes()).unwrap().create_request().unwrap();
        assert_eq!((wanted.name.as_str(), wanted.driver.as_str()), ("shop", "bridge"));
        assert_eq!(wanted.options.into_iter().collect::<Vec<_>>(), [("mtu".into(), "1400".into())]);
        let ranged = r#"{"name":"web","subnets":[{"subnet":"10.9.0.0/16","lease_range":{}}]}"#;
        assert!(read::<PodmanNetwork>(ranged.as_bytes()).unwrap().create_request().is_err());
    }

    #[test]
    fn recreated_network_must_match_the_podman_configuration() {
        let asked = |id: &str| {
            let options = json!({ "encrypted": "", ID_OPTION: id });
            let text = json!({ "name": "shop", "options": options, "subnets": [{ "subnet": "10.9.0.0/16" }] });
            read::<PodmanNetwork>(text.to_string().as_bytes()).unwrap()
        };
        let there = [network("shop")];
        assert!(asked(&there[0].id).check(&there).is_ok());
        let message = asked("another").check(&there).unwrap_err().to_string();
        assert!(message.ends_with("option encrypted is false, not true"), "{message}");
        let sealed = [("encrypted".to_owned(), "true".to_owned())].into();
        assert!(asked("another").check(&[Network { options: sealed, ..network("shop") }]).is_ok());
    }

    #[test]
    fn unset_and_podman_internal_network_fields_are_not_reported_as_unsupported() {
        let stored = json!({
            "name": "shop", "id": "739d", "driver": "netnode", "created": "2026-01-01T00:00:00Z", "routes": [],
            "network_interface": "", "network_dns_servers": null, "dns_enabled": true, "labels": { "team": "a" },
            "ipam_options": { "driver": "none" }, "added_later": false,
        });
        let network = read::<PodmanNetwork>(stored.to_string().as_bytes()).unwrap();
        assert_eq!(network.unsupported(), [""; 0]);
    }
}
