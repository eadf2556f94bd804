//! The settings of a host's Docker that apply to its own bridge networks, and what they mean for cluster networks.

use std::{collections::BTreeMap, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    doctor::Finding,
    networks::{is_ignored_option, is_on},
};

/// The option of a bridge network that sets the host address of `ports:` without an address.
pub const BIND_ADDRESS_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";
/// The option of a bridge network that names its interface.
pub const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";

/// The last words of the options with which a bridge is more closed than usual, or has another outgoing address.
const RESTRICTIONS: [&str; 8] = [
    "enable_icc",
    "enable_ip_masquerade",
    "enable_ipv4",
    "gateway_mode_ipv4",
    "gateway_mode_ipv6",
    "host_ipv4",
    "host_ipv6",
    "inhibit_ipv4",
];
const IPV6_OPTION: &str = "com.docker.network.enable_ipv6";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// How this host's Docker sets up its own networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DockerSetup {
    /// Docker's defaults for new networks.
    pub defaults: DockerDefaults,
    /// The problems of `docker_gwbridge`, and the reason why `defaults` is empty if they couldn't be read.
    pub findings: Vec<Finding>,
}

/// The settings of a network by which a host could restrict it if it were a bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CheckNetwork {
    /// The name of the network.
    pub name: String,
    /// The subnets, in CIDR notation.
    pub subnets: Vec<String>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// The driver options in Docker. Without them, Docker's defaults are not checked.
    pub options: Option<BTreeMap<String, String>>,
}

/// Docker's defaults for new bridge networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DockerDefaults {
    /// The bridge driver's options from `default-network-opts`.
    pub options: BTreeMap<String, String>,
    /// The address ranges from `default-address-pools`.
    pub address_pools: Vec<String>,
}

impl DockerDefaults {
    /// The host address of `ports:` without an address, unless those ports are published on all addresses.
    pub fn bind_address(&self) -> Option<IpAddr> {
        bind_address(&self.options)
    }

    /// Whether an option with this last word can restrict a bridge.
    pub fn can_restrict(word: &str) -> bool {
        RESTRICTIONS.contains(&word)
    }

    /// The default options that would restrict a bridge, except for those that the options of `docker_gwbridge` apply.
    pub fn restrictions(&self, gateway: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let restricts = |(name, value): &(String, String)| match last_word(name) {
            "enable_icc" | "enable_ipv4" => !is_on(value),
            "inhibit_ipv4" => is_on(value),
            word => {
                Self::can_restrict(word)
                    && !is_ignored_option(name, value)
                    && value != "nat-unprotected"
                    && gateway.get(name) != Some(value)
            }
        };
        self.options.clone().into_iter().filter(restricts).collect()
    }

    /// Whether one of the [`Self::restrictions`] would apply to a bridge in place of `network`.
    pub fn is_escaped(option: &str, network: &CheckNetwork) -> bool {
        let Some(own) = network.options.as_ref().filter(|it| !it.contains_key(option)) else {
            return false;
        };
        if last_word(option) == "enable_icc" {
            !own.contains_key("isolate")
        } else {
            !network.internal
        }
    }

    /// The default options that don't restrict a bridge, but would change it, each as `NAME=VALUE`. `own` are the
    /// network's options, and `sets_ipv6` says whether the network chooses for itself to have IPv6 or not.
    pub fn ignored_options(&self, own: &BTreeMap<String, String>, sets_ipv6: bool) -> Vec<String> {
        let is_ignored = |(name, value): &(&String, &String)| match name.as_str() {
            _ if own.contains_key(*name) || Self::can_restrict(last_word(name)) => false,
            BIND_ADDRESS_OPTION => value.parse::<IpAddr>().is_err(),
            MTU_OPTION => !own.contains_key("mtu"),
            IPV6_OPTION => !sets_ipv6 && is_on(value),
            _ => !is_ignored_option(name, value),
        };
        let ignored = self.options.iter().filter(is_ignored);
        ignored.map(|(name, value)| format!("{name}={value}")).collect()
    }
}

