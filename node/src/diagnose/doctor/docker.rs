//! Warnings and faults of Docker's networks and containers, for `service ls`, `endpoint ls` and `doctor`.

use std::collections::BTreeSet;

use netdb::{MemberState, NetDb, NodeId, Stopped};
use netnode_api::{
    compose::DockerSetup,
    doctor::{Cause, Finding},
    services::PublishedPort,
};
use netnode_docker::{Difference, Inventory, KEY, Note, USAGE, Usages, listed_as};
use netnode_plan::{host::publish::Published, records::ServiceRecord};

use super::{Inputs, fault, limit, network_fault, warning};
use crate::{
    cluster::{projects, tables::cluster_table},
    diagnose::{Context, differences::lost_restrictions},
    networks::api,
};

/// Maximum number of container findings in one diagnosis.
const MAX_FINDINGS: usize = 20;

/// Reads the usage rows that each host's Docker plugin publishes, for one service or for all services.
pub(crate) async fn usages(db: &NetDb, only: Option<&ServiceRecord>) -> Result<Usages, Stopped> {
    let prefix = only.map_or_default(|record| format!("{}/", service_name(record)));
    let mut usages = Usages::default();
    for row in cluster_table(db, USAGE).await?.list(prefix).await? {
        usages.add(row.key(), row.value());
    }
    Ok(usages)
}

/// Returns the notes about a service, based on how each host's Docker plugin uses it. `name_if_up` returns the name of
/// a member, unless that member is down.
pub(crate) fn service_notes<'a>(
    usages: &Usages,
    record: &ServiceRecord,
    name_if_up: impl Fn(NodeId) -> Option<&'a str>,
) -> Vec<Note> {
    let host = |node: &str| name_if_up(node.parse().ok()?).map(str::to_owned);
    usages.notes(service_name(record), &record.network.to_string(), host)
}

/// Returns findings about the local Docker Engine's networks and containers.
pub(super) async fn findings(inputs: &Inputs<'_>) -> Vec<Finding> {
    let context = inputs.context;
    let Some(docker) = &context.docker else { return Vec::new() };
    // An error means that the node is stopping, which ends the diagnosis anyway.
    let notes = local_service_notes(inputs).await.unwrap_or_default();
    let compared = compare_networks(context).await;
    let convert = |cause, Note { what, is_fault }| Finding { is_fault, ..fault(cause, what) };
    let mut all =
        Vec::from_iter(compared.as_ref().err().and_then(|it| unreachable_engine(context, it)));
    all.extend(notes.into_iter().chain(docker.notes.all()).map(|it| convert(Cause::Container, it)));
    all.extend(blocked_containers(context, &docker.inventory));
    all.extend(policy_bypasses(context, &docker.inventory));
    all.sort_by_key(|it| !it.is_fault);
    let rest = "more not shown; run `netdbctl service ls` and `netdbctl ps` to see all warnings";
    limit(&mut all, MAX_FINDINGS, |more| warning(Cause::Container, format!("{more} {rest}")));
    let (differences, others) = compared.unwrap_or_default();
    let others = others.into_iter().map(|it| convert(Cause::Network, it));
    differences.into_iter().map(mismatch_finding).chain(others).chain(all).collect()
}

/// The differences between Docker's networks and the cluster's, and other problems of those networks.
type Comparison = (Vec<Difference>, Vec<Note>);

pub(super) async fn compare_networks(context: &Context) -> Result<Comparison, String> {
    let Some(docker) = &context.docker else { return Ok(Comparison::default()) };
    let catalog = context.networks.catalog();
    let all: Vec<_> = catalog.iter().map(|(id, listed)| api::network(id, listed)).collect();
    let projects = projects::read(&context.db).await.map_err(|error| error.to_string())?;
    netnode_docker::check_networks(docker, &all, &projects).await
}

/// Reads Docker's defaults for new networks. A host without the Docker plugin has none.
pub(crate) async fn setup(context: &Context) -> DockerSetup {
    let Some(docker) = &context.docker else { return DockerSetup::default() };
    netnode_docker::docker_setup(docker).await
}

/// Reports Docker's defaults for new networks that don't apply to netnode's networks.
pub(super) async fn ignored_defaults(context: &Context) -> Vec<Finding> {
    let Some(docker) = &context.docker else { return Vec::new() };
    netnode_docker::check_defaults(docker).await
}

/// Reports the rules and defaults of this host that Docker's containers escape on netnode's networks.
pub(super) async fn escaped_restrictions(context: &Context) -> Vec<Finding> {
    let Some(docker) = &context.docker else { return Vec::new() };
    let found = lost_restrictions(context, &netnode_docker::used_networks(docker).await).await;
    let unchecked = found.unchecked.map(|what| warning(Cause::Network, what));
    found.lost.into_iter().map(|what| fault(Cause::Network, what)).chain(unchecked).collect()
}

