//! Converts a Docker-style request to create a network into a record.
//!
//! As with `docker network create`, gateways, ranges and auxiliary addresses are specified separately from
//! subnets. This module assigns each of them to its subnet.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, net::IpAddr};

use ipnet::IpNet;
use netdb_gossip_core::identity::Name;

use crate::{
    records::{
        Driver, INGRESS, ISOLATE_LABEL, MacvlanMode, NetworkError, NetworkOptions, NetworkRecord,
        Parent, ROUTED_LABEL, Record, Subnet, SubnetError,
    },
    tables::catalog::Scope,
};

/// A request to create a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRequest {
    /// The name of the new network.
    pub name: Name,
    /// The driver that will implement the network.
    pub driver: Driver,
    /// The scope, or `None` for the driver's default.
    pub scope: Option<Scope>,
    /// The subnets from `--subnet`.
    pub subnets: Vec<IpNet>,
    /// Ranges from which endpoints get addresses, at most one in each subnet.
    pub ranges: Vec<IpNet>,
    /// Gateways, at most one in each subnet; the first free address if not set.
    pub gateways: Vec<IpAddr>,
    /// Addresses that other devices use, by the device's name.
    pub aux: Vec<(Name, IpAddr)>,
    /// The driver's options, `-o NAME=VALUE`.
    pub options: Vec<(String, String)>,
    /// Whether endpoints have no access to the outside.
    pub internal: bool,
    /// Whether standalone endpoints may attach, in addition to service backends.
    pub attachable: bool,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
}

/// The reason why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// An address or range is in none of the subnets.
    #[error(
        "{what} {place} is not in any of the network's subnets; specify a matching subnet with --subnet"
    )]
    Homeless {
        /// The command-line flag, such as `--gateway`.
        what: &'static str,
        /// The rejected address or range.
        place: String,
    },
    /// An option is given twice for one subnet.
    #[error("{what} was specified twice for subnet {subnet}: {first} and {second}")]
    Twice {
        /// The command-line flag, such as `--gateway`.
        what: &'static str,
        /// The subnet that contains both values.
        subnet: IpNet,
        /// The first value.
        first: String,
        /// The second value.
        second: String,
    },
    /// No driver has this option.
    #[error(
        "unknown driver option {0}; valid options are parent, macvlan_mode, mtu, vni, encrypted, isolate, routed and masquerade"
    )]
    UnknownOption(String),
    /// A driver option has an invalid value.
    #[error("invalid option {option}={value}: expected {wanted}")]
    Value {
        /// The name of the driver option.
        option: &'static str,
        /// The rejected value.
        value: String,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// The driver doesn't support the scope.
    #[error("the {driver} driver does not support {scope} scope")]
    Scope {
        /// The requested driver.
        driver: Driver,
        /// The requested scope.
        scope: Scope,
    },
    /// A macvlan needs a parent interface.
    #[error("a macvlan network requires a parent interface; specify it with -o parent=INTERFACE")]
    NoParent,
    /// The routing mesh needs an ordinary overlay.
    #[error(
        "network {INGRESS} is reserved for the routing mesh and cannot be routed; choose a different name"
    )]
    RoutedIngress,
    /// The network can't be isolated.
    #[error(
        "the isolate option requires an overlay network that is neither routed nor the ingress network"
    )]
    NoPolicies,
    /// The resulting record fails validation.
    #[error(transparent)]
    Network(#[from] NetworkError),
}

impl NetworkRequest {
    /// A request with default settings.
    pub fn new(name: Name, driver: Driver) -> Self {
        Self {
            name,
            driver,
            scope: None,
            subnets: Vec::new(),
            ranges: Vec::new(),
            gateways: Vec::new(),
            aux: Vec::new(),
            options: Vec::new(),
            internal: false,
            attachable: false,
            labels: BTreeMap::new(),
        }
    }

    /// The requested scope, or the driver's default.
    ///
    /// # Errors
    /// The driver doesn't support the requested scope.
    pub fn scope(&self) -> Result<Scope, RequestError> {
        let driver = self.driver;
        let default = if driver.is_bridge() { Scope::Local } else { Scope::Cluster };
        let scope = self.scope.unwrap_or(default);
        let is_fixed = driver.is_bridge() || driver.is_tunnelled();
        if is_fixed && scope != default {
            Err(RequestError::Scope { driver, scope })
        } else {
            Ok(scope)
        }
    }

