//! The requests and responses of libnetwork's remote network and IPAM driver protocols.
//!
//! Unknown fields are ignored, and `null` is treated as an empty value.

use netnode_api::values::Protocol;
use netnode_lifecycle::{
    docker::{Options, or_default, text},
    ids::DockerId,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::engine::ListedPort;

/// The `RequestAddress` option that holds the container's MAC address.
pub(crate) const MAC_ADDRESS: &str = "com.docker.network.endpoint.macaddress";
const REQUEST_ADDRESS_TYPE: &str = "RequestAddressType";
const GATEWAY: &str = "com.docker.network.gateway";

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: DockerId,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CreateEndpoint {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: DockerId,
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
    pub(crate) network_id: DockerId,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    pub(crate) sandbox_key: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) options: JoinOptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct JoinOptions {
    /// The container's `ports:`, including those of `--publish-all`.
    #[serde(rename = "com.docker.network.portmap", default, deserialize_with = "or_default")]
    pub(crate) ports: Vec<PortMapping>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PortMapping {
    /// The IP protocol number.
    proto: u8,
    port: u16,
    host_port: u16,
    host_port_end: u16,
    /// Empty if Docker's default bind address applies.
    #[serde(rename = "HostIP", deserialize_with = "or_default")]
    pub(crate) host_ip: String,
}

impl Join {
    /// The ports that Docker is about to publish for the container. A public port is 0 if Docker has yet to choose it.
    pub(crate) fn ports(&self) -> Vec<ListedPort> {
        self.options.ports.iter().map(PortMapping::listed).collect()
    }
}

impl PortMapping {
    fn listed(&self) -> ListedPort {
        let all = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        let protocol = all.into_iter().find(|it| it.number() == self.proto);
        ListedPort {
            address: self.host_ip.clone(),
            public_port: if self.host_port_end > self.host_port { 0 } else { self.host_port },
            private_port: self.port,
            protocol: protocol.map_or_default(|it| it.to_string()),
        }
    }

    pub(crate) fn is_ipv6(&self) -> bool {
        self.host_ip.contains(':')
    }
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

#[cfg(test)]
mod tests {
    use netnode_lifecycle::docker::CreateRequest;

    use super::*;

    #[test]
    fn null_and_empty_fields_parse_as_defaults() {
        let request: CreateRequest =
            read(br#"{"NetworkID":"a","Options":null,"IPv4Data":null,"New":7}"#).unwrap();
        assert_eq!(request, CreateRequest { network_id: "a".into(), ..CreateRequest::default() });
        let request: AddressRequest =
            read(br#"{"PoolID":"p","Address":"","Options":null}"#).unwrap();
        assert!(!request.is_gateway());
        let message = read::<CreateRequest>(b"").unwrap_err();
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
