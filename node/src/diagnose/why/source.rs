//! Finds the source container of the connection to check.

use std::{net::IpAddr, sync::Arc};

use netdb::NodeId;
use netnode_api::{
    compose::RunState,
    endpoints::EndpointState,
    error::{Code, Problem},
    why::{Step, WhyRequest},
};
use netnode_kernel::Namespace;
use netnode_plan::{
    host::planner::Local,
    records::{NetworkId, ServiceRecord, host_endpoint_name},
};

use super::{
    Progress, WhyError, absent_client,
    cluster::{Cluster, Container},
    destination::{self, Destination},
    missing, placed, policy,
};
use crate::{
    diagnose::{Reason, list},
    endpoints::policy_labels::Member,
};

/// The local container from which the connection is tested.
pub(super) struct Source {
    pub(super) name: String,
    pub(super) namespace: Arc<Namespace>,
    /// The container's endpoints.
    pub(super) locals: Vec<Local>,
    /// The same endpoints, as subjects of network policies.
    pub(super) members: Vec<Member>,
    /// The names of the container's networks, formatted for display.
    pub(super) networks: String,
    /// The names of the container's services.
    services: Vec<String>,
    /// The diagnostic steps about the source container, which begin the explanation.
    pub(super) steps: Vec<Step>,
}

impl Source {
    /// If the container has ended since it was listed, returns the explanation that replaces its failed checks.
    pub(super) async fn explain_exit(
        &self,
        cluster: &Cluster,
        to: &Destination,
    ) -> Option<Vec<Step>> {
        if self.locals.iter().any(|it| !cluster.context.endpoints_in(&it.netns).is_empty()) {
            return None;
        }
        for service in &self.services {
            let client = (service.as_str(), Some(cluster.own));
            if let Some(steps) = absent_client::check_service(cluster, client, to).await {
                return Some(steps);
            }
        }
        Some(vec![
            Reason::NotRunning.fail("source", format!("{} stopped during the check", self.name)),
        ])
    }

    /// Whether all of the container's networks are internal.
    pub(super) fn is_internal(&self, cluster: &Cluster) -> bool {
        self.locals
            .iter()
            .all(|it| cluster.network(it.network).is_some_and(|on| on.options.internal))
    }

    /// The container's Compose project.
    pub(super) fn project(&self) -> Option<&str> {
        self.members.iter().find_map(|it| it.labels.project.as_deref())
    }

    /// The containers on this container's networks.
    pub(super) fn peers<'a>(&self, cluster: &'a Cluster) -> impl Iterator<Item = &'a Container> {
        cluster.containers.iter().filter(|it| self.local_for(it).is_some())
    }

    /// The services on this container's networks.
    pub(super) fn services<'a>(
        &self,
        cluster: &'a Cluster,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        cluster.services.iter().filter(|it| self.locals.iter().any(|own| own.network == it.network))
    }

    /// This container's endpoint whose subnet contains the address.
    pub(super) fn local_near(&self, address: IpAddr) -> Option<&Local> {
        self.locals.iter().find(|it| it.addresses.iter().any(|net| net.contains(&address)))
    }

    /// This container's endpoint on the network of `other`.
    pub(super) fn local_for(&self, other: &Container) -> Option<&Local> {
        let network: NetworkId = other.endpoint.network.parse().ok()?;
        self.locals.iter().find(|it| it.network == network)
    }
}

