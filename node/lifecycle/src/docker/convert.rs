//! Converts between Docker's and the cluster's network definitions.

use alloc::{
    borrow::ToOwned,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};

use ipnet::IpNet;
use netnode_api::{
    endpoints::check_alias,
    networks::{CreateNetwork, Network, is_ignored_option},
    values::{Driver, Scope},
};

use super::objects::{CreateRequest, Ipam, IpamConfig, Options, Pool, Spec, text};
use crate::ids::DockerId;

/// The key under which Docker nests the user's options (`docker network create -o`).
const GENERIC_OPTIONS_KEY: &str = "com.docker.network.generic";
/// The maximum length of a netnode name.
const MAX_NAME: usize = 64;
/// The network or IPAM option that selects a cluster network by name.
pub const NETWORK_OPTION: &str = "netnode.network";
/// The option that overrides netnode's default driver for the cluster network.
const DRIVER_OPTION: &str = "netnode.driver";
/// Marks networks and services that the plugin created, and removes when no Docker host uses them.
pub const MANAGED_LABEL: &str = netnode_api::networks::DOCKER_LABEL;
/// The name prefix of networks that reserve a subnet until Docker reveals the real name.
pub const PROVISIONAL_PREFIX: &str = "docker-subnet-";
/// The address spaces of Docker's built-in IPAM driver.
const DOCKER_ADDRESS_SPACES: [&str; 2] = ["LocalDefault", "GlobalDefault"];
/// The IPAM driver with which Docker allocates no addresses.
const NULL_IPAM_DRIVER: &str = "null";
/// The number of characters kept from a name that is invalid in the cluster.
const MAX_PREFIX_LEN: usize = 32;

/// Converts Docker's request into a cluster network definition. The request lacks Docker's network name, so
/// the name is empty unless an option sets it. `driver` is this plugin's name in Docker.
///
/// # Errors
/// The cluster can't have such a network. The text tells the user what to change.
pub fn definition(request: &CreateRequest, driver: &str) -> Result<CreateNetwork, String> {
    let pools = || request.v4.iter().chain(&request.v6);
    if pools().any(|pool| DOCKER_ADDRESS_SPACES.contains(&pool.address_space.as_str())) {
        return Err(format!(
            "Docker's default IPAM driver would assign the same addresses on several hosts. In a Compose file, add \
             `ipam: {{ driver: \"null\" }}` to the network; if the network sets its own subnet, add `driver: {driver}` \
             under its `ipam:` instead. With `docker network create`, add `--ipam-driver {driver}`"
        ));
    }
    let flag = |name: &str| request.options.get(name).and_then(serde_json::Value::as_bool);
    let mut options = user_options(&request.options);
    options.retain(|name, value| !is_ignored_option(name, value));
    let named: Vec<&Pool> = pools().filter(|pool| !is_unspecified_pool(&pool.subnet)).collect();
    if named.is_empty() && flag("com.docker.network.enable_ipv4") == Some(false) {
        return Err(format!("a network without IPv4 needs `--ipam-driver {driver}`"));
    }
    let aux = named.iter().flat_map(|pool| &pool.aux_addresses);
    let gateways =
        named.iter().map(|pool| strip_prefix_len(&pool.gateway)).filter(|text| !text.is_empty());
    Ok(CreateNetwork {
        name: options.remove(NETWORK_OPTION).unwrap_or_default(),
        driver: options.remove(DRIVER_OPTION).unwrap_or_default(),
        subnets: named.iter().map(|pool| canonical_subnet(&pool.subnet)).collect(),
        gateways: gateways.map(str::to_owned).collect(),
        aux_addresses: aux
            .map(|(name, at)| (name.clone(), strip_prefix_len(at).to_owned()))
            .collect(),
        ipv6: flag("com.docker.network.enable_ipv6").unwrap_or(false),
        internal: flag("com.docker.network.internal").unwrap_or(false),
        options,
        attachable: true,
        labels: [(MANAGED_LABEL.to_owned(), "yes".to_owned())].into(),
        or_existing: true,
        ..CreateNetwork::default()
    })
}

/// Converts a Docker network name, which can be any text, into a cluster name. In a name that is invalid in
/// DNS, special characters are replaced and a hash is appended to avoid collisions.
pub fn cluster_name(text: &str) -> String {
    if is_valid_name(text) {
        return text.to_owned();
    }
    let replaced = text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    let start: String = replaced.take(MAX_PREFIX_LEN).collect();
    format!("net-{start}-{:016x}", hash(text))
}

