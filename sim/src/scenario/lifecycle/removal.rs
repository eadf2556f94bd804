//! A model of the shell around the decision to remove a network. A host's evidence comes from its own node and from
//! responses, which can be late or lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netdb_core::{
    entry::Lifetime,
    node::{CLUSTER_NETWORK, MemberState, REQUEST_TIMEOUT},
    view::Filter,
};
use netnode_api::networks::{Network, RemoveNetwork};
use netnode_lifecycle::{
    ids::HostId,
    removal::{self, Contact, Evidence, Refusal, Traces, Verdict},
};
use netnode_plan::records::{ATTACHMENTS, ENDPOINTS, NODES, NetworkId};

use super::{
    daemon::parse,
    endpoints::{HOST_ONLY, OUTSIDE_DOCKER},
    lab::{Done, Lab, SCOPE, refused},
    replica::host_id,
    safeguards::Removal,
};
use crate::broken::Outcome;

const TRANSIT_TIME: Duration = Duration::from_millis(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The fate of the responses of reachable hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Responses {
    #[default]
    Prompt,
    /// They arrive just before the timeout.
    Late,
    /// Each is lost with a probability of one half.
    Lossy,
}

impl Lab<'_> {
    /// Returns when the host has decided that it may remove the network.
    pub(super) fn approve_removal(
        &mut self,
        host: usize,
        network: &Network,
        request: RemoveNetwork,
    ) -> Done {
        let (id, began) = (parse(&network.id)?, self.world.now());
        let (mut responses, mut may_wait_for_sync) = (BTreeMap::new(), true);
        loop {
            let replica = self.replica(host);
            let evidence = Evidence {
                network,
                cluster: &replica.cluster,
                hosts: self.contacts(host, &responses),
                endpoint_owners: self.endpoint_owners(host, id, &responses)?,
                traces: self.traces(host, id)?,
                has_devices: false,
                services: Vec::new(),
            };
            match removal::decide(&evidence, request) {
                Verdict::Remove { .. } => {
                    let is_absent =
                        |it: &usize| evidence.hosts.get(&host_id(*it)) == Some(&Contact::Absent);
                    let absent = (0..self.hosts.len()).filter(is_absent).collect();
                    let removal =
                        Removal { host, network: id, intent: request.intent, began, absent };
                    return Ok(self.judge_removal(&removal)?);
                }
                Verdict::Ask(hosts) => responses.extend(self.ask(host, &hosts, id)?),
                Verdict::Refuse(Refusal::NotSynced) if may_wait_for_sync => {
                    may_wait_for_sync = false;
                    self.await_sync(host, SYNC_TIMEOUT)?;
                }
                Verdict::Refuse(refusal) => {
                    return refused(&refusal.explain(&network.name, |it| format!("n{it}")).message);
                }
            }
        }
    }

    /// Asks hosts for their endpoints, and waits for the slowest. A user on another host can act in the meantime.
    fn ask(
        &mut self,
        host: usize,
        others: &[HostId],
        id: NetworkId,
    ) -> Done<BTreeMap<usize, Contact>> {
        self.world.run_for(TRANSIT_TIME)?;
        let mut outcomes = BTreeMap::new();
        for other in others {
            let other = parse(other)?;
            let is_lost = self.responses == Responses::Lossy && self.world.draws.index(2) == 0;
            let outcome = if is_lost || !self.is_in_reach(host, other) {
                Contact::Absent
            } else if self.used_networks(other).contains(&id) {
                Contact::InUse
            } else {
                Contact::Idle
            };
            outcomes.insert(other, outcome);
        }
        self.world.note(format_args!("asked     n{host} about {id}: {outcomes:?}"));
        let is_slow =
            self.responses == Responses::Late || outcomes.values().any(|it| *it == Contact::Absent);
        let wait = if is_slow { REQUEST_TIMEOUT } else { TRANSIT_TIME };
        if self.concurrent_step.is_some() && self.world.draws.index(2) == 0 {
            // The step comes so late that other hosts can't react to it before the decision.
            self.pass(wait)?;
            self.take_concurrent_step_unnoticed()?;
            self.world.run_for(TRANSIT_TIME * 2)?;
        } else {
            self.take_concurrent_step()?;
            self.pass(wait)?;
        }
        Ok(outcomes)
    }

    fn contacts(
        &self,
        host: usize,
        responses: &BTreeMap<usize, Contact>,
    ) -> BTreeMap<HostId, Contact> {
        let states = self.world.node(host).into_iter().flat_map(netdb_core::node::Node::states);
        let others = states.filter_map(|(id, state)| Some((self.world.index_of(id)?, state)));
        let others = others.filter(|(other, state)| *other != host && *state != MemberState::Left);
        let contact = |(other, state)| {
            let is_running = matches!(state, MemberState::Alive | MemberState::Suspect);
            (host_id(other), Contact::of(is_running, responses.get(&other).copied()))
        };
        others.map(contact).collect()
    }

    fn endpoint_owners(
        &self,
        host: usize,
        id: NetworkId,
        responses: &BTreeMap<usize, Contact>,
    ) -> Outcome<BTreeSet<HostId>> {
        let mut owners = BTreeSet::new();
        if responses.values().any(|it| *it != Contact::Absent) {
            owners = self.owners_of_endpoint_rows(host, id)?;
        }
        owners.extend(self.used_networks(host).contains(&id).then(|| host_id(host)));
        Ok(owners)
    }

    /// The running hosts whose endpoints on a network `host` sees.
    pub(super) fn owners_of_endpoint_rows(
        &self,
        host: usize,
        id: NetworkId,
    ) -> Outcome<BTreeSet<HostId>> {
        let filter = self.owner_filter(SCOPE, ENDPOINTS, &id.to_string())?;
        Ok(self.owners(host, &filter))
    }

    fn traces(&mut self, host: usize, id: NetworkId) -> Outcome<Traces> {
        let replica = self.replica(host);
        let owners = |table, key: &str| {
            let filter = self.owner_filter(CLUSTER_NETWORK, table, key)?;
            Ok(self.owners(host, &Filter { include_failed: true, ..filter }))
        };
        let listing = |table| {
            let lists =
                replica.lists.iter().filter(|(key, listed)| key.0 == table && **listed == id);
            lists.map(|(key, _)| host_id(key.1)).collect()
        };
        Ok(Traces {
            remembered: owners(NODES, "")?,
            attached: owners(ATTACHMENTS, &id.to_string())?,
            host_only: listing(HOST_ONLY),
            outside_docker: listing(OUTSIDE_DOCKER),
            range_owners: replica
                .ranges
                .iter()
                .filter(|it| it.0 == id)
                .map(|it| host_id(it.1))
                .collect(),
        })
    }

    fn owner_filter(&self, scope: &str, table: &str, key: &str) -> Outcome<Filter> {
        Ok(Filter {
            network: Some(self.world.name(scope)?),
            table: Some(self.world.name(table)?),
            lifetime: Some(Lifetime::Owner),
            prefix: key.into(),
            ..Filter::default()
        })
    }

    fn owners(&self, host: usize, filter: &Filter) -> BTreeSet<HostId> {
        let rows = self.world.list(host, filter).into_iter();
        rows.filter_map(|(_, row)| self.world.index_of(row.entry.row.owner)).map(host_id).collect()
    }
}
