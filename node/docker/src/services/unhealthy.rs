//! Records the [`HealthDetail`] of unhealthy backends: a container is paused, or is its Compose service's only
//! container. This module never changes a backend's health.
//!
//! Only the container's host decides whether it has replicas, because the clients' hosts know only running containers.
//! Stopped replicas and those on a host that is off count too, but hidden copies don't.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use netnode_api::{
    endpoints::ChangeEndpoint,
    values::{self, HealthDetail},
};
use netnode_runtime::lock;
use tokio::{sync::Notify, time::sleep};

use crate::{
    engine::Container,
    env::Env,
    error::{Result, ignore_not_found},
    health::{Health, health},
    labels::names::{compose_project, compose_service},
    services::{endpoint::ContainerEndpoint, starting::STARTING_TASK_PREFIX, usage_table},
};

/// The interval between two checks for replicas. A container can be unhealthy for months, so this must be cheap.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The Compose containers of this host whose health check fails.
#[derive(Debug, Default)]
pub(crate) struct Unhealthy {
    /// By container ID, the service and whether the container had replicas at its last sync.
    containers: Mutex<BTreeMap<String, (Service, bool)>>,
    added: Notify,
}

#[derive(Clone, Debug)]
struct Service {
    name: String,
    /// The Compose project, and the service's name in that project.
    in_compose: Option<(String, String)>,
    /// The IDs of the container's networks.
    networks: Vec<String>,
}

impl Unhealthy {
    pub(crate) fn forget(&self, container: &str) {
        lock(&self.containers).remove(container);
    }

    /// Whether the last [`Self::update`] found that a container is unhealthy and has no replica.
    pub(crate) fn is_only_container(&self, container: &str) -> bool {
        lock(&self.containers).get(container).is_some_and(|(_, has_replicas)| !has_replicas)
    }

    /// Updates the detail of a container's backends. Call this before setting their health, so that an only container
    /// is reachable without a gap.
    pub(crate) async fn update(
        &self,
        env: &Env,
        container: &Container,
        endpoints: &mut [ContainerEndpoint],
        is_stopping: bool,
    ) -> Result<()> {
        let health = health(container);
        let found = match health {
            Health::Unhealthy if !is_stopping => self.detail(env, container, endpoints).await,
            _ => Ok(None),
        };
        let detail = found.as_ref().ok().copied().flatten();
        let mut outcome = found.map(drop);
        let is_healthy = health == Health::Healthy && !is_stopping;
        for attached in endpoints {
            let stored = store(env, attached, detail, is_healthy).await;
            outcome = attached
                .record_err("failed to record why the container is unhealthy", stored)
                .and(outcome);
        }
        outcome
    }

    /// Waits until an unhealthy container gains its first replica or loses its last, and returns the container's ID.
    pub(crate) async fn changed_replicas(&self, env: &Env) -> String {
        loop {
            let watched = lock(&self.containers).clone();
            if watched.is_empty() {
                self.added.notified().await;
            }
            for (id, (service, before)) in watched {
                if service.has_replicas(env).await.is_ok_and(|now| now != before) {
                    self.forget(&id);
                    return id;
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn detail(
        &self,
        env: &Env,
        container: &Container,
        endpoints: &[ContainerEndpoint],
    ) -> Result<Option<HealthDetail>> {
        if container.state.paused {
            return Ok(Some(HealthDetail::Paused));
        }
        let labels = &container.config.labels;
        let spec = env.state.host_projects().service_spec(&container.name, labels);
        let Some(spec) = spec.filter(|it| it.is_from_compose) else { return Ok(None) };
        let networks = endpoints.iter().map(|it| it.endpoint.network.clone()).collect();
        let in_compose = compose_project(labels).cloned().zip(compose_service(labels).cloned());
        let service = Service { name: spec.service, in_compose, networks };
        let has_replicas = service.has_replicas(env).await?;
        lock(&self.containers).insert(container.id.clone(), (service, has_replicas));
        self.added.notify_one();
        Ok((!has_replicas).then_some(HealthDetail::OnlyContainer))
    }
}

impl Service {
    /// Whether the service has a second container on this host, or a container on another host that is not a copy.
    async fn has_replicas(&self, env: &Env) -> Result<bool> {
        if env.inventory.read().count_containers(&self.name) > 1 {
            return Ok(true);
        }
        let usages = usage_table::usages(env, &format!("{}/", self.name)).await?;
        let own = &env.local_node().await?.id;
        let mut nodes = self.networks.iter().flat_map(|it| usages.nodes(&self.name, it));
        if nodes.all(|node| *own == node) {
            return Ok(false);
        }
        let Some((project, service)) = &self.in_compose else { return Ok(true) };
        let projects = env.node.projects().await?;
        let mut local = projects.instances.iter().filter(|it| it.is_self);
        let found = local.find(|it| it.record.project == *project && it.record.service == *service);
        Ok(found.is_none_or(|it| !projects.is_only_holder(it)))
    }
}

async fn store(
    env: &Env,
    attached: &ContainerEndpoint,
    detail: Option<HealthDetail>,
    is_healthy: bool,
) -> Result<()> {
    let Some(backend) = &attached.endpoint.backend else { return Ok(()) };
    // The request that reports a recovery also removes the detail. Removing it first would refuse connections briefly.
    let recovers = is_healthy && backend.health() == Some(values::Health::Unhealthy);
    if recovers || HealthDetail::from_task(&backend.task) == detail {
        return Ok(());
    }
    let change = ChangeEndpoint {
        task: Some(detail.map_or(attached.endpoint.name.clone(), |it| it.task().to_owned())),
        // A backend that loses the task name of a starting container would otherwise keep the weight 0 for ever.
        weight: backend.task.starts_with(STARTING_TASK_PREFIX).then_some(1),
        ..ChangeEndpoint::default()
    };
    ignore_not_found(env.node.change_endpoint(&attached.key, &change).await)
}
