//! Detects that this host is isolated from its cluster, and suggests the command that reconnects it.

use std::net::SocketAddr;

use netdb::{DEFAULT_PORT, MemberInfo, MemberState, Stopped};
use netnode_api::doctor::{Cause, Finding, Place};
use netnode_plan::host::firewall::Opening;

use super::{Inputs, fault, other_members, refused, underlay, warning, with_command};
use crate::{
    cluster::{former, shutdowns},
    diagnose::{
        Context,
        survivors::hosts::{self, Absence, RESTART_COMMAND},
    },
};

/// Maximum number of findings about absent hosts.
const MAX_ABSENCES: usize = 8;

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
    // A Kubernetes node in a former cluster must leave that cluster instead, which its own fault explains.
    if former::fault().is_some() {
        return Ok(None);
    }
    let Inputs { context: Context { db, .. }, info, members, reach, .. } = inputs;
    let is_alone = other_members(members, db.id()).all(|it| it.state == MemberState::Failed);
    let unknown = if is_alone { db.unknown_sender().await? } else { None };
    let what = match (&reach.refused_by, unknown) {
        (Some(hosts), _) => refused::describe(hosts),
        (None, Some(address)) => format!(
            "this host is isolated: it does not recognise the host at {}, which appears to be in the same cluster. \
             If this host was offline or was restored from a backup, get a token with `netdbctl token show` on that \
             host, then run `netnode join {}` on this host",
            address.ip(),
            as_argument(address)
        ),
        (None, None) if members.iter().any(|it| has_survivors(inputs, it)) => return Ok(None),
        (None, None) if (info.node.isolated || reach.is_isolated(db.id())) && !are_all_shut_down(inputs).await? => {
            "this host is isolated: no other host in the cluster is responding. If another host has changed its \
             address, get a token with `netdbctl token show` on that host, then run `netnode join ADDRESS` on \
             this host"
                .to_owned()
        }
        (None, None) => return Ok(None),
    };
    let mut finding = fault(Cause::CutOff, what);
    if reach.refused_by.is_none() {
        underlay::explain_nat(db, members, std::slice::from_mut(&mut finding)).await;
    }
    Ok(Some(finding))
}

/// Returns a fault for each host that runs without netnode, and a note about each host that has stopped on purpose.
pub(super) async fn absent_hosts(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let Inputs { context, members, .. } = inputs;
    let note = |what| warning(Cause::Down, what);
    let finding = |(node, (name, absence))| {
        let evidence = match absence {
            Absence::ShutDown(it) => return note(format!("host {name} {}", it.describe())),
            Absence::Restarting => {
                return note(format!("netnode on host {name} has stopped, and may be restarting"));
            }
            Absence::NoDaemon if context.count_survivors(node) > 0 => {
                " or not responding. The host still answers, but newly started containers can't reach its containers, \
                 and no container can start there"
            }
            Absence::NoDaemon => {
                ": a machine answers at that host's address, but netnode's port is closed. If the host is switched \
                 off, another machine has taken its address"
            }
        };
        let what = format!("netnode on host {name} is not running{evidence}");
        with_command(fault(Cause::Down, what), Place::There, RESTART_COMMAND)
    };
    let mut all: Vec<_> =
        hosts::absences(context, members).await?.into_iter().map(finding).collect();
    all.sort_by_key(|it| !it.is_fault);
    all.truncate(MAX_ABSENCES);
    Ok(all)
}

fn has_survivors(inputs: &Inputs<'_>, member: &MemberInfo) -> bool {
    member.state == MemberState::Failed && inputs.context.count_survivors(member.member.id) > 0
}

async fn are_all_shut_down(inputs: &Inputs<'_>) -> Result<bool, Stopped> {
    let (db, members) = (&inputs.context.db, &inputs.members);
    let others = other_members(members, db.id()).count();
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
