//! Syncs a container's DNS names, health and services to its endpoints. Docker does not pass these to
//! plugins, so they are read from the Engine API.

use std::{collections::BTreeSet, time::SystemTime};

use netnode_api::{
    endpoints::{ChangeBackend, ChangeEndpoint, Endpoint},
    values,
};

use crate::{
    Plugin,
    containers::{differences, gateway, joining::Joining, published, queue::PendingEvents},
    engine::{ApiState, Container, ContainerNetwork, ContainerSummary, DnsSettings},
    env::Env,
    error::{CallError, Result, if_found, ignore_not_found},
    health::{Health, StopPeriod, health},
    inventory::{LocalContainer, docker_ports},
    keys::{HOST_NETNS, endpoint_key},
    labels::{
        names::{
            DnsNames, Labels, SHORT_ID_LEN, ServiceSpec, dns_names, label_notes, shared_names,
            to_valid_name,
        },
        policy::LabelPolicy,
        ports::duplicate_port_warning,
    },
    notes::{Note, record_attempt},
    services::{
        backends::join_services, endpoint::ContainerEndpoint, holders::CopyNames, shared_names,
    },
};

impl Plugin {
    /// Updates the names, health and services of a container's endpoints, and records any problems as notes.
    pub(crate) async fn sync_container(&self, id: &str, pending: &PendingEvents) -> Result<()> {
        let Self { env, policies, starting, unhealthy, .. } = self;
        unhealthy.forget(id);
        let inspected = self.inspect_container(id, pending).await;
        env.inventory.mark_inspected(id);
        let task = format!("read the names and labels of container {}", id.get(..12).unwrap_or(id));
        record_attempt(&task, inspected.as_ref().err());
        let Some((container, mut endpoints, stop)) = inspected? else { return Ok(()) };
        let health = if stop.is_some() { Health::Unhealthy } else { health(&container) };
        let labels = &container.config.labels;
        let LabelPolicy { policy, mistakes } = policies.label_policy(env, id, labels).await;
        let mut synced = unhealthy.update(env, &container, &mut endpoints, stop.is_some()).await;
        for attached in &mut endpoints {
            let described = self.update_endpoint(&container, attached, health).await;
            synced = attached
                .record_err("failed to update the container's name or health", described)
                .and(synced);
            let confirmed = gateway::confirm_route(env, &attached.key, &container).await;
            synced = attached
                .record_err("failed to check the IPv6 default route", confirmed)
                .and(synced);
            let applied = policies.update_policy(env, &container, attached, policy.clone()).await;
            synced = attached.record_err("failed to apply the policy labels", applied).and(synced);
        }
        if let Some(stop) = stop {
            remember_stop(env, id, stop, SystemTime::now());
        }
        let name = container.name.trim_start_matches('/');
        let mut notes = label_notes(name, labels);
        if let Some(spec) = env.state.host_projects().service_spec(name, labels) {
            let joined = self.update_services(&container, &spec, &mut endpoints, (health, pending));
            synced = joined.await.and(synced);
            notes.extend(duplicate_port_warning(&spec.publish, &docker_ports(&container)));
        } else {
            // The container has no service, so report the mistakes in its labels on the container itself. For a
            // container with a service, the `review` module reports them on the service.
            notes.extend(mistakes.into_iter().map(Note::fault));
        }
        for attached in &mut endpoints {
            let weighed = starting.update_weight(env, id, attached, health).await;
            synced = attached
                .record_err("failed to update the container's load-balancing weight", weighed)
                .and(synced);
        }
        notes.extend(differences::ipv4_note(env, &container));
        notes.extend(policies.deploy_labels.notes(id, labels).await);
        synced = published::notes(env, &container).await.map(|all| notes.extend(all)).and(synced);
        if let Some(first) = endpoints.first_mut() {
            first.notes.extend(notes);
        }
        for attached in endpoints {
            env.notes.set(&attached.key, name, attached.notes);
        }
        synced
    }

    /// Registers a container with its services. An unhealthy container joins them only if it has no replica, as a copy
    /// does that has just been promoted.
    async fn update_services(
        &self,
        container: &Container,
        spec: &ServiceSpec,
        endpoints: &mut [ContainerEndpoint],
        (health, pending): (Health, &PendingEvents),
    ) -> Result<()> {
        let Self { env, services, publisher, unhealthy, .. } = self;
        let mut synced = Ok(());
        if pending.needs_full_sync() {
            synced = shared_names::add_missing_claims(env, spec, endpoints).await;
        }
        let lacks_service = |it: &ContainerEndpoint| {
            !it.is_local && it.copy.is_none() && it.current_service(spec).is_none()
        };
        let joins_unhealthy =
            unhealthy.is_only_container(&container.id) && endpoints.iter().any(lacks_service);
        // A new backend is always healthy, so its health can only be set afterwards.
        let status = (if joins_unhealthy { Health::Healthy } else { health }, pending.has_failed);
        synced = join_services(env, services, publisher, spec, endpoints, status).await.and(synced);
        if joins_unhealthy {
            synced = unhealthy.update(env, container, endpoints, false).await.and(synced);
            for ContainerEndpoint { key, endpoint, .. } in endpoints {
                synced = set_health(env, key, endpoint, health).await.and(synced);
            }
        }
        synced
    }

