//! The parts of `docker compose config` that affect networks and placement. Of a service's environment and command, which
//! may have secrets, only the numbers of loopback ports are kept.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use ipnet::IpNet;
use netnode_api::{
    compose::{BRIDGE_NAME_OPTION, DockerDefaults, PROJECT_LABEL},
    networks::{ANY_IPV4_SUBNET, CreateNetwork, is_ignored_option},
};
use serde::{
    Deserialize, Deserializer,
    de::{Error, IgnoredAny},
};
use serde_json::Value;

/// Compose uses an existing network that has this label. Without Compose's project label, `down` keeps the network.
pub(super) const COMPOSE_NETWORK_LABEL: &str = "com.docker.compose.network";
/// The driver options that mean the same to Docker and to netnode.
const COPIED_OPTIONS: [&str; 2] = ["com.docker.network.driver.mtu", "encrypted"];
/// The prefixes of the labels that have a meaning for Compose or netnode, and that a file therefore can't set.
const RESERVED_LABELS: [&str; 2] = ["com.docker.compose.", "netnode."];
/// A cluster network has at most 64 labels of 256 bytes, and netnode needs some of them.
pub(super) const MAX_LABELS: usize = 56;
pub(super) const MAX_LABEL_LEN: usize = 256;
/// The IPAM drivers whose work netnode's own driver does.
const REPLACED_IPAM_DRIVERS: [&str; 4] = ["", "default", "netnode", "null"];
/// The addresses of a range that containers may not get: the gateway and both ends of the subnet.
const UNUSABLE_ADDRESSES: usize = 3;
/// The loopback addresses, as they precede a port.
const LOOPBACK_PREFIXES: [&str; 3] = ["localhost:", "127.0.0.1:", "[::1]:"];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) networks: BTreeMap<String, Resource>,
    pub(super) volumes: BTreeMap<String, Resource>,
    pub(super) configs: BTreeMap<String, Document>,
    pub(super) secrets: BTreeMap<String, Document>,
}

/// A config or a secret.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Document {
    /// An absolute path. Inline content and environment variables have none.
    pub(super) file: Option<PathBuf>,
}

/// A service's use of a config or a secret.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DocumentUse {
    pub(super) source: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Build {
    /// An absolute path or a URL.
    pub(super) context: String,
    /// A path that is relative to the context, or empty for an inline Dockerfile.
    pub(super) dockerfile: String,
    /// Further names of the image.
    pub(super) tags: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) image: String,
    pub(super) build: Option<Build>,
    pull_policy: String,
    #[serde(rename = "environment", deserialize_with = "loopback_ports")]
    ports_in_environment: BTreeSet<u16>,
    #[serde(rename = "command", deserialize_with = "loopback_ports")]
    ports_in_command: BTreeSet<u16>,
    pub(super) configs: Vec<DocumentUse>,
    pub(super) secrets: Vec<DocumentUse>,
    pub(super) container_name: String,
    pub(super) hostname: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) depends_on: BTreeMap<String, Dependency>,
    pub(super) profiles: Vec<String>,
    scale: Option<u64>,
    deploy: Deploy,
    provider: Option<IgnoredAny>,
    pub(super) use_api_socket: bool,
    pub(super) networks: BTreeMap<String, Option<Attachment>>,
    pub(super) network_mode: String,
    pub(super) ipc: String,
    pub(super) pid: String,
    pub(super) ports: Vec<Port>,
    pub(super) links: Vec<String>,
    pub(super) volumes: Vec<Mount>,
    pub(super) volumes_from: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Deploy {
    replicas: Option<u64>,
}

impl Service {
    /// Whether `docker compose up` may create no container for it.
    pub(super) fn is_optional(&self) -> bool {
        !self.profiles.is_empty()
            || self.scale.or(self.deploy.replicas) == Some(0)
            || self.provider.is_some()
    }

    pub(super) fn is_in_host_mode(&self) -> bool {
        self.network_mode == "host"
    }

