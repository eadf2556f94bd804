//! Keeps containers disconnected from an overlay's bridge while the nftables rules that enforce their network policies
//! are not installed.

use std::io;

use netnode_kernel::{Failure, Kernel};
use netnode_plan::host::{
    desired::Desired,
    firewall::{Firewall, OverlayAccess, OverlayPort},
    links::{Netns, Seen, Setting},
    reconcile::{Action, LinkChange},
};

/// Returns the actions that create the missing overlay namespaces that need policy rules. A namespace's rules can be
/// planned only once it exists.
pub(super) fn plan_namespaces(wanted: &Desired, seen: &Seen) -> Vec<Action> {
    let add = |at: &Netns| match at {
        Netns::Network(id) if !seen.contains_key(at) => {
            enforced(wanted, at).map(|_| Action::AddNamespace(*id))
        }
        _ => None,
    };
    wanted.firewalls.keys().filter_map(add).collect()
}

/// Whether an action lets traffic flow through a bridge, by attaching a port or changing a forwarding or neighbour
/// entry. Such actions must run after the overlays' policy rules are installed, and after link removals and bridge
/// settings.
pub(super) fn opens_path(action: &Action) -> bool {
    attached_in(action).is_some() || action.is_entry()
}

/// Applies actions to the kernel, but skips attaching bridge ports in any overlay namespace whose policy rules are not
/// in effect.
pub(super) fn act(kernel: &mut impl Kernel, actions: &[Action], wanted: &Desired) -> Vec<Failure> {
    let needs_rules =
        |action: &Action| attached_in(action).and_then(|at| enforced(wanted, at)).is_some();
    let Some(first) = actions.iter().position(needs_rules) else { return kernel.act(actions) };
    let (early, late) = actions.split_at(first);
    let mut failures = kernel.act(early);
    let lacks_rules = |at: &Netns| {
        failures.iter().any(|failure| unprotected_by(failure) == Some(at))
            || matches!(at, Netns::Network(id) if early.contains(&Action::AddNamespace(*id)))
    };
    let (withheld, late): (Vec<_>, Vec<_>) = late.iter().cloned().partition(|action| {
        failures.iter().any(|failure| failure.blocks(action))
            || (needs_rules(action) && attached_in(action).is_some_and(lacks_rules))
    });
    let error = || io::Error::other("the interface or its network's policy rules are missing");
    failures.extend(withheld.into_iter().map(|action| Failure { action, error: error() }));
    failures.extend(kernel.act(&late));
    failures
}

/// If installing an overlay's policy rules has failed, detaches the bridge ports that need those rules, so that no
/// container is left unprotected. A port stays attached if the previously installed rules still cover it. The ports are
/// attached again once the rules are installed.
pub(super) fn detach_unprotected(kernel: &mut impl Kernel, failures: &[Failure], wanted: &Desired) {
    for failure in failures {
        let Some(at) = unprotected_by(failure) else { continue };
        // The previously installed rules count only if the ruleset update itself failed. If a bridge setting failed
        // instead, those rules see no packets.
        let kept = matches!(failure.action, Action::Filter { .. })
            .then(|| kernel.firewall(at).ok())
            .flatten();
        let is_open = |port: &&OverlayPort| {
            port.is_guarded() && !kept.as_ref().is_some_and(|it| it.guards_port(&port.name))
        };
        let ports = enforced(wanted, at).into_iter().flat_map(|access| access.ports.values());
        let detach = ports.filter(is_open).map(|port| Action::Change {
            at: at.clone(),
            name: port.name.clone(),
            change: LinkChange::PortOf(None),
        });
        for Failure { action, error } in kernel.act(&detach.collect::<Vec<_>>()) {
            tracing::warn!(%error, "failed to {action}");
        }
    }
}

fn enforced<'a>(wanted: &'a Desired, at: &Netns) -> Option<&'a OverlayAccess> {
    let Firewall::Overlay(access) = wanted.firewalls.get(at)? else { return None };
    access.as_ref().filter(|access| access.is_enforced())
}

fn attached_in(action: &Action) -> Option<&Netns> {
    match action {
        Action::Change { at, change: LinkChange::PortOf(Some(_)), .. } => Some(at),
        _ => None,
    }
}

/// Returns the overlay namespace that is left without working policy rules because of this failed action, if any.
fn unprotected_by(failure: &Failure) -> Option<&Netns> {
    use Setting::{BridgeFilter, BridgeFilterV6};
    match &failure.action {
        Action::Filter { at: at @ Netns::Network(_), .. }
        | Action::Change {
            at,
            change: LinkChange::Setting(BridgeFilter | BridgeFilterV6, 1),
            ..
        } => Some(at),
        _ => None,
    }
}