    /// Inspects a container, and updates its entry in the inventory. If the container has
    /// endpoints, returns the container, its endpoints and the stop period that is in progress, if any.
    async fn inspect_container(
        &self,
        id: &str,
        pending: &PendingEvents,
    ) -> Result<Option<(Container, Vec<ContainerEndpoint>, Option<StopPeriod>)>> {
        let env = &self.env;
        let Some(container) = if_found(env.engine.container(id).await)? else {
            env.inventory.put(id, None);
            self.policies.deploy_labels.forget(id);
            return Ok(None);
        };
        let now = SystemTime::now();
        let stops = [StopPeriod::from_signals(&pending.signals, &container), env.state.stop(id)];
        let stop = stops.into_iter().flatten().find(|stop| stop.is_in_progress(&container, now));
        let (data, copy) = self.holders.examine(env, &container).await?;
        let mut info = container_info(env, &container, stop.is_some()).await?;
        if let Some(copy) = &copy {
            info.is_copy = true;
            info.withheld_names.clone_from(&copy.withheld);
        }
        env.inventory.put(id, Some(info));
        let mut endpoints = endpoints(env, &container, data.is_some(), copy.as_ref()).await?;
        let is_full = pending.needs_full_sync();
        shared_names::collect(env, (&container, data.as_ref()), &mut endpoints, is_full).await?;
        Ok((!endpoints.is_empty()).then_some((container, endpoints, stop)))
    }

    /// Sets the health and the names of an endpoint.
    async fn update_endpoint(
        &self,
        container: &Container,
        attached: &mut ContainerEndpoint,
        health: Health,
    ) -> Result<()> {
        let ContainerEndpoint { key, endpoint, aliases, notes, copy, .. } = attached;
        if endpoint.netns == HOST_NETNS && !self.hand_overs.is_running(key) {
            // netnode still records the endpoint as being in the host's namespace, so netnode was restarted before it
            // learned which sandbox Docker moved the interface into. Report the sandbox again.
            let sandbox = container.network_settings.sandbox_key.clone();
            self.hand_overs.start(&self.env, key.clone(), sandbox.clone());
            let listed = self.env.engine.container_summary(&container.id).await?;
            let joining = Joining::new(listed, ApiState::Serving);
            gateway::prepare(&self.env, (key, endpoint), (&sandbox, &[]), &joining).await?;
        }
        set_health(&self.env, key, endpoint, health).await?;
        let (labels, host) = (&container.config.labels, &self.env.local_node().await?.name);
        let mut wanted = dns_names((&container.name, &container.id), labels, aliases, host);
        notes.append(&mut wanted.notes);
        let mut change = ChangeEndpoint::default();
        if let Some(CopyNames { kept, withheld }) = copy {
            // Outside Compose, the endpoint has the container's name.
            if withheld.contains(&wanted.name.to_ascii_lowercase()) {
                wanted.name = to_valid_name(&format!("{}.{host}", wanted.name));
            }
            wanted.aliases.retain(|alias| {
                container.id.get(..SHORT_ID_LEN) == Some(alias)
                    || kept.contains(&alias.to_ascii_lowercase())
            });
            change.service = endpoint.backend.take().map(|_| String::new());
        }
        let aliases: BTreeSet<String> = endpoint.aliases.iter().cloned().collect();
        if wanted.name == endpoint.name && wanted.aliases == aliases && change.service.is_none() {
            return Ok(());
        }
        let name = wanted.name.clone();
        if_found(set_names(&self.env, key, wanted, change).await)?;
        endpoint.name = name;
        Ok(())
    }
}

pub(crate) async fn container_info(
    env: &Env,
    container: &Container,
    is_stopping: bool,
) -> Result<LocalContainer> {
    let is_ours = |id: &str| env.state.network(id).is_some();
    let joined = &container.network_settings.networks;
    let needs_order = joined.len() > 1 && joined.values().any(|on| is_ours(&on.network_id));
    let networks = if needs_order { env.engine.networks().await? } else { Vec::new() };
    let is_internal = |id: &str| networks.iter().any(|it| *it.id == *id && it.spec.internal);
    let of_host = (&*env.api, &env.state.host_projects());
    let mut info =
        LocalContainer::from_container(container, of_host, is_stopping, is_ours, is_internal);
    // Docker's DNS settings are optional, so a failure to read them must not keep the container from being registered.
    let dns = env.engine.dns_settings().await;
    record_attempt("read Docker's version", dns.as_ref().err());
    info.guards_all_ports =
        gateway::guards_all_ports(env, &container.name, &container.config.labels);
    info.prefers_project = prefers_project(env, container);
    let dns = dns.unwrap_or_default().with_servers(&container.host_config.dns);
    let lacks_gateway = differences::lacks_gateway(env, container);
    // Without IPv4, the container couldn't reach the host's resolvers itself.
    let uses_host_namespace = dns.uses_host_namespace
        || (lacks_gateway && joined.values().any(ContainerNetwork::has_only_ipv6));
    info.dns = Some(DnsSettings { uses_host_namespace, lacks_gateway, ..dns });
    Ok(info)
}

