//! Publishes the ports in a service's label. An unavailable port must never prevent the other ports from
//! being published, and a label that exceeds a limit must change nothing.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use netnode_api::{
    client::ClientError,
    services::{PublishedPort, Service, UpdateService},
};
use tokio::{sync::Mutex, time::sleep};

use crate::{
    engine::ContainerSummary,
    env::Env,
    error::{Result, with_hint},
    labels::{
        names::{ServiceSpec, service_spec},
        ports,
    },
    notes::{Note, record_attempt},
    services::{catalog::is_idle, usage::listed_as, usage_table},
    tables,
};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Selects which idle services (those without backends) lose a port that another service requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PortEviction<'a> {
    /// Take ports from any service without backends. As in Docker, a starting container can take the ports of stopped
    /// containers.
    Idle,
    /// Take ports only from services that have no containers at all, and from the listed services, which have had no
    /// backends for a long time. A service whose containers are restarting keeps its ports.
    Abandoned(&'a BTreeSet<String>),
}

/// Publishes the ports of one service at a time.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    publish_lock: Mutex<()>,
}

impl Publisher {
    /// Publishes the ports in a container's `netnode.publish` label. A container has one service per network: `first`
    /// gets the label and the ports, and the label is cleared from `others`.
    pub(crate) async fn apply_label(
        &self,
        env: &Env,
        first: Option<Service>,
        others: Vec<Service>,
        spec: &ServiceSpec,
    ) -> Result<()> {
        // `limit_note` reports the label.
        if ports::check_limits(spec.publish_labels(), first.as_ref()).is_err() {
            return Ok(());
        }
        for other in others {
            relabel(env, other, ("", None)).await?;
        }
        if let Some(first) = first {
            // Ports that can't be published are not reported here. The periodic check of services in the `review`
            // module reports them.
            let first = relabel(env, first, spec.publish_labels()).await?;
            self.publish(env, &first, PortEviction::Idle).await?;
        }
        Ok(())
    }

    /// Publishes the missing ports from a service's label. Returns a message for each port that was skipped.
    pub(crate) async fn publish(
        &self,
        env: &Env,
        service: &Service,
        evict: PortEviction<'_>,
    ) -> Result<Vec<String>> {
        let (mut missing, mut notes) = ports::parse(&ports::stored_label(service));
        missing.retain(|port| !service.ports.contains(port));
        if missing.is_empty() {
            return Ok(notes);
        }
        // Replicas start concurrently, and would all try to publish the same ports.
        let _publishing = self.publish_lock.lock().await;
        let (all, mut free) = (env.node.services().await?, Vec::new());
        let Some(service) = all.iter().find(|now| now.id == service.id) else { return Ok(notes) };
        // A host with release 0.5.0 stores any label, and a user can add ports afterwards.
        let label = ports::stored_label(service);
        if let Err(why) = ports::check_limits((&label, None), Some(service)) {
            notes.push(format!("no further port is published, because {why}"));
            return Ok(notes);
        }
        let (wanted, _) = ports::parse(&label);
        missing.retain(|port| wanted.contains(port) && !service.ports.contains(port));
        for port in missing {
            let others = all.iter().filter(|other| other.id != service.id);
            match free_port(env, service, &port, others, evict).await? {
                Some(why) => notes.push(format!("port {port} is not published: {why}")),
                None => free.push(port),
            }
        }
        if free.is_empty() || add_ports(env, service, &free).await?.is_none() {
            return Ok(notes);
        }
        // The daemon rejected the batch, so retry each port separately. Another host may have published some of them
        // meanwhile, and the rest may fail for different reasons.
        let there = env.node.service(&service.id).await?.service.ports;
        for port in free.into_iter().filter(|port| !there.contains(port)) {
            let refused = add_ports(env, service, std::slice::from_ref(&port)).await?;
            notes.extend(refused.map(|why| format!("port {port} is not published: {why}")));
        }
        Ok(notes)
    }
}

