//! The model of one local container, built from the engine's description.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use netnode_api::values::published::{Bind, Front, Published};
use netnode_api::{
    services::PublishedPort,
    values::ports::{PortRange, bind_prefix},
};
use serde::{Deserialize, Serialize};

use crate::{
    discovery::{Attachment, Description, Placement},
    engine::{Container, ContainerNetwork, DnsSettings, ListedPort},
    keys::endpoint_key,
    labels::{
        host_projects::HostProjects,
        names::{DISCOVER_LABEL, ServiceSpec, compose_project, compose_service},
        policy::bypasses,
        ports,
        shared_names::compose_names,
    },
};

/// Docker's default network, on which containers have no names.
const DEFAULT_BRIDGE: &str = "bridge";
/// The maximum number of ports in one range of [`LocalContainer::bound_ports`].
const MAX_RANGE_LEN: u16 = 1024;

/// A container's entry in the inventory. All DNS names are in lower case.
///
/// The saved fields answer DNS queries while Docker is down. Only the listing may use the others, because it never
/// contains an entry that was loaded from the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub struct LocalContainer {
    pub(super) name: String,
    /// The name of the container's service in the cluster.
    pub(super) service: Option<String>,
    pub(super) project: Option<String>,
    /// If the project belongs to this host, its name in the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) host_project: Option<String>,
    /// The names that resolve to the container itself when it asks for them.
    pub(super) own_names: BTreeSet<String>,
    /// The names that don't lead to the container on netnode's networks, because it is a copy of a service.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) withheld_names: BTreeSet<String>,
    /// The target container of each alias from `links:`.
    pub(super) links: BTreeMap<String, String>,
    /// The networks in DNS lookup order; empty unless the container is running.
    pub(super) networks: Vec<Attachment>,
    pub(super) ports: Vec<PublishedPort>,
    /// All ports that Docker has published.
    #[serde(default)]
    pub(super) bound_ports: Vec<BoundRange>,
    /// The ports among `bound_ports` that Docker has published for IPv6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ipv6_ports: Vec<BoundRange>,
    /// Whether all of `ipv6_ports` are guarded. They aren't for a service that ran under release 0.5.0 or earlier.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) guards_all_ports: bool,
    pub(super) is_unstarted: bool,
    /// The ways in which the container can get around policy rules.
    #[serde(default)]
    pub(super) bypasses: Vec<String>,
    /// The container's upstream DNS settings. `None` if this entry was loaded from a file that an earlier release
    /// saved.
    #[serde(default)]
    pub(crate) dns: Option<DnsSettings>,
    /// The names of a Compose service's container, each with the networks on which it is configured.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) project_names: BTreeMap<String, BTreeSet<String>>,
    /// Whether DNS prefers the container's own project. It doesn't for a container that was created under release
    /// 0.4.0 or earlier.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) prefers_project: bool,
    /// The name, state and labels, in the form that is sent to other hosts.
    #[serde(skip)]
    pub description: Arc<Description>,
    /// All configured networks, and the addresses on them.
    #[serde(skip)]
    pub placement: Arc<Placement>,
    /// Whether the container is a copy of a service, which no proxy may see.
    #[serde(skip)]
    pub is_copy: bool,
    /// Whether the container mounts the socket of the read-only Docker API.
    #[serde(skip)]
    pub is_reader: bool,
    /// Whether the container mounts Docker's socket or the read-only socket.
    #[serde(skip)]
    pub(crate) has_socket: bool,
    /// The ID and start time of the main process, if the container is running.
    #[serde(skip)]
    pub process: Option<(u32, SystemTime)>,
}

impl LocalContainer {
    /// The networks that the container's `netnode.discover` label names, if it has that label.
    pub fn chosen_networks(&self) -> Option<BTreeSet<&str>> {
        let names = self.description.labels.get(DISCOVER_LABEL)?.split(',').map(str::trim);
        Some(names.filter(|name| !name.is_empty()).collect())
    }

