//! One reconciliation: reads the kernel's state, applies the difference to the desired state, and verifies
//! the result. The loop in [`reconciler`](super::reconciler) decides when to run it.

mod comparer;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use netnode_kernel::{Failure, Kernel, KernelError, Linux, Sandboxes};
use netnode_plan::{
    host::{
        desired::Desired,
        firewall::{self, FilterFeature},
        links::{Kind, Netns, Seen},
        policy,
        reconcile::{Action, LinkChange, Obstacle, plan_filters},
    },
    records::{EndpointId, Protocol},
};

pub use self::comparer::Comparer;
use super::{
    access_overlay,
    filters::{FilterCache, FilterUpdate},
    rejections::{self, Rejected, rejected_in},
    view::KernelView,
};

/// Maximum number of apply rounds before the remaining actions are reported. Several may be needed, because
/// the kernel frees link names and VNIs only shortly after their namespace is deleted.
const MAX_ROUNDS: usize = 3;

/// The outcome of a reconciliation.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of actions attempted.
    pub steps: usize,
    /// Conditions that prevent part of the desired state from being applied.
    pub obstacles: Vec<Obstacle>,
    /// The actions that failed in the last round.
    pub failures: Vec<Failure>,
    /// The actions still needed after the last round. Empty if the kernel has converged.
    pub pending: Vec<Action>,
    /// The error from enabling IP forwarding, without which endpoints have no egress.
    pub closed: Option<KernelError>,
    /// The features whose rules the kernel rejects.
    pub rejected: Rejected,
    /// The endpoints that had interfaces before any action. Only [`Comparer::compare`] lists them.
    pub found_endpoints: BTreeSet<EndpointId>,
}

impl Report {
    /// Whether the kernel matches the desired state, except where `obstacles` prevent that.
    pub fn is_settled(&self) -> bool {
        self.pending.is_empty()
    }

    /// The error from installing the rules of the host or of an overlay, unless `rejected` describes it.
    pub fn filter_error(&self) -> Option<String> {
        let is_filter = |it: &&Failure| {
            matches!(&it.action, Action::Filter { at, .. } if !at.is_sandbox())
                && !matches!(rejected_in(it), Some(Netns::Network(_)))
        };
        self.failures.iter().find(is_filter).map(|failure| rejections::explain(&failure.error))
    }

    /// Whether only failed actions remain, so that callers waiting for other actions can stop waiting.
    pub fn is_at_its_end(&self) -> bool {
        self.pending.len() <= self.failures.len()
    }
}

/// Compares and applies repeatedly, until no actions remain or the round limit is reached.
///
/// # Errors
/// The kernel can't be read. Actions that were already applied are not rolled back.
pub fn reconcile(kernel: &mut impl Kernel, wanted: &Desired) -> Result<Report, KernelError> {
    let view = KernelView::read_all(kernel, wanted)?;
    compare(kernel, wanted, &mut FilterCache::default(), view).map(|(report, _)| report)
}

/// Installs the rules that protect the WireGuard link if the host has none of netnode's rules, as after a reboot. The link
/// must exist long before the first plan, which needs the rows of other hosts. `folder` holds the networks' namespaces.
pub(crate) fn guard_wireguard(
    folder: &Path,
    open_ports: BTreeSet<(Protocol, u16)>,
) -> Result<(), String> {
    let sandboxes = Sandboxes::new().map_err(|it| it.to_string())?;
    let mut kernel = Linux::new(folder, sandboxes).map_err(|it| it.to_string())?;
    let found = kernel.firewall(&Netns::Host).map_err(|it| it.to_string())?;
    if !found.ours.is_empty() {
        return Ok(());
    }
    let mut wanted = Desired::default();
    wanted.add_host_firewall(firewall::HostFirewall {
        wireguard: Some(open_ports),
        ..firewall::HostFirewall::default()
    });
    let actions = plan_filters(&wanted.firewalls, &[(Netns::Host, found)].into(), &Seen::default());
    kernel.act(&actions).first().map_or(Ok(()), |failure| Err(rejections::explain(&failure.error)))
}

