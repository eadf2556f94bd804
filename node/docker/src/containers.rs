//! Names, health and services of containers. The engine tells its plugins of none, so they are read from its API.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use netnode_api::endpoints::{ChangeBackend, ChangeEndpoint, Endpoint};

use crate::{
    CallError, Plugin,
    backends::Plug,
    driver::{HOST, ignore_unknown, key_of},
    engine::{Container, ContainerNetwork, is_unknown},
    health::{Health, Stop, health},
    inventory::{Described, docker_ports},
    looks::News,
    names::{Called, called, label_notes, serves},
    ports::published_twice,
};

impl Plugin {
    /// Gives a container's endpoints their names, health and services, and notes what they don't get.
    pub(crate) async fn look(self: &Arc<Self>, id: &str, news: &News) -> Result<(), CallError> {
        if let Some(network) = &news.connects_to
            && let Err(error) = self.name_early(id, network).await
        {
            tracing::debug!(container = id, %error, "failed to register a container's name before it started");
        }
        let container = match self.engine.container(id).await {
            Err(error) if error.is_unknown() => {
                self.inventory.put(id, None);
                self.deploy_labels.forget(id);
                return Ok(());
            }
            container => container?,
        };
        self.inventory.put(id, Some(self.described(&container).await?));
        let mut plugs = self.plugs(&container).await?;
        if plugs.is_empty() {
            return Ok(());
        }
        let now = SystemTime::now();
        let stops = [Stop::among(&news.signals, &container), self.state.stop(id)];
        let stop = stops.into_iter().flatten().find(|stop| stop.holds(&container, now));
        let health = if stop.is_some() { Health::Unwell } else { health(&container) };
        let mut looked = Ok(());
        for plug in &mut plugs {
            let described = self.describe(&container, plug, health).await;
            looked = plug
                .noting("failed to update the container's name or health", described)
                .and(looked);
        }
        if let Some(stop) = stop {
            self.remember_stop(id, stop, now);
        }
        let name = container.name.trim_start_matches('/');
        let (labels, mut notes) = (&container.config.labels, Vec::new());
        if let Some(serves) = serves(name, labels) {
            looked = self.serve(&serves, &mut plugs, (health, news.has_failed)).await.and(looked);
            notes.extend(published_twice(&serves.publish, &docker_ports(&container)));
        }
        for plug in &mut plugs {
            let weighed = self.weigh(id, plug, health).await;
            looked = plug
                .noting("failed to update the container's load-balancing weight", weighed)
                .and(looked);
        }
        notes.extend(label_notes(name, labels));
        notes.extend(self.deploy_labels.notes(id, labels).await);
        if let Some(first) = plugs.first_mut() {
            first.notes.extend(notes);
        }
        for plug in plugs {
            self.notes.set(&plug.key, name, plug.notes);
        }
        looked
    }

    /// Records the ports of a new container.
    pub(crate) async fn add_created(&self, id: &str) {
        let described = async { self.described(&self.engine.container(id).await?).await }.await;
        if let Err(error) = &described {
            tracing::debug!(container = id, %error, "failed to inspect a new container");
        }
        self.inventory.add(id, described.ok());
    }

    async fn described(&self, container: &Container) -> Result<Described, CallError> {
        let is_ours = |id: &str| self.state.network(id).is_some();
        let joined = &container.network_settings.networks;
        let needs_order = joined.len() > 1 && joined.values().any(|on| is_ours(&on.network_id));
        let networks = if needs_order { self.engine.networks().await? } else { Vec::new() };
        let is_internal = |id: &str| networks.iter().any(|it| it.id == id && it.spec.internal);
        Ok(Described::of(container, is_ours, is_internal))
    }

    /// Names a container that is starting, before its first instruction. The engine tells its aliases only afterwards.
    async fn name_early(&self, container: &str, network: &str) -> Result<(), CallError> {
        let there = self.engine.network(network).await?.containers;
        let Some(endpoint) = there.get(container) else { return Ok(()) };
        let Some(listed) = self.engine.listed(container).await? else { return Ok(()) };
        let host = &self.own().await?.name;
        let called = called((listed.name(), &listed.id), &listed.labels, &[], host);
        self.call(&key_of(&endpoint.endpoint_id), called).await
    }