/// The cluster network that a driver or IPAM option selects.
pub fn selected_network(spec: &Spec) -> Option<&String> {
    let both = [&spec.options, &spec.ipam.options];
    both.into_iter().filter_map(|it| it.get(NETWORK_OPTION)).find(|name| !name.is_empty())
}

/// The name of the cluster network to which a Docker network should belong.
pub fn wanted_name(spec: &Spec) -> String {
    selected_network(spec).cloned().unwrap_or_else(|| cluster_name(&spec.name))
}

/// The options from `docker network create -o`.
fn user_options(options: &Options) -> BTreeMap<String, String> {
    let typed = options.get(GENERIC_OPTIONS_KEY).and_then(serde_json::Value::as_object);
    let typed = typed.into_iter().flatten();
    typed.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
}

/// The networks that have one of these subnets, except provisional networks.
pub fn with_subnet<'a>(
    all: impl IntoIterator<Item = &'a Network>,
    subnets: &[String],
) -> Vec<&'a Network> {
    let subnets: Vec<_> = subnets.iter().map(|it| canonical_subnet(it)).collect();
    let has = |network: &&Network| network.subnets.iter().any(|own| subnets.contains(&own.subnet));
    all.into_iter()
        .filter(|network| !network.name.starts_with(PROVISIONAL_PREFIX))
        .filter(has)
        .collect()
}

/// Finds a network that has one of these subnets. Among several, prefers the network `name`.
pub fn find_by_subnet<'a>(
    all: impl IntoIterator<Item = &'a Network>,
    subnets: &[String],
    name: Option<&str>,
) -> Option<&'a Network> {
    with_subnet(all, subnets).into_iter().min_by_key(|it| Some(it.name.as_str()) != name)
}

/// Whether a network can be mirrored to Docker on every host.
pub fn is_cluster_wide(network: &Network) -> bool {
    network.scope() == Some(Scope::Cluster)
        && matches!(network.driver(), Some(Driver::Overlay | Driver::Macvlan))
}

/// Lists the settings in which a cluster network differs from a Docker network.
pub fn differences(spec: &Spec, network: &Network, driver: &str) -> Vec<String> {
    if wanted_name(spec) != network.name {
        return vec![format!("name is {}, not {}", network.name, wanted_name(spec))];
    }
    match definition(&create_request(spec), driver) {
        Ok(mut definition) => {
            let ranges = spec.ipam.config.iter().map(|config| &config.ip_range);
            definition.ip_ranges = ranges.filter(|range| !range.is_empty()).cloned().collect();
            definition.differences(network)
        }
        Err(why) => vec![why],
    }
}

/// Converts a cluster network into a Docker network configuration.
pub fn to_docker_spec(network: &Network, driver: &str) -> Spec {
    let config = network.subnets.iter().map(|subnet| IpamConfig {
        subnet: subnet.subnet.clone(),
        ip_range: subnet.ip_range.clone().unwrap_or_default(),
        gateway: subnet.gateway.clone().unwrap_or_default(),
        aux_addresses: subnet.aux_addresses.clone(),
    });
    Spec {
        name: network.name.clone(),
        internal: network.internal,
        enable_v4: network.prefixes().all(|prefix| prefix.addr().is_ipv6()).then_some(false),
        enable_v6: network.has_ipv6(),
        attachable: true,
        options: BTreeMap::new(),
        ipam: Ipam { driver: driver.to_owned(), config: config.collect(), ..Ipam::default() },
        labels: network.labels.clone(),
    }
}

/// Prepares a Docker network's configuration for creating the same network on another host. With the null IPAM driver,
/// Docker reports a placeholder pool that it would reject on creation, so that pool is removed.
pub fn portable_spec(mut spec: Spec) -> Spec {
    if spec.ipam.driver == NULL_IPAM_DRIVER {
        spec.ipam.config.clear();
    }
    spec
}

/// Adapts a network configuration for Docker before version 28, which requires an IPv4 pool and rejects IPv6 with the
/// null IPAM driver. The workaround is to use the null driver and disable IPv6, in which case Docker accepts any
/// addresses that netnode assigns.
pub fn for_older_engine(mut spec: Spec) -> Spec {
    if spec.enable_v4.take() == Some(false) || spec.ipam.driver == NULL_IPAM_DRIVER {
        spec.ipam = Ipam { driver: NULL_IPAM_DRIVER.to_owned(), ..Ipam::default() };
        spec.enable_v6 = false;
    }
    spec
}

