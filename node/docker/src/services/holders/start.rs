//! Admits or refuses a container that joins a cluster network.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use netnode_api::{
    client::ClientError,
    compose::{Instance, InstanceKind, InstanceOrigin, OnHost, Placement, Projects, VOLUMES_LABEL},
};
use netnode_lifecycle::service_names;
use netnode_runtime::{lock, timers::Retry};
use tokio::time::{Instant, sleep};

use super::{Facts, Holders, SYNC_TIMEOUT, names_of_copy, now_us, upgrade};
use crate::{
    engine::ContainerSummary,
    env::Env,
    error::Result,
    labels::{
        host_projects::{is_default_network, is_shared},
        names::{REPLICATED_LABEL, SERVICE_LABEL, compose_project},
    },
    services::data::Data,
};

/// How long after the plugin's start a container waits for the first review. Docker gives up after 30 s.
const CATCH_UP_TIMEOUT: Duration = SYNC_TIMEOUT.saturating_add(Duration::from_secs(3));
/// How long a container waits for the holder to release its service. The holder's review can take a second to notice
/// `docker compose down --volumes`.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Holders {
    /// Returns whether a container that joins the Docker network `network` is a copy, or refuses it.
    pub(crate) async fn admit(
        &self,
        env: &Env,
        (endpoint, network): (&str, &str),
        container: &ContainerSummary,
    ) -> Result<bool> {
        let mut facts = Facts::listed(env, container);
        facts.networks.extend(env.state.cluster_network(network));
        if facts.networks.is_empty() {
            return Ok(false);
        }
        self.inherit(env).await?;
        identify_project(env, &facts).await?;
        let (data, instances) = self.describe(env, &facts).await?;
        if instances.is_empty() && compose_project(facts.labels).is_none() {
            return Ok(false);
        }
        if container.is_restarting() {
            return Ok(names_of_copy(&env.node.projects().await?, &instances).is_some());
        }
        while !instances.is_empty()
            && !self.has_caught_up.load(Ordering::Relaxed)
            && self.started_at.elapsed() < CATCH_UP_TIMEOUT
        {
            sleep(POLL_INTERVAL).await;
        }
        let (mut retry, mut refusal) = (Retry::every(POLL_INTERVAL).within(RELEASE_TIMEOUT), None);
        while retry.next().await {
            let _writing = self.writing.lock().await;
            let mut projects = env.node.projects().await?;
            let is_copy = names_of_copy(&projects, &instances).is_some();
            upgrade::add_earlier_hosts(env, &mut projects, &instances).await?;
            match decide(env, &projects, (&facts, data.as_ref()), &instances) {
                Ok(rows) => {
                    self.record_start(env, endpoint, &instances, &rows).await?;
                    return Ok(is_copy);
                }
                Err(why) => refusal = Some(why),
            }
        }
        Err(refusal.unwrap_or_default().into())
    }

    async fn record_start(
        &self,
        env: &Env,
        endpoint: &str,
        instances: &[Instance],
        rows: &[Instance],
    ) -> Result<()> {
        for row in rows {
            let Err(error) = env.node.store(&env.local_node().await?.id, row).await else {
                continue;
            };
            if row.kind == InstanceKind::Data && row.origin == InstanceOrigin::Starting {
                return Err(unrecorded_refusal(row, &error).into());
            }
            // A full disk must not keep the holder down. The review writes the row again.
            tracing::debug!(%error, "failed to record a starting container");
        }
        if !instances.is_empty() {
            let keys = instances.iter().map(Instance::key).collect();
            lock(&self.admitted).insert(endpoint.to_owned(), (keys, Instant::now()));
        }
        Ok(())
    }
}

/// Records whether a container's project belongs to this host. Compose has created all its containers by now.
async fn identify_project(env: &Env, facts: &Facts<'_>) -> Result<()> {
    let Some(project) = compose_project(facts.labels) else { return Ok(()) };
    let is_shared = env.state.is_inherited(|all| all.projects.contains(project))
        || facts.networks.values().any(|network| is_default_network(project, network))
        || takes_part(&env.node.projects().await?, project)
        || {
            let mut networks = env.engine.networks().await?;
            networks.retain(|it| it.driver == env.driver);
            is_shared(project, &env.engine.containers_of(project).await?, &networks)
        };
    let host = &env.local_node().await?.name;
    let saved = env.state.change(|all| {
        if is_shared {
            all.host_projects.0.remove(project);
        } else {
            all.host_projects.0.entry(project.clone()).or_insert_with(|| host.clone());
        }
    });
    if let Err(error) = saved {
        tracing::warn!(project, %error, "failed to record whether a project belongs to this host");
    }
    Ok(())
}

/// Whether the user has run `netdbctl compose` for a project on this host, or has promoted a shared project's service here.
fn takes_part(projects: &Projects, project: &str) -> bool {
    let mut own = projects.instances.iter().filter(|it| it.is_self).map(|it| &it.record);
    projects.own(project).is_some()
        || own.any(|it| it.project == project && it.host_project.is_none())
}

