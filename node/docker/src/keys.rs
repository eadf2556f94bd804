//! The keys by which the plugin finds its endpoints in netnode, and the request that creates one.

use netnode_api::endpoints::AttachEndpoint;

/// The network namespace of the host itself.
pub(crate) const HOST_NETNS: &str = "host";
/// The key prefix of endpoints that belong to Docker.
pub const KEY: &str = "docker:";
/// The key prefix of endpoints that reserve addresses.
pub(crate) const RESERVATION_PREFIX: &str = "docker-ip:";

/// Converts a Docker endpoint ID to a netnode endpoint key.
pub(crate) fn endpoint_key(endpoint: &str) -> String {
    format!("{KEY}{endpoint}")
}

/// The key of the placeholder endpoint that reserves addresses on `network` for the container with this MAC address.
pub(crate) fn reservation_key(network: &str, mac: &str) -> String {
    format!("{RESERVATION_PREFIX}{network}:{mac}")
}

/// The name of an endpoint until its container is known.
pub(crate) fn placeholder_name(endpoint: &str) -> String {
    format!("docker-{}", endpoint.get(..12).unwrap_or(endpoint))
}

/// The request for an endpoint whose interface stays on the host until Docker moves it. `mac` may be empty.
pub(crate) fn attach_request(network: &str, key: &str, mac: &str) -> AttachEndpoint {
    AttachEndpoint {
        network: network.to_owned(),
        mac: Some(mac.to_owned()).filter(|mac| !mac.is_empty()),
        netns: HOST_NETNS.to_owned(),
        key: Some(key.to_owned()),
        hand_over: true,
        ..AttachEndpoint::default()
    }
}