    /// Whether the request lists an IPv6 subnet (if `v6`) or an IPv4 subnet (otherwise).
    pub fn names_subnet(&self, v6: bool) -> bool {
        self.subnets.iter().any(|subnet| subnet.addr().is_ipv6() == v6)
    }

    /// Whether the network's endpoints are assigned addresses.
    pub fn is_addressed(&self) -> bool {
        self.driver.has_subnets()
    }

    /// The requested driver options and labels.
    pub fn parsed_options(&self) -> NetworkOptions {
        let mut options =
            NetworkOptions { labels: self.labels.clone(), ..NetworkOptions::default() };
        // Invalid options are reported later, by `into_record`.
        self.options.iter().for_each(|(name, value)| drop(set_option(&mut options, name, value)));
        options
    }

    /// Builds the record. `created_us` is in microseconds since the Unix epoch by cluster time.
    ///
    /// # Errors
    /// Returns the first invalid or inconsistent setting.
    pub fn into_record(self, created_us: u64) -> Result<NetworkRecord, RequestError> {
        let subnets = self.build_subnets()?;
        let mut options = NetworkOptions {
            internal: self.internal,
            attachable: self.attachable,
            labels: self.labels,
            ..NetworkOptions::default()
        };
        for (name, value) in &self.options {
            set_option(&mut options, name, value)?;
        }
        let (name, driver) = (self.name, self.driver);
        if driver.needs_parent() && options.parent.is_none() {
            return Err(RequestError::NoParent);
        }
        if options.is_routed() && !driver.is_tunnelled() {
            return Err(NetworkError::Meaningless { option: "routed", driver }.into());
        }
        if options.is_routed() && name.as_str() == INGRESS {
            return Err(RequestError::RoutedIngress);
        }
        let record = NetworkRecord { name, driver, subnets, options, created_us };
        record.check()?;
        if record.options.is_isolated() && !record.supports_policies() {
            return Err(RequestError::NoPolicies);
        }
        Ok(record.with_program())
    }

    /// Assigns ranges, gateways and auxiliary addresses to their subnets.
    fn build_subnets(&self) -> Result<Vec<Subnet>, RequestError> {
        let mut subnets: Vec<Subnet> = self.subnets.iter().copied().map(Subnet::of).collect();
        for range in &self.ranges {
            if range.trunc() != *range {
                return Err(NetworkError::from(SubnetError::HostBits(*range)).into());
            }
            let subnet = containing_subnet(&mut subnets, "--ip-range", range, |prefix| {
                prefix.contains(range)
            })?;
            set_once("--ip-range", subnet.prefix, &mut subnet.range, *range)?;
        }
        for gateway in &self.gateways {
            let inside = |prefix: &IpNet| prefix.contains(gateway);
            let subnet = containing_subnet(&mut subnets, "--gateway", gateway, inside)?;
            set_once("--gateway", subnet.prefix, &mut subnet.gateway, *gateway)?;
        }
        for (name, address) in &self.aux {
            let inside = |prefix: &IpNet| prefix.contains(address);
            let subnet = containing_subnet(&mut subnets, "--aux-address", address, inside)?;
            let mut before = subnet.aux.get(name).copied();
            set_once("--aux-address", subnet.prefix, &mut before, *address)?;
            subnet.aux.insert(name.clone(), *address);
        }
        for subnet in &mut subnets {
            subnet.gateway = subnet.gateway.or_else(|| first_free(subnet));
        }
        Ok(subnets)
    }
}

fn containing_subnet<'a>(
    subnets: &'a mut [Subnet],
    what: &'static str,
    place: &dyn fmt::Display,
    inside: impl Fn(&IpNet) -> bool,
) -> Result<&'a mut Subnet, RequestError> {
    let found = subnets.iter_mut().find(|subnet| inside(&subnet.prefix));
    found.ok_or_else(|| RequestError::Homeless { what, place: place.to_string() })
}

fn set_once<T: fmt::Display>(
    what: &'static str,
    subnet: IpNet,
    slot: &mut Option<T>,
    value: T,
) -> Result<(), RequestError> {
    if let Some(first) = slot {
        let (first, second) = (first.to_string(), value.to_string());
        return Err(RequestError::Twice { what, subnet, first, second });
    }
    *slot = Some(value);
    Ok(())
}