    /// Builds an inventory entry. `socket` is the read-only Docker API. `is_ours` and `is_internal` both take a
    /// Docker network ID.
    pub(crate) fn from_container(
        container: &Container,
        (socket, projects): (&Path, &HostProjects),
        is_stopping: bool,
        is_ours: impl Fn(&str) -> bool,
        is_internal: impl Fn(&str) -> bool,
    ) -> Self {
        let (name, labels) = (container.name.trim_start_matches('/'), &container.config.labels);
        let joined = in_lookup_order(container, &is_internal);
        let attachment = |(network, on): (&String, &ContainerNetwork)| {
            let has_endpoint = !on.endpoint_id.is_empty() && is_ours(&on.network_id);
            let endpoint_key = has_endpoint.then(|| endpoint_key(&on.endpoint_id));
            let has_names = endpoint_key.is_none() && network != DEFAULT_BRIDGE;
            let names = on.names().into_iter().chain([name.to_owned()]).filter(|_| has_names);
            Attachment {
                network_id: on.network_id.clone(),
                network_name: network.to_ascii_lowercase(),
                names: names.map(|name| name.to_ascii_lowercase()).collect(),
                addresses: on.addresses(),
                is_internal: is_internal(&on.network_id),
                endpoint_key,
            }
        };
        let links = joined.iter().flat_map(|(_, on)| &on.links).filter_map(|link| {
            let (target, alias) = link.trim_start_matches('/').split_once(':')?;
            Some((alias.rsplit('/').next()?.to_ascii_lowercase(), target.to_ascii_lowercase()))
        });
        let (spec, host_project) = (projects.service_spec(name, labels), projects.name_of(labels));
        let settings = &container.network_settings;
        let placement = Placement {
            mode: container.host_config.network_mode.clone(),
            networks: settings.networks.iter().map(|on| (on.0.clone(), attachment(on))).collect(),
            bindings: ListedPort::all(&settings.ports).collect(),
        };
        // Show a container as stopping only if it has a netnode endpoint. For other containers, the plugin doesn't
        // remember the stop signal until the container exits.
        let is_stopping =
            is_stopping && placement.networks.values().any(|on| on.endpoint_key.is_some());
        let started_at = humantime::parse_rfc3339(&container.state.started_at).ok();
        Self {
            name: name.to_ascii_lowercase(),
            own_names: own_names(container, spec.is_some()),
            withheld_names: BTreeSet::new(),
            links: links.collect(),
            networks: joined.into_iter().map(attachment).collect(),
            ports: docker_ports(container),
            bound_ports: bound_ports(&placement.bindings),
            ipv6_ports: bound_ports(
                placement.bindings.iter().filter(|it| it.address.contains(':')),
            ),
            guards_all_ports: false,
            is_unstarted: container.state.status == "created",
            bypasses: bypasses(container, |source| is_same_file(source.as_ref(), socket)),
            dns: None,
            project_names: spec.as_ref().map_or_default(|it| project_names(container, it)),
            prefers_project: false,
            project: compose_project(labels).cloned(),
            service: spec.map(|it| it.service),
            description: Arc::new(Description::new(container, is_stopping, host_project.clone())),
            host_project,
            is_copy: false,
            placement: Arc::new(placement),
            is_reader: container.mounts.iter().any(|it| gives_access(it.source.as_ref(), socket)),
            has_socket: container.mounts.iter().any(|it| it.source.ends_with("/docker.sock")),
            process: Some(container.state.pid).filter(|pid| *pid != 0).zip(started_at),
        }
    }
}

/// The networks that a running container has joined, in DNS lookup order.
fn in_lookup_order(
    container: &Container,
    is_internal: impl Fn(&str) -> bool,
) -> Vec<(&String, &ContainerNetwork)> {
    let joined = container.network_settings.networks.iter();
    let mut joined: Vec<_> =
        joined.filter(|(_, on)| container.state.running && !on.endpoint_id.is_empty()).collect();
    // Sort the networks as Docker sorts bridge networks: by priority, number of gateways and name. A network has
    // one gateway per IP family unless it is internal.
    joined.sort_by_key(|(network, on)| {
        let gateways = if is_internal(&on.network_id) { 0 } else { on.addresses().len() };
        (Reverse(on.gw_priority), Reverse(gateways), *network)
    });
    joined
}