/// The bind address in the options of a bridge network. `0.0.0.0` is no restriction, whereas `::` excludes IPv4.
pub fn bind_address(options: &BTreeMap<String, String>) -> Option<IpAddr> {
    let address = options.get(BIND_ADDRESS_OPTION)?.parse::<IpAddr>().ok()?.to_canonical();
    (address.is_ipv6() || !address.is_unspecified()).then_some(address)
}

/// Describes the defaults that `networks`, such as "network shop", don't get.
pub fn ignored_defaults_warning(networks: &str, ignored: &[String]) -> String {
    format!(
        "this host's Docker has defaults for new networks that don't apply to {networks}, because a cluster network is the \
         same on all hosts: {}. Set IPv6, the MTU or a subnet on the network itself",
        ignored.join(", ")
    )
}

/// Explains why `subject`, such as "service web", can't have `ports:` beside a macvlan or ipvlan network.
pub fn lost_ports_refusal(subject: &str, driver: &str, network: &str) -> String {
    format!(
        "Docker can't publish the `ports:` of {subject}, because the {driver} network {network} becomes its gateway. Remove \
         the ports (`ports: !reset []` in an override file), and connect to the container's address on {network}, or \
         publish them with the label netnode.publish"
    )
}

fn last_word(option: &str) -> &str {
    option.rsplit('.').next().unwrap_or(option)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(all: &str) -> BTreeMap<String, String> {
        let pairs = all.split_whitespace().filter_map(|it| it.split_once('='));
        pairs.map(|(name, value)| (format!("com.docker.network.{name}"), value.into())).collect()
    }

    #[test]
    fn a_default_is_named_only_if_it_would_change_the_network() {
        let ignored = |all, own, sets_ipv6| {
            let defaults = DockerDefaults { options: options(all), ..DockerDefaults::default() };
            let ignored = defaults.ignored_options(&options(own), sets_ipv6);
            ignored.join(" ").replace("com.docker.network.", "")
        };
        let usual =
            "bridge.enable_icc=true enable_ipv4=1 enable_ipv6=false bridge.host_binding_ipv4=::1";
        assert_eq!(ignored(usual, "", false), "");
        let all = "driver.mtu=1400 enable_ipv6=true future=1";
        assert_eq!(ignored(all, "", false), all);
        assert_eq!(ignored(all, "driver.mtu=1300 bridge.enable_icc=true", true), "future=1");
    }

    #[test]
    fn a_restrictive_default_is_escaped_unless_the_network_or_the_gateway_bridge_sets_it() {
        let escaped = |all, gateway, own, internal| {
            let defaults = DockerDefaults { options: options(all), ..DockerDefaults::default() };
            let network =
                CheckNetwork { options: Some(options(own)), internal, ..CheckNetwork::default() };
            let mut lost = defaults.restrictions(&options(gateway));
            lost.retain(|option, _| DockerDefaults::is_escaped(option, &network));
            lost.keys().map(|it| last_word(it)).collect::<Vec<_>>().join(" ")
        };
        let open = "bridge.enable_icc=true bridge.gateway_mode_ipv4=nat-unprotected driver.mtu=1400 enable_ipv4=1";
        assert_eq!(escaped(open, "", "", false), "");
        let closed =
            "bridge.enable_icc=false bridge.enable_ip_masquerade=false host_ipv4=192.0.2.7";
        assert_eq!(escaped(closed, "", "", false), "enable_icc enable_ip_masquerade host_ipv4");
        assert_eq!(escaped(closed, closed, "", false), "enable_icc");
        assert_eq!(escaped(closed, "", "bridge.enable_icc=true", true), "");
    }

    #[test]
    fn only_the_ipv4_wildcard_is_no_bind_address() {
        let of = |text| bind_address(&options(&format!("bridge.host_binding_ipv4={text}")));
        assert_eq!([of("0.0.0.0"), of("::ffff:0.0.0.0"), of("nonsense")], [None; 3]);
        assert_eq!([of("::"), of("127.0.0.1")], ["::".parse().ok(), "127.0.0.1".parse().ok()]);
    }
}
