//! Describes this host's containers to `netnode_lifecycle::service_names`, which decides whether they are copies, and writes
//! the resulting rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::Instance;
use netnode_lifecycle::service_names::{self, DataContainer, Write};
use tokio::sync::mpsc;

use crate::{
    engine::{Container, ContainerSummary, Mount, NetworkSettings},
    env::Env,
    error::{Result, if_found},
    labels::{
        names::{self, Labels},
        shared_names::names_on,
        volumes::{self, holds_data},
    },
};

/// The maximum number of a container's names that are recorded. With more names, a copy withholds all of its own.
const MAX_NAMES: usize = 32;

/// How the names of a copy are divided. All names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyNames {
    /// The names that no other host's container of the service has.
    pub(crate) kept: BTreeSet<String>,
    pub(crate) withheld: BTreeSet<String>,
}

/// Describes a container of a Compose service that keeps data on this host, as far as Docker's list of containers does.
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
        networks: env.state.project_networks(on),
        ..Instance::default()
    })
}

/// Returns the names of a container if it is a copy.
pub(crate) async fn names_of_copy(
    env: &Env,
    container: &Container,
    instance: Option<Instance>,
) -> Result<Option<CopyNames>> {
    let Some(instance) = instance.filter(|it| !it.networks.is_empty()) else { return Ok(None) };
    let all = all_names(container);
    let instance = Instance { names: within_limit(all.clone()), ..instance };
    let kept = env.node.projects().await?.names_of_copy(&instance);
    Ok(kept.map(|kept| CopyNames { withheld: &all - &kept, kept }))
}

/// Whether a container that joins a network has to wait for its first sync to get names.
pub(crate) async fn may_be_copy(env: &Env, container: &ContainerSummary) -> bool {
    let found = instance(env, &container.labels, &container.mounts, &container.network_settings);
    let Some(instance) = found.filter(|it| !it.networks.is_empty()) else { return false };
    env.node.projects().await.map_or(true, |all| all.is_copy(&instance))
}

/// A container's names on all its networks, except for its ID.
fn all_names(container: &Container) -> BTreeSet<String> {
    container.network_settings.networks.values().flat_map(|on| names_on(container, on)).collect()
}

fn within_limit(names: BTreeSet<String>) -> Option<BTreeSet<String>> {
    (names.len() <= MAX_NAMES).then_some(names)
}

/// Whether a container keeps data in a bind mount or in a named volume on this host.
pub(super) async fn has_lasting_data(env: &Env, mounts: &[Mount]) -> Result<bool> {
    for mount in mounts.iter().filter(|it| holds_data(it)) {
        if mount.name.is_empty() {
            return Ok(true);
        }
        // `docker compose down --volumes` may have removed the volume since the container was listed.
        let found = if_found(env.engine.volume(&mount.name).await)?;
        if volumes::is_lasting(&mount.name, found.as_ref()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The facts about a container with data that Docker's list omits.
#[derive(Clone, Debug)]
struct Details {
    /// The container's name and endpoint IDs. The other facts change only together with these.
    version: Vec<String>,
    /// The names, once the running container has been inspected.
    names: Option<BTreeSet<String>>,
    is_lasting: bool,
}

impl Details {
    /// Asks Docker, unless the `known` details are up to date.
    async fn of(env: &Env, container: &ContainerSummary, known: Option<&Self>) -> Result<Self> {
        let endpoints = container.network_settings.networks.values().map(|it| &*it.endpoint_id);
        let version: Vec<_> = endpoints.chain([container.name()]).map(str::to_owned).collect();
        if let Some(known) = known.filter(|it| it.version == version) {
            return Ok(known.clone());
        }
        Ok(Self {
            version,
            names: None,
            is_lasting: has_lasting_data(env, &container.mounts).await?,
        })
    }
}

/// Writes this host's rows, and reports the containers that become or stop being copies.
#[derive(Debug)]
pub(crate) struct Recorder {
    /// The details of the containers with data, by container ID.
    details: BTreeMap<String, Details>,
    /// For each running container with data, the names that it kept at the last update if it was a copy.
    roles: BTreeMap<String, Option<BTreeSet<String>>>,
    /// Receives the IDs of the containers that must be synced again.
    outdated: mpsc::Sender<String>,
}

impl Recorder {
    pub(crate) fn new(outdated: mpsc::Sender<String>) -> Self {
        Self { details: BTreeMap::new(), roles: BTreeMap::new(), outdated }
    }

    pub(crate) async fn update(
        &mut self,
        env: &Env,
        containers: &[ContainerSummary],
    ) -> Result<()> {
        let (ids, found) = self.describe(env, containers).await?;
        let (projects, own) = (env.node.projects().await?, &env.local_node().await?.id);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_us = now.as_micros().try_into().unwrap_or(i64::MAX);
        for write in service_names::record(&projects, own, &found, now_us) {
            match write {
                Write::Participation(host, row) => env.node.replace(&host, &row).await?,
                Write::Instance(host, row) => env.node.store(&host, &row).await?,
                Write::EraseInstance(host, row) => env.node.erase(&host, &row).await?,
            }
        }
        let running = ids.into_iter().zip(&found);
        let running = running.filter(|(_, it)| it.is_running && !it.instance.networks.is_empty());
        let roles: BTreeMap<_, _> =
            running.map(|(id, it)| (id, projects.names_of_copy(&it.instance))).collect();
        for (id, _) in roles.iter().filter(|(id, role)| self.roles.get(*id) != Some(role)) {
            // The receiver ends only together with this task.
            let _ = self.outdated.send(id.clone()).await;
        }
        self.roles = roles;
        Ok(())
    }

    /// Returns the IDs and the descriptions of the containers with data.
    async fn describe(
        &mut self,
        env: &Env,
        containers: &[ContainerSummary],
    ) -> Result<(Vec<String>, Vec<DataContainer>)> {
        self.details.retain(|id, _| containers.iter().any(|it| it.id == *id));
        let (mut ids, mut found) = (Vec::new(), Vec::new());
        for it in containers {
            let Some(instance) = instance(env, &it.labels, &it.mounts, &it.network_settings) else {
                continue;
            };
            let mut details = Details::of(env, it, self.details.get(&it.id)).await?;
            if it.is_running() && !instance.networks.is_empty() && details.names.is_none() {
                let inspected = if_found(env.engine.container(&it.id).await)?;
                details.names = inspected.as_ref().filter(|it| it.state.running).map(all_names);
            }
            let names = details.names.clone().and_then(within_limit);
            let instance = Instance { names, is_lasting: details.is_lasting, ..instance };
            self.details.insert(it.id.clone(), details);
            ids.push(it.id.clone());
            found.push(DataContainer { instance, is_running: it.is_running() });
        }
        Ok((ids, found))
    }
}
