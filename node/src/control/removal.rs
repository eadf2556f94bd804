//! API handler that removes a network. It collects the evidence on which `netnode_lifecycle::removal` decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use netdb::{CLUSTER_NETWORK, MemberState, NetDb, NodeId, Stopped};
use netnode_api::{
    hosts::{Action, Kind},
    networks::{RemovalIntent, RemoveNetwork},
};
use netnode_lifecycle::{
    cluster::{Cluster, USE_TABLES},
    ids::HostId,
    removal::{self, Contact, Evidence, Refusal, Verdict},
};
use netnode_plan::{
    devices::original_id,
    records::NetworkId,
    stored_rules::{Reach, StoredRules},
    tables::catalog::Listed,
};
use tokio::time::timeout;

use super::{
    Control,
    hosts::ask_for_use,
    names::Names,
    problem::{ApiError, Params},
};
use crate::{
    cluster::{projects, rpc, tables::cluster_table},
    networks::{api, traces::host_id},
};

/// How long a removal by the Docker plugin waits for this host to catch up, as after a boot.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(text): Path<String>,
    Params(request): Params<RemoveNetwork>,
) -> Result<StatusCode, ApiError> {
    let is_requested = request.intent == RemovalIntent::Requested;
    let (id, listed) = match control.networks.find(&text) {
        Ok(found) => found,
        Err(_) if is_requested && forget_rules(&control, &text).await? => {
            return Ok(StatusCode::NO_CONTENT);
        }
        Err(error) => return Err(error.into()),
    };
    let away = approve(&control, id, &listed, request).await?;
    let rules: BTreeSet<_> = control.networks.catalog().rules(id).cloned().collect();
    let before = control.networks.stored_rules();
    control.networks.remove(&id.to_string()).await?;
    // The rules go last, so that an interruption never leaves the network without them.
    if is_requested && !rules.is_empty() {
        let name = &listed.record.name;
        control
            .networks
            .change_rules(|_, it| before.remove(name, &rules, Reach::Known, it))
            .await?;
        control.networks.change_rules(StoredRules::repairs).await?;
    }
    let what = match away.as_slice() {
        [] if !is_requested && !rules.is_empty() => {
            "removed; its policy rules are kept for the next network with its name".to_owned()
        }
        [] => "removed".to_owned(),
        away => format!("removed by force, although {} did not respond", away.join(", ")),
    };
    let action = if away.is_empty() { Action::Removed } else { Action::ForceRemoved };
    control.record_event((Kind::Network, listed.record.name.as_str(), None), action, &what).await;
    Ok(StatusCode::NO_CONTENT)
}

/// Decides again after every wait, until the verdict is final. Returns the names of the hosts that `force` overrides.
async fn approve(
    control: &Control,
    id: NetworkId,
    listed: &Listed,
    request: RemoveNetwork,
) -> Result<Vec<String>, ApiError> {
    let (db, names) = (&control.db, Names::load_all(&control.db).await?);
    let name_of =
        |host: &HostId| host.parse().map_or_else(|_| host.to_string(), |it| names.name_or_id(it));
    let (mut responses, mut may_wait_for_sync) = (BTreeMap::new(), true);
    loop {
        match decide(control, (id, listed), request, &responses).await? {
            Verdict::Remove { despite } => return Ok(despite.iter().map(name_of).collect()),
            Verdict::Ask(hosts) => {
                let nodes = hosts.iter().filter_map(|it| it.parse().ok());
                let ask = async |node| ask_for_use(db, node, id).await;
                responses.extend(rpc::ask_all(nodes, rpc::MAX_CONCURRENT_HOSTS, ask).await);
            }
            Verdict::Refuse(Refusal::NotSynced) if may_wait_for_sync => {
                may_wait_for_sync = false;
                let scope = db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
                // The next decision shows whether the wait has succeeded.
                let _ = timeout(SYNC_TIMEOUT, scope.wait_synced()).await;
            }
            Verdict::Refuse(refusal) => {
                // The error suggests commands, in which the name of a duplicate would select the older network.
                let name = listed.record.name.as_str();
                let is_unique = control.networks.find(name).is_ok_and(|found| found.0 == id);
                let shown = if is_unique { name.to_owned() } else { id.short() };
                return Err(refusal.explain(&shown, name_of).into());
            }
        }
    }
}

async fn decide(
    control: &Control,
    (id, listed): (NetworkId, &Listed),
    request: RemoveNetwork,
    responses: &BTreeMap<NodeId, Contact>,
) -> Result<Verdict, ApiError> {
    // Only these rows can take long to get, so they are read first. They add nothing until a host has responded.
    let mut endpoint_owners = BTreeSet::new();
    if responses.values().any(|it| *it != Contact::Absent) {
        endpoint_owners = control.endpoints.rows.nodes_on(id).await?;
    }
    let has_devices = control.devices.exist_on(original_id(id, &listed.record)).await?;
    let (network, traces) = (api::network(id, listed), control.networks.traces(id, listed).await?);
    let cluster = Cluster { networks: vec![network.clone()], ..uses(&control.db, id).await? };
    let mut others = control.db.members().await?;
    others.retain(|it| it.member.id != control.db.id() && it.state != MemberState::Left);
    let hosts = others.iter().map(|it| {
        let is_running = matches!(it.state, MemberState::Alive | MemberState::Suspect);
        (host_id(it.member.id), Contact::of(is_running, responses.get(&it.member.id).copied()))
    });
    endpoint_owners.extend(control.endpoints.rows.has_own_on(id).then(|| control.db.id()));
    let evidence = Evidence {
        network: &network,
        cluster: &cluster,
        hosts: hosts.collect(),
        endpoint_owners: endpoint_owners.into_iter().map(host_id).collect(),
        traces,
        has_devices,
        services: control.services.names_on(id).iter().map(ToString::to_string).collect(),
    };
    Ok(removal::decide(&evidence, request))
}

/// Reads the rows in which container engines and commands record that they need a network.
async fn uses(db: &NetDb, id: NetworkId) -> Result<Cluster, Stopped> {
    // Ask first. Otherwise the first sync could end after the rows were read.
    let scope = db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
    let is_synced = scope.info().await?.is_some_and(|it| it.synced);
    let mut cluster = Cluster { own: host_id(db.id()), is_synced, ..Cluster::default() };
    cluster.projects.participants = projects::records(db).await?;
    let mut rows = Vec::new();
    for table in USE_TABLES {
        let found = cluster_table(db, table).await?.list(id.to_string()).await?;
        rows.extend(found.into_iter().map(|row| (table, row)));
    }
    let members = db.members().await?.into_iter().filter(|it| it.state != MemberState::Left);
    let members = members.map(|it| host_id(it.member.id)).collect();
    for (table, row) in rows {
        cluster.add_row(table, row.key(), row.value(), &members);
    }
    Ok(cluster)
}

/// Deletes the policy rules that were saved from a removed network with this name, and returns whether there were any.
async fn forget_rules(control: &Control, name: &str) -> Result<bool, ApiError> {
    let Some((name, rules)) = control.networks.kept_rules(name) else { return Ok(false) };
    control.networks.remove_rules(&name, &rules, Reach::Known).await?;
    control.record_network_event(name.as_str(), "removed the kept policy rules").await;
    Ok(true)
}