    /// Whether Compose takes the image from a registry, even if the host has an image of that name.
    pub(super) fn always_pulls(&self) -> bool {
        matches!(self.pull_policy.as_str(), "always" | "daily" | "weekly")
            || self.pull_policy.starts_with("every_")
    }

    /// The ports that the environment or the command names together with a loopback address.
    pub(super) fn loopback_ports(&self) -> impl Iterator<Item = u16> {
        self.ports_in_environment.union(&self.ports_in_command).copied()
    }
}

/// An entry of `ports:`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    /// Compose writes a string, and its early versions a number.
    published: Value,
    pub(super) host_ip: String,
    pub(super) protocol: String,
}

impl Port {
    /// The port on the host, unless Docker chooses it.
    pub(super) fn number(&self) -> Option<u16> {
        match &self.published {
            Value::String(text) => text.parse().ok(),
            other => other.as_u64()?.try_into().ok(),
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(default)]
pub(super) struct Dependency {
    pub(super) condition: String,
    pub(super) required: bool,
    pub(super) restart: bool,
}

impl Dependency {
    pub(super) fn awaits_completion(&self) -> bool {
        self.condition == "service_completed_successfully"
    }
}

impl Default for Dependency {
    fn default() -> Self {
        Self { condition: "service_started".into(), required: true, restart: false }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Attachment {
    #[serde(default, deserialize_with = "address")]
    pub(super) ipv4_address: Option<IpAddr>,
    #[serde(default, deserialize_with = "address")]
    pub(super) ipv6_address: Option<IpAddr>,
    #[serde(default)]
    pub(super) aliases: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// A volume's key, or an absolute path. It is empty for an anonymous volume.
    pub(super) source: PathBuf,
    /// The path in the container.
    pub(super) target: String,
    pub(super) read_only: bool,
}

/// A network or a volume.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Resource {
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) driver_opts: BTreeMap<String, String>,
    pub(super) external: bool,
    pub(super) internal: bool,
    pub(super) enable_ipv4: Option<bool>,
    pub(super) enable_ipv6: Option<bool>,
    ipam: Ipam,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ipam {
    driver: String,
    options: BTreeMap<String, Value>,
    config: Vec<Pool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Pool {
    #[serde(deserialize_with = "subnet")]
    subnet: Option<IpNet>,
    #[serde(deserialize_with = "subnet")]
    ip_range: Option<IpNet>,
    gateway: Option<String>,
    aux_addresses: BTreeMap<String, String>,
}

impl Resource {
    /// Whether the command creates this network in Compose's place.
    pub(super) fn is_replaced(&self) -> bool {
        !self.external && matches!(self.driver.as_str(), "" | "bridge" | "overlay")
    }

    /// Whether this network exists only within one Docker engine. `is_in_cluster` tells whether the cluster has a
    /// network of its name. A macvlan network spans hosts, but only netnode's networks share their names.
    pub(super) fn is_local(&self, is_in_cluster: bool) -> bool {
        !self.is_replaced() && !is_in_cluster && self.driver != "netnode"
    }

    /// The file's labels that a cluster network can have.
    pub(super) fn copied_labels(&self) -> BTreeMap<String, String> {
        let all = self.labels.iter().map(|(name, value)| (unescape(name), unescape(value)));
        let is_allowed = |(name, value): &(String, String)| {
            !RESERVED_LABELS.iter().any(|it| name.starts_with(it))
                && name.len().max(value.len()) <= MAX_LABEL_LEN
        };
        all.filter(is_allowed).take(MAX_LABELS).collect()
    }

    /// The keys of a replaced network that have no effect.
    pub(super) fn ignored_keys(&self) -> Vec<String> {
        let copied = self.copied_labels();
        let labels = self.labels.keys().filter(|it| !copied.contains_key(&unescape(it)));
        let mut keys: Vec<_> = labels.map(|name| format!("the label {name}")).collect();
        if !REPLACED_IPAM_DRIVERS.contains(&self.ipam.driver.as_str()) {
            keys.push(format!("`ipam.driver: {}`", self.ipam.driver));
        }
        keys.extend((!self.ipam.options.is_empty()).then(|| "`ipam.options`".to_owned()));
        keys
    }

    /// Whether the network turns IPv4 off, but would get an IPv4 subnet because `wanted` names no other subnet.
    pub(super) fn gets_unwanted_ipv4(&self, wanted: &CreateNetwork) -> bool {
        self.enable_ipv4 == Some(false) && wanted.subnets.is_empty()
    }
}

impl Project {
    /// Adds the services and resources of another profile.
    pub(super) fn merge(&mut self, other: Self) {
        for (name, mut service) in other.services {
            // Compose may omit the optional dependencies on a disabled profile.
            service.depends_on.extend(self.services.remove(&name).unwrap_or_default().depends_on);
            self.services.insert(name, service);
        }
        self.networks.extend(other.networks);
        self.volumes.extend(other.volumes);
        self.configs.extend(other.configs);
        self.secrets.extend(other.secrets);
    }

    /// The services whose successful end another service waits for.
    pub(super) fn jobs(&self) -> BTreeSet<String> {
        let all = self.services.values().flat_map(|it| &it.depends_on);
        all.filter(|(_, it)| it.awaits_completion()).map(|(name, _)| name.clone()).collect()
    }

    /// The files of a service's configs and secrets.
    pub(super) fn document_files<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a Path> {
        let configs = service.configs.iter().map(|it| self.configs.get(&it.source));
        let secrets = service.secrets.iter().map(|it| self.secrets.get(&it.source));
        configs.chain(secrets).filter_map(|it| it?.file.as_deref())
    }

    /// The named volume of a mount.
    pub(super) fn volume(&self, mount: &Mount) -> Option<&Resource> {
        self.volumes.get(mount.source.to_str()?)
    }

    /// The path on the host of a bind mount, or of a volume with the option `o: bind`.
    pub(super) fn host_path<'a>(&'a self, mount: &'a Mount) -> Option<&'a Path> {
        let path = match self.volume(mount) {
            Some(Resource { driver_opts, .. }) => {
                let mut options = driver_opts.get("o")?.split(',');
                let is_bound = options.any(|it| matches!(it.trim(), "bind" | "rbind"));
                Path::new(driver_opts.get("device").filter(|_| is_bound)?)
            }
            None => &mount.source,
        };
        path.is_absolute().then_some(path)
    }

    /// The services with their images, without the registries and tags that often differ between hosts.
    pub(super) fn identity(&self) -> BTreeMap<String, String> {
        let bare = |image: &str| Some(image.rsplit('/').next()?.split([':', '@']).next()?.into());
        let services = self.services.iter();
        services.map(|(name, it)| (name.clone(), bare(&it.image).unwrap_or_default())).collect()
    }

    /// Reduces the images' names to those in [`Self::identity`], so that an update doesn't change this model.
    pub(super) fn forget_tags(&mut self) {
        let bare = self.identity().into_values();
        self.services.values_mut().zip(bare).for_each(|(service, bare)| service.image = bare);
    }

    pub(super) fn fixed_addresses(&self, network: &str) -> Vec<IpAddr> {
        let attached = self.services.values().filter_map(|it| it.networks.get(network)?.as_ref());
        attached.flat_map(|it| [it.ipv4_address, it.ipv6_address]).flatten().collect()
    }

    /// Translates the file's network `key` into a cluster network.
    pub(super) fn definition(
        &self,
        key: &str,
        network: &Resource,
    ) -> Result<CreateNetwork, String> {
        let has_option = |name| network.driver_opts.get(name).is_some_and(|it| it == "true");
        let labels = [(COMPOSE_NETWORK_LABEL, key), (PROJECT_LABEL, &self.name)];
        let mut wanted = CreateNetwork {
            name: network.name.clone(),
            ipv6: network.enable_ipv6.unwrap_or(has_option("com.docker.network.enable_ipv6")),
            internal: network.internal,
            options: network.driver_opts.clone(),
            attachable: true,
            labels: labels.map(|(name, value)| (name.into(), value.into())).into(),
            ..CreateNetwork::default()
        };
        wanted.labels.extend(network.copied_labels());
        wanted.options.retain(|name, value| !is_ignored_option(name, value));
        // The plugin compares these options with each host's rules and defaults.
        let kept = network.driver_opts.clone().into_iter();
        wanted.labels.extend(kept.filter(|(name, _)| {
            name == BRIDGE_NAME_OPTION
                || name.rsplit('.').next().is_some_and(DockerDefaults::can_restrict)
        }));
        if let Some((name, value)) =
            wanted.options.iter().find(|it| !COPIED_OPTIONS.contains(&it.0.as_str()))
        {
            return Err(format!(
                "network {key} has the option {name}={value}, which netnode cannot apply. If you don't need the \
                 option, set `driver_opts: !reset {{}}` for the network in your own override file"
            ));
        }
        let fixed = self.fixed_addresses(key);
        let attached = self.services.values().filter(|it| it.networks.contains_key(key)).count();
        for pool in &network.ipam.config {
            let is_enabled = |it: &IpNet| match it {
                IpNet::V4(_) => network.enable_ipv4 != Some(false),
                IpNet::V6(_) => wanted.ipv6,
            };
            let Some(subnet) = pool.subnet.filter(is_enabled).map(|it| it.trunc()) else {
                continue;
            };
            let allowed = pool.ip_range.map_or(subnet, |it| it.trunc());
            let automatic =
                attached.saturating_sub(fixed.iter().filter(|at| subnet.contains(*at)).count());
            let range =
                free_block(allowed, &fixed, automatic + UNUSABLE_ADDRESSES).unwrap_or(allowed);
            wanted.subnets.push(subnet.to_string());
            wanted.ip_ranges.extend((range != subnet).then(|| range.to_string()));
            wanted.gateways.extend(pool.gateway.clone());
            wanted.aux_addresses.extend(pool.aux_addresses.clone());
        }
        // Docker also allocates an IPv4 subnet if the file has only an IPv6 subnet.
        let pins_ipv4 =
            network.ipam.config.iter().any(|it| matches!(it.subnet, Some(IpNet::V4(_))));
        if !wanted.subnets.is_empty() && !pins_ipv4 && network.enable_ipv4 != Some(false) {
            wanted.subnets.push(ANY_IPV4_SUBNET.to_owned());
        }
        Ok(wanted)
    }
}

/// `docker compose config` doubles each `$`, so that its output is a valid Compose file.
pub(super) fn unescape(text: &str) -> String {
    text.replace("$$", "$")
}

fn loopback_ports<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<u16>, D::Error> {
    let text = Value::deserialize(from)?.to_string();
    let rests = LOOPBACK_PREFIXES.iter().flat_map(|prefix| text.split(prefix).skip(1));
    Ok(rests
        .filter_map(|it| it.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
        .collect())
}

fn address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<IpAddr>, D::Error> {
    parsed(from, "an IP address, such as 10.1.0.2")
}

fn subnet<'de, D: Deserializer<'de>>(from: D) -> Result<Option<IpNet>, D::Error> {
    parsed(from, "a subnet with a prefix length, such as 10.1.0.0/24")
}

/// Names an invalid value in the error, so that the user can find it in the file.
fn parsed<'de, D: Deserializer<'de>, T: FromStr>(
    from: D,
    expected: &str,
) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    let parse = |text: String| {
        text.parse().map_err(|_| {
            D::Error::custom(format!("{text:?} is not {expected}. Correct it in the Compose file"))
        })
    };
    text.map(parse).transpose()
}

/// The largest block of `range` without a fixed address, if it has at least `size` addresses.
fn free_block(range: IpNet, fixed: &[IpAddr], size: usize) -> Option<IpNet> {
    let mut blocks = VecDeque::from([range]);
    loop {
        let block = blocks.pop_front()?;
        if u32::from(block.max_prefix_len() - block.prefix_len()) < size.next_power_of_two().ilog2()
        {
            return None;
        }
        if !fixed.iter().any(|address| block.contains(address)) {
            return Some(block);
        }
        blocks.extend(block.subnets(block.prefix_len() + 1).ok()?);
    }
}