/// Reports the containers that netnode has kept from restarting.
pub(super) async fn failed_restarts(context: &Context) -> Option<Finding> {
    netnode_docker::failed_restarts(context.docker.as_ref()?).await
}

/// Returns a fault if the Docker Engine API is unreachable although Docker containers are attached to netnode's
/// networks.
fn unreachable_engine(context: &Context, error: &str) -> Option<Finding> {
    let endpoints = context.endpoints.list();
    endpoints.iter().filter_map(|it| it.local.key.as_ref()).find(|key| key.starts_with(KEY))?;
    let what = format!(
        "netnode cannot read the names, labels and health of Docker's containers: {error}. Start Docker, or \
         correct the `docker_engine` setting"
    );
    Some(fault(Cause::Container, what))
}

/// Warnings about containers that have policy rules, but can get around them.
fn policy_bypasses(context: &Context, inventory: &Inventory) -> Vec<Finding> {
    let (catalog, endpoints) = (context.networks.catalog(), context.endpoints.list());
    let restricted = endpoints.iter().filter_map(|endpoint| {
        let workload = endpoint.local.workload(&catalog);
        let has_rules = workload.ingress.is_some() || workload.egress.is_some();
        endpoint.local.key.as_ref().filter(|_| has_rules)
    });
    let index = inventory.read();
    let bypasses: BTreeSet<_> = restricted.flat_map(|key| index.bypasses(key)).collect();
    let describe = |(name, how)| format!("container {name} can bypass its policy rules: {how}");
    bypasses.into_iter().map(|it| warning(Cause::Container, describe(it))).collect()
}

/// Returns warnings about new containers that can't start, because a host port that they publish is already published
/// by a different service.
fn blocked_containers(context: &Context, inventory: &Inventory) -> Vec<Finding> {
    let (services, shown) = (context.services.all(), context.endpoints.watch().borrow().clone());
    let open = services.iter().flat_map(|(_, listed)| {
        let ports = listed.record.ports.iter().filter(|port| shown.mesh.open.contains(port));
        ports.map(|port| (&listed.record, Published::from(*port).front))
    });
    let open: Vec<_> = open.filter(|(_, front)| !front.is_range()).collect();
    let blocked = |(container, service, port): (&str, Option<&str>, &PublishedPort)| {
        let (holder, _) = open.iter().find(|(record, front)| {
            (front.port, front.protocol.to_string()) == (port.published, port.protocol.clone())
                && service != Some(service_name(record))
        })?;
        let what = format!(
            "container {container} cannot publish port {}, because service {} already publishes \
             that port through the routing mesh. Use a different port for the container or the service",
            port.published, holder.name
        );
        Some(warning(Cause::Container, what))
    };
    inventory.read().unstarted_ports().filter_map(blocked).collect()
}

async fn local_service_notes(inputs: &Inputs<'_>) -> Result<Vec<Note>, Stopped> {
    let (context, usages) = (inputs.context, usages(&inputs.context.db, None).await?);
    let name_if_up = |node| {
        let info = inputs.members.iter().find(|info| info.member.id == node)?;
        let is_up = !matches!(info.state, MemberState::Failed | MemberState::Left);
        Some(info.name.as_ref().filter(|_| is_up)?.as_str())
    };
    let (own, mut notes) = (context.db.id().to_string(), Vec::new());
    for (_, listed) in context.services.all().iter() {
        let record = &listed.record;
        if usages.nodes(service_name(record), &record.network.to_string()).contains(&own) {
            let (subject, all) =
                (format!("service {}", record.name), service_notes(&usages, record, name_if_up));
            notes.extend(all.iter().map(|note| note.about(&subject)));
        }
    }
    Ok(notes)
}

/// Reports a cluster network whose settings differ from the corresponding Docker network.
fn mismatch_finding(Difference { name, network, what, is_used }: Difference) -> Finding {
    let effect = if is_used {
        "Containers on this host are attached to it anyway"
    } else {
        "Containers on this host that use it cannot start"
    };
    let what = what.join("; ");
    let message = format!(
        "cluster network {network} does not match Docker network {name}: {what}. {effect}. \
         Recreate the Docker network on this host with the cluster's settings. To change the \
         cluster's settings instead, remove the network on all hosts and create it again"
    );
    network_fault(Cause::Network, network, message)
}

fn service_name(record: &ServiceRecord) -> &str {
    listed_as(record.name.as_str(), &record.labels)
}
