//! Caches the nftables state that the reconciler last applied to each sandbox and overlay.
//!
//! A ruleset may have 100,000 elements, which other programs rarely touch. It is not read back while the
//! kernel's generation number is unchanged, so an update costs only as much as its difference. The generation
//! is checked for sandboxes that changed, and for all sandboxes during a full scan.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use netnode_kernel::{Failure, Kernel, KernelError};
use netnode_plan::host::{
    firewall::{self, Edits, Firewall, next_generation},
    lb::Balance,
    links::{Netns, Seen},
    reconcile::Action,
};

use super::{host_filter::HostFilter, view::KernelView};

/// The applied ruleset of each sandbox and of the host.
#[derive(Debug, Default)]
pub(super) struct FilterCache {
    applied: BTreeMap<Netns, AppliedFilter>,
    pub(super) host: HostFilter,
}

/// The ruleset that was last applied to a sandbox.
#[derive(Clone, Debug)]
struct AppliedFilter {
    generation: u32,
    rules: Firewall,
    /// The interface indexes of the links with bandwidth limits. The nftables chain for such a link can be created only
    /// after the link, and is deleted with it.
    limited: Vec<u32>,
}

/// The actions that update one sandbox's ruleset.
#[derive(Debug)]
pub(super) struct FilterUpdate {
    at: Netns,
    pub(super) actions: Vec<Action>,
    /// The cache entry to store once the actions succeed.
    result: AppliedFilter,
}

impl FilterCache {
    /// Plans the updates for existing sandboxes. Reads rulesets that are not cached, and checks the
    /// generation of sandboxes that were just scanned.
    ///
    /// # Errors
    /// A required ruleset cannot be read.
    pub(super) fn plan(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &firewall::Wanted,
        view: &KernelView,
    ) -> Result<Vec<FilterUpdate>, KernelError> {
        let seen = view.seen();
        let is_gone = |at: &Netns| view.is_fresh(at) && !seen.contains_key(at);
        let places = view.possibly_stale();
        let places =
            places.unwrap_or_else(|| wanted.keys().chain(self.applied.keys()).cloned().collect());
        let mut steps = Vec::new();
        for at in places.iter().filter(|at| **at != Netns::Host) {
            let Some(firewall) = wanted.get(at).filter(|_| !is_gone(at)) else {
                self.applied.remove(at);
                continue;
            };
            let mut is_current = |applied: &&AppliedFilter| {
                (at.is_sandbox() && !view.is_fresh(at))
                    || kernel.is_unchanged(at, applied.generation)
            };
            let applied = self.applied.get(at).filter(&mut is_current);
            let applied = applied
                .filter(|applied| applied.limited == rate_limited_indexes(firewall, seen, at));
            if applied.is_some_and(|applied| applied.rules == *firewall) || !seen.contains_key(at) {
                continue;
            }
            if let Some(step) = applied.and_then(|applied| applied.build_update(at, firewall)) {
                steps.push(step);
                continue;
            }
            match kernel.firewall(at) {
                Ok(found) => steps.push(full_update(at, firewall, &found, seen)),
                // A kernel without nftables has no rules to remove, and optional rules can be skipped.
                Err(_) if firewall.is_optional() => {}
                Err(error) => return Err(error),
            }
        }
        // Rulesets that are already correct are cached immediately.
        let idle = steps.extract_if(.., |step| step.actions.is_empty());
        self.applied.extend(idle.map(|FilterUpdate { at, result, .. }| (at, result)));
        Ok(steps)
    }

    /// Plans the updates from the cache alone, assuming that the kernel matches `before`. Returns `None` if
    /// the kernel has to be read.
    pub(super) fn plan_from_cache(
        &self,
        wanted: &firewall::Wanted,
        before: &firewall::Wanted,
    ) -> Option<Vec<FilterUpdate>> {
        let mut steps = Vec::new();
        for (at, was, rules) in wanted.differences(before) {
            let (_, firewall) = was.zip(rules).filter(|_| *at != Netns::Host)?;
            // If no rules are desired and none are cached, nothing has to be read.
            let applied = self.applied.get(at);
            if applied.map_or(!firewall.is_empty(), |applied| applied.rules != *firewall) {
                steps.push(applied?.build_update(at, firewall)?);
            }
        }
        steps.retain(|step| !step.actions.is_empty());
        Some(steps)
    }

