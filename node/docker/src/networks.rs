//! What a network of the engine is in the cluster, and the other way round. Decides only.

use std::collections::BTreeMap;

use ipnet::IpNet;
use netnode_api::networks::{CreateNetwork, Network};

use crate::{
    engine::{Ipam, IpamConfig, Spec},
    names::{hash, is_name},
    protocol::{self, GENERIC, Options, Pool, text},
};

/// The option that names a network of the cluster, for both drivers.
pub(crate) const NETWORK: &str = "netnode.network";
/// The option that names the cluster's driver for it; netnode's default if it isn't said.
const DRIVER: &str = "netnode.driver";
/// Drivers whose networks are on every engine.
const OVERLAY: &str = "overlay";
pub(crate) const MACVLAN: &str = "macvlan";
/// The label of networks and services that were made for an engine, and go with the last one that has them.
pub(crate) const LABEL: &str = "netnode.docker";
/// How the names of networks begin that hold a subnet until the engine has told the right name.
pub(crate) const PROVISIONAL: &str = "docker-subnet-";
/// Address spaces of the engine's own IPAM driver.
const OF_ENGINE: [&str; 2] = ["LocalDefault", "GlobalDefault"];
/// The driver of networks that the engine gives no addresses on.
const NULL: &str = "null";
/// Characters that are kept of a name that the cluster can't have.
const MAX_KEPT: usize = 32;

/// What a new network of the engine is to be in the cluster. It has no name if the user said none: the engine tells its
/// own name only afterwards. `driver` is what the engine calls this plugin.
pub(crate) fn wish(asked: &protocol::CreateNetwork, driver: &str) -> Result<CreateNetwork, String> {
    let pools = || asked.v4.iter().chain(&asked.v6);
    if pools().any(|pool| OF_ENGINE.contains(&pool.address_space.as_str())) {
        return Err(format!(
            "Docker's default IPAM driver would assign the same addresses on several hosts. In a Compose file, add \
             `ipam: {{ driver: \"null\" }}` to the network; if the network sets its own subnet, add `driver: {driver}` \
             under its `ipam:` instead. With `docker network create`, add `--ipam-driver {driver}`"
        ));
    }
    let flag = |name: &str| asked.options.get(name).and_then(serde_json::Value::as_bool);
    let mut options = generic(&asked.options);
    let named: Vec<&Pool> = pools().filter(|pool| !is_null(&pool.subnet)).collect();
    if named.is_empty() && flag("com.docker.network.enable_ipv4") == Some(false) {
        return Err(format!("a network without IPv4 needs `--ipam-driver {driver}`"));
    }
    let aux = named.iter().flat_map(|pool| &pool.aux_addresses);
    let gateways = named.iter().map(|pool| bare(&pool.gateway)).filter(|text| !text.is_empty());
    Ok(CreateNetwork {
        name: options.remove(NETWORK).unwrap_or_default(),
        driver: options.remove(DRIVER).unwrap_or_default(),
        subnets: named.iter().map(|pool| pool.subnet.clone()).collect(),
        gateways: gateways.map(str::to_owned).collect(),
        aux_addresses: aux.map(|(name, at)| (name.clone(), bare(at).to_owned())).collect(),
        ipv6: flag("com.docker.network.enable_ipv6").unwrap_or(false),
        internal: flag("com.docker.network.internal").unwrap_or(false),
        options,
        attachable: true,
        labels: [(LABEL.to_owned(), "yes".to_owned())].into(),
        or_existing: true,
        ..CreateNetwork::default()
    })
}

/// What the cluster calls a network that has this name on an engine. Docker takes any text there. What containers could not
/// ask for is replaced, and a hash (FNV-1a) keeps such names apart.
pub(crate) fn cluster_name(text: &str) -> String {
    if is_name(text) {
        return text.to_owned();
    }
    let replaced = text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    let start: String = replaced.take(MAX_KEPT).collect();
    format!("net-{start}-{:016x}", hash(text))
}

/// The options that a user typed.
fn generic(options: &Options) -> BTreeMap<String, String> {
    let typed = options.get(GENERIC).and_then(serde_json::Value::as_object);
    let typed = typed.into_iter().flatten();
    typed.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
}

/// The network with one of these subnets: no two have the same. One that only holds it doesn't count.
pub(crate) fn with_subnet<'a>(all: &'a [Network], subnets: &[String]) -> Option<&'a Network> {
    let has = |network: &&Network| network.subnets.iter().any(|own| subnets.contains(&own.subnet));
    all.iter().filter(|network| !network.name.starts_with(PROVISIONAL)).find(has)
}

/// Whether engines on all hosts can have a network.
pub(crate) fn is_for_all(network: &Network) -> bool {
    network.scope == "cluster" && [OVERLAY, MACVLAN].contains(&&*network.driver)
}