/// Refuses to start a new service whose labels exceed a limit.
pub(crate) fn admit(env: &Env, container: &ContainerSummary) -> Result<()> {
    let (name, labels) = (container.name(), &container.labels);
    let Some(spec) = service_spec(name, labels).filter(|it| !it.publish.is_empty()) else {
        return Ok(());
    };
    if !env.state.is_new_service(container) {
        return Ok(());
    }
    ports::check_ranges(&spec.publish)
        .and_then(|()| ports::check_limits(spec.publish_labels(), None))
        .map_err(|why| {
            format!(
                "the ports of container {name} can't be published, because {why}. Shorten the label"
            )
            .into()
        })
}

/// Returns a fault if a container's labels are not applied to its service.
pub(crate) fn limit_note(service: &Service, spec: &ServiceSpec) -> Option<Note> {
    let why = ports::check_limits(spec.publish_labels(), Some(service)).err()?;
    let state =
        if service.ports.is_empty() { "has no published ports" } else { "keeps its earlier ports" };
    Some(Note::fault(format!(
        "the service {state}, because {why}. Shorten the label, and recreate the container"
    )))
}

/// Tells the daemon the default bind address of the engine that has just connected.
pub(crate) async fn read_default_bind(env: &Env) -> Infallible {
    loop {
        let read = env.inventory.defaults().get(&env.engine).await;
        let task = "read Docker's default bind address, which limits the ports of services";
        record_attempt(task, read.as_ref().err());
        if let Ok(defaults) = read {
            env.inventory.set_default_bind(defaults.bind_address());
            std::future::pending::<()>().await;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Replaces the labels for ports and hosts that are stored in a service. Manually published ports are kept.
async fn relabel(
    env: &Env,
    service: Service,
    (label, hosts): (&str, Option<&str>),
) -> Result<Service> {
    match ports::with_hosts(ports::relabel_update(&service, label), &service, hosts) {
        Some(change) => Ok(env.node.update_service(&service.id, &change).await?),
        None => Ok(service),
    }
}

/// Publishes additional ports. Returns the reason if the daemon rejects them.
async fn add_ports(
    env: &Env,
    service: &Service,
    ports: &[PublishedPort],
) -> Result<Option<String>> {
    let change = UpdateService { publish: ports.to_vec(), ..UpdateService::default() };
    match env.node.update_service(&service.id, &change).await {
        Ok(_) => Ok(None),
        Err(refused @ ClientError::Refused(_)) => Ok(Some(with_hint(&refused))),
        Err(error) => Err(error.into()),
    }
}

/// Frees a port by unpublishing it from the services that hold it. If `evict` doesn't allow taking the port from one of
/// them, or its host is unreachable, returns the reason instead.
async fn free_port(
    env: &Env,
    service: &Service,
    port: &PublishedPort,
    others: impl Iterator<Item = &Service>,
    evict: PortEviction<'_>,
) -> Result<Option<String>> {
    let mut holders = Vec::new();
    for holder in others.filter(|other| ports::conflicting(other, port).next().is_some()) {
        let (name, nodes) = (&holder.name, usage_table::nodes_using(env, holder).await?);
        // A service that moves to another network takes its own ports along.
        if is_idle(holder)
            && listed_as(name, &holder.labels) != listed_as(&service.name, &service.labels)
            && let Some(host) = tables::absent_host(env, &nodes).await?
        {
            return Ok(Some(format!(
                "it is reserved while {host} is unreachable. To release it, run `netdbctl service rm {name}`"
            )));
        }
        let yields = is_idle(holder)
            && ports::are_from_label(holder, ports::conflicting(holder, port))
            && match evict {
                PortEviction::Idle => true,
                PortEviction::Abandoned(idle) => idle.contains(&holder.id) || nodes.is_empty(),
            };
        if !yields {
            return Ok(Some(format!("service {name} already uses it")));
        }
        holders.push(&holder.id);
    }
    for id in holders {
        // Reload the service, which may have lost other ports since it was listed.
        let holder = env.node.service(id).await?.service;
        let gone: Vec<_> = ports::conflicting(&holder, port).collect();
        if !gone.is_empty() {
            let change = ports::unpublish_update(&holder.ports, |own| gone.contains(&own));
            env.node.update_service(id, &change).await?;
        }
    }
    Ok(None)
}
