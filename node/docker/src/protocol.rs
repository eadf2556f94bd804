//! The requests and responses of libnetwork's remote network and IPAM driver protocols.
//!
//! Unknown fields are ignored, and `null` is treated as an empty value.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

/// Options set by Docker or by the user.
pub(crate) type Options = Map<String, Value>;

/// The key under which Docker nests the user's options (`docker network create -o`).
pub(crate) const GENERIC_OPTIONS_KEY: &str = "com.docker.network.generic";
/// The `RequestAddress` option that holds the container's MAC address.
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

/// A subnet as allocated by the network's IPAM driver.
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

/// An endpoint's addresses. A response contains only the fields that were empty in the request.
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

/// The body of `Leave` and `DeleteEndpoint`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct EndpointRequest {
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

/// The body of `RequestAddress` and `ReleaseAddress`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct AddressRequest {
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
    pub(crate) address: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: Options,
}

impl AddressRequest {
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

/// Returns a string option, or an empty string if it is missing.
pub(crate) fn text<'a>(options: &'a Options, name: &str) -> &'a str {
    options.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Parses a request body. Docker shows the error to its user.
pub(crate) fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    if body.trim_ascii().is_empty() {
        // After a broken connection, Docker retries the request without its body.
        return Err("netnode restarted while it was handling the request; try again".to_owned());
    }
    serde_json::from_slice(body)
        .map_err(|error| format!("netnode failed to parse Docker's request: {error}"))
}

/// Builds an error response. The two driver protocols use different field names.
pub(crate) fn error_response(method: &str, why: &str) -> Value {
    if method.starts_with("IpamDriver.") { json!({ "Error": why }) } else { json!({ "Err": why }) }
}

/// Deserialises `null` as the default value.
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
    fn null_and_empty_fields_parse_as_defaults() {
        let request: CreateNetwork =
            read(br#"{"NetworkID":"a","Options":null,"IPv4Data":null,"New":7}"#).unwrap();
        assert_eq!(request, CreateNetwork { network_id: "a".into(), ..CreateNetwork::default() });
        let request: AddressRequest =
            read(br#"{"PoolID":"p","Address":"","Options":null}"#).unwrap();
        assert!(!request.is_gateway());
        let message = read::<CreateNetwork>(b"").unwrap_err();
        assert!(message.contains("try again"), "{message}");
    }

    #[test]
    fn interface_response_omits_empty_fields() {
        let left_open =
            Interface { mac_address: "02:42:0a:00:00:02".into(), ..Interface::default() };
        let message = serde_json::to_string(&left_open).unwrap();
        assert_eq!(message, r#"{"MacAddress":"02:42:0a:00:00:02"}"#);
    }
}