/// The first free address of a subnet.
fn first_free(subnet: &Subnet) -> Option<IpAddr> {
    let taken = |address: &IpAddr| subnet.aux.values().any(|aux| aux == address);
    let mut addresses = subnet.prefix.hosts().take(subnet.aux.len() + 2);
    addresses.find(|address| subnet.has_room_for(*address) && !taken(address))
}

/// Sets one option, accepting both netnode's and Docker's name for it.
fn set_option(options: &mut NetworkOptions, name: &str, value: &str) -> Result<(), RequestError> {
    let bad = |option, wanted| RequestError::Value { option, value: value.into(), wanted };
    let flag = |option| match value {
        "" | "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(bad(option, "true, false or no value")),
    };
    match name {
        "parent" => options.parent = Some(Parent::new(value)?),
        "macvlan_mode" => {
            let all = [MacvlanMode::Bridge, MacvlanMode::Private, MacvlanMode::Vepa];
            let found = all.into_iter().find(|mode| mode.to_string() == value);
            options.mode = found.ok_or(bad("macvlan_mode", "bridge, private or vepa"))?;
        }
        "mtu" | "com.docker.network.driver.mtu" => {
            options.mtu = Some(value.parse().map_err(|_| bad("mtu", "a number of bytes"))?);
        }
        "vni" | "com.docker.network.driver.overlay.vxlanid_list" => {
            options.vni = Some(value.parse().map_err(|_| bad("vni", "a number"))?);
        }
        "encrypted" => options.encrypted = flag("encrypted")?,
        "masquerade" => options.masquerade = flag("masquerade")?,
        "isolate" => {
            options.labels.extend(flag("isolate")?.then(|| (ISOLATE_LABEL.into(), "true".into())));
        }
        "routed" => {
            options.labels.extend(flag("routed")?.then(|| (ROUTED_LABEL.into(), "true".into())));
        }
        _ => return Err(RequestError::UnknownOption(name.into())),
    }
    Ok(())
}