/// Reconciles starting from a cached view, and returns the updated view with the report.
fn compare(
    kernel: &mut impl Kernel,
    wanted: &Desired,
    filter_cache: &mut FilterCache,
    mut view: KernelView,
) -> Result<(Report, KernelView), KernelError> {
    let mut report = Report::default();
    let namespaces = access_overlay::plan_namespaces(wanted, view.seen());
    let is_known = namespaces.is_empty()
        || (kernel.act(&namespaces).is_empty() && view.record(&namespaces, wanted));
    if !is_known {
        view = KernelView::read_all(kernel, wanted)?;
    }
    for round in 0..=MAX_ROUNDS {
        let seen = view.seen();
        // Install firewall rules before creating the links that they protect.
        let host_rules =
            filter_cache.host.plan(kernel, &wanted.firewalls, seen, view.is_trusted())?;
        let plan = view.plan(&wanted.links);
        report.obstacles = plan.obstacles;
        let mut steps = filter_cache.plan(kernel, &wanted.firewalls, &view)?;
        report.pending = order_actions(plan.actions, &mut steps);
        report.pending.splice(..0, host_rules);
        report.pending.extend(plan_policy_routing(kernel, wanted, seen)?);
        let flush = filter_cache.host.plan_flush(&wanted.firewalls);
        report.pending.extend(flush.clone());
        if let Some(host) = filter_cache.host.found() {
            report.pending.sort_by_key(|action| !precedes_rules(action, wanted, seen, host));
        }
        let settled = report.is_settled();
        if settled {
            report.failures.clear();
        } else if round < MAX_ROUNDS {
            report.steps += report.pending.len();
            report.failures = act(kernel, &report.pending, wanted);
            filter_cache.record_applied(steps, &report.failures);
            if round + 1 == MAX_ROUNDS {
                access_overlay::detach_unprotected(kernel, &report.failures, wanted);
            }
            let failures: Vec<&Action> = report.failures.iter().map(|f| &f.action).collect();
            if flush.as_ref().is_some_and(|end| !failures.contains(&end)) {
                filter_cache.host.record_flush(&wanted.firewalls);
            }
        }
        if settled || round == MAX_ROUNDS {
            // Enable forwarding only after the rules that block unwanted traffic are installed.
            report.closed = enable_forwarding(kernel, wanted, seen).err();
            break;
        }
        // A full scan also verifies its changes with a full scan.
        let attempt = (&*report.pending, &*report.failures);
        let known = !view.is_full_scan() && view.record_attempt(kernel, attempt, wanted)?;
        // Free the applied actions before reading the kernel, because both can take megabytes.
        report.pending = Vec::new();
        if !known {
            view = KernelView::read_all(kernel, wanted)?;
        }
    }
    for failure in &report.failures {
        if let Some(at @ Netns::Network(_)) = rejected_in(failure) {
            let why = rejections::describe(FilterFeature::Policies, &failure.error);
            report.rejected.insert((at.clone(), FilterFeature::Policies), why);
        }
    }
    Ok((report, view))
}

/// Whether an action removes a link whose host firewall rules are also about to be removed. The link must be removed
/// before the rules, because its containers may still be running.
fn precedes_rules(
    action: &Action,
    wanted: &Desired,
    seen: &Seen,
    rules: &firewall::SeenFirewall,
) -> bool {
    let Action::RemoveLink { at, name } = action else { return false };
    let Some(link) = seen.get(at).and_then(|links| links.get(name)) else { return false };
    let stays = |bridge| wanted.firewalls.host().is_some_and(|it| it.bridges.contains_key(bridge));
    match (at, &link.port_of) {
        (Netns::Host, Some((bridge, _))) => rules.guards_port(name) || !stays(bridge),
        // A host link that is not a bridge port must be removed before the rules if it belongs to an endpoint, such as
        // a container on a routed network or the host's own endpoint.
        (Netns::Host, None) => link.mark.is_some_and(|mark| mark.endpoint.is_some()),
        _ => matches!(link.kind, Some(Kind::Vxlan { .. })),
    }
}