/// Reconstructs a network's `CreateNetwork` request, as far as the Engine API allows.
pub fn create_request(spec: &Spec) -> CreateRequest {
    let typed = spec.options.iter().map(|(name, value)| (name.clone(), value.clone().into()));
    let mut options = Options::new();
    options.insert(GENERIC_OPTIONS_KEY.to_owned(), typed.collect::<Options>().into());
    options.insert("com.docker.network.enable_ipv6".to_owned(), spec.enable_v6.into());
    options.insert("com.docker.network.internal".to_owned(), spec.internal.into());
    let space = if spec.ipam.driver == "default" { "LocalDefault" } else { "" };
    let pools = spec.ipam.config.iter().map(|config| Pool {
        address_space: space.to_owned(),
        subnet: config.subnet.clone(),
        gateway: config.gateway.clone(),
        aux_addresses: config.aux_addresses.clone(),
    });
    CreateRequest { network_id: DockerId::default(), options, v4: pools.collect(), v6: Vec::new() }
}

/// The cluster network selected with `--ipam-opt`; empty if unspecified.
pub fn network_option(options: &Options) -> &str {
    text(options, NETWORK_OPTION)
}

/// Whether a pool names no subnet: the null driver's `0.0.0.0/0`, or `0.0.0.0/24` for any subnet of that size.
pub fn is_unspecified_pool(pool: &str) -> bool {
    pool.is_empty() || pool.parse().is_ok_and(|pool: IpNet| pool.addr().is_unspecified())
}

/// If `spec` leaves the choice of subnet open, fills in the cluster network's subnets, so that Docker uses the same
/// subnets on every host. Also spells the gateways as Docker expects them.
pub fn with_subnets(mut spec: Spec, network: &Network, driver: &str) -> Spec {
    if spec.ipam.config.iter().any(|config| is_unspecified_pool(&config.subnet)) {
        spec.ipam.config = to_docker_spec(network, driver).ipam.config;
    }
    // Docker 26 reports an allocated IPv6 gateway with its prefix length, but doesn't accept it in that form.
    for config in &mut spec.ipam.config {
        config.gateway = strip_prefix_len(&config.gateway).to_owned();
    }
    spec
}

/// Spells a subnet as the cluster does. Docker passes on and stores what the user typed.
pub fn canonical_subnet(text: &str) -> String {
    text.parse::<IpNet>().map_or_else(|_| text.to_owned(), |subnet| subnet.to_string())
}

/// Removes the prefix length from an address.
pub fn strip_prefix_len(address: &str) -> &str {
    address.split_once('/').map_or(address, |(bare, _)| bare)
}

