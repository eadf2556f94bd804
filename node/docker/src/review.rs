//! Services and the containers of this engine, compared as a whole: rows of [`USAGE`], ports that have become free, and
//! services without containers.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::{rows::Operation, services::Service};

use crate::{
    CallError, Plugin,
    driver::{ignore_unknown, key_of},
    engine::{EngineError, Listed},
    names::PUBLISH,
    ports,
    publish::Evict,
    services::{is_idle, is_of_engines},
    usage::{self, ClusterIds, USAGE, Usage, Usages, listed_as},
};

/// State that is kept between reviews.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// This engine's rows, by service.
    written: BTreeMap<String, Usage>,
    /// Services without backends at the last full review.
    idle: BTreeSet<String>,
    /// The idle services without a container on any engine.
    unused: BTreeSet<String>,
    /// A service lacks a port, which may become free with any change of the cluster's services.
    pub(crate) lacks_ports: bool,
}

impl Plugin {
    /// Reviews this engine's services. A `full` review also reads all rows, and removes what nothing uses.
    pub(crate) async fn review(&self, review: &mut Review, full: bool) -> Result<(), CallError> {
        let containers = self.list_containers().await?;
        let mut rows = usage::rows(&containers, &self.cluster_ids().await?);
        let publishes = |one: &Listed| one.runs() && one.labels.contains_key(PUBLISH);
        let needs_services = full || containers.iter().any(publishes);
        let services = if needs_services { self.node.services().await? } else { Vec::new() };
        review.lacks_ports = false;
        for service in services.iter().filter(|service| is_of_engines(service)) {
            let row = rows.get_mut(listed_as(&service.name, &service.labels));
            let on = row.and_then(|row| row.get_mut(&service.network));
            // A service without backends must not take its ports back from one that has some.
            if let Some(on) = on.filter(|on| !on.images.is_empty() && !is_idle(service)) {
                let closed = self.publish(service, Evict::Abandoned(&review.idle)).await?;
                review.lacks_ports |= !closed.is_empty();
                on.set_closed(&closed);
            }
        }
        if full {
            review.written = self.own_usage().await?;
        }
        self.write_usage(&mut review.written, rows).await?;
        if full { self.remove_unused_services(review, &services).await } else { Ok(()) }
    }

    /// All containers of the engine. Notes are brought up to date with them.
    async fn list_containers(&self) -> Result<Vec<Listed>, CallError> {
        // Before the engine is asked: notes of a container that starts meanwhile stay.
        let mut stale = self.notes.keys();
        let containers = self.engine.containers().await?;
        for on in containers.iter().flat_map(|one| one.network_settings.networks.values()) {
            stale.remove(&key_of(&on.endpoint_id));
        }
        for key in stale {
            self.notes.forget(&key);
        }
        let ours = self.state.now().networks;
        self.notes.set_others(usage::unused_labels(&containers, |id| ours.contains_key(id)));
        Ok(containers)
    }

    async fn cluster_ids(&self) -> Result<ClusterIds, CallError> {
        let (stored, mut ids) = (self.state.now().networks, ClusterIds::new());
        for there in self.engine.networks().await? {
            if let Some(id) = stored.get(&there.id).and_then(|known| known.network.as_ref()) {
                ids.extend([(there.id, id.clone()), (there.spec.name, id.clone())]);
            }
        }
        Ok(ids)
    }

    /// The nodes whose engines have containers of a service, running or not.
    pub(crate) async fn users_of(&self, service: &Service) -> Result<Vec<String>, CallError> {
        let name = listed_as(&service.name, &service.labels);
        Ok(self.usages(&format!("{name}/")).await?.nodes(name, &service.network))
    }

    async fn usages(&self, prefix: &str) -> Result<Usages, CallError> {
        let mut usages = Usages::default();
        for row in self.rows(USAGE, prefix).await? {
            usages.add(&row.key.0, &row.value.0);
        }
        Ok(usages)
    }

    /// This engine's rows as the table has them. Rows of nodes that have left are deleted.
    async fn own_usage(&self) -> Result<BTreeMap<String, Usage>, CallError> {
        let (all, is_former) = (self.usages("").await?, self.is_former().await?);
        let (own, mut rows) = (&self.own().await?.id, BTreeMap::new());
        for (service, node, usage) in all.iter() {
            if node == own {
                rows.insert(service.clone(), usage.clone());
            } else if is_former(node) {
                self.delete(USAGE, service, node).await?;
            }
        }
        Ok(rows)
    }

    async fn write_usage(
        &self,
        written: &mut BTreeMap<String, Usage>,
        wanted: BTreeMap<String, Usage>,
    ) -> Result<(), CallError> {
        let own = &self.own().await?.id;
        let gone: Vec<_> = written.keys().filter(|of| !wanted.contains_key(*of)).cloned().collect();
        for service in gone {
            self.delete(USAGE, &service, own).await?;
            written.remove(&service);
        }
        for (service, usage) in wanted {
            if written.get(&service) != Some(&usage) {
                let value = serde_json::to_vec(&usage).map_err(EngineError::from)?;
                self.write(USAGE, (&service, own), Operation::Upsert, Some(value)).await?;
                written.insert(service, usage);
            }
        }
        Ok(())
    }

    /// Removes services of the engines that had no container at the last full review either. Ports that were published by
    /// hand would be lost with a service, so it stays for them.
    async fn remove_unused_services(
        &self,
        review: &mut Review,
        services: &[Service],
    ) -> Result<(), CallError> {
        let before = std::mem::take(&mut review.unused);
        review.idle.clear();
        for service in services.iter().filter(|service| is_idle(service)) {
            review.idle.insert(service.id.clone());
            if !ports::are_of_label(service, service.ports.iter())
                || !self.users_of(service).await?.is_empty()
            {
                continue;
            }
            review.unused.insert(service.id.clone());
            if before.contains(&service.id) {
                tracing::info!(service = service.name, "removing a service without containers");
                ignore_unknown(self.node.remove_service(&service.id).await)?;
            }
        }
        Ok(())
    }
}