/// Whether a mount with this `source` exposes the API socket or its directory to a container, possibly through a
/// symlink such as `/var/run`. Symlinks are resolved only if the file name matches, because other sources may be on a
/// file system that hangs.
fn gives_access(source: &Path, socket: &Path) -> bool {
    let mut paths = socket.ancestors().take(2);
    paths.any(|ours| {
        source == ours || (source.file_name() == ours.file_name() && is_same_file(source, ours))
    })
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    fs::canonicalize(one).is_ok_and(|it| Some(it) == fs::canonicalize(other).ok())
}

/// The names that the container resolves to its own address: its name, its host name and its Compose service
/// name.
///
/// The Compose service name is excluded if there is no cluster service, because replicas then use that name
/// to discover each other.
fn own_names(container: &Container, has_service: bool) -> BTreeSet<String> {
    let own = [container.name.trim_start_matches('/'), &container.config.hostname];
    let mut names: BTreeSet<String> = own.map(str::to_ascii_lowercase).into();
    names.remove("");
    match compose_service(&container.config.labels).map(|name| name.to_ascii_lowercase()) {
        Some(service) if has_service => names.insert(service),
        Some(service) => names.remove(&service),
        None => false,
    };
    names
}

fn project_names(container: &Container, spec: &ServiceSpec) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    let networks = container.network_settings.networks.iter();
    for (network, on) in networks.filter(|(name, _)| *name != DEFAULT_BRIDGE) {
        for name in compose_names((container, spec), on) {
            all.entry(name).or_default().insert(network.to_ascii_lowercase());
        }
    }
    all
}

/// The ports that Docker publishes for a container, except for bindings whose host port Docker chooses.
pub(crate) fn docker_ports(container: &Container) -> Vec<PublishedPort> {
    let all = ListedPort::all(&container.host_config.port_bindings);
    all.filter_map(|it| ports::single_port(&it.protocol, it.public_port, it.private_port)).collect()
}

/// Combines the ports that Docker has published into ranges.
pub(crate) fn bound_ports<'a>(
    bindings: impl IntoIterator<Item = &'a ListedPort>,
) -> Vec<BoundRange> {
    let mut ranges: Vec<Published> = Vec::new();
    for port in bindings.into_iter().filter_map(ListedPort::mapping).collect::<BTreeSet<_>>() {
        let continues = |Published { front, to }: &Published| {
            (&front.bind, front.protocol) == (&port.front.bind, port.front.protocol)
                && front.port.checked_add(front.count) == Some(port.front.port)
                && to.checked_add(front.count) == Some(port.to)
        };
        match ranges.last_mut() {
            Some(last) if last.front.count < MAX_RANGE_LEN && continues(last) => {
                last.front.count += 1;
            }
            _ => ranges.push(port),
        }
    }
    // The ports on all addresses come first, because they matter most to a report that lists only some.
    ranges.sort_by_key(|it| it.front.bind != Bind::Any);
    ranges.into_iter().map(BoundRange).collect()
}

/// Ports that Docker has published. The saved inventory and the control API write even a single port as a range:
/// `[ADDRESS:]FIRST-LAST:FIRST-LAST/PROTOCOL`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String")]
pub struct BoundRange(pub Published);

impl From<BoundRange> for String {
    fn from(BoundRange(Published { front, to }): BoundRange) -> Self {
        let Front { bind, protocol, port, count } = front;
        let address = if let Bind::Address(at) = bind { bind_prefix(at) } else { Self::new() };
        let [host, target] =
            [port, to].map(|first| format!("{first}-{}", PortRange { first, count }.last()));
        format!("{address}{host}:{target}/{protocol}")
    }
}