/// How a network of the cluster differs from what an engine says of it.
pub(crate) fn differences(spec: &Spec, network: &Network, driver: &str) -> Vec<String> {
    match wish(&asked_for("", spec), driver) {
        Ok(mut wish) => {
            let ranges = spec.ipam.config.iter().map(|config| &config.ip_range);
            wish.ip_ranges = ranges.filter(|range| !range.is_empty()).cloned().collect();
            wish.differences(network)
        }
        Err(why) => vec![why],
    }
}

/// A network of the cluster as an engine would have made it.
pub(crate) fn spec_of(network: &Network, driver: &str) -> Spec {
    let config = network.subnets.iter().map(|subnet| IpamConfig {
        subnet: subnet.subnet.clone(),
        ip_range: subnet.ip_range.clone().unwrap_or_default(),
        gateway: subnet.gateway.clone().unwrap_or_default(),
        aux_addresses: subnet.aux_addresses.clone(),
    });
    Spec {
        name: network.name.clone(),
        internal: network.internal,
        enable_v4: network
            .subnets
            .iter()
            .all(|subnet| subnet.subnet.contains(':'))
            .then_some(false),
        enable_v6: network.subnets.iter().any(|subnet| subnet.subnet.contains(':')),
        attachable: true,
        options: BTreeMap::new(),
        ipam: Ipam { driver: driver.to_owned(), config: config.collect(), ..Ipam::default() },
        labels: network.labels.clone(),
    }
}

/// How another engine is asked for the same network. The null driver refuses its own pool.
pub(crate) fn repeatable(mut spec: Spec) -> Spec {
    if spec.ipam.driver == NULL {
        spec.ipam.config.clear();
    }
    spec
}

/// The same for an engine before Docker 28. It insists on a pool of IPv4, and its null driver refuses IPv6. With that driver
/// and no word of IPv6, it takes the addresses that netnode gives.
pub(crate) fn for_older_engine(mut spec: Spec) -> Spec {
    if spec.enable_v4.take() == Some(false) || spec.ipam.driver == NULL {
        spec.ipam = Ipam { driver: NULL.to_owned(), ..Ipam::default() };
        spec.enable_v6 = false;
    }
    spec
}

/// What the engine told when it made the network, as far as its API still knows it.
pub(crate) fn asked_for(id: &str, spec: &Spec) -> protocol::CreateNetwork {
    let typed = spec.options.iter().map(|(name, value)| (name.clone(), value.clone().into()));
    let mut options = Options::new();
    options.insert(GENERIC.to_owned(), typed.collect::<Options>().into());
    options.insert("com.docker.network.enable_ipv6".to_owned(), spec.enable_v6.into());
    options.insert("com.docker.network.internal".to_owned(), spec.internal.into());
    let space = if spec.ipam.driver == "default" { "LocalDefault" } else { "" };
    let pools = spec.ipam.config.iter().map(|config| Pool {
        address_space: space.to_owned(),
        subnet: config.subnet.clone(),
        gateway: config.gateway.clone(),
        aux_addresses: config.aux_addresses.clone(),
    });
    protocol::CreateNetwork {
        network_id: id.to_owned(),
        options,
        v4: pools.collect(),
        v6: Vec::new(),
    }
}

/// The network that `--ipam-opt` names; empty if it does not.
pub(crate) fn named_by(options: &Options) -> &str {
    text(options, NETWORK)
}

/// Whether a pool names no subnet: the null driver's `0.0.0.0/0`, or `0.0.0.0/24` for any subnet of that size.
pub(crate) fn is_null(pool: &str) -> bool {
    pool.is_empty() || pool.parse().is_ok_and(|pool: IpNet| pool.addr().is_unspecified())
}

/// Replaces a request for any subnet with the subnets of the network, so that another engine gets the same ones.
pub(crate) fn with_subnets(mut spec: Spec, network: &Network, driver: &str) -> Spec {
    if spec.ipam.config.iter().any(|config| is_null(&config.subnet)) {
        spec.ipam.config = spec_of(network, driver).ipam.config;
    }
    spec
}