/// Applies the actions, starting with the host's firewall rules. If those rules can't be installed, ports with network
/// policies are not attached, and encrypted tunnels are not created, because they could carry cleartext.
fn act(kernel: &mut impl Kernel, pending: &[Action], wanted: &Desired) -> Vec<Failure> {
    let Some(host) = wanted
        .firewalls
        .host()
        .filter(|host| !host.sealed.is_empty() || host.host_access.is_some())
    else {
        return access_overlay::act(kernel, pending, wanted);
    };
    let is_rule = |action: &Action| matches!(action, Action::Filter { at: Netns::Host, .. });
    let (rules, others) = pending.split_at(pending.iter().position(is_rule).map_or(0, |at| at + 1));
    let mut failures = kernel.act(rules);
    let is_missing = |feature| !failures.is_empty() || host.sandbox.frozen.contains(&feature);
    let (withheld, others): (Vec<Action>, Vec<Action>) = others
        .iter()
        .cloned()
        .partition(|action| required_feature(action, host).is_some_and(is_missing));
    let error = || io::Error::other("the nftables rules that protect the interface are missing");
    failures.extend(withheld.into_iter().map(|action| Failure { action, error: error() }));
    failures.extend(access_overlay::act(kernel, &others, wanted));
    failures
}

/// Returns the firewall feature, such as network policies, whose rules must be installed on the host before this action
/// may be applied.
pub(crate) fn required_feature(
    action: &Action,
    host: &firewall::HostFirewall,
) -> Option<FilterFeature> {
    match action {
        Action::AddLink { link, .. } => {
            matches!(link.kind, Kind::Vxlan { port, .. } if host.sealed.contains(&port))
                .then_some(FilterFeature::Encryption)
        }
        Action::Change {
            at: Netns::Host,
            name,
            change: LinkChange::PortOf(Some(_)) | LinkChange::Port(_),
        } => {
            let mut guarded = host.host_access.iter().flat_map(|access| access.ports());
            guarded.any(|port| port.name == *name).then_some(FilterFeature::Policies)
        }
        _ => None,
    }
}

/// Plans the changes to the host's policy routing.
fn plan_policy_routing(
    kernel: &mut impl Kernel,
    wanted: &Desired,
    seen: &Seen,
) -> Result<Vec<Action>, KernelError> {
    let none = BTreeMap::new();
    let links = seen.get(&Netns::Host).unwrap_or(&none);
    let changes =
        policy::plan(wanted.policy.as_ref(), &wanted.routing, &kernel.policy(links)?, links);
    Ok(changes.into_iter().map(Action::Policy).collect())
}

/// Orders actions as additions, ruleset updates, then removals, so that no rule forwards to a missing target.
/// The actions are moved out of `steps`, because one action may hold 100,000 elements.
fn order_actions(mut links: Vec<Action>, steps: &mut [FilterUpdate]) -> Vec<Action> {
    let removals: Vec<Action> = links.extract_if(.., |it| it.is_removal()).collect();
    let (policies, rule_updates): (Vec<Action>, Vec<Action>) = steps
        .iter_mut()
        .flat_map(|step| std::mem::take(&mut step.actions))
        .partition(|action| matches!(action, Action::Filter { at: Netns::Network(_), .. }));
    let first = links.iter().position(access_overlay::opens_path).unwrap_or(links.len());
    links.splice(first..first, policies);
    links.extend(rule_updates.into_iter().chain(removals));
    links
}

fn enable_forwarding(
    kernel: &mut impl Kernel,
    wanted: &Desired,
    seen: &Seen,
) -> Result<(), KernelError> {
    kernel.forward(&wanted.forwarded(), seen)?;
    if wanted.forwards_v6_internally() { kernel.forward_v6_internally() } else { Ok(()) }
}
