//! Plans the network policies in the host's namespace. Rules are parsed only for the containers whose inputs have
//! changed since the last plan.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use ipnet::IpNet;

use super::{Local, Plan, Planner, State};
use crate::{
    access::{Rule, Rules},
    cow_map::CowMap,
    host::{
        firewall::{GuardedContainer, HostAccess, HostBridge, HostFirewall, HostPort, PortHold},
        links::{HOST, Links, Netns, port_name},
    },
    records::{EndpointId, LinkName},
};

/// The ports of Docker's gateway bridge whose other end is in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DockerGateway {
    /// For each container namespace that could be inspected, its port on Docker's gateway bridge, if it has one.
    pub sandboxes: BTreeMap<String, Option<HostPort>>,
    /// The bridge ports that could not be matched to any entry of `sandboxes`.
    pub other_ports: BTreeSet<LinkName>,
}

/// The inputs and the cached result of planning the network policies that are enforced in the host's namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct HostAccessPlan {
    docker: DockerGateway,
    /// The containers that network policies restrict, by sandbox. The entry [`HOST`] stands for all endpoints that are
    /// not yet in their containers.
    containers: CowMap<String, GuardedContainer>,
    /// The last result. `None` if policies restrict no container, or if an input has changed.
    cached: Option<Arc<HostAccess>>,
    /// The endpoints that are not yet in their containers, and whose sandboxes can't be found. The value holds the
    /// lookup error and the ports on Docker's gateway bridge that matched no known sandbox at that time. One of those
    /// ports may belong to the endpoint's container.
    failed: BTreeMap<EndpointId, (State, BTreeSet<LinkName>)>,
    has_docker: bool,
    has_domains: bool,
    lacks_labels: bool,
}

impl Planner {
    /// Whether the last plan has domain rules, which need conntrack labels.
    pub fn needs_conntrack_labels(&self) -> bool {
        self.host_access.has_domains
    }

    /// Omits domain rules from all later plans, because the kernel would reject the whole ruleset.
    pub fn handle_missing_conntrack_labels(&mut self) {
        (self.host_access.lacks_labels, self.outdated.all, self.stale) = (true, true, true);
    }

    /// Whether the last plan depends on [`Self::handle_docker_gateway`].
    pub fn needs_docker_gateway(&self) -> bool {
        self.host_access.has_docker
    }

    /// Replaces the observed ports of Docker's gateway bridge.
    pub fn handle_docker_gateway(&mut self, now: DockerGateway) {
        let before = &self.host_access.docker;
        if *before == now {
            return;
        }
        let paths = before.sandboxes.keys().chain(now.sandboxes.keys());
        let changed = paths.filter(|path| before.sandboxes.get(*path) != now.sandboxes.get(*path));
        self.outdated.containers.extend(changed.cloned());
        (self.host_access.docker, self.host_access.cached, self.stale) = (now, None, true);
    }

    /// Records that an endpoint's container has started, but its network namespace can't be found.
    ///
    /// Also records the unidentified ports that Docker's gateway bridge has at this time. The container's port must be
    /// among them, so ports that appear later need not be blocked on behalf of this endpoint.
    pub fn handle_failed_hand_over(&mut self, id: EndpointId, error: State) {
        let access = &mut self.host_access;
        access.failed.insert(id, (error, access.docker.other_ports.clone()));
        (access.cached, self.stale) = (None, true);
    }

    /// The error from looking up the sandbox of an endpoint that was handed to a container runtime. It is kept until
    /// the endpoint has a sandbox.
    pub fn failed_hand_over(&self, id: EndpointId) -> Option<&State> {
        self.host_access.failed.get(&id).map(|(error, _)| error)
    }

    /// Adds the policies of the host's namespace to `plan`, which must already contain all links.
    pub(super) fn plan_host_access(&mut self, plan: &mut Plan) {
        self.host_access.failed.retain(|id, _| self.locals.get(id).is_some_and(Local::is_waiting));
        if self.outdated.all || !self.outdated.containers.is_empty() {
            self.host_access.containers = self.guarded_containers();
            self.host_access.cached = None;
            let has_docker = self.guarded_docker_endpoints().next().is_some();
            self.host_access.has_docker = has_docker;
            let egress = self.host_access.containers.values().flat_map(|it| &it.egress);
            let has_domains = egress.flat_map(|(_, rules)| &rules.valid).any(Rule::is_domain);
            self.host_access.has_domains = has_domains;
        }
        if self.host_access.containers.is_empty() {
            return;
        }
        let wanted = Arc::make_mut(&mut plan.desired);
        let links = wanted.links.get(&Netns::Host).into_iter().flat_map(Links::values);
        let addresses = links.flat_map(|link| &link.addresses).chain(&self.setup.addresses);
        let addresses: BTreeSet<IpNet> = addresses.copied().collect();
        let cached = self.host_access.cached.take().filter(|it| it.host_addresses == addresses);
        let access = cached.unwrap_or_else(|| Arc::new(self.build_host_access(addresses)));
        self.host_access.cached = Some(Arc::clone(&access));
        let firewall = HostFirewall { host_access: Some(access), ..HostFirewall::default() };
        wanted.add_host_firewall(firewall);
    }