/// Finds the source container by `NAME` or `NAME@HOST`. A name match is preferred to an ID, address or service match,
/// and a local container to a remote container. `@HOST` is the host itself, and so is `HOST` if no container matches.
///
/// Returns `Ok(Err(_))` if the checks can't run on this host. That value holds either the final explanation, or the
/// host to which the request must be forwarded.
pub(super) async fn find(
    cluster: &Cluster,
    WhyRequest { from: text, to, .. }: &WhyRequest,
    destination: &Destination,
) -> Result<Result<Source, Progress>, WhyError> {
    let (name, host) =
        text.split_once('@').map_or((text.as_str(), None), |(name, host)| (name, Some(host)));
    let no_host =
        |host| not_found(&format!("host {host}"), "run `netdbctl hosts` to list the hosts");
    let host = host.map(|host| cluster.find_host(host).ok_or_else(|| no_host(host))).transpose()?;
    let mut found = select(cluster, name, host);
    if found.is_none() && host.is_none_or(|host| host == cluster.own) {
        found = find_device_gateway(cluster, name).await?;
    }
    if found.is_none()
        && !name.is_empty()
        && let Some(in_docker) = match host {
            Some(node) => missing::find_on_host(cluster, node, name).await,
            None => missing::find_in_docker(cluster, name).await,
        }
    {
        // If the container shares another container's network namespace, as a sidecar does, use that other container's
        // endpoints.
        let (node, container) = &in_docker;
        let is_sharing = container.is_running && !container.is_stranded;
        let owner = container.shares_network_of.as_ref().filter(|_| is_sharing);
        found = owner.and_then(|owner| select(cluster, owner, Some(*node)));
        // Docker accepts names that netnode doesn't register, such as a full ID.
        let mut own = cluster.containers.iter().filter(|it| it.belongs_to(container));
        found = found.or(own.next().filter(|_| container.is_running));
        if found.is_none() {
            let mut steps = vec![missing::explain_docker_container(cluster, "source", &in_docker)];
            if steps.iter().any(|it| it.cause == Some(Reason::NotRunning.code())) {
                steps.extend(absent_client::check_container(cluster, container, destination).await);
            }
            return Ok(Err(Progress::Done(steps)));
        }
    }
    if let (None, Some(node)) = (found, cluster.find_host(text.trim_start_matches('@'))) {
        let message = format!("{} has no address on any overlay", cluster.host(node));
        let problem = Problem::new(Code::NotFound, message)
            .with_hint("check that the host is up and has the `host_access` setting");
        found = Some(select(cluster, &host_endpoint_name(node), Some(node)).ok_or(problem)?);
    }
    let Some(found) = found else {
        if let Some(steps) = absent_client::check_service(cluster, (name, host), destination).await
        {
            return Ok(Err(Progress::Done(steps)));
        }
        let similar = missing::most_similar(
            name,
            cluster.containers.iter().flat_map(|it| it.endpoint.names()),
        );
        let hint = similar.map(|it| format!("did you mean {it}?"));
        let hint = hint.as_deref().unwrap_or("run `netdbctl ps --all` to list the containers");
        return Err(not_found(&format!("container {text}"), hint).into());
    };
    Ok(if cluster.is_down(found.node) || cluster.absences.contains_key(&found.node) {
        Err(missing::explain_host_down(cluster, "source", found).await.into())
    } else if found.node == cluster.own {
        local_source(cluster, found).and_then(|it| reject_short_name(cluster, it, to))
    } else {
        Err(Progress::Forward(found.node, WhyRequest::new(&found.endpoint.id, to)))
    })
}

/// Returns a failed step if the source is a service that may not connect to itself from another container.
pub(super) fn check_siblings(cluster: &Cluster, request: &WhyRequest) -> Option<Step> {
    let (name, host) = match request.from.split_once('@') {
        Some((name, host)) => (name, Some(cluster.find_host(host)?)),
        None => (request.from.as_str(), None),
    };
    let to = destination::without_url(&request.to).parse().ok()?;
    absent_client::check_siblings(cluster, (name, select(cluster, name, host)?), &to)
}

/// Finds the gateway of a local device by `DEVICE` or `DEVICE.NETWORK`.
async fn find_device_gateway<'a>(
    cluster: &'a Cluster,
    name: &str,
) -> Result<Option<&'a Container>, WhyError> {
    let (devices, mut matching) = (&cluster.context.devices, Vec::new());
    let all = devices.status().await?;
    for (tunnel, device) in
        all.iter().flat_map(|it| it.tunnel.devices.iter().map(|device| (&it.tunnel, device)))
    {
        let is_named = |it: &&crate::devices::Grant| {
            name == device.name.as_str() || name == format!("{}.{}", device.name, it.name)
        };
        matching.extend(device.networks.iter().find(is_named).map(|grant| (tunnel, device, grant)));
    }
    let Some(&(tunnel, device, grant)) = matching.first() else { return Ok(None) };
    if matching.len() > 1 {
        let problem = Problem::new(Code::Invalid, format!("several devices are named {name}"));
        return Err(problem
            .with_hint(format!("add the network, as in {name}.{}", grant.name))
            .into());
    }
    let endpoint = devices.endpoint(tunnel, device, grant);
    Ok(endpoint.and_then(|it| select(cluster, &it.id.to_string(), Some(cluster.own))))
}

