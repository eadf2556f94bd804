//! Results and errors, in the version of the specification that the runtime asked for.

use netnode_api::values::Driver;
use serde_json::{Map, Value, json};

use super::{LATEST_VERSION, VERSIONS, call::Call, config::Dns};
use crate::{
    attach::{Attached, Resolver},
    failure::Failure,
};

pub(super) fn versions(asked: &str) -> Value {
    let version = if asked.is_empty() { LATEST_VERSION } else { asked };
    json!({ "cniVersion": version, "supportedVersions": VERSIONS })
}

pub(super) fn error(version: &str, failure: &Failure) -> Value {
    let code = failure.kind as u32;
    let error = json!({ "cniVersion": version, "code": code, "msg": failure.message });
    with_field(error, "details", failure.hint.as_deref())
}

/// Builds the result of ADD by appending the new interface to the result of earlier plugins.
pub(super) fn add_result(call: Call, attached: &Attached) -> Value {
    let Call { netns, config, .. } = call;
    let version = config.cni_version.as_str();
    let Attached { endpoint, network, resolver } = attached;
    let mut result = config.prev_result.unwrap_or_default();
    let interface = json!({ "name": endpoint.interface, "mac": endpoint.mac, "sandbox": netns });
    let mtu = endpoint.mtu.filter(|_| version >= "1.1.0");
    let index = push(&mut result, "interfaces", with_field(interface, "mtu", mtu));
    if let Some(name) = &endpoint.host_interface {
        // List the host side too, because the chained `bandwidth` plugin shapes traffic on the interface that has no
        // `sandbox` field.
        push(&mut result, "interfaces", json!({ "name": name }));
    }
    // Report no gateway for an overlay that is not routed, because its external traffic leaves through a separate
    // interface.
    let has_gateway = endpoint.host_interface.is_some()
        || (endpoint.default_route && network.driver() != Some(Driver::Overlay));
    for address in endpoint.addresses() {
        let ip = json!({ "address": address, "interface": index });
        let family = if address.addr().is_ipv6() { "6" } else { "4" };
        let ip = with_field(ip, "version", (version < "1.0.0").then_some(family));
        let subnet = network.subnets.iter().find(|it| it.subnet.parse() == Ok(address.trunc()));
        let gateway = subnet.and_then(|it| it.gateway.as_deref()).filter(|_| has_gateway);
        push(&mut result, "ips", with_field(ip, "gateway", gateway));
    }
    let chosen = [config.runtime.dns, config.dns];
    let chosen = chosen.into_iter().find(|dns| !dns.nameservers.is_empty());
    if let Some(dns) = chosen.map(configured_dns).or_else(|| resolver.as_ref().map(netnode_dns)) {
        result.insert("dns".to_owned(), dns);
    }
    result.insert("cniVersion".to_owned(), version.into());
    Value::Object(result)
}

/// Adds a field to a JSON object if `value` is set.
fn with_field(mut object: Value, name: &str, value: Option<impl Into<Value>>) -> Value {
    if let (Value::Object(fields), Some(value)) = (&mut object, value) {
        fields.insert(name.to_owned(), value.into());
    }
    object
}

/// Appends to a list in the result, and returns the new element's index.
fn push(result: &mut Map<String, Value>, list: &str, value: Value) -> usize {
    let list = result.entry(list).or_insert_with(|| json!([]));
    let Value::Array(values) = list else { return 0 };
    values.push(value);
    values.len() - 1
}

fn configured_dns(dns: Dns) -> Value {
    let Dns { nameservers, domain, search, options } = dns;
    let configured_dns =
        json!({ "nameservers": nameservers, "search": search, "options": options });
    with_field(configured_dns, "domain", domain)
}

fn netnode_dns(resolver: &Resolver) -> Value {
    json!({ "nameservers": [resolver.address], "search": [resolver.domain] })
}