    /// Caches the results of applied updates, and invalidates the sandboxes whose update failed.
    pub(super) fn record_applied(&mut self, steps: Vec<FilterUpdate>, failures: &[Failure]) {
        for FilterUpdate { at, result, .. } in steps {
            if failures.iter().any(|failure| affects_ruleset(&failure.action, &at)) {
                self.applied.remove(&at);
            } else {
                self.applied.insert(at, result);
            }
        }
    }
}

fn affects_ruleset(action: &Action, place: &Netns) -> bool {
    matches!(action, Action::Filter { at, .. } | Action::EndFlows { at, .. } if at == place)
}

impl AppliedFilter {
    /// Plans an incremental update, or returns `None` if the change requires a full comparison.
    fn build_update(&self, at: &Netns, firewall: &Firewall) -> Option<FilterUpdate> {
        let Self { generation, rules, limited } = self;
        let edits = if rules == firewall {
            Edits::new()
        } else {
            firewall.edits_since(rules, *generation)?
        };
        let pairs = firewall.sandbox().into_iter().flat_map(|sandbox| &sandbox.balances);
        let pairs = pairs.filter_map(|(id, now)| Some((now, rules.sandbox()?.balances.get(id)?)));
        let pairs = pairs.filter(|(balance, before)| balance.ends_of(before));
        let gone =
            pairs.map(|(balance, before)| balance.gone_since(before).collect::<BTreeSet<_>>());
        let ends = gone.reduce(|one, other| one.union(&other).copied().collect());
        Some(build_update(at, (firewall, limited.clone()), *generation, edits, ends))
    }
}

/// Plans an update from a ruleset that was read from the kernel. Backends may have been removed unnoticed, so
/// conntrack entries are checked too.
fn full_update(
    at: &Netns,
    firewall: &Firewall,
    found: &firewall::SeenFirewall,
    seen: &Seen,
) -> FilterUpdate {
    let mut gone = firewall::balanced(found);
    gone.retain(|address| balances(firewall).all(|balance| balance.get(*address).is_none()));
    let ends = balances(firewall).any(|balance| !balance.is_empty() || !gone.is_empty());
    let none = BTreeMap::new();
    let edits =
        firewall::edits(&firewall.with_tunnel_hosts(seen), found, seen.get(at).unwrap_or(&none));
    let wanted = (firewall, rate_limited_indexes(firewall, seen, at));
    build_update(at, wanted, found.generation, edits, ends.then_some(gone))
}

/// The load balancing state of each network in a namespace.
fn balances(firewall: &Firewall) -> impl Iterator<Item = &Balance> {
    firewall.sandbox().into_iter().flat_map(|sandbox| sandbox.balances.values())
}

/// The indices of the links with bandwidth limits that a sandbox has.
fn rate_limited_indexes(firewall: &Firewall, seen: &Seen, at: &Netns) -> Vec<u32> {
    let limits = firewall.sandbox().into_iter().flat_map(|sandbox| sandbox.limits.values());
    let names = limits.flat_map(|limited| &limited.links);
    let links = names.filter_map(|name| seen.get(at)?.get(name));
    links.filter(|link| link.mark.is_some()).map(|link| link.index).collect()
}

/// Builds the actions that apply `edits` to a sandbox's ruleset. If `gone` is set, also deletes stale conntrack
/// entries, including the entries for the addresses in `gone`, which are no longer load-balanced.
fn build_update(
    at: &Netns,
    (firewall, limited): (&Firewall, Vec<u32>),
    generation: u32,
    edits: Edits,
    gone: Option<BTreeSet<IpAddr>>,
) -> FilterUpdate {
    let mut actions = Vec::new();
    let mut result = AppliedFilter { generation, rules: firewall.clone(), limited };
    if !edits.is_empty() {
        result.generation = next_generation(generation);
        actions.push(Action::Filter { at: at.clone(), generation, edits });
    }
    if let Some(gone) = gone {
        let balances = balances(firewall).cloned().collect();
        actions.push(Action::EndFlows { at: at.clone(), balances, gone });
    }
    FilterUpdate { at: at.clone(), actions, result }
}