/// Returns the rows to store, or the reason why the container must not start.
fn decide(
    env: &Env,
    projects: &Projects,
    (facts, data): (&Facts<'_>, Option<&Data>),
    instances: &[Instance],
) -> Result<Vec<Instance>, String> {
    let mut rows = Vec::new();
    for local in instances {
        match service_names::admit(projects, local, now_us()) {
            Ok(row) => rows.extend(row),
            Err(holder) if local.kind == InstanceKind::Label => {
                return Err(label_refusal(local, holder));
            }
            Err(holder) => return Err(data_refusal(local, holder, data)),
        }
    }
    let has_data_here =
        |it: &Instance| it.kind == InstanceKind::Data && projects.own_instance(it).is_some();
    if let Some((_, project, service)) = facts.key()
        && !instances.iter().any(has_data_here)
        && !env
            .state
            .is_inherited(|all| all.misplaced.contains(&(project.clone(), service.clone())))
    {
        let hosts = placed_elsewhere(env, projects, facts, (&project, &service));
        if !hosts.is_empty() {
            return Err(placement_refusal((&project, &service), &hosts));
        }
    }
    Ok(rows)
}

/// The hosts on which a container's service is placed instead of this host.
pub(super) fn placed_elsewhere<'a>(
    env: &Env,
    projects: &'a Projects,
    facts: &Facts<'_>,
    service: (&'a str, &'a str),
) -> Vec<&'a OnHost<Placement>> {
    if env.state.host_projects().name_of(facts.labels).is_some() {
        return Vec::new();
    }
    let networks: BTreeSet<_> = facts.networks.values().cloned().collect();
    service_names::placed_elsewhere(projects, service, &networks)
}

fn data_refusal(local: &Instance, holder: &OnHost<Instance>, data: Option<&Data>) -> String {
    let paths = data.iter().flat_map(|it| &it.destinations).map(String::as_str);
    // Without the project's file, the command finds another project's service only by the label's value.
    let name = local.service_name.as_ref().filter(|it| {
        holder.record.service_name.as_ref() == Some(it)
            && holder.record.cluster_project() != local.cluster_project()
    });
    let named = Instance { service: name.unwrap_or(&local.service).clone(), ..local.clone() };
    let (apart, rename) = if name.is_some() {
        ("", "the services are unrelated, choose another value for the label netnode.service")
    } else if local.project.is_empty() {
        ("", "the containers are unrelated, give this one another name")
    } else {
        (
            "To run only other services here, name them in `netdbctl compose place SERVICE...`. ",
            "the projects are unrelated, give this one another `name:`",
        )
    };
    format!(
        "{} already has its data on {}, and this container would keep separate data in {}. {apart}To move it to this \
         host, copy the data, and run `{}` here. If the container only reads that mount, add `:ro`. If each host should \
         have its own data, add the label `{VOLUMES_LABEL}: per-host`. If {rename}",
        holder.record.shown_service(),
        holder.shown_host(),
        paths.collect::<Vec<_>>().join(", "),
        named.command("promote"),
    )
}

fn unrecorded_refusal(local: &Instance, error: &ClientError) -> String {
    format!(
        "failed to record that {} has its data on this host: {error}. Without that record, another host could start \
         the service with empty data. Correct the error, and start the container again",
        local.shown_service()
    )
}

fn label_refusal(local: &Instance, holder: &OnHost<Instance>) -> String {
    format!(
        "the label {SERVICE_LABEL}={} belongs to project {} on {}, whose requests would be shared with this container. \
         Choose another value. To move the name to this project, remove that project's containers, or run `{}` here. If \
         both are replicas of one service, add the label `{REPLICATED_LABEL}: \"true\"`",
        local.service,
        holder.record.project,
        holder.shown_host(),
        local.command("promote"),
    )
}

fn placement_refusal((project, service): (&str, &str), hosts: &[&OnHost<Placement>]) -> String {
    let hosts: Vec<_> = hosts.iter().map(|it| it.shown_host()).collect();
    format!(
        "service {service} of project {project} is placed on {}, and not on this host. In the project's directory, name \
         all services of this host in `netdbctl compose place SERVICE...`. If you pass `-f` to Compose, also pass the \
         override file that the command writes",
        hosts.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::{host, node_response, serve};

    #[tokio::test]
    async fn only_a_first_start_is_refused_if_its_row_cannot_be_stored() {
        let (_folder, config) = host();
        serve(&config.node, |path| node_response(path).or(Some(json!("not a receipt"))));
        let (env, holders) = (Env::new(config), Holders::new());
        for (origin, starts) in [(InstanceOrigin::Starting, false), (InstanceOrigin::Start, true)] {
            let rows = [Instance { origin, ..Instance::default() }];
            assert_eq!(holders.record_start(&env, "e1", &rows, &rows).await.is_ok(), starts);
        }
    }
}