    /// The endpoints of a container that runs, those on internal networks last.
    async fn plugs(&self, container: &Container) -> Result<Vec<Plug>, CallError> {
        let mut plugs = Vec::new();
        let networks = container.network_settings.networks.values();
        for on in networks.filter(|_| container.state.running) {
            let ContainerNetwork { network_id, endpoint_id, .. } = on;
            let Some(known) = self.state.network(network_id) else { continue };
            let key = key_of(endpoint_id);
            let endpoint = match self.node.endpoint(&key).await {
                Err(error) if is_unknown(&error) => continue,
                endpoint => endpoint?,
            };
            let (aliases, notes) = (on.names(), Vec::new());
            let (is_internal, is_local) = (known.wish.internal, known.is_local());
            plugs.push(Plug { key, endpoint, aliases, is_internal, is_local, notes });
        }
        plugs.sort_by_key(|plug| plug.is_internal);
        Ok(plugs)
    }

    /// Sets the health and the names of an endpoint.
    async fn describe(
        self: &Arc<Self>,
        container: &Container,
        plug: &mut Plug,
        health: Health,
    ) -> Result<(), CallError> {
        let Plug { key, endpoint, aliases, notes, .. } = plug;
        if endpoint.netns == HOST && !self.is_joining(key) {
            // netnode was restarted meanwhile.
            self.clone().hand_over(key.clone(), container.network_settings.sandbox_key.clone());
        }
        self.set_health(key, endpoint, health).await?;
        let (labels, host) = (&container.config.labels, &self.own().await?.name);
        let mut wanted = called((&container.name, &container.id), labels, aliases, host);
        notes.append(&mut wanted.notes);
        let aliases: BTreeSet<String> = endpoint.aliases.iter().cloned().collect();
        if wanted.name == endpoint.name && wanted.aliases == aliases {
            return Ok(());
        }
        endpoint.name.clone_from(&wanted.name);
        self.call(key, wanted).await
    }

    async fn set_health(
        &self,
        key: &str,
        endpoint: &Endpoint,
        health: Health,
    ) -> Result<(), CallError> {
        let told = match health {
            Health::Well => "healthy",
            Health::Unwell => "unhealthy",
            // One that starts goes on as it began.
            Health::Starting => return Ok(()),
        };
        if endpoint.backend.as_ref().is_none_or(|backend| backend.health == told) {
            return Ok(());
        }
        let change = ChangeBackend { health: Some(told.to_owned()), ..ChangeBackend::default() };
        ignore_unknown(self.node.change_backend(key, &change).await.map(|_| ()))
    }

    /// Changes the names of an endpoint. If its name is another's, it gets the further ones all the same.
    async fn call(&self, key: &str, called: Called) -> Result<(), CallError> {
        let (name, aliases) = (Some(called.name), Some(called.aliases.into_iter().collect()));
        let mut change = ChangeEndpoint { name, aliases, ..ChangeEndpoint::default() };
        let changed = self.node.change_endpoint(key, &change).await.map(|_| ());
        if changed.as_ref().is_err_and(|error| !is_unknown(error)) {
            change.name = None;
            ignore_unknown(self.node.change_endpoint(key, &change).await.map(|_| ()))?;
        }
        ignore_unknown(changed)
    }

    /// The engine does not say of a container that it is stopping, so that has to outlive netnode.
    fn remember_stop(&self, id: &str, stop: Stop, now: SystemTime) {
        let stored = self.state.change(|all| {
            all.stops.retain(|_, stop| !stop.is_over(now));
            all.stops.insert(id.to_owned(), stop);
        });
        if let Err(error) = stored {
            tracing::warn!(container = id, %error, "failed to record that a container is stopping");
        }
    }
}
