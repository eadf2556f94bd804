//! Writes this host's rows in each review, and reports the containers whose roles have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use netnode_api::compose::{Instance, InstanceKey, InstanceOrigin, Projects};
use netnode_lifecycle::service_names::{self, Activity, DataContainer, Host, Write};
use netnode_runtime::lock;
use tokio::sync::mpsc;

use super::{Facts, Holders, SYNC_TIMEOUT, all_names, names_of_copy, now_us, set_names, upgrade};
use crate::{
    engine::ContainerSummary,
    env::Env,
    error::{Result, if_found},
    services::data::DataRole,
    tables,
};

/// An admission ends after this time, in case Docker has crashed during the start.
const ADMISSION_TIMEOUT: Duration = Duration::from_mins(1);

/// A container that holds something, or could.
struct Described<'a> {
    container: &'a ContainerSummary,
    instances: Vec<Instance>,
    data_path: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Recorder<'a> {
    holders: &'a Holders,
    /// By container ID, the name and the endpoint IDs of a running container, and the names that it had with them.
    names: BTreeMap<String, (Vec<String>, BTreeSet<String>)>,
    /// The roles at the last update, by container ID. Containers without a special role are omitted.
    roles: BTreeMap<String, DataRole>,
    /// Receives the IDs of the containers that must be synced again.
    outdated: mpsc::Sender<String>,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(holders: &'a Holders, outdated: mpsc::Sender<String>) -> Self {
        Self { holders, names: BTreeMap::new(), roles: BTreeMap::new(), outdated }
    }

    /// Returns the roles of the containers, by ID.
    pub(crate) async fn update(
        &mut self,
        env: &Env,
        containers: &[ContainerSummary],
    ) -> Result<&BTreeMap<String, DataRole>> {
        self.holders.inherit(env).await?;
        let ids: BTreeSet<_> = containers.iter().map(|it| &it.id).collect();
        self.names.retain(|id, _| ids.contains(id));
        lock(&self.holders.data).retain(|id, _| ids.contains(id));
        let described = self.describe(env, containers).await?;
        let projects = self.write_rows(env, &described).await?;
        let (host_projects, mut roles) = (env.state.host_projects(), BTreeMap::new());
        for Described { container, instances, data_path } in described {
            let is_recorded =
                instances.first().is_some_and(|it| projects.own_instance(it).is_some());
            let role = DataRole {
                data_path: data_path.filter(|_| is_recorded && !container.is_new()),
                kept_names: container
                    .is_running()
                    .then(|| names_of_copy(&projects, &instances))
                    .flatten(),
                host_project: host_projects.name_of(&container.labels),
            };
            if container.is_running()
                && *self.roles.get(&container.id).unwrap_or(&DataRole::default()) != role
            {
                // The receiver ends only together with this task.
                let _ = self.outdated.send(container.id.clone()).await;
            }
            roles.insert(container.id.clone(), role);
        }
        self.roles = roles;
        Ok(&self.roles)
    }

    /// Describes the containers that are on a cluster network, or whose service has a row.
    async fn describe<'c>(
        &mut self,
        env: &Env,
        containers: &'c [ContainerSummary],
    ) -> Result<Vec<Described<'c>>> {
        let projects = env.node.projects().await?;
        let own = projects.all_instances().filter(|it| it.is_self);
        let (recorded, mut all): (BTreeSet<_>, _) =
            (own.map(|it| it.record.key()).collect(), Vec::new());
        for container in containers {
            let facts = Facts::listed(env, container);
            if facts.networks.is_empty() && facts.key().is_none_or(|it| !recorded.contains(&it)) {
                continue;
            }
            let (data, mut instances) = self.holders.describe(env, &facts).await?;
            if container.is_running() && !instances.is_empty() && !facts.networks.is_empty() {
                set_names(&mut instances, self.names_of(env, container).await?);
            }
            let data_path = data.and_then(|mut it| it.destinations.pop_first());
            all.push(Described { container, instances, data_path });
        }
        Ok(all)
    }

    /// The names of a running container, which Docker's list omits.
    async fn names_of(
        &mut self,
        env: &Env,
        container: &ContainerSummary,
    ) -> Result<Option<&BTreeSet<String>>> {
        let endpoints = container.network_settings.networks.values().map(|it| &*it.endpoint_id);
        let version: Vec<_> = endpoints.chain([container.name()]).map(str::to_owned).collect();
        if self.names.get(&container.id).is_none_or(|(known, _)| *known != version) {
            let inspected = if_found(env.engine.container(&container.id).await)?;
            let Some(inspected) = inspected.filter(|it| it.state.running) else { return Ok(None) };
            self.names.insert(container.id.clone(), (version, all_names(&inspected)));
        }
        Ok(self.names.get(&container.id).map(|(_, names)| names))
    }

    /// Returns the rows as they were before the writes. Each write causes another review.
    async fn write_rows(&self, env: &Env, described: &[Described<'_>]) -> Result<Projects> {
        let _writing = self.holders.writing.lock().await;
        // Ask first. Otherwise the first sync could end after the rows were read.
        let may_write = self.may_write(env).await?;
        let projects = env.node.projects().await?;
        if !may_write {
            env.containers_changed.notify_one();
            return Ok(projects);
        }
        let mut host = Host { id: env.local_node().await?.id.clone(), ..Host::default() };
        let mut without_data = BTreeSet::new();
        for Described { container, instances, data_path } in described {
            let activity = match (container.is_running(), container.is_new()) {
                (true, _) => Activity::Running,
                (_, true) => Activity::New,
                _ => Activity::Stopped,
            };
            let all = instances.iter().map(|it| DataContainer { instance: it.clone(), activity });
            host.containers.extend(all);
            if container.is_running() && data_path.is_none() {
                without_data.extend(Facts::listed(env, container).key());
            }
        }
        host.starting = self.starting(&host);
        let with_container = host.containers.iter().filter(|it| it.activity != Activity::New);
        let with_container: BTreeSet<_> = with_container.map(|it| it.instance.key()).collect();
        let own = projects.all_instances().filter(|it| it.is_self).map(|it| &it.record);
        let mut removed: Vec<_> =
            own.filter(|it| !with_container.contains(&it.key())).cloned().collect();
        for row in &removed {
            if without_data.contains(&row.key()) || has_lost_volumes(env, row).await? {
                host.released.insert(row.key());
            }
        }
        forget_ended(env, &projects, &with_container);
        removed.retain(|it| it.origin == InstanceOrigin::Upgrade);
        let mut with_earlier_hosts = projects.clone();
        upgrade::add_earlier_hosts(env, &mut with_earlier_hosts, &removed).await?;
        for write in service_names::record(&with_earlier_hosts, &host, now_us()) {
            match write {
                Write::Participation(host, row) => env.node.replace(&host, &row).await?,
                Write::Instance(host, row) => env.node.store(&host, &row).await?,
                Write::EraseInstance(host, row) => env.node.erase(&host, &row).await?,
                Write::Decision(host, row) => env.node.store(&host, &row).await?,
                Write::EraseDecision(host, row) => env.node.erase(&host, &row).await?,
            }
        }
        Ok(projects)
    }

    async fn may_write(&self, env: &Env) -> Result<bool> {
        let Holders { has_caught_up, started_at, .. } = self.holders;
        let may_write = has_caught_up.load(Ordering::Relaxed)
            || started_at.elapsed() >= SYNC_TIMEOUT
            || tables::is_synced(env).await?;
        has_caught_up.store(may_write, Ordering::Relaxed);
        Ok(may_write)
    }

    /// The services that have been admitted, and are not listed as running yet.
    fn starting(&self, host: &Host) -> BTreeSet<InstanceKey> {
        let running = host.containers.iter().filter(|it| it.activity == Activity::Running);
        let running: BTreeSet<_> = running.map(|it| it.instance.key()).collect();
        let mut admitted = lock(&self.holders.admitted);
        admitted.retain(|_, (keys, at)| {
            at.elapsed() < ADMISSION_TIMEOUT && !keys.iter().all(|it| running.contains(it))
        });
        admitted.values().flat_map(|(keys, _)| keys.clone()).collect()
    }
}

/// Whether all volumes with the lasting data of a row have been removed.
async fn has_lost_volumes(env: &Env, row: &Instance) -> Result<bool> {
    let Some(volumes) = row.volumes.as_ref().filter(|it| !it.is_empty()) else { return Ok(false) };
    for volume in volumes {
        if if_found(env.engine.volume(volume).await)?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Ends the exceptions for the services from before the upgrade that have gone, or are no longer misplaced.
fn forget_ended(env: &Env, projects: &Projects, with_container: &BTreeSet<InstanceKey>) {
    let own = projects.all_instances().filter(|it| it.is_self);
    let recorded: BTreeSet<_> = own.map(|it| it.record.key()).collect();
    // A later change saves this one too.
    let _ = env.state.change(|all| {
        let Some(all) = &mut all.inherited else { return };
        all.holders.retain(|it| recorded.contains(it) || with_container.contains(it));
        all.misplaced
            .retain(|(project, service)| projects.hosts_of(project, service).all(|it| !it.is_self));
    });
}
