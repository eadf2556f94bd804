//! Checks a client that has no running container to send probes from: a service that is stopped or in a crash loop, and
//! a job of `docker compose run`. Its destination and the destination's rules can still be checked.

use netdb::{Name, NodeId};
use netnode_api::{naming::Match, why::Step};
use netnode_docker::FoundContainer;
use netnode_plan::{
    access::{Group, Identity},
    records::PolicyLabels,
};

use super::{
    cluster::{Cluster, Container},
    destination::Destination,
    missing, placed, policy,
};
use crate::diagnose::{Reason, placed::service_name};

/// A service of a Compose project.
struct Client<'a> {
    project: &'a str,
    service: &'a str,
}

/// Continues the explanation of a Docker container that doesn't run, or runs only between its restarts.
pub(super) async fn check_container(
    cluster: &Cluster,
    found: &FoundContainer,
    to: &Destination,
) -> Vec<Step> {
    let names = found.details.project.as_deref().zip(found.details.service.as_deref());
    let Some((project, service)) = names else { return Vec::new() };
    Client { project, service }.check_destination(cluster, Some(&found.name), to).await
}

/// Explains the service `PROJECT_SERVICE`, as `policy denied` names it, or a placed service `SERVICE`. Returns `None` if
/// no project has such a service.
pub(super) async fn check_service(
    cluster: &Cluster,
    (name, host): (&str, Option<NodeId>),
    to: &Destination,
) -> Option<Vec<Step>> {
    let client = find_service(cluster, name)?;
    let Client { project, service } = client;
    let query = format!("project:{project}:{service}");
    let found = match host {
        Some(node) => missing::find_on_host(cluster, node, &query).await,
        None => missing::find_in_docker(cluster, &query).await,
    };
    let mut hosts = placed::named(cluster, Some(project), service)
        .filter(|it| host.is_none_or(|host| it.host_id == host.to_string()));
    let first = found.as_ref().map(|it| missing::explain_docker_container(cluster, "source", it));
    let first = first.or_else(|| hosts.find_map(|it| placed::explain(cluster, "source", it)));
    let first = first.unwrap_or_else(|| {
        let detail = format!("service {service} of project {project} has no container");
        Reason::NotRunning.fail("source", detail).with_advice(
            "To test a connection of a `docker compose run` job, run this command while the job runs.",
        )
    });
    let name = found.as_ref().map(|(_, it)| &*it.name);
    Some([vec![first], client.check_destination(cluster, name, to).await].concat())
}

/// A container may always connect to itself. If the user has named its service instead, the client may be another
/// container of that service. Returns a failed step if the rules deny those containers.
pub(super) fn check_siblings(
    cluster: &Cluster,
    (name, source): (&str, &Container),
    to: &Destination,
) -> Option<Step> {
    let (endpoint, labels) = (&source.endpoint, &source.endpoint.policy);
    (endpoint.matches(name)? == Match::Service).then_some(())?;
    let project = labels.project.as_deref()?;
    let service = endpoint.service_named(name)?.strip_prefix(project)?.strip_prefix('_')?;
    let client = Client { project, service };
    let is_source = |it: &&Container| it.node == source.node && it.endpoint.netns == endpoint.netns;
    let servers: Vec<_> = client.servers(cluster, to).into_iter().filter(is_source).collect();
    let what =
        format!("other containers of service {service}, such as a `docker compose run` job,");
    client.check_rules(cluster, &servers, (None, &what), to).filter(Step::is_failure)
}

fn find_service<'a>(cluster: &'a Cluster, name: &str) -> Option<Client<'a>> {
    let records = cluster.projects.participants.iter().map(|it| &it.record);
    let mut all = records.flat_map(|it| it.services.keys().map(|service| (&it.project, service)));
    let qualified = all.find(|(project, it)| service_name(project, it).eq_ignore_ascii_case(name));
    let (project, service) = qualified.or_else(|| {
        let is_named = |project: &str, service: &str| {
            let replica = name.strip_prefix(&format!("{project}-{service}-"));
            service.eq_ignore_ascii_case(name)
                || replica.is_some_and(|it| it.parse::<u32>().is_ok())
        };
        let placed = cluster.placed.services.iter().map(|it| (&it.project, &it.service));
        let mut placed = placed.filter(|(project, service)| is_named(project, service));
        placed.next().filter(|first| placed.all(|it| it == *first))
    })?;
    Some(Client { project, service })
}

impl Client<'_> {
    /// `container` is the name of the client's container, if it has one.
    async fn check_destination(
        &self,
        cluster: &Cluster,
        container: Option<&str>,
        to: &Destination,
    ) -> Vec<Step> {
        let (servers, project) = (self.servers(cluster, to), Some(self.project));
        let hosts = placed::named(cluster, project, &to.host);
        let mut steps: Vec<_> =
            hosts.filter_map(|it| placed::explain(cluster, "name", it)).collect();
        if let Some(server) = servers.first().filter(|_| steps.is_empty()) {
            steps.push(if cluster.is_down(server.node) {
                missing::explain_host_down(cluster, "name", server).await
            } else {
                Step::ok("name", format!("{} is {}", to.host, cluster.describe(server)))
            });
        }
        let what = format!("service {}", self.service);
        steps.extend(self.check_rules(cluster, &servers, (container, &what), to));
        steps.extend(placed::check_files(cluster, project));
        steps
    }

    /// The endpoints of the destination, if it is in the client's project or is named in full.
    fn servers<'a>(&self, cluster: &'a Cluster, to: &Destination) -> Vec<&'a Container> {
        let is_server = |it: &&Container| match it.endpoint.matches(&to.host) {
            None | Some(Match::Id) => false,
            Some(Match::Service | Match::Alias) => {
                it.endpoint.policy.project.as_deref() == Some(self.project)
                    || it.endpoint.policy.services.contains(&to.host)
            }
            Some(_) => true,
        };
        let mut all: Vec<_> = cluster.containers.iter().filter(is_server).collect();
        all.sort_by_key(|it| cluster.is_down(it.node));
        all
    }

    /// The client's networks are unknown, so the check fails only if all of the server's endpoints deny it.
    fn check_rules(
        &self,
        cluster: &Cluster,
        servers: &[&Container],
        (container, what): (Option<&str>, &str),
        to: &Destination,
    ) -> Option<Step> {
        let name = service_name(self.project, self.service);
        let (project, services) = (Some(self.project.to_owned()), [name.clone()].into());
        let labels = PolicyLabels { project, services, ..PolicyLabels::default() };
        let mut identity = Identity::new(&Name::new(&name).ok()?, None, Some(&labels));
        identity.0.extend(container.map(|it| Group::Name(it.to_ascii_lowercase())));
        let check =
            |it: &&Container| policy::of_identity(cluster, it, (&identity, &name), what, to);
        let steps = servers.iter().map(check).collect::<Option<Vec<_>>>()?;
        steps.into_iter().min_by_key(Step::is_failure)
    }
}