    fn guarded_containers(&self) -> CowMap<String, GuardedContainer> {
        let is_outdated =
            |path: &String| self.outdated.all || self.outdated.containers.contains(path);
        let mut all = self.host_access.containers.clone();
        for path in self.host_access.containers.keys().filter(|path| is_outdated(path)) {
            all.remove(path);
        }
        let mut outdated: BTreeMap<&String, GuardedContainer> = BTreeMap::new();
        for (id, local) in self.locals.iter().filter(|(_, it)| is_outdated(&it.netns)) {
            let container = outdated.entry(&local.netns).or_default();
            container.ports.extend(self.host_port(*id, local));
            self.add_endpoint(container, *id, local);
        }
        outdated.retain(|_, it| it.is_pending || it.ingress.is_some() || it.egress.is_some());
        for (path, mut container) in outdated {
            if self.host_access.lacks_labels
                && let Some((_, rules)) = &mut container.egress
            {
                rules.valid.retain(|rule| !rule.is_domain());
            }
            container.ports.extend(self.host_access.docker.sandboxes.get(path).cloned().flatten());
            all.insert(path.clone(), container);
        }
        all
    }

    fn add_endpoint(&self, container: &mut GuardedContainer, id: EndpointId, local: &Local) {
        container.docker_ports.add(&local.docker_ports);
        // An endpoint's policy labels are still enforced after its network has been removed.
        let applies =
            self.catalog.get(local.network).is_none_or(|it| it.record.supports_policies());
        if applies && (local.netns != HOST || local.is_waiting()) {
            let workload = local.workload(&self.catalog);
            container.is_pending |= workload.is_pending;
            container.covered.add(&workload.covered);
            add_rules(&mut container.ingress, id, workload.ingress);
            add_rules(&mut container.egress, id, workload.egress);
        }
    }

    /// The endpoints that are not yet in their containers. Docker's proxy accepts clients before then, and would relay
    /// their data later, so the host ports need their rules already.
    fn starting_containers(&self) -> impl Iterator<Item = (String, GuardedContainer)> {
        let waiting = self.locals.iter().filter(|(_, it)| it.is_waiting());
        waiting.filter(|(_, it)| !it.docker_ports.published.is_empty()).filter_map(|(id, local)| {
            let mut container = GuardedContainer::default();
            self.add_endpoint(&mut container, *id, local);
            container.egress = None;
            (container.is_pending || container.ingress.is_some())
                .then(|| (id.to_string(), container))
        })
    }

    /// An endpoint's port on one of netnode's bridges in the host's namespace.
    fn host_port(&self, id: EndpointId, local: &Local) -> Option<HostPort> {
        let (id, bridge, mac, addresses) = match &local.egress_link {
            Some(out) => (out.id.unwrap_or(id), HostBridge::Gateway, out.mac, &out.addresses),
            None if self.catalog.get(local.network)?.record.driver.is_bridge() => {
                (id, HostBridge::Network, local.mac, &local.addresses)
            }
            None => return None,
        };
        let addresses = addresses.iter().map(IpNet::addr).collect();
        Some(HostPort { name: port_name(id)?, bridge, mac, addresses })
    }

    fn build_host_access(&self, host_addresses: BTreeSet<IpNet>) -> HostAccess {
        let (mut containers, docker) =
            (self.host_access.containers.clone(), &self.host_access.docker);
        containers.remove(&String::from(HOST));
        containers.extend(self.starting_containers());
        let own = self.locals.iter().filter_map(|(id, local)| self.host_port(*id, local));
        let mut other_ports = docker.other_ports.clone();
        other_ports.extend(own.map(|port| port.name).chain(docker.known_ports()));
        for port in containers.values().flat_map(|container| &container.ports) {
            other_ports.remove(&port.name);
        }
        let (lans, lacks_log) = (self.setup.lans.clone(), self.setup.lacks_log);
        HostAccess {
            containers,
            other_ports,
            host_addresses,
            lans,
            hold: self.port_hold(),
            lacks_log,
        }
    }

    fn port_hold(&self) -> Option<PortHold> {
        let docker = &self.host_access.docker;
        // Skip endpoints on internal networks, because Docker doesn't connect a container to its gateway bridge for an
        // internal network.
        let leads_out = |(_, local): &(&EndpointId, &Local)| {
            self.catalog.get(local.network).is_none_or(|it| !it.record.options.internal)
        };
        let (mut found, mut suspects) = (Vec::new(), Vec::new());
        for (id, local) in self.guarded_docker_endpoints().filter(leads_out) {
            match self.host_access.failed.get(id) {
                Some((_, ports)) => suspects.push(ports),
                None => found.push(docker.sandboxes.get(&local.netns)),
            }
        }
        if suspects.is_empty() && found.iter().all(|port| matches!(port, Some(Some(_)))) {
            return None;
        }
        let mut hold = PortHold {
            released: docker.known_ports().collect(),
            undecided: docker.other_ports.clone(),
        };
        if found.iter().all(Option::is_some) {
            let is_later = |port: &LinkName| !suspects.iter().any(|ports| ports.contains(port));
            hold.released.extend(hold.undecided.extract_if(.., is_later));
        }
        Some(hold)
    }

    fn guarded_docker_endpoints(&self) -> impl Iterator<Item = (&EndpointId, &Local)> {
        // Endpoints that are not yet in their containers all share the `HOST` entry of `containers`, so check each
        // endpoint's own workload.
        self.locals.iter().filter(move |(_, local)| {
            local.handed_over
                && self.host_access.containers.contains_key(&local.netns)
                && (!local.is_waiting() || local.workload(&self.catalog).is_guarded())
        })
    }
}

impl DockerGateway {
    fn known_ports(&self) -> impl Iterator<Item = LinkName> {
        self.sandboxes.values().flatten().map(|port| port.name.clone())
    }
}

fn add_rules<P: Ord>(
    all: &mut Option<(EndpointId, Rules<P>)>,
    id: EndpointId,
    more: Option<Rules<P>>,
) {
    match (all, more) {
        (Some((_, all)), Some(more)) => {
            all.valid.extend(more.valid);
            all.invalid.extend(more.invalid);
        }
        (all @ None, more) => *all = more.map(|rules| (id, rules)),
        (Some(_), None) => {}
    }
}
