//! Parses the CNI network configuration, which combines the administrator's settings with fields added by the
//! runtime.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::PathBuf,
};

use netnode_api::{
    DEFAULT_SOCKET, SOCKET_VARIABLE,
    endpoints::Bandwidth,
    networks::{CreateNetwork, Network},
    values::Driver,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    VERSIONS,
    fields::{self, FieldReport},
};
use crate::{
    failure::{Failure, Kind},
    names,
};

/// The prefixes of the keys by which this plugin finds its endpoints in netnode: one for containers, and one for the
/// host's own endpoint.
const KEY_PREFIX: &str = "cni";
const HOST_KEY_PREFIX: &str = "cni-host";
/// The field that lists the attachments that GC must keep.
const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";
/// The name that the original text of CNI 1.1.0 gave to the field `cni.dev/valid-attachments`.
const LEGACY_VALID_ATTACHMENTS: &str = "cni.dev/attachments";
/// The configuration fields that every CNI command depends on to find its endpoints, so an invalid value in them can't
/// be ignored.
const REQUIRED_FIELDS: [&str; 4] = ["cniVersion", "name", "socket", VALID_ATTACHMENTS];

#[allow(clippy::struct_excessive_bools, reason = "fields of a file, each on its own")]
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Config {
    pub(super) cni_version: String,
    pub(super) name: String,
    /// The network's name in netnode. Defaults to `name`.
    network: Option<String>,
    socket: Option<PathBuf>,
    /// Whether to create the network on first use, with the settings below.
    pub(super) create: bool,
    /// Whether the host takes part in the overlay, so that it reaches the containers.
    host: bool,
    driver: Option<String>,
    scope: Option<String>,
    subnet: Option<String>,
    subnets: Vec<String>,
    ipv6: bool,
    internal: bool,
    options: BTreeMap<String, String>,
    /// Bandwidth limits of containers that have none of their own, in bits per second.
    ingress_rate: u64,
    egress_rate: u64,
    /// The standard CNI `ipam` section. It is meant for other plugins, because netnode allocates addresses itself.
    pub(super) ipam: Map<String, Value>,
    pub(super) dns: Dns,
    pub(super) args: Args,
    #[serde(rename = "runtimeConfig")]
    pub(super) runtime: RuntimeConfig,
    pub(super) prev_result: Option<Map<String, Value>>,
    #[serde(rename = "cni.dev/valid-attachments")]
    valid_attachments: Option<Vec<ValidAttachment>>,
    #[serde(skip)]
    pub(super) review: FieldReport,
    /// The parse error of a field that was invalid and therefore ignored. It makes ADD fail, but must not prevent the
    /// runtime from removing containers.
    #[serde(skip)]
    pub(super) invalid: Option<String>,
}

/// Explicit DNS settings, which override netnode's resolver.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Dns {
    #[serde(alias = "servers")]
    pub(super) nameservers: Vec<String>,
    pub(super) domain: Option<String>,
    #[serde(alias = "searches")]
    pub(super) search: Vec<String>,
    pub(super) options: Vec<String>,
}

/// The `args` field, as defined by the CNI conventions: <https://www.cni.dev/docs/conventions>.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Args {
    pub(super) cni: ConventionalArgs,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ConventionalArgs {
    pub(super) ips: Vec<String>,
}

/// Per-container values, by CNI capability. Keys are lower-cased before parsing, because runtimes capitalise
/// them differently.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "lowercase")]
pub(super) struct RuntimeConfig {
    pub(super) ips: Vec<String>,
    pub(super) mac: Option<String>,
    #[serde(rename = "portmappings")]
    pub(super) port_mappings: Vec<PortMapping>,
    pub(super) aliases: Aliases,
    pub(super) dns: Dns,
    bandwidth: Rates,
}