/// Whether a container was created under a release that prefers the client's project in DNS. The inventory knows that
/// even after a rollback or a change of the clock, but it is only a cache.
fn prefers_project(env: &Env, container: &Container) -> bool {
    let saved = env.inventory.read().prefers_project(&container.id);
    saved.unwrap_or_else(|| {
        let created = humantime::parse_rfc3339(&container.created).ok();
        created.is_none_or(|created| created >= env.state.upgraded_at())
    })
}

/// Sets a starting container's names and `rules` in one request, so that netnode stores and publishes the endpoint once.
///
/// Only the rules can keep the container from starting. Its first sync sets any missing names, including the aliases
/// that Docker reports only after the start.
pub(crate) async fn register_early(
    env: &Env,
    key: &str,
    unnamed: Option<&ContainerSummary>,
    rules: &ChangeEndpoint,
) -> Result<()> {
    if let Some(listed) = unnamed {
        let host = &env.local_node().await?.name;
        let names = dns_names((listed.name(), &listed.id), &listed.labels, &[], host);
        match set_names(env, key, names, rules.clone()).await {
            Err(error) if rules.policy.is_none() || !error.is_conflict() => {
                tracing::debug!(container = listed.id, %error, "failed to register a container's name before it started");
            }
            done => return done,
        }
    }
    if rules.policy.is_some() {
        env.node.change_endpoint(key, rules).await?;
    }
    Ok(())
}

/// The endpoints of a running container, with internal networks last.
async fn endpoints(
    env: &Env,
    container: &Container,
    has_data: bool,
    copy: Option<&CopyNames>,
) -> Result<Vec<ContainerEndpoint>> {
    let (mut endpoints, labels) = (Vec::new(), &container.config.labels);
    let networks = container.network_settings.networks.values();
    for on in networks.filter(|_| container.state.running) {
        let ContainerNetwork { network_id, endpoint_id, .. } = on;
        let Some(known) = env.state.network(network_id) else { continue };
        let key = endpoint_key(endpoint_id);
        let Some(endpoint) = if_found(env.node.endpoint(&key).await)? else { continue };
        // Docker's resolver would answer for a copy under any of its names.
        let mut guarded = [vec![container.name.clone()], on.names()].concat();
        guarded.retain(|name| has_data && container.id.get(..SHORT_ID_LEN) != Some(name));
        endpoints.push(ContainerEndpoint {
            key,
            endpoint,
            aliases: on.names(),
            claims: Labels::new(),
            is_internal: known.settings.internal,
            is_local: known.is_local(),
            shared_names: known.has_project().then(|| shared_names(labels, &guarded)),
            copy: copy.filter(|_| !known.is_local()).cloned(),
            notes: Vec::new(),
        });
    }
    endpoints.sort_by_key(|attached| attached.is_internal);
    Ok(endpoints)
}

async fn set_health(env: &Env, key: &str, endpoint: &Endpoint, health: Health) -> Result<()> {
    let status = match health {
        Health::Healthy => values::Health::Healthy,
        Health::Unhealthy => values::Health::Unhealthy,
        // While the first health check is pending, leave the endpoint's health as it was set on registration.
        Health::Starting => return Ok(()),
    };
    if endpoint.backend.as_ref().is_none_or(|backend| backend.health() == Some(status)) {
        return Ok(());
    }
    let change = ChangeBackend { health: Some(status.to_string()), ..ChangeBackend::default() };
    ignore_not_found(env.node.change_backend(key, &change).await)
}

/// Sets an endpoint's name and aliases together with `other` changes. The rest is set even if the name is already taken.
async fn set_names(env: &Env, key: &str, names: DnsNames, other: ChangeEndpoint) -> Result<()> {
    let (name, aliases) = (Some(names.name), Some(names.aliases.into_iter().collect()));
    let mut change = ChangeEndpoint { name, aliases, ..other };
    let changed = env.node.change_endpoint(key, &change).await.map_err(CallError::from);
    if changed.as_ref().is_err_and(|error| !error.is_conflict()) {
        change.name = None;
        env.node.change_endpoint(key, &change).await?;
    }
    changed.map(drop)
}

/// Records in the state file that a container has been sent its stop signal. Docker has no "stopping" state, so netnode
/// couldn't find that out again after a restart.
fn remember_stop(env: &Env, id: &str, stop: StopPeriod, now: SystemTime) {
    let stored = env.state.change(|all| {
        all.stops.retain(|_, stop| !stop.has_expired(now));
        all.stops.insert(id.to_owned(), stop);
    });
    if let Err(error) = stored {
        tracing::warn!(container = id, %error, "failed to record that a container is stopping");
    }
}
