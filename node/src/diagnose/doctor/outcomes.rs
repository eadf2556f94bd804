//! Sends real packets from a sample of running containers, and reports what fails although it works from the host.
//!
//! The probes go only to other containers, and to the host's own addresses, gateways and resolvers.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use netdb::{MemberState, NodeId};
use netnode_api::doctor::{Cause, Finding, Tested};
use netnode_plan::access::Connection;

use super::{
    Inputs, exits, fault, lookups,
    sample::{self, PER_GROUP, Sample},
};
use crate::{
    cluster::members::{host_name_in, short_list},
    diagnose::probe::{self, ProbeResult},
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
    let ((unresolved, names), external, exits, (unreached, peers)) = tokio::join!(
        lookups::test_own_names(context, &sample),
        lookups::test_external_names(context, &containers),
        exits::test(context, &containers),
        test_peers(inputs, &sample)
    );
    let Outcomes { tested, mut explained, mut symptoms } = exits;
    // Report failed lookups of external names only if no known fault of outbound connectivity already explains them.
    symptoms.extend(unreached.into_iter().chain(external.filter(|_| explained.is_empty())));
    explained.extend(unresolved);
    Outcomes {
        tested: Tested { containers: containers.len(), names, peers, ..tested },
        explained,
        symptoms,
    }
}

/// Pings the containers on other hosts whose policies allow pings. Returns the faults, and the number of pings.
async fn test_peers(inputs: &Inputs<'_>, sample: &[Sample]) -> (Vec<Finding>, usize) {
    let Inputs { context, members, .. } = inputs;
    let (catalog, tables) =
        (context.networks.catalog(), context.networks.tables().rows.borrow().clone());
    let is_up = |node: NodeId| {
        members.iter().any(|it| it.member.id == node && it.state == MemberState::Alive)
    };
    let mut pings = Vec::new();
    for client in sample {
        let Some((rows, from)) =
            tables.of(client.local.network).zip(client.local.addresses.first())
        else {
            continue;
        };
        let mut hosts = BTreeMap::<NodeId, usize>::new();
        for (holder, record, _) in rows.with_states().filter(|((node, _), row, _)| {
            *node != context.db.id() && is_up(*node) && !row.is_for_host(*node)
        }) {
            let connection = Connection::Peer(&client.workload.identity, from.addr());
            let is_open = || {
                Member::of_row(rows, holder)
                    .is_some_and(|it| it.workload(&catalog).allows(connection, None))
            };
            let has_room =
                hosts.get(&holder.0).map_or(hosts.len() < MAX_HOSTS, |it| *it < PER_GROUP);
            if let Some(to) = record.addresses.first().filter(|_| has_room && is_open()) {
                *hosts.entry(holder.0).or_default() += 1;
                pings.push((client, holder.0, record.name.to_string(), to.addr()));
            }
        }
    }
    let results =
        join_all(pings.iter().map(|(client, .., to)| probe::ping_or_knock(&client.namespace, *to)))
            .await;
    let mut paths = BTreeMap::<_, Vec<_>>::new();
    // Ignore the pings that could not be sent, which happens if the sending container's own firewall blocks them.
    for ((client, node, server, _), result) in
        pings.iter().zip(results).filter(|(_, it)| !matches!(it, ProbeResult::Failed(_)))
    {
        paths.entry((client.local.network, *node)).or_default().push((
            client.name(),
            server,
            result.is_failure(),
        ));
    }
    let failed =
        paths.into_iter().filter(|(_, all)| all.iter().all(|(.., has_failed)| *has_failed));
    let finding = |((network, node), all): (_, Vec<(String, &String, bool)>)| {
        let (clients, servers): (BTreeSet<_>, BTreeSet<_>) =
            all.into_iter().map(|(from, to, _)| (from, to.clone())).unzip();
        // Report a fault only if several containers don't answer, because a single container may drop all packets
        // itself.
        let is_fault = servers.len() > 1;
        let (client, server) = (clients.first()?.clone(), servers.first()?.clone());
        let what = format!(
            "pings from {} to {} on host {} get no answer on network {}. Run `netdbctl why {client} {server}`",
            short_list(clients.into_iter()),
            short_list(servers.into_iter()),
            host_name_in(members, node),
            catalog.get(network)?.record.name
        );
        Some(Finding { is_fault, ..fault(Cause::Network, what) })
    };
    (failed.filter_map(finding).collect(), pings.len())
}
