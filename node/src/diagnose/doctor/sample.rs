//! Selects the running containers from which `doctor` sends its probes.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use netnode_kernel::{Hop, Namespace};
use netnode_plan::{
    access::Workload,
    host::{links::HOST, planner::Local},
    records::INGRESS,
};

use crate::diagnose::{Context, probe};

/// The maximum number of sampled containers for each network and engine, and in total. At least two are needed to tell
/// a fault inside one container from a general fault.
pub(super) const PER_GROUP: usize = 2;
const MAX_CONTAINERS: usize = 32;

/// A container in the sample.
pub(super) struct Sample {
    pub(super) namespace: Arc<Namespace>,
    /// The endpoint that is sampled.
    pub(super) local: Local,
    /// The container's addresses on networks other than bridge networks.
    pub(super) overlays: Vec<IpAddr>,
    pub(super) workload: Workload,
}

impl Sample {
    pub(super) fn name(&self) -> String {
        self.local.name.to_string()
    }

    /// The container's route to an outside address, unless its egress rules or its own tunnel decide what it reaches.
    pub(super) async fn open_route(&self, to: IpAddr) -> Option<Hop> {
        let hop = probe::route(&self.namespace, to).await?;
        (!hop.link.is_tunnel && self.workload.egress.is_none()).then_some(hop)
    }

    /// Whether the container is still attached. A probe from a container that is stopping proves nothing.
    pub(super) fn is_running(&self, context: &Context) -> bool {
        let is_same = |it: &Local| it.netns == self.local.netns && it.name == self.local.name;
        !context.endpoints.select(|_, it| is_same(it)).is_empty()
    }
}

/// Selects a few running containers for each network and container engine, preferring containers without network policy
/// rules.
pub(super) fn select(context: &Context) -> Vec<Sample> {
    let (catalog, sandboxes) = (context.networks.catalog(), context.endpoints.sandboxes());
    let mut groups = BTreeMap::<_, Vec<Sample>>::new();
    let mut running = context.ready_endpoints();
    running.sort_by_key(|it| it.policy.has_rules());
    for local in running.iter().filter(|it| it.netns != HOST && !it.is_device_gateway()) {
        let engine = local.key.as_deref().and_then(|key| key.split(':').next());
        let group = groups.entry((local.network, engine)).or_default();
        let is_users =
            catalog.get(local.network).is_some_and(|it| it.record.name.as_str() != INGRESS);
        if group.len() < PER_GROUP
            && is_users
            && let Ok(namespace) = sandboxes.find(&local.netns)
        {
            let locals = context.endpoints_in(&local.netns);
            let mut workload = local.workload(&catalog);
            for other in &locals {
                workload.add_rules_of(&other.workload(&catalog));
            }
            group.extend((!workload.is_pending).then(|| Sample {
                namespace,
                local: local.clone(),
                overlays: probe::overlay_addresses(&catalog, &locals),
                workload,
            }));
        }
    }
    let mut all: Vec<_> =
        groups.into_values().flat_map(|group| group.into_iter().enumerate()).collect();
    all.sort_by_key(|(rank, _)| *rank);
    all.into_iter().take(MAX_CONTAINERS).map(|(_, it)| it).collect()
}
