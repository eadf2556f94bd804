//! Keeps the names of a service with writable volumes on the host that ran it first, on the networks of
//! `netdbctl compose`. A container on another host is a *copy*: it runs, but registers no shared name and is no backend.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::Instance;
use tokio::sync::mpsc;

use crate::{
    engine::{ContainerSummary, Mount, NetworkSettings},
    env::Env,
    error::Result,
    names::{self, Labels},
    volumes::holds_data,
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
    let networks = env.state.project_network(id).into_iter().collect();
    is_copy(env, found.map(|it| Instance { networks, ..it }).as_ref()).await.unwrap_or(true)
}

/// Writes this host's [`Instance`] rows.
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
        let key = |it: &Instance| (it.project.clone(), it.service.clone());
        let stored = projects.instances.iter().filter(|it| it.is_self);
        let stored: BTreeMap<_, _> = stored.map(|it| (key(&it.record), &it.record)).collect();
        let (mut wanted, mut roles) = (BTreeMap::new(), BTreeMap::new());
        for it in containers {
            let Some(found) = instance(env, &it.labels, &it.mounts, &it.network_settings) else {
                continue;
            };
            let recorded = stored.get(&key(&found)).copied();
            if it.is_running() && !found.networks.is_empty() {
                roles.insert(it.id.clone(), projects.is_copy(&found));
                let rank = projects.rank(&found, now.as_micros().try_into().unwrap_or(i64::MAX));
                wanted.insert(key(&found), Instance { rank, ..found });
            } else if let Some(row) =
                recorded.filter(|row| !it.is_running() || projects.own(&row.project).is_some())
            {
                // The row lasts while the container exists, even if a prune has removed the container's network.
                wanted.entry(key(row)).or_insert_with(|| row.clone());
            }
        }
        // `docker compose down` and `up` must not switch the clients to a forgotten copy. A copy that appears only after
        // the container's removal is a move, and gets the names.
        let copied = projects.copies().filter(|(_, first)| first.is_self);
        let copied: BTreeMap<_, _> = copied.map(|(_, it)| (key(&it.record), &it.record)).collect();
        for row in copied.values().filter(|it| it.has_copy && projects.own(&it.project).is_some()) {
            wanted.entry(key(row)).or_insert_with(|| (*row).clone());
        }
        for (key, row) in &mut wanted {
            row.has_copy = copied.contains_key(key);
            let first = projects.ranking(row).first().copied().filter(|it| !it.is_self);
            row.original = first.map(|it| (it.host_id.clone(), it.record.rank));
        }
        for (_, row) in stored.iter().filter(|(key, _)| !wanted.contains_key(key)) {
            env.node.erase(own, *row).await?;
        }
        for (_, row) in wanted.iter().filter(|(key, row)| stored.get(key) != Some(row)) {
            env.node.store(own, row).await?;
        }
        for (id, _) in roles.iter().filter(|(id, role)| self.roles.get(*id) != Some(role)) {
            // The receiver ends only together with this task.
            let _ = self.outdated.send(id.clone()).await;
        }
        self.roles = roles;
        Ok(())
    }
}
