//! Sends real packets from a sample of running containers, and reports what fails although it works from the host.
//!
//! The probes go only to other containers, and to the host's own addresses, gateways and resolvers.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use netdb::NodeId;
use netnode_api::doctor::{Cause, Finding, Tested};
use netnode_plan::access::Connection;

use super::{
    Inputs, exits, fault, lookups,
    sample::{self, PER_GROUP, Sample},
};
use crate::{
    cluster::members::host_name_in,
    diagnose::{
        connection::{self, Target},
        list,
        probe::ProbeResult,
    },
    endpoints::policy_labels::Member,
};

/// The number of other hosts whose containers each container pings.
const MAX_HOSTS: usize = 3;

/// The results of all probes.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) tested: Tested,
    /// The faults whose cause is known.
    pub(super) explained: Vec<Finding>,
    /// Failed probes with no known cause. They may just be symptoms of a firewall or tunnel fault that another check
    /// reports.
    pub(super) symptoms: Vec<Finding>,
}

pub(super) async fn test(inputs: &Inputs<'_>) -> Outcomes {
    let (context, sample) = (inputs.context, sample::select(inputs.context));
    let mut seen = BTreeSet::new();
    let containers: Vec<_> = sample.iter().filter(|it| seen.insert(&it.local.netns)).collect();
    if containers.is_empty() {
        return Outcomes::default();
    }
    let ((unresolved, names), external, mut all, (unreached, peers)) = tokio::join!(
        lookups::test_own_names(context, &sample),
        lookups::test_external_names(context, &containers),
        exits::test(context, &containers),
        test_peers(inputs, &sample)
    );
    // Report failed lookups of external names only if no known fault of outbound connectivity already explains them.
    all.symptoms.extend(unreached.into_iter().chain(external.filter(|_| all.explained.is_empty())));
    all.explained.extend(unresolved);
    all.tested = Tested { containers: containers.len(), names, peers, ..all.tested };
    all
}

/// Pings the containers on other hosts whose policies allow pings. Returns the faults, and the number of pings.
async fn test_peers(inputs: &Inputs<'_>, sample: &[Sample]) -> (Vec<Finding>, usize) {
    let Inputs { context, members, .. } = inputs;
    let pings: Vec<_> = sample.iter().flat_map(|it| select_peers(inputs, it)).collect();
    let checks: Vec<_> =
        pings.iter().map(|it| connection::check(&it.client.namespace, it.target)).collect();
    let results = join_all(checks).await;
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    for (ping, checked) in pings.iter().zip(results) {
        // Ignore the pings that could not be sent, which happens if the sending container's own firewall blocks them.
        if !matches!(checked.result, ProbeResult::Failed(_)) {
            paths.entry((ping.client.local.network, ping.node)).or_default().push((ping, checked));
        }
    }
    paths.retain(|_, all| all.iter().all(|(_, it)| it.result.is_failure()));
    let findings = paths.into_iter().filter_map(|((network, node), all)| {
        let (clients, servers): (BTreeSet<_>, BTreeSet<_>) =
            all.iter().map(|(it, _)| (it.client.name(), &it.server)).unzip();
        let (client, server) = (clients.first()?, servers.first()?);
        let (from, to, host) = (list(&clients), list(&servers), host_name_in(members, node));
        let name = context.networks.catalog().get(network)?.record.name.clone();
        let pings = format!("pings from {from} to {to} on host {host}");
        let advice = format!("Run `netdbctl why {client} {server}`");
        let what = format!("{pings} get no answer on network {name}. {advice}");
        // A single container may drop all packets itself.
        Some(Finding { is_fault: servers.len() > 1, ..fault(Cause::Network, what) })
    });
    (findings.collect(), pings.len())
}

/// A ping to a container on the host `node`.
struct Ping<'a> {
    client: &'a Sample,
    node: NodeId,
    server: String,
    target: Target,
}

fn select_peers<'a>(inputs: &Inputs<'_>, client: &'a Sample) -> Vec<Ping<'a>> {
    let context = inputs.context;
    let (catalog, tables) =
        (context.networks.catalog(), context.networks.tables().rows.borrow().clone());
    let Some(rows) = tables.of(client.local.network) else { return Vec::new() };
    let Some(from) = client.local.addresses.first() else { return Vec::new() };
    let connection = Connection::Peer(&client.workload.identity, from.addr());
    let mut hosts = BTreeMap::<NodeId, Vec<_>>::new();
    for (holder @ (node, _), row, _) in rows.with_states() {
        let is_peer = inputs.is_alive(node) && node != context.db.id() && !row.is_for_host(node);
        let has_room = hosts.get(&node).map_or(hosts.len() < MAX_HOSTS, |it| it.len() < PER_GROUP);
        let is_open = |it: Member| it.workload(&catalog).allows(connection, None);
        if let Some(to) = row.addresses.first().filter(|_| is_peer && has_room)
            && Member::of_row(rows, holder).is_some_and(is_open)
        {
            let (server, target) = (row.name.to_string(), Target::Peer(to.addr()));
            hosts.entry(node).or_default().push(Ping { client, node, server, target });
        }
    }
    hosts.into_values().flatten().collect()
}
