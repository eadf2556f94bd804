//! Detects that this host is isolated from its cluster, and suggests the command that reconnects it.

use std::net::SocketAddr;

use netdb::{DEFAULT_PORT, MemberInfo, MemberState, Stopped};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::host::firewall::Opening;

use super::{Inputs, fault, refused, warning, with_command};
use crate::{
    cluster::{members::host_name, shutdowns},
    diagnose::Context,
};

/// Maximum number of notes about hosts that were shut down.
const MAX_SHUTDOWNS: usize = 8;

/// Like [`examine`], but reports nothing if this host is isolated because of its own firewall or routing.
pub(super) async fn examine_unless_blocked(
    inputs: &Inputs<'_>,
) -> Result<Option<Finding>, Stopped> {
    let is_blocked = inputs.firewall().await?.blocks(Opening::Udp(inputs.gossip_port()));
    let is_blocked = is_blocked || inputs.reach.has_broken_uplink();
    if is_blocked && inputs.reach.refused_by.is_none() { Ok(None) } else { examine(inputs).await }
}

/// Returns a fault if this host is alone although the cluster has, or appears to have, other members.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Option<Finding>, Stopped> {
    let Inputs { context: Context { db, .. }, info, members, reach, .. } = inputs;
    let is_up =
        |other: &&MemberInfo| !matches!(other.state, MemberState::Failed | MemberState::Left);
    let is_alone = members.iter().filter(is_up).all(|other| other.member.id == db.id());
    let unknown = if is_alone { db.unknown_sender().await? } else { None };
    let what = match (&reach.refused_by, unknown) {
        (Some(hosts), _) => refused::describe(hosts),
        (None, Some(address)) => format!(
            "this host is isolated: it does not recognise the host at {}, which appears to be in the same cluster. \
             If this host was offline or was restored from a backup, get a token with `netdbctl token show` on that \
             host, then run `netnode join TOKEN {}` on this host",
            address.ip(),
            as_argument(address)
        ),
        (None, None) if members.iter().any(|it| has_survivors(inputs, it)) => return Ok(None),
        (None, None) if (info.node.isolated || reach.is_isolated(db.id())) && !are_all_shut_down(inputs).await? => {
            "this host is isolated: no other host in the cluster is responding. If another host has changed its \
             address, get a token with `netdbctl token show` on that host, then run `netnode join TOKEN ADDRESS` on \
             this host"
                .to_owned()
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(fault(Cause::CutOff, what)))
}

/// Returns a note about each host that is down after an orderly shutdown.
pub(super) async fn shut_down_hosts(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let all = shutdowns::list(&inputs.context.db, &inputs.members)
        .await?
        .into_values()
        .take(MAX_SHUTDOWNS);
    Ok(all.map(|it| warning(Cause::Down, format!("host {} {}", it.name, it.describe()))).collect())
}

/// Returns a fault for each host whose containers run without its daemon.
pub(super) fn dead_daemons(inputs: &Inputs<'_>) -> Vec<Finding> {
    let finding = |member| {
        let what = format!(
            "netnode on host {} is not running or not responding. Its containers still answer and stay in service, but \
             no container can start there",
            host_name(member)
        );
        with_command(fault(Cause::Down, what), Place::There, "systemctl restart netnode")
    };
    inputs
        .members
        .iter()
        .filter(|it| has_survivors(inputs, it))
        .take(MAX_SHUTDOWNS)
        .map(finding)
        .collect()
}

fn has_survivors(inputs: &Inputs<'_>, member: &MemberInfo) -> bool {
    member.state == MemberState::Failed && inputs.context.count_survivors(member.member.id) > 0
}

async fn are_all_shut_down(
    Inputs { context: Context { db, .. }, members, .. }: &Inputs<'_>,
) -> Result<bool, Stopped> {
    let others = members
        .iter()
        .filter(|it| it.member.id != db.id() && it.state != MemberState::Left)
        .count();
    Ok(others > 0 && shutdowns::list(db, members).await?.len() == others)
}

/// Formats an address for `netnode join`, omitting the default port.
fn as_argument(address: SocketAddr) -> String {
    let ip = address.ip().to_canonical();
    if address.port() == DEFAULT_PORT {
        ip.to_string()
    } else {
        SocketAddr::new(ip, address.port()).to_string()
    }
}