/// An address without the length of its prefix.
pub(crate) fn bare(address: &str) -> &str {
    address.split_once('/').map_or(address, |(bare, _)| bare)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Docker 28.5 asked after `docker network create --ipam-driver … --subnet 10.50.0.0/16 --gateway 10.50.0.1
    /// --aux-address rtr=10.50.1.5 -o com.docker.network.driver.mtu=1400 -o netnode.network=web`.
    const FULL: &str = r#"{"NetworkID": "439267e6abe8", "Options": {"com.docker.network.enable_ipv4": true,
        "com.docker.network.enable_ipv6": false, "com.docker.network.generic": {
        "com.docker.network.driver.mtu": "1400", "netnode.network": "web"}}, "IPv4Data": [{"AddressSpace": "netnode",
        "AuxAddresses": {"rtr": "10.50.1.5/16"}, "Gateway": "10.50.0.1/16", "Pool": "10.50.0.0/16"}], "IPv6Data": []}"#;
    /// As Docker 20.10 asked with `--ipam-driver null` and without options.
    const NULL_IPAM: &str = r#"{"NetworkID": "17463ffc7a09", "Options": {"com.docker.network.enable_ipv6": false,
        "com.docker.network.generic": {}}, "IPv4Data": [{"AddressSpace": "null", "Pool": "0.0.0.0/0"}], "IPv6Data": []}"#;
    /// As Docker 20.10 asked with its own IPAM left in.
    const OWN_IPAM: &str = r#"{"NetworkID": "84012d5c6ba8", "Options": {"com.docker.network.enable_ipv6": false,
        "com.docker.network.generic": {}}, "IPv4Data": [{"AddressSpace": "LocalDefault", "Gateway": "10.60.0.1/24",
        "Pool": "10.60.0.0/24"}], "IPv6Data": []}"#;

    fn wished(text: &str) -> Result<CreateNetwork, String> {
        wish(&protocol::read(text.as_bytes()).unwrap(), "netnode")
    }

    #[test]
    fn all_that_docker_tells_of_a_network_is_wished_for() {
        let full = wished(FULL).unwrap();
        assert_eq!((full.name.as_str(), full.driver.as_str()), ("web", ""));
        assert_eq!(
            (full.subnets, full.gateways),
            (vec!["10.50.0.0/16".into()], vec!["10.50.0.1".into()])
        );
        assert_eq!(full.aux_addresses, [("rtr".into(), "10.50.1.5".into())].into());
        assert_eq!(full.options, [("com.docker.network.driver.mtu".into(), "1400".into())].into());
        let bare = wished(NULL_IPAM).unwrap();
        assert!(bare.name.is_empty() && bare.subnets.is_empty() && bare.gateways.is_empty());
    }

    #[test]
    fn what_an_engine_says_is_compared_as_its_user_wrote_it() {
        let network: Network = serde_json::from_value(serde_json::json!({
            "id": "ab", "name": "web", "driver": "overlay", "scope": "cluster", "options": { "vni": "1048576" },
            "subnets": [{ "subnet": "10.0.0.0/20", "gateway": "10.0.0.1", "ip_range": null, "aux_addresses": {} }],
            "internal": false, "attachable": true, "labels": {}, "created_us": 1, "conflicts": [],
        }))
        .unwrap();
        let spec = |text: &str| serde_json::from_str::<Spec>(text).unwrap();
        // As engines tell of networks of Compose, with and without an IPAM driver of ours.
        let null = r#"{"Name": "web", "IPAM": {"Driver": "null", "Options": null, "Config": [{"Subnet": "0.0.0.0/0"}]},
            "Internal": true, "Options": {"encrypted": ""}}"#;
        let told = ["internal is false, not true", "option encrypted is false, not true"];
        assert_eq!(differences(&spec(null), &network, "netnode"), told);
        let same = Network {
            internal: true,
            options: [("encrypted".into(), "true".into())].into(),
            ..network
        };
        assert_eq!(differences(&spec(null), &same, "netnode"), [""; 0]);
        assert_eq!(differences(&spec_of(&same, "netnode"), &same, "netnode"), [""; 0]);
    }

    #[test]
    fn names_that_the_cluster_can_not_have_are_told_apart() {
        assert_eq!(cluster_name("shop_default"), "shop_default");
        let odd = ["my net", "my/net", "r\u{e9}seau", &"x".repeat(80)].map(cluster_name);
        assert!(odd.iter().all(|name| is_name(name)), "{odd:?}");
        assert!(odd[0].starts_with("net-my-net-") && odd[0] != odd[1]);
    }

    #[test]
    fn with_dockers_own_ipam_the_line_to_type_is_told() {
        let told = wished(OWN_IPAM).unwrap_err();
        assert!(told.contains("`--ipam-driver netnode`"), "{told}");
        assert!(told.contains(r#"`ipam: { driver: "null" }`"#), "{told}");
    }

    #[test]
    fn a_lost_state_is_made_good_from_what_the_engine_knows() {
        let asked: protocol::CreateNetwork = protocol::read(FULL.as_bytes()).unwrap();
        let spec: Spec = serde_json::from_str(
            r#"{"Name": "web", "Options": {"com.docker.network.driver.mtu": "1400", "netnode.network": "web"},
            "IPAM": {"Driver": "netnode", "Options": null, "Config": [{"Subnet": "10.50.0.0/16", "Gateway": "10.50.0.1",
            "AuxiliaryAddresses": {"rtr": "10.50.1.5"}}]}}"#,
        )
        .unwrap();
        assert_eq!(wish(&asked_for("id", &spec), "netnode"), wish(&asked, "netnode"));
    }
}
