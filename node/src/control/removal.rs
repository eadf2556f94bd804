//! API handler that removes a network, unless it is in use or may be in use on an unresponsive host.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use netdb::{Name, NodeId, Stopped};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    networks::RemoveNetwork,
};
use netnode_plan::{
    devices::original_id,
    stored_rules::{Reach, StoredRules},
    tables::catalog::Scope,
};

use super::{
    Control,
    hosts::RemoteUsers,
    names::Names,
    problem::{ApiError, Params},
};
use crate::{
    networks::unreachable::Removal,
    observe::journal::{is_docker_request, is_provisional},
};

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
    Params(RemoveNetwork { force, keep_devices }): Params<RemoveNetwork>,
) -> Result<StatusCode, ApiError> {
    let (id, listed) = match control.networks.find(&name) {
        Ok(found) => found,
        Err(_) if !is_docker_request() && forget_rules(&control, &name).await? => {
            return Ok(StatusCode::NO_CONTENT);
        }
        Err(error) => return Err(error.into()),
    };
    let removal = kind_of_removal(&listed.record.name, keep_devices);
    // The plugin passes the ID, and shows the errors to the user.
    let name = if is_docker_request() { listed.record.name.to_string() } else { name };
    let mut away = control.networks.unreachable_users(id, &listed, removal, &[]).await?;
    // The rows of a host that has just returned may not have arrived yet, so ask the hosts. That can take seconds, and
    // therefore comes before the checks that must be current.
    let is_shared = listed.scope == Scope::Cluster
        && !is_provisional(Kind::Network, listed.record.name.as_str());
    let RemoteUsers { confirmed, silent } = if is_shared && (away.is_empty() || force) {
        control.remote_users(id).await?
    } else {
        RemoteUsers::default()
    };
    if !keep_devices && control.devices.exist_on(original_id(id, &listed.record)).await? {
        return Err(has_devices_error(&name).into());
    }
    let nodes = &control.endpoints.rows.nodes_on(id).await? | &confirmed;
    if !nodes.is_empty() {
        return Err(in_use_error(&control, &name, listed.scope, &nodes).await?.into());
    }
    let services = control.services.names_on(id);
    if !services.is_empty() {
        let names: Vec<&str> = services.iter().map(Name::as_str).collect();
        let used =
            format!("cannot remove network {name}: it still has services: {}", names.join(", "));
        let hint = "remove the services first with `netdbctl service rm`";
        return Err(Problem::new(Code::Conflict, used).with_hint(hint).into());
    }
    // A host may have stopped in the meantime.
    away.extend(control.networks.unreachable_users(id, &listed, removal, &silent).await?);
    let away: Vec<&str> = away.values().map(Name::as_str).collect();
    if !away.is_empty() && !force {
        return Err(maybe_in_use_error(&name, &away).into());
    }
    let rules: BTreeSet<_> = control.networks.catalog().rules(id).cloned().collect();
    let before = control.networks.stored_rules();
    control.networks.remove(&id.to_string()).await?;
    // The rules go last, so that an interruption never leaves the network without them.
    if !is_docker_request() && !rules.is_empty() {
        let name = &listed.record.name;
        control
            .networks
            .change_rules(|_, it| before.remove(name, &rules, Reach::Known, it))
            .await?;
        control.networks.change_rules(StoredRules::repairs).await?;
    }
    let what = match away.as_slice() {
        [] if is_docker_request() && !rules.is_empty() => {
            "removed; its policy rules are kept for the next network with its name".to_owned()
        }
        [] => "removed".to_owned(),
        away => format!("removed by force, although {} did not respond", away.join(", ")),
    };
    let action = if away.is_empty() { Action::Removed } else { Action::ForceRemoved };
    control.record_event((Kind::Network, listed.record.name.as_str(), None), action, &what).await;
    Ok(StatusCode::NO_CONTENT)
}

/// The plugin keeps the devices only when it replaces a network. No container can start on a provisional network.
fn kind_of_removal(network: &Name, keep_devices: bool) -> Removal {
    if !is_docker_request() || is_provisional(Kind::Network, network.as_str()) {
        Removal::Requested
    } else if keep_devices {
        Removal::Replaced
    } else {
        Removal::Unused
    }
}

/// Deletes the policy rules that were saved from a removed network with this name, and returns whether there were any.
async fn forget_rules(control: &Control, name: &str) -> Result<bool, ApiError> {
    let Some((name, rules)) = control.networks.kept_rules(name) else { return Ok(false) };
    control.networks.remove_rules(&name, &rules, Reach::Known).await?;
    control.record_network_event(name.as_str(), "had its kept policy rules removed").await;
    Ok(true)
}

fn has_devices_error(network: &str) -> Problem {
    let message = format!("cannot remove network {network}: it still has devices");
    let hint =
        "list the devices with `netdbctl device ls`, and remove them with `netdbctl device rm`";
    Problem::new(Code::Conflict, message).with_hint(hint)
}

/// The error for a network that still has endpoints on these nodes.
async fn in_use_error(
    control: &Control,
    network: &str,
    scope: Scope,
    nodes: &BTreeSet<NodeId>,
) -> Result<Problem, Stopped> {
    let names = Names::load(&control.db).await?;
    let called = nodes.iter().map(|node| names.name_or_id(*node));
    let on = match scope {
        Scope::Local => String::new(),
        Scope::Cluster => format!(" on {}", called.collect::<Vec<_>>().join(", ")),
    };
    let hint =
        "stop the containers first, or run `netdbctl endpoint detach NAME` on each endpoint's host";
    Ok(Problem::new(
        Code::Conflict,
        format!("cannot remove network {network}: it still has endpoints{on}"),
    )
    .with_hint(hint))
}

/// The error for a network that may have endpoints on unresponsive hosts.
fn maybe_in_use_error(network: &str, away: &[&str]) -> Problem {
    let subject = if away.len() == 1 { "the host is" } else { "the hosts are" };
    let hosts = away.join(" ");
    let message = format!(
        "cannot remove network {network}: it may have endpoints on {}, which cannot be reached",
        away.join(", ")
    );
    let hint = format!(
        "try again when {subject} back. To remove the network now and disconnect any containers \
         that still use it, run `netdbctl network rm --force {network}`. If {subject} permanently \
         down, run `netdbctl ipam reclaim {hosts}`"
    );
    Problem::new(Code::Conflict, message).with_hint(hint)
}
