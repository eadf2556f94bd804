//! What Docker's engine sends to a plugin, and what it expects (remote network and IPAM drivers of libnetwork).
//!
//! Fields that are not needed here, and those of newer engines, pass unseen. `null` stands for nothing everywhere.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

/// Options of the engine and of its user, by name.
pub(crate) type Options = Map<String, Value>;

/// Where the options that a user typed are (`docker network create -o`).
pub(crate) const GENERIC: &str = "com.docker.network.generic";
/// The hardware address that a container is to have, in the options of `RequestAddress`.
pub(crate) const MAC_ADDRESS: &str = "com.docker.network.endpoint.macaddress";
const REQUEST_ADDRESS_TYPE: &str = "RequestAddressType";
const GATEWAY: &str = "com.docker.network.gateway";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: Options,
    #[serde(rename = "IPv4Data", deserialize_with = "or_default")]
    pub(crate) v4: Vec<Pool>,
    #[serde(rename = "IPv6Data", deserialize_with = "or_default")]
    pub(crate) v6: Vec<Pool>,
}

/// Addresses of a network, as its IPAM driver gave them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Pool {
    pub(crate) address_space: String,
    #[serde(rename = "Pool")]
    pub(crate) subnet: String,
    pub(crate) gateway: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) aux_addresses: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreateEndpoint {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) interface: Interface,
}

/// Addresses of an endpoint. An answer has only those that the request left open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Interface {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) address: String,
    #[serde(rename = "AddressIPv6", skip_serializing_if = "String::is_empty")]
    pub(crate) address_v6: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) mac_address: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Join {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    pub(crate) sandbox_key: String,
}

/// `Leave` and `DeleteEndpoint`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct OfEndpoint {
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RequestPool {
    pub(crate) pool: String,
    pub(crate) sub_pool: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: Options,
    pub(crate) v6: bool,
}

/// `RequestAddress` and `ReleaseAddress`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct OfAddress {
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
    pub(crate) address: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: Options,
}

impl OfAddress {
    /// Whether the network's gateway is asked for.
    pub(crate) fn is_gateway(&self) -> bool {
        text(&self.options, REQUEST_ADDRESS_TYPE) == GATEWAY
    }
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ReleasePool {
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
}

/// An option that is a text; empty if there is none.
pub(crate) fn text<'a>(options: &'a Options, name: &str) -> &'a str {
    options.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// The body of a request; the error is for the engine's user.
pub(crate) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    if body.trim_ascii().is_empty() {
        // Engines repeat a request whose connection broke, without its body.
        return Err("netnode restarted while it was handling the request; try again".to_owned());
    }
    serde_json::from_slice(body)
        .map_err(|error| format!("netnode failed to parse Docker's request: {error}"))
}

/// The answer to a request that failed.
pub(crate) fn failed(method: &str, why: &str) -> Value {
    if method.starts_with("IpamDriver.") { json!({ "Error": why }) } else { json!({ "Err": why }) }
}

/// A field that may be `null`.
pub(crate) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_in_several_ways() {
        let asked: CreateNetwork =
            read(br#"{"NetworkID":"a","Options":null,"IPv4Data":null,"New":7}"#).unwrap();
        assert_eq!(asked, CreateNetwork { network_id: "a".into(), ..CreateNetwork::default() });
        let asked: OfAddress = read(br#"{"PoolID":"p","Address":"","Options":null}"#).unwrap();
        assert!(!asked.is_gateway());
        let told = read::<CreateNetwork>(b"").unwrap_err();
        assert!(told.contains("try again"), "{told}");
    }

    #[test]
    fn an_answer_repeats_nothing_that_was_asked_for() {
        let left_open =
            Interface { mac_address: "02:42:0a:00:00:02".into(), ..Interface::default() };
        let told = serde_json::to_string(&left_open).unwrap();
        assert_eq!(told, r#"{"MacAddress":"02:42:0a:00:00:02"}"#);
    }
}