/// Bandwidth limits in bits per second; 0 means unlimited. Burst sizes are ignored, because runtimes set them
/// to hundreds of megabytes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Rates {
    #[serde(rename = "ingressrate")]
    ingress: u64,
    #[serde(rename = "egressrate")]
    egress: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PortMapping {
    #[serde(rename = "hostport")]
    pub(super) host_port: u32,
    #[serde(rename = "containerport")]
    pub(super) container_port: u32,
    pub(super) protocol: String,
    #[serde(rename = "hostip")]
    pub(super) host_ip: String,
}

/// DNS aliases. The convention is a single list, and only Podman sends a list per network.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Aliases {
    Here(Vec<String>),
    ByNetwork(BTreeMap<String, Vec<String>>),
}

#[derive(Clone, Debug, Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    #[serde(rename = "ifname")]
    interface: String,
}

impl Config {
    /// Parses the runtime's JSON. The input may be empty for VERSION.
    pub(super) fn read(input: &[u8]) -> Result<Self, Failure> {
        let input = if input.trim_ascii().is_empty() { b"{}" } else { input };
        let undecodable = |error| {
            Failure::new(
                Kind::Decoding,
                format!("failed to parse the network configuration: {error}"),
            )
        };
        let mut json: Value = serde_json::from_slice(input).map_err(undecodable)?;
        // Turn a null list of valid attachments into an empty list before nulls are dropped. Null means that the
        // runtime has no containers, whereas a missing list is an error.
        if let Some(fields) = json.as_object_mut()
            && let Some(valid) =
                fields.remove(VALID_ATTACHMENTS).or_else(|| fields.remove(LEGACY_VALID_ATTACHMENTS))
        {
            fields.insert(
                VALID_ATTACHMENTS.into(),
                if valid.is_null() { Value::Array(Vec::new()) } else { valid },
            );
        }
        drop_nulls(&mut json);
        if let Some(runtime) = json.get_mut("runtimeConfig") {
            lowercase_keys(runtime);
        }
        let (mut review, mut invalid) = (FieldReport::default(), None);
        if let Some(fields) = json.as_object_mut() {
            review =
                fields::normalize(fields, |name, value| Self::field_error(name, value).is_none());
            fields.retain(|name, value| {
                let fault = Self::field_error(name, value)
                    .filter(|_| !REQUIRED_FIELDS.contains(&name.as_str()));
                let stays = fault.is_none();
                invalid = invalid.take().or(fault);
                stays
            });
        }
        Ok(Self { review, invalid, ..serde_json::from_value(json).map_err(undecodable)? })
    }

    /// The reason why the value of one field is invalid.
    fn field_error(name: &str, value: &Value) -> Option<String> {
        let error = Self::deserialize(&json!({ name: value })).err()?;
        Some(format!("failed to parse the field {name:?} of the network configuration: {error}"))
    }