fn select<'a>(cluster: &'a Cluster, name: &str, host: Option<NodeId>) -> Option<&'a Container> {
    let candidates = cluster.containers.iter().filter(|it| host.is_none_or(|host| it.node == host));
    let matches = candidates.filter_map(|it| Some((it.endpoint.matches(name)?, it)));
    let best =
        matches.min_by_key(|(how, it)| (*how, cluster.is_down(it.node), it.node != cluster.own));
    best.map(|(_, it)| it)
}

/// Explains the failure if a host with `host_access` connects to a container by its short name.
fn reject_short_name(cluster: &Cluster, source: Source, to: &str) -> Result<Source, Progress> {
    let name = to.split(':').next().unwrap_or(to);
    let is_host = source.locals.iter().any(Local::is_host_access);
    let server = source.peers(cluster).find(|it| it.has_name(name));
    let Some(server) = server.filter(|_| is_host && !name.contains('.')) else { return Ok(source) };
    let advice = format!("Use {name}.{}.{}.", server.network(), cluster.context.dns.domain());
    let detail = format!("short names such as {name} don't resolve on {}", source.name);
    Err(Reason::UnknownName.fail("name", detail).with_advice(advice).into())
}

fn local_source(cluster: &Cluster, found: &Container) -> Result<Source, Progress> {
    let (name, netns) = (found.endpoint.name.clone(), &found.endpoint.netns);
    let namespace = cluster.context.endpoints.sandboxes().find(netns);
    let Some(namespace) =
        namespace.ok().filter(|it| !(found.endpoint.handed_over && it.is_hosts()))
    else {
        if let EndpointState::Error(why) = &found.endpoint.state {
            return Err(Reason::Endpoint.fail("source", format!("{name}: {why}")).into());
        }
        let detail = format!("{} is not running", cluster.describe(found));
        return Err(Reason::NotRunning.fail("source", detail).into());
    };
    let all =
        cluster.containers.iter().filter(|it| it.node == found.node && it.endpoint.netns == *netns);
    let all: Vec<&Container> = all.collect();
    let networks = list(all.iter().map(|it| it.network().to_owned()));
    let plural = if all.len() > 1 { "s" } else { "" };
    let is_host = namespace.is_hosts() && name == host_endpoint_name(found.node);
    let name = if is_host { cluster.host(found.node) } else { name };
    let title = if is_host { name.clone() } else { cluster.describe(found) };
    let mut steps = vec![Step::ok("source", format!("{title}, network{plural} {networks}"))];
    for container in &all {
        let Some(why) = container.fault() else { continue };
        let detail = format!("{name} on network {}: {why}", container.network());
        steps.push(Reason::Endpoint.fail("source", detail));
    }
    steps.extend(check_crash_loop(cluster, found));
    steps.extend(all.iter().any(|it| it.endpoint.policy.pending).then(|| policy::pending(&name)));
    let members = all.iter().filter_map(|it| Member::new(&it.endpoint)).collect();
    let locals = cluster.context.endpoints_in(netns);
    let services = found.endpoint.policy.services.clone();
    Ok(Source { name, namespace, locals, members, networks, services, steps })
}

/// Warns about a client that runs only for the moment.
fn check_crash_loop(cluster: &Cluster, client: &Container) -> Option<Step> {
    let mut services =
        client.endpoint.policy.services.iter().flat_map(|it| placed::named(cluster, None, it));
    let looping = services.find(|it| it.is_self && it.state == RunState::Restarting)?;
    let step = placed::explain(cluster, "source", looping)?;
    Some(Step::warn("source", step.detail).with_advice(step.advice?))
}

fn not_found(what: &str, hint: &str) -> Problem {
    Problem::new(Code::NotFound, format!("{what} not found")).with_hint(hint)
}