/// The 64-bit FNV-1a hash.
pub fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Whether `text` is valid both as a DNS name and as a netnode name.
pub fn is_valid_name(text: &str) -> bool {
    text.len() <= MAX_NAME && check_alias(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The request that Docker 28.5 sent for `docker network create --ipam-driver … --subnet 10.50.0.0/16 --gateway
    /// 10.50.0.1 --aux-address rtr=10.50.1.5 -o com.docker.network.driver.mtu=1400 -o netnode.network=web`.
    const FULL: &str = r#"{"NetworkID": "439267e6abe8", "Options": {"com.docker.network.enable_ipv4": true,
        "com.docker.network.enable_ipv6": false, "com.docker.network.generic": {
        "com.docker.network.driver.mtu": "1400", "netnode.network": "web"}}, "IPv4Data": [{"AddressSpace": "netnode",
        "AuxAddresses": {"rtr": "10.50.1.5/16"}, "Gateway": "10.50.0.1/16", "Pool": "10.50.0.0/16"}], "IPv6Data": []}"#;
    /// Recorded from Docker 20.10, with `--ipam-driver null` and no options.
    const NULL_IPAM: &str = r#"{"NetworkID": "17463ffc7a09", "Options": {"com.docker.network.enable_ipv6": false,
        "com.docker.network.generic": {}}, "IPv4Data": [{"AddressSpace": "null", "Pool": "0.0.0.0/0"}], "IPv6Data": []}"#;
    /// Recorded from Docker 20.10, with the default IPAM driver.
    const OWN_IPAM: &str = r#"{"NetworkID": "84012d5c6ba8", "Options": {"com.docker.network.enable_ipv6": false,
        "com.docker.network.generic": {}}, "IPv4Data": [{"AddressSpace": "LocalDefault", "Gateway": "10.60.0.1/24",
        "Pool": "10.60.0.0/24"}], "IPv6Data": []}"#;

    fn parse_definition(text: &str) -> Result<CreateNetwork, String> {
        definition(&serde_json::from_str(text).unwrap(), "netnode")
    }

    #[test]
    fn docker_create_request_is_converted_to_a_network_definition() {
        let full = parse_definition(FULL).unwrap();
        assert_eq!((full.name.as_str(), full.driver.as_str()), ("web", ""));
        assert_eq!(
            (full.subnets, full.gateways),
            (vec!["10.50.0.0/16".into()], vec!["10.50.0.1".into()])
        );
        assert_eq!(full.aux_addresses, [("rtr".into(), "10.50.1.5".into())].into());
        assert_eq!(full.options, [("com.docker.network.driver.mtu".into(), "1400".into())].into());
        let bare = parse_definition(NULL_IPAM).unwrap();
        assert!(bare.name.is_empty() && bare.subnets.is_empty() && bare.gateways.is_empty());
    }

    #[test]
    fn docker_network_spec_is_compared_with_the_cluster_network() {
        let network: Network = serde_json::from_value(serde_json::json!({
            "id": "ab", "name": "web", "driver": "overlay", "scope": "cluster", "options": { "vni": "1048576" },
            "subnets": [{ "subnet": "10.0.0.0/20", "gateway": "10.0.0.1", "ip_range": null, "aux_addresses": {} }],
            "internal": false, "attachable": true, "labels": {}, "created_us": 1, "conflicts": [],
        }))
        .unwrap();
        let spec = |text: &str| serde_json::from_str::<Spec>(text).unwrap();
        // Compose networks as Docker reports them, with and without netnode's IPAM driver.
        let null = r#"{"Name": "web", "IPAM": {"Driver": "null", "Options": null, "Config": [{"Subnet": "0.0.0.0/0"}]},
            "Internal": true, "Options": {"encrypted": ""}}"#;
        let message = ["internal is false, not true", "option encrypted is false, not true"];
        assert_eq!(differences(&spec(null), &network, "netnode"), message);
        let same = Network {
            internal: true,
            options: [("encrypted".into(), "true".into())].into(),
            ..network
        };
        assert_eq!(differences(&spec(null), &same, "netnode"), [""; 0]);
        assert_eq!(differences(&to_docker_spec(&same, "netnode"), &same, "netnode"), [""; 0]);
    }

    #[test]
    fn invalid_network_names_map_to_distinct_valid_names() {
        assert_eq!(cluster_name("shop_default"), "shop_default");
        let odd = ["my net", "my/net", "r\u{e9}seau", &"x".repeat(80)].map(cluster_name);
        assert!(odd.iter().all(|name| is_valid_name(name)), "{odd:?}");
        assert!(odd[0].starts_with("net-my-net-") && odd[0] != odd[1]);
    }

    #[test]
    fn dockers_default_ipam_driver_is_rejected_and_the_error_names_the_option_to_set() {
        let message = parse_definition(OWN_IPAM).unwrap_err();
        assert!(message.contains("`--ipam-driver netnode`"), "{message}");
        assert!(message.contains(r#"`ipam: { driver: "null" }`"#), "{message}");
    }

    #[test]
    fn the_gateway_of_a_mirror_has_no_prefix_length() {
        let config = r#"{"IPAM": {"Config": [{"Subnet": "fd00::/64", "Gateway": "fd00::1/64"}]}}"#;
        let network = crate::cluster::tests::network("n", "web", "");
        let spec = with_subnets(serde_json::from_str(config).unwrap(), &network, "netnode");
        assert_eq!(spec.ipam.config[0].gateway, "fd00::1");
    }

    #[test]
    fn network_definition_can_be_rebuilt_from_docker_inspect() {
        let request: CreateRequest = serde_json::from_str(FULL).unwrap();
        let spec: Spec = serde_json::from_str(
            r#"{"Name": "web", "Options": {"com.docker.network.driver.mtu": "1400", "netnode.network": "web"},
            "IPAM": {"Driver": "netnode", "Options": null, "Config": [{"Subnet": "10.50.0.0/16", "Gateway": "10.50.0.1",
            "AuxiliaryAddresses": {"rtr": "10.50.1.5"}}]}}"#,
        )
        .unwrap();
        assert_eq!(definition(&create_request(&spec), "netnode"), definition(&request, "netnode"));
    }
}
