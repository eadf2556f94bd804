//! Describes this host's containers to `netnode_lifecycle::service_names`, which keeps a service with data on one host,
//! and applies its decisions.
//!
//! | module | purpose |
//! | --- | --- |
//! | `start` | admits or refuses a starting container |
//! | `entrances` | finds the ports and proxy rules for which separate projects compete |
//! | `recorder` | keeps this host's rows up to date |
//! | `upgrade` | remembers what ran before the rule applied, and reads the rows of hosts with release 0.5.0 |

mod entrances;
mod recorder;
mod start;
mod upgrade;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, atomic::AtomicBool},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::compose::{
    Instance, InstanceKey, InstanceKind, InstanceOrigin, Projects, allows_several_hosts,
};
use netnode_runtime::lock;
use tokio::{sync::OnceCell, time::Instant};

use self::entrances::entrances;
pub(crate) use self::recorder::Recorder;
use super::data::Data;
use crate::{
    engine::{Container, ContainerSummary, Mount},
    env::Env,
    error::Result,
    labels::{
        generated::is_generated,
        names::{self, Labels, SERVICE_LABEL},
        shared_names::names_on,
    },
    state::ClusterNetworks,
};

/// The maximum number of a container's names that are recorded. With more names, a copy withholds all of its own.
const MAX_NAMES: usize = 32;
/// How long after its start the plugin waits for the first sync before it writes a row. An earlier write could be based on
/// a restored backup, and would replace this host's later row.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// How the names of a copy are divided. All names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyNames {
    /// The names that no other host's container of the service has.
    pub(crate) kept: BTreeSet<String>,
    pub(crate) withheld: BTreeSet<String>,
}

/// The state that starting containers share with the [`Recorder`].
#[derive(Debug)]
pub(crate) struct Holders {
    started_at: Instant,
    has_inherited: OnceCell<()>,
    /// Whether a review has written this host's rows since the start.
    has_caught_up: AtomicBool,
    /// The data of the containers on cluster networks, by container ID. A container's mounts never change.
    data: Mutex<BTreeMap<String, Option<Data>>>,
    /// The services of the containers that have been admitted lately, by endpoint key.
    admitted: Mutex<BTreeMap<String, (Vec<InstanceKey>, Instant)>>,
    /// Held from reading this host's rows until they are written.
    writing: tokio::sync::Mutex<()>,
}

/// The facts about a container that both Docker's list and an inspection have.
struct Facts<'a> {
    id: &'a str,
    name: &'a str,
    labels: &'a Labels,
    mounts: &'a [Mount],
    networks: ClusterNetworks,
}

impl<'a> Facts<'a> {
    fn listed(env: &Env, it: &'a ContainerSummary) -> Self {
        let networks = env.state.cluster_networks(&it.network_settings);
        Self { id: &it.id, name: it.name(), labels: &it.labels, mounts: &it.mounts, networks }
    }

    fn inspected(env: &Env, it: &'a Container) -> Self {
        let (name, labels) = (it.name.trim_start_matches('/'), &it.config.labels);
        let networks = env.state.cluster_networks(&it.network_settings);
        Self { id: &it.id, name, labels, mounts: &it.mounts, networks }
    }

    /// The value of the label `netnode.service`, as the name of a service.
    fn label(&self) -> Option<String> {
        let value = self.labels.get(SERVICE_LABEL).filter(|it| !it.is_empty());
        value.map(|it| names::to_valid_name(it))
    }

    /// The key under which the container's data would be recorded, unless the container is a one-off.
    fn key(&self) -> Option<InstanceKey> {
        let in_compose =
            names::compose_project(self.labels).zip(names::compose_service(self.labels));
        let (project, service) = match in_compose {
            Some((project, service)) => (project.clone(), service.clone()),
            None => (String::new(), self.label().unwrap_or_else(|| self.name.to_owned())),
        };
        (!names::is_one_off(self.labels)).then_some((InstanceKind::Data, project, service))
    }
}