    /// The requested CNI version, if it is supported.
    pub(super) fn known_version(&self) -> Option<&'static str> {
        VERSIONS.into_iter().find(|version| *version == self.cni_version)
    }

    /// netnode's name for the network.
    pub(super) fn network(&self) -> &str {
        self.network.as_ref().unwrap_or(&self.name)
    }

    /// The socket of netnode's control API.
    pub(super) fn socket(&self) -> PathBuf {
        let named = self.socket.clone().or_else(|| env::var_os(SOCKET_VARIABLE).map(Into::into));
        named.unwrap_or_else(|| DEFAULT_SOCKET.into())
    }

    /// The request that creates the network, if `create` is set.
    pub(super) fn create_request(&self) -> Option<CreateNetwork> {
        self.create.then(|| CreateNetwork {
            name: self.network().to_owned(),
            driver: self.driver.clone().unwrap_or_default(),
            scope: self.scope.clone(),
            subnets: self.subnet.iter().chain(&self.subnets).cloned().collect(),
            options: self.options.clone(),
            ipv6: self.ipv6,
            internal: self.internal,
            or_existing: true,
            compare: true,
            ..CreateNetwork::default()
        })
    }

    /// The container's bandwidth limits. Adds a warning to `warnings` for each limit that cannot be enforced.
    pub(super) fn bandwidth(&self, warnings: &mut Vec<String>) -> Bandwidth {
        let mut limit = |own: u64, of_network: u64| {
            let bps = [own, of_network].into_iter().find(|bps| *bps > 0)?;
            // Kubernetes allows limits of up to a petabit per second, so a limit that is too high causes only a
            // warning. A limit that is too low is a mistake, which the daemon rejects.
            let is_too_high = bps > *Bandwidth::RATES_BPS.end();
            warnings.extend(is_too_high.then(|| {
                    let most = Bandwidth::RATES_BPS.end();
                    format!("a bandwidth limit of {bps} bit/s is too high to be enforced; the maximum is {most}")
                }));
            (!is_too_high).then_some(bps)
        };
        let Rates { ingress, egress } = self.runtime.bandwidth;
        Bandwidth {
            ingress_bps: limit(ingress, self.ingress_rate),
            egress_bps: limit(egress, self.egress_rate),
        }
    }

    /// netnode's key for the endpoint of an interface.
    pub(super) fn key(&self, container: &str, interface: &str) -> String {
        names::key(KEY_PREFIX, &self.name, container, interface)
    }

    /// The key of the endpoint that attaches the host itself to the network, or `None` if the `host` setting is off or
    /// no such endpoint is needed. Only an unrouted overlay needs one: netnode attaches the host to routed overlays
    /// itself, and the host can already reach other kinds of network.
    pub(super) fn host_key(&self, network: &Network) -> Option<String> {
        let is_routed = network.options.get("routed").is_some_and(|value| value != "false");
        (self.host && network.driver() == Some(Driver::Overlay) && !is_routed)
            .then(|| names::key_prefix(HOST_KEY_PREFIX, &self.name))
    }

    /// The key prefix of all endpoints that were attached with this configuration.
    pub(super) fn key_prefix(&self) -> String {
        names::key_prefix(KEY_PREFIX, &self.name)
    }

    /// The keys of the endpoints that GC must keep.
    pub(super) fn valid_keys(&self) -> Result<BTreeSet<String>, Failure> {
        // Treating a missing list as empty would detach every endpoint.
        let valid = self.valid_attachments.as_ref().ok_or_else(|| {
            Failure::new(
                Kind::Config,
                "the GC request is missing the field cni.dev/valid-attachments",
            )
        })?;
        Ok(valid.iter().map(|it| self.key(&it.container, &it.interface)).collect())
    }

    /// The addresses that the earlier ADD command returned, which the runtime passes to CHECK in `prevResult`.
    pub(super) fn previous_addresses(&self) -> Result<Vec<String>, Failure> {
        let lacks =
            || Failure::new(Kind::Config, "the CHECK request is missing the field prevResult");
        let ips = self.prev_result.as_ref().ok_or_else(lacks)?.get("ips").and_then(Value::as_array);
        let addresses = ips.into_iter().flatten().filter_map(|ip| ip.get("address")?.as_str());
        Ok(addresses.map(str::to_owned).collect())
    }
}

impl Aliases {
    /// The aliases that apply to `network`.
    pub(super) fn for_network(&self, network: &str) -> &[String] {
        match self {
            Self::Here(aliases) => aliases,
            Self::ByNetwork(all) => all.get(&network.to_lowercase()).map_or(&[], Vec::as_slice),
        }
    }
}

impl Default for Aliases {
    fn default() -> Self {
        Self::Here(Vec::new())
    }
}

/// Removes null fields recursively, because Go serialises an empty list as null.
fn drop_nulls(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(values) => values.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

fn lowercase_keys(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            let lower = |(key, mut value): (String, Value)| {
                lowercase_keys(&mut value);
                (key.to_lowercase(), value)
            };
            *fields = std::mem::take(fields).into_iter().map(lower).collect();
        }
        Value::Array(values) => values.iter_mut().for_each(lowercase_keys),
        _ => {}
    }
}
