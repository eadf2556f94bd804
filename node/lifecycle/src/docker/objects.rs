//! Docker's JSON objects that describe networks. Unknown fields are ignored, and `null` is treated as an empty value.
#![allow(missing_docs, reason = "the fields are those of Docker's API")]

use alloc::{collections::BTreeMap, string::String, vec::Vec};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::ids::DockerId;

/// Options set by Docker or by the user.
pub type Options = Map<String, Value>;

/// A Docker network's configuration, in enough detail to recreate the network on another host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    pub name: String,
    pub internal: bool,
    /// Absent before Docker 28, where every network has IPv4.
    #[serde(rename = "EnableIPv4", skip_serializing_if = "Option::is_none")]
    pub enable_v4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    pub enable_v6: bool,
    pub attachable: bool,
    #[serde(deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
}

/// The address settings of a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub driver: String,
    #[serde(deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub config: Vec<IpamConfig>,
}

/// One subnet of a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    pub subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "String::is_empty")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    #[serde(
        rename = "AuxiliaryAddresses",
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub aux_addresses: BTreeMap<String, String>,
}

/// A network in the Engine API.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineNetwork {
    pub id: DockerId,
    pub driver: String,
    #[serde(flatten)]
    pub spec: Spec,
    /// The endpoints by container ID. Present only when a single network is inspected.
    #[serde(deserialize_with = "or_default")]
    pub containers: BTreeMap<String, NetworkEndpoint>,
}

/// The endpoint of a running container.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NetworkEndpoint {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The name of the container.
    #[serde(rename = "Name")]
    pub name: String,
}

/// The request with which Docker asks the network driver to create a network.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateRequest {
    #[serde(rename = "NetworkID")]
    pub network_id: DockerId,
    #[serde(deserialize_with = "or_default")]
    pub options: Options,
    #[serde(rename = "IPv4Data", deserialize_with = "or_default")]
    pub v4: Vec<Pool>,
    #[serde(rename = "IPv6Data", deserialize_with = "or_default")]
    pub v6: Vec<Pool>,
}

/// A subnet as allocated by the network's IPAM driver.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Pool {
    pub address_space: String,
    #[serde(rename = "Pool")]
    pub subnet: String,
    pub gateway: String,
    #[serde(deserialize_with = "or_default")]
    pub aux_addresses: BTreeMap<String, String>,
}

/// Deserialises `null` as the default value.
///
/// # Errors
/// The value has another type.
pub fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// The text of an option; empty if it is missing.
pub fn text<'a>(options: &'a Options, name: &str) -> &'a str {
    options.get(name).and_then(Value::as_str).unwrap_or_default()
}