/// The non-default driver options, under netnode's names and in the syntax of a request.
pub fn options_of(options: &NetworkOptions) -> BTreeMap<String, String> {
    let mode = (options.mode != MacvlanMode::default()).then(|| options.mode.to_string());
    let set = [
        ("parent", options.parent.as_ref().map(|parent| parent.name.to_string())),
        ("macvlan_mode", mode),
        ("mtu", options.mtu.map(|mtu| mtu.to_string())),
        ("vni", options.vni.map(|vni| vni.to_string())),
        ("encrypted", options.encrypted.then(|| "true".into())),
        ("isolate", options.is_isolated().then(|| "true".into())),
        ("routed", options.is_routed().then(|| "true".into())),
        ("masquerade", options.masquerade.then(|| "true".into())),
    ];
    set.into_iter().filter_map(|(name, value)| Some((name.into(), value?))).collect()
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn request(driver: Driver, subnets: &[&str]) -> NetworkRequest {
        let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
        NetworkRequest { subnets, ..NetworkRequest::new(Name::new("web").unwrap(), driver) }
    }

    fn option(name: &str, value: &str) -> (String, String) {
        (name.into(), value.into())
    }

    #[test]
    fn dockers_macvlan_example_is_accepted_unchanged() {
        let mut wanted = request(Driver::Macvlan, &["192.168.0.0/16"]);
        wanted.ranges = vec!["192.168.41.0/24".parse().unwrap()];
        wanted.gateways = vec!["192.168.41.1".parse().unwrap()];
        let favorite = Name::new("favorite_ip_ever").unwrap();
        wanted.aux = vec![(favorite.clone(), "192.168.41.2".parse().unwrap())];
        wanted.options = vec![option("parent", "eth0.41")];
        let record = wanted.into_record(7).unwrap();
        let [subnet] = record.subnets.as_slice() else { panic!("{record:?}") };
        assert_eq!(subnet.range.unwrap().to_string(), "192.168.41.0/24");
        assert_eq!(subnet.gateway.unwrap().to_string(), "192.168.41.1");
        assert_eq!(subnet.aux[&favorite].to_string(), "192.168.41.2");
        let parent = record.options.parent.unwrap();
        assert_eq!(
            parent.vlan.map(|(below, id)| (below.to_string(), id)),
            Some(("eth0".into(), 41))
        );
        assert_eq!(record.created_us, 7);
    }

    #[test]
    fn gateways_ranges_and_aux_addresses_are_matched_to_their_subnet() {
        let mut wanted = request(Driver::Overlay, &["10.1.0.0/24", "fd00:1::/64"]);
        wanted.gateways = vec!["fd00:1::9".parse().unwrap()];
        wanted.aux = vec![(Name::new("router").unwrap(), "10.1.0.1".parse().unwrap())];
        let record = wanted.clone().into_record(1).unwrap();
        let gateways: Vec<String> =
            record.subnets.iter().map(|subnet| subnet.gateway.unwrap().to_string()).collect();
        assert_eq!(gateways, ["10.1.0.2", "fd00:1::9"], "the router has the first");
        wanted.gateways.push("10.2.0.1".parse().unwrap());
        let message = wanted.clone().into_record(1).unwrap_err().to_string();
        assert_eq!(
            message,
            "--gateway 10.2.0.1 is not in any of the network's subnets; specify a matching subnet with --subnet"
        );
        wanted.ranges = vec!["10.1.0.9/28".parse().unwrap()];
        let message = wanted.clone().into_record(1).unwrap_err().to_string();
        assert_eq!(message, "10.1.0.9/28 has host bits set; did you mean 10.1.0.0/28?");
        wanted.ranges.clear();
        wanted.gateways = vec!["10.1.0.3".parse().unwrap(), "10.1.0.4".parse().unwrap()];
        let message = wanted.into_record(1).unwrap_err().to_string();
        assert_eq!(
            message,
            "--gateway was specified twice for subnet 10.1.0.0/24: 10.1.0.3 and 10.1.0.4"
        );
    }

    #[test]
    fn options_accept_netnode_and_docker_names() {
        let with = |options: Vec<(String, String)>| {
            NetworkRequest { options, ..request(Driver::Overlay, &["10.1.0.0/24"]) }.into_record(1)
        };
        let vxlanid = "com.docker.network.driver.overlay.vxlanid_list";
        let record = with(vec![option(vxlanid, "4097"), option("encrypted", "")]).unwrap();
        assert_eq!((record.options.vni, record.options.encrypted), (Some(4097), true));
        let message = |name, value| with(vec![option(name, value)]).unwrap_err().to_string();
        assert_eq!(message("mtu", "big"), "invalid option mtu=big: expected a number of bytes");
        assert!(message("parnet", "eth0").contains("valid options are parent"));
        assert_eq!(
            message("parent", "eth0"),
            "the overlay driver does not support the parent option"
        );
    }

    #[test]
    fn macvlan_requires_a_parent_interface() {
        let wanted = request(Driver::Macvlan, &["10.1.0.0/24"]);
        assert_eq!(wanted.clone().into_record(1), Err(RequestError::NoParent));
        let options = vec![option("parent", "eth0")];
        assert!(NetworkRequest { options, ..wanted }.into_record(1).is_ok());
    }

    #[test]
    fn driver_options_are_displayed_with_the_names_and_values_that_were_requested() {
        let asked = [
            ("encrypted", "true"),
            ("macvlan_mode", "vepa"),
            ("masquerade", "true"),
            ("mtu", "1400"),
            ("parent", "eth0.41"),
            ("vni", "4097"),
        ];
        let mut options = NetworkOptions::default();
        for (name, value) in asked {
            set_option(&mut options, name, value).unwrap();
        }
        let shown = options_of(&options);
        assert!(shown.iter().map(|(name, value)| (&**name, &**value)).eq(asked), "{shown:?}");
        assert!(options_of(&NetworkOptions::default()).is_empty());
    }

    #[test]
    fn network_scope_defaults_and_restrictions_depend_on_the_driver() {
        let scope = |driver, scope| NetworkRequest { scope, ..request(driver, &[]) }.scope();
        assert_eq!(scope(Driver::Bridge, None), Ok(Scope::Local));
        assert_eq!(scope(Driver::Macvlan, None), Ok(Scope::Cluster));
        assert_eq!(scope(Driver::Macvlan, Some(Scope::Local)), Ok(Scope::Local));
        let message = scope(Driver::Bridge, Some(Scope::Cluster)).unwrap_err().to_string();
        assert_eq!(message, "the bridge driver does not support cluster scope");
        assert!(scope(Driver::Overlay, Some(Scope::Local)).is_err());
    }

    #[test]
    fn driver_names_round_trip_through_text() {
        for driver in [Driver::Overlay, Driver::Bridge, Driver::Macvlan, Driver::Host, Driver::None]
        {
            assert_eq!(driver.to_string().parse(), Ok(driver));
        }
        assert!("ipvlan".parse::<Driver>().is_err());
    }
}