impl Holders {
    pub(crate) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            has_inherited: OnceCell::new(),
            has_caught_up: AtomicBool::new(false),
            data: Mutex::default(),
            admitted: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// Whether a container is known to have data.
    pub(crate) fn has_data(&self, container: &str) -> bool {
        lock(&self.data).get(container).is_some_and(Option::is_some)
    }

    /// Ends the admission of an endpoint's container.
    pub(crate) fn forget(&self, endpoint: &str) {
        lock(&self.admitted).remove(endpoint);
    }

    /// Returns a container's data, and its names if it is a copy.
    pub(crate) async fn examine(
        &self,
        env: &Env,
        container: &Container,
    ) -> Result<(Option<Data>, Option<CopyNames>)> {
        self.inherit(env).await?;
        let facts = Facts::inspected(env, container);
        if facts.networks.is_empty() {
            return Ok((None, None));
        }
        let (data, mut instances) = self.describe(env, &facts).await?;
        if instances.is_empty() {
            return Ok((data, None));
        }
        let all = all_names(container);
        set_names(&mut instances, Some(&all));
        let kept = names_of_copy(&env.node.projects().await?, &instances);
        Ok((data, kept.map(|kept| CopyNames { withheld: &all - &kept, kept })))
    }

    /// Returns a container's data unless a label allows it on several hosts, and an instance for each thing that the
    /// container would hold.
    async fn describe(
        &self,
        env: &Env,
        facts: &Facts<'_>,
    ) -> Result<(Option<Data>, Vec<Instance>)> {
        let Some((_, project, service)) = facts.key() else { return Ok((None, Vec::new())) };
        let (labels, data) = (facts.labels, self.data(env, facts).await?);
        let host_projects = env.state.host_projects();
        let common = Instance {
            project,
            host_project: host_projects.name_of(labels),
            service_name: host_projects.service_spec(facts.name, labels).map(|it| it.service),
            networks: facts.networks.keys().cloned().collect(),
            network_names: facts.networks.values().cloned().collect(),
            ..Instance::default()
        };
        let is_in_compose = !common.project.is_empty();
        let has_successor = is_in_compose || facts.label().is_some() || !is_generated(facts.name);
        let of_data = data.as_ref().map(|data| Instance {
            service,
            is_lasting: has_successor && data.is_lasting(),
            volumes: data.volumes(),
            entrances: common.host_project.iter().flat_map(|_| entrances(labels)).collect(),
            ..common.clone()
        });
        let label = facts.label().filter(|_| is_in_compose && !names::is_replicated(labels));
        let of_label =
            label.map(|service| Instance { kind: InstanceKind::Label, service, ..common });
        let with_origin = |it: Instance| {
            let is_inherited = env.state.is_inherited(|all| all.holders.contains(&it.key()));
            let origin = if is_inherited { InstanceOrigin::Upgrade } else { InstanceOrigin::Start };
            Instance { origin, ..it }
        };
        Ok((data, of_data.into_iter().chain(of_label).map(with_origin).collect()))
    }

    async fn data(&self, env: &Env, facts: &Facts<'_>) -> Result<Option<Data>> {
        if facts.mounts.is_empty() || allows_several_hosts(facts.labels) {
            return Ok(None);
        }
        if let Some(known) = lock(&self.data).get(facts.id) {
            return Ok(known.clone());
        }
        let found = Data::of(&env.engine, facts.mounts).await?;
        lock(&self.data).insert(facts.id.to_owned(), found.clone());
        Ok(found)
    }
}

/// If a container with these instances is a copy, the names that it keeps.
fn names_of_copy(projects: &Projects, instances: &[Instance]) -> Option<BTreeSet<String>> {
    let kept = instances.iter().filter_map(|it| projects.names_of_copy(it));
    kept.reduce(|all, more| &all & &more)
}

/// A container's names on all its networks, except for its ID.
fn all_names(container: &Container) -> BTreeSet<String> {
    container.network_settings.networks.values().flat_map(|on| names_on(container, on)).collect()
}

fn set_names(instances: &mut [Instance], names: Option<&BTreeSet<String>>) {
    for instance in instances {
        instance.names = names.filter(|it| it.len() <= MAX_NAMES).cloned();
    }
}

fn now_us() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_micros().try_into().unwrap_or(i64::MAX)
}
