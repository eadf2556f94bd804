//! Describes this host's containers to `netnode_lifecycle::service_names`, which decides whether they are copies, and writes
//! the resulting rows.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::Instance;
use netnode_lifecycle::service_names::{self, DataContainer, Write};
use tokio::sync::mpsc;

use crate::{
    engine::{ContainerSummary, Mount, NetworkSettings},
    env::Env,
    error::Result,
    labels::{
        names::{self, Labels},
        volumes::holds_data,
    },
};

/// Describes a container of a Compose service that keeps data on this host. The rank is not set.
pub(crate) fn instance(
    env: &Env,
    labels: &Labels,
    mounts: &[Mount],
    on: &NetworkSettings,
) -> Option<Instance> {
    if names::is_one_off(labels)
        || names::allows_multi_host_volumes(labels)
        || !mounts.iter().any(holds_data)
    {
        return None;
    }
    Some(Instance {
        project: names::compose_project(labels)?.clone(),
        service: names::compose_service(labels)?.clone(),
        networks: on
            .networks
            .values()
            .filter_map(|it| env.state.project_network(&it.network_id))
            .map(|id| id.to_string())
            .collect(),
        ..Instance::default()
    })
}

pub(crate) async fn is_copy(env: &Env, instance: Option<&Instance>) -> Result<bool> {
    match instance.filter(|it| !it.networks.is_empty()) {
        Some(instance) => Ok(env.node.projects().await?.is_copy(instance)),
        None => Ok(false),
    }
}

/// Whether a container that joins the Docker network `id` has to wait for its first sync to get names.
pub(crate) async fn may_be_copy(env: &Env, container: &ContainerSummary, id: &str) -> bool {
    let found = instance(env, &container.labels, &container.mounts, &container.network_settings);
    // Docker lists a container's network IDs only after its first start.
    let networks = env.state.project_network(id).iter().map(ToString::to_string).collect();
    is_copy(env, found.map(|it| Instance { networks, ..it }).as_ref()).await.unwrap_or(true)
}

/// Writes this host's rows, and reports the containers that become or stop being copies.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// Whether each running container with data was a copy at the last update.
    roles: BTreeMap<String, bool>,
    /// Receives the IDs of the containers that must be synced again.
    outdated: mpsc::Sender<String>,
}

impl Recorder {
    pub(crate) fn new(outdated: mpsc::Sender<String>) -> Self {
        Self { roles: BTreeMap::new(), outdated }
    }

    pub(crate) async fn update(
        &mut self,
        env: &Env,
        containers: &[ContainerSummary],
    ) -> Result<()> {
        let (projects, own) = (env.node.projects().await?, &env.local_node().await?.id);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (mut found, mut roles) = (Vec::new(), BTreeMap::new());
        for it in containers {
            let Some(instance) = instance(env, &it.labels, &it.mounts, &it.network_settings) else {
                continue;
            };
            if it.is_running() && !instance.networks.is_empty() {
                roles.insert(it.id.clone(), projects.is_copy(&instance));
            }
            found.push(DataContainer { instance, is_running: it.is_running() });
        }
        let now_us = now.as_micros().try_into().unwrap_or(i64::MAX);
        for write in service_names::record(&projects, own, &found, now_us) {
            match write {
                Write::Participation(host, row) => env.node.replace(&host, &row).await?,
                Write::Instance(host, row) => env.node.store(&host, &row).await?,
                Write::EraseInstance(host, row) => env.node.erase(&host, &row).await?,
            }
        }
        for (id, _) in roles.iter().filter(|(id, role)| self.roles.get(*id) != Some(role)) {
            // The receiver ends only together with this task.
            let _ = self.outdated.send(id.clone()).await;
        }
        self.roles = roles;
        Ok(())
    }
}
