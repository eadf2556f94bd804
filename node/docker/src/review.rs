//! A *review* reconciles services with all local containers. It updates the [`USAGE`] table, publishes ports
//! that have become free, and removes unused services.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::{rows::Operation, services::Service};

use crate::{
    Plugin,
    engine::{ContainerSummary, EngineError},
    error::{Result, ignore_not_found},
    keys::endpoint_key,
    names::{PUBLISH_LABEL, service_spec},
    ports,
    publish::PortEviction,
    services::{is_docker_managed, is_idle},
    tables,
    usage::{self, ClusterIds, USAGE, Usage, listed_as},
};

/// State that is kept between reviews.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// This host's rows in [`USAGE`], by service name.
    written: BTreeMap<String, Usage>,
    /// Services without backends at the last full review.
    idle: BTreeSet<String>,
    /// The idle services without a container on any engine.
    unused: BTreeSet<String>,
    /// Whether a service is waiting for a port, which any change to the cluster's services could free.
    pub(crate) has_blocked_ports: bool,
}

impl Plugin {
    /// Reviews this host's services. A `full` review also rereads all rows and removes unused services.
    pub(crate) async fn review(&self, review: &mut Review, full: bool) -> Result<()> {
        let containers = self.list_containers().await?;
        let mut rows = usage::rows(&containers, &self.cluster_ids().await?);
        for container in containers.iter().filter(|it| it.is_running()) {
            let spec = service_spec(container.name(), &container.labels);
            if let Some(row) = spec.and_then(|spec| rows.get_mut(&spec.service)) {
                let mistakes = self
                    .policies
                    .label_policy(&self.env, &container.id, &container.labels)
                    .await
                    .mistakes;
                for on in row.values_mut() {
                    on.add_mistakes(&mistakes);
                }
            }
        }
        let publishes =
            |one: &ContainerSummary| one.is_running() && one.labels.contains_key(PUBLISH_LABEL);
        let needs_services = full || containers.iter().any(publishes);
        let services = if needs_services { self.env.node.services().await? } else { Vec::new() };
        review.has_blocked_ports = false;
        for service in services.iter().filter(|service| is_docker_managed(service)) {
            let row = rows.get_mut(listed_as(&service.name, &service.labels));
            let on = row.and_then(|row| row.get_mut(&service.network));
            // An idle service must not reclaim its ports from a service that has backends.
            if let Some(on) = on.filter(|on| !on.images.is_empty() && !is_idle(service)) {
                let closed = self
                    .publisher
                    .publish(&self.env, service, PortEviction::Abandoned(&review.idle))
                    .await?;
                review.has_blocked_ports |= !closed.is_empty();
                on.set_port_errors(&closed);
            }
        }
        if full {
            review.written = self.read_local_usage().await?;
        }
        self.write_usage(&mut review.written, rows).await?;
        if full { self.remove_unused_services(review, &services).await } else { Ok(()) }
    }

    /// Lists all Docker containers, and updates the notes and the stored state to match.
    async fn list_containers(&self) -> Result<Vec<ContainerSummary>> {
        // Read the keys before querying Docker, to keep the notes of a container that starts in between.
        let mut stale = self.env.notes.keys();
        let mut removed = self.env.state.snapshot().restricted;
        let containers = self.env.engine.containers().await?;
        for container in &containers {
            removed.remove(&container.id);
        }
        self.env.state.change(|all| all.restricted.retain(|id, _| !removed.contains_key(id)))?;
        for on in containers.iter().flat_map(|one| one.network_settings.networks.values()) {
            stale.remove(&endpoint_key(&on.endpoint_id));
        }
        for key in stale {
            self.env.notes.forget(&key);
        }
        let ours = self.env.state.snapshot().networks;
        let mut notes = usage::unused_label_notes(&containers, |id| ours.contains_key(id));
        notes.extend(self.env.state.loss.clone());
        self.env.notes.set_unattached(notes);
        Ok(containers)
    }

    async fn cluster_ids(&self) -> Result<ClusterIds> {
        let (stored, mut ids) = (self.env.state.snapshot().networks, ClusterIds::new());
        for in_docker in self.env.engine.networks().await? {
            if let Some(id) = stored.get(&in_docker.id).and_then(|known| known.network.as_ref()) {
                ids.extend([(in_docker.id, id.clone()), (in_docker.spec.name, id.clone())]);
            }
        }
        Ok(ids)
    }

    /// Reads this host's rows from the table, and deletes the rows of departed nodes.
    async fn read_local_usage(&self) -> Result<BTreeMap<String, Usage>> {
        let (all, departure_check) =
            (tables::usages(&self.env, "").await?, tables::departure_check(&self.env).await?);
        let (own, mut rows) = (&self.env.local_node().await?.id, BTreeMap::new());
        for (service, node, usage) in all.iter() {
            if node == own {
                rows.insert(service.clone(), usage.clone());
            } else if departure_check(node) {
                tables::delete(&self.env, USAGE, service, node).await?;
            }
        }
        Ok(rows)
    }

    async fn write_usage(
        &self,
        written: &mut BTreeMap<String, Usage>,
        wanted: BTreeMap<String, Usage>,
    ) -> Result<()> {
        let own = &self.env.local_node().await?.id;
        let gone: Vec<_> = written.keys().filter(|of| !wanted.contains_key(*of)).cloned().collect();
        for service in gone {
            tables::delete(&self.env, USAGE, &service, own).await?;
            written.remove(&service);
        }
        for (service, usage) in wanted {
            if written.get(&service) != Some(&usage) {
                let value = serde_json::to_vec(&usage).map_err(EngineError::from)?;
                tables::write(&self.env, USAGE, (&service, own), Operation::Upsert, Some(value))
                    .await?;
                written.insert(service, usage);
            }
        }
        Ok(())
    }

    /// Removes plugin-created services that had no container in two consecutive full reviews. A service with
    /// manually published ports is kept, because those ports would be lost.
    async fn remove_unused_services(
        &self,
        review: &mut Review,
        services: &[Service],
    ) -> Result<()> {
        let before = std::mem::take(&mut review.unused);
        review.idle.clear();
        for service in services.iter().filter(|service| is_idle(service)) {
            review.idle.insert(service.id.clone());
            if !ports::are_from_label(service, service.ports.iter())
                || !tables::nodes_using(&self.env, service).await?.is_empty()
            {
                continue;
            }
            review.unused.insert(service.id.clone());
            if before.contains(&service.id) {
                tracing::info!(service = service.name, "removing a service without containers");
                ignore_not_found(self.env.node.remove_service(&service.id).await)?;
            }
        }
        Ok(())
    }
}
