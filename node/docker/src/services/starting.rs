//! Load balancing for containers whose health check has not passed yet.
//!
//! A starting container receives connections only while its service has no other ready backend. It cannot be
//! excluded entirely: it is reachable on Docker's own networks, and may need connections to become healthy.
//!
//! The protocol's backend record has no "starting" state, so a task name prefix marks these backends. Their
//! host sets their weight to 0 while any unmarked backend is ready.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use netnode_api::{
    endpoints::{ChangeEndpoint, Endpoint},
    rows::RowState,
    services::Backend,
};
use netnode_runtime::lock;
use tokio::{sync::Notify, time::sleep};

use crate::{
    env::Env,
    error::{Result, ignore_not_found},
    health::Health,
    services::endpoint::ContainerEndpoint,
};

/// The prefix of the task names of starting containers.
pub(super) const STARTING_TASK_PREFIX: &str = "starting-";
/// The interval between two checks of the other backends.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The starting backends of this host, by endpoint key.
#[derive(Debug, Default)]
pub(crate) struct Starting {
    backends: Mutex<BTreeMap<String, StartingBackend>>,
    added: Notify,
}

#[derive(Clone, Debug)]
struct StartingBackend {
    container: String,
    service: String,
    weight: u16,
}

impl Starting {
    pub(crate) fn forget(&self, key: &str) {
        lock(&self.backends).remove(key);
    }

    /// Updates the load-balancing weight of a backend whose first health check is pending. Once the container is
    /// healthy, turns it into an ordinary backend with weight 1.
    pub(crate) async fn update_weight(
        &self,
        env: &Env,
        container: &str,
        attached: &ContainerEndpoint,
        health: Health,
    ) -> Result<()> {
        let ContainerEndpoint { key, endpoint, .. } = attached;
        self.forget(key);
        let backend =
            endpoint.backend.as_ref().filter(|it| it.task.starts_with(STARTING_TASK_PREFIX));
        let change = match (backend, health) {
            (Some(_), Health::Healthy) => ChangeEndpoint {
                task: Some(endpoint.name.clone()),
                weight: Some(1),
                ..ChangeEndpoint::default()
            },
            (Some(backend), Health::Starting) => {
                let weight = starting_weight(env, &backend.service).await?;
                let (container, service) = (container.to_owned(), backend.service.clone());
                lock(&self.backends)
                    .insert(key.clone(), StartingBackend { container, service, weight });
                self.added.notify_one();
                if weight == backend.weight {
                    return Ok(());
                }
                ChangeEndpoint { weight: Some(weight), ..ChangeEndpoint::default() }
            }
            _ => return Ok(()),
        };
        ignore_not_found(env.node.change_endpoint(key, &change).await)
    }

    /// Waits until the load-balancing weight of some containers whose first health check is pending needs to change,
    /// because other backends became ready or went away. Returns those containers' IDs.
    pub(crate) async fn outdated_weights(&self, env: &Env) -> Vec<String> {
        loop {
            sleep(CHECK_INTERVAL).await;
            let watched = lock(&self.backends).clone();
            if watched.is_empty() {
                self.added.notified().await;
            }
            let (mut weights, mut outdated) = (BTreeMap::new(), Vec::new());
            for (key, StartingBackend { container, service, weight }) in watched {
                if !weights.contains_key(&service) {
                    weights.insert(service.clone(), starting_weight(env, &service).await.ok());
                }
                if weights.get(&service).is_some_and(|now| now.is_some_and(|now| now != weight)) {
                    self.forget(&key);
                    outdated.push(container);
                }
            }
            if !outdated.is_empty() {
                return outdated;
            }
        }
    }
}

/// The change that adds an endpoint to a service as a starting backend.
pub(crate) async fn starting_backend_change(
    env: &Env,
    endpoint: &Endpoint,
    service: String,
) -> Result<ChangeEndpoint> {
    let task = format!("{STARTING_TASK_PREFIX}{}", endpoint.id.get(..12).unwrap_or_default());
    let (task, weight) = (Some(task), Some(starting_weight(env, &service).await?));
    Ok(ChangeEndpoint { service: Some(service), task, weight, ..ChangeEndpoint::default() })
}

async fn starting_weight(env: &Env, service: &str) -> Result<u16> {
    let backends = env.node.service(service).await?.backends.unwrap_or_default();
    Ok(u16::from(!backends.iter().any(has_started)))
}

/// Whether a backend accepts connections and is not a starting container.
fn has_started(backend: &Backend) -> bool {
    let Backend { task, node_state, weight, .. } = backend;
    let is_ready = *weight > 0 && backend.is_ready();
    is_ready && *node_state != RowState::Failed && !task.starts_with(STARTING_TASK_PREFIX)
}
