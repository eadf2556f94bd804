//! Derives the state of an endpoint from the pending and failed actions in the reconciler's report.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, io};

use netnode_kernel::{Failure, missing_feature};
use netnode_plan::{
    host::{
        bridge,
        desired::Desired,
        firewall::FilterFeature,
        links::{HOST, Kind, Link, Netns, port_name},
        planner::{Local, State},
        reconcile::{Action, LinkChange, Obstacle},
        routed,
    },
    records::{EndpointId, LinkName, NetworkId},
};
use nix::errno::Errno;

use crate::dataplane::{
    reconcile::{Report, required_feature},
    rejections::explain,
};

/// Derives one endpoint's state from the reconciler's report.
pub(super) fn state_of(wanted: &Desired, report: &Report, id: EndpointId, local: &Local) -> State {
    if report.is_settled() && report.obstacles.is_empty() {
        return State::Ready;
    }
    let bridges = local.networks().filter_map(bridge::bridge_name);
    let links = [Some(id), link_id(local)];
    let ports = links.into_iter().flatten().filter_map(port_name);
    let ours: BTreeSet<LinkName> = bridges.chain(ports).chain(routed::link_name(id)).collect();
    let blocks = |obstacle: &&Obstacle| match obstacle {
        Obstacle::Foreign { at: Netns::Sandbox(path), name } => {
            *path == local.netns && local.interfaces().any(|own| own == name)
        }
        Obstacle::Foreign { at: Netns::Network(network), .. } => *network == local.network,
        Obstacle::Foreign { at: Netns::Host, name } => {
            let is_own = || local.interfaces().any(|own| own == name);
            ours.contains(name) || (local.netns == HOST && is_own())
        }
        Obstacle::SandboxGone(path) => *path == local.netns,
    };
    if let Some(obstacle) = report.obstacles.iter().find(blocks) {
        return State::Error(obstacle.to_string());
    }
    // Ignore a policy update that the kernel rejected, because the overlay's previous rules keep its attached endpoints
    // working.
    let is_kept = |action: &Action| matches!(action, Action::Filter { at: at @ Netns::Network(_), .. } if report.rejected.contains_key(&(at.clone(), FilterFeature::Policies)));
    let affects = |action: &Action| affects(action, wanted, id, local) && !is_kept(action);
    if let Some(why) = report
        .pending
        .iter()
        .filter(|it| affects(it))
        .find_map(|it| withheld_by(it, wanted, report))
    {
        return State::Error(format!("the endpoint is disconnected, because {why}"));
    }
    if !report.pending.iter().any(affects) {
        return State::Ready;
    }
    match report.failures.iter().find(|failure| affects(&failure.action)) {
        Some(failure) => failure_state(failure, wanted),
        None => State::Pending("network setup is still in progress".into()),
    }
}

/// If an action is withheld because the kernel rejected the rules that it depends on, returns the reason for that
/// rejection.
fn withheld_by<'a>(action: &Action, wanted: &Desired, report: &'a Report) -> Option<&'a String> {
    let key = match action {
        Action::Change {
            at: at @ Netns::Network(_), change: LinkChange::PortOf(Some(_)), ..
        } => (at.clone(), FilterFeature::Policies),
        _ => (Netns::Host, required_feature(action, wanted.firewalls.host()?)?),
    };
    report.rejected.get(&key)
}

/// Returns the ID from which the name of the endpoint's egress link is derived, or `None` if the name is derived from
/// the endpoint's own ID.
fn link_id(local: &Local) -> Option<EndpointId> {
    local.egress_link.as_ref()?.id
}

/// Whether a pending action affects this endpoint.
fn affects(action: &Action, wanted: &Desired, id: EndpointId, local: &Local) -> bool {
    let on = |network: NetworkId| local.networks().any(|on| on == network);
    let uses_namespace = |at: &Netns| match at {
        Netns::Host => true,
        Netns::Network(network) => on(*network),
        Netns::Sandbox(path) => *path == local.netns,
    };
    match action {
        Action::AddNamespace(network) | Action::RemoveNamespace(network) => on(*network),
        Action::AddLink { at, name, .. } | Action::Change { at, name, .. } => {
            let link = desired_link(wanted, at, name);
            // A link that is not in the plan, such as `lo`, affects the endpoints that use its namespace.
            link.map_or(*at != Netns::Host && uses_namespace(at), |link| {
                let of = link.mark.endpoint;
                on(link.mark.network) && (of.is_none() || of == Some(id) || of == link_id(local))
            })
        }
        Action::RemoveLink { at, .. } => *at != Netns::Host && uses_namespace(at),
        Action::Filter { at, .. }
        | Action::EndFlows { at, .. }
        | Action::FlushConntrack { at, .. } => uses_namespace(at),
        Action::Policy(_) => true,
    }
}

fn desired_link<'a>(wanted: &'a Desired, at: &Netns, name: &LinkName) -> Option<&'a Link> {
    wanted.links.get(at)?.get(name)
}

/// Converts a rejected action to an endpoint state, with a suggested fix if one is known. Unrecognised
/// failures are reported as pending, because they are retried.
fn failure_state(Failure { action, error }: &Failure, wanted: &Desired) -> State {
    let is = |code: Errno| error.raw_os_error() == Some(code as i32);
    if let Action::Change { at, name, change: LinkChange::Up } = action
        && is(Errno::EADDRINUSE)
        && let Some(Kind::Vxlan { port, .. }) =
            desired_link(wanted, at, name).map(|link| &link.kind)
    {
        return State::Pending(format!(
            "UDP port {port} is already in use on this host by another process or tunnel, such as Open vSwitch; free \
             the port, or set a different vxlan_port on all hosts"
        ));
    }
    if is(Errno::EXFULL) {
        return State::Error(
            "the bridge is full: Linux allows 1,023 ports per bridge, which limits each host to 1,023 endpoints per \
             network and 1,023 containers with external connectivity; detach unused endpoints, or use another host"
                .into(),
        );
    }
    if let Action::AddLink { link, .. } = action {
        if is(Errno::EOPNOTSUPP)
            && let Some(feature) = missing_feature(&link.kind)
        {
            return State::Error(feature.to_string());
        }
        if is(Errno::EEXIST)
            && let Kind::Vxlan { vni, port, .. } = &link.kind
        {
            return State::Pending(format!(
                "VNI {vni} is already in use on UDP port {port} of this host. If you moved netnode's state directory, \
                 reboot. If other software such as Docker Swarm or Calico uses the VNI, set a different vxlan_port on \
                 all hosts, or recreate the network with a different `-o vni` or without that option"
            ));
        }
        if let Kind::Macvlan { parent, .. } | Kind::Vlan { parent, .. } = &link.kind {
            if is(Errno::ENODEV) || error.kind() == io::ErrorKind::NotFound {
                return State::Error(format!(
                    "the network's parent interface {parent} does not exist on this host"
                ));
            }
            if is(Errno::EBUSY) {
                return State::Error(format!(
                    "interface {parent} belongs to a bridge or bond and cannot be a parent interface; use the bridge \
                     or bond as the parent instead"
                ));
            }
        }
    }
    State::Pending(format!("failed to {action}: {}", explain(error)))
}
