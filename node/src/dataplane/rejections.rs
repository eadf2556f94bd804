//! Keeps a feature whose nftables rules the kernel rejects from blocking the other features of its namespace.
//!
//! The rules of a namespace change in one transaction. If that fails, all features there are frozen, which leaves
//! only the basic rules to update. Each feature is then retried in a transaction of its own, and stays frozen only if
//! that fails too. An overlay's namespace has only one feature, so `access_overlay` handles its failures.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use netnode_kernel::{Failure, Kernel, KernelError};
use netnode_plan::host::{
    desired::Desired,
    firewall::{self, Edit, FilterFeature, Firewall},
    links::{Netns, Seen},
    reconcile::Action,
};
use nix::errno::Errno;

use super::reconcile::{Comparer, Report};

/// The features whose rules are not in effect, each with a message for the user.
pub type Rejected = BTreeMap<(Netns, FilterFeature), String>;

/// Tracks, for each namespace, the firewall features that are frozen: the kernel rejected their new nftables rules, so
/// they keep their last installed rules until a retry succeeds.
#[derive(Debug)]
pub(super) struct Rejections {
    namespaces: BTreeMap<Netns, Frozen>,
    /// The average interval between periodic attempts to install rejected rules again. It applies to all namespaces
    /// together, so more failing namespaces don't cause more attempts.
    period: Duration,
}

#[derive(Debug)]
struct Frozen {
    /// The firewall features whose rules are left unchanged because the kernel rejected an update, each with an
    /// explanation for the user.
    features: BTreeMap<FilterFeature, String>,
    /// The time and the desired rules of the last retry.
    retried: Option<(Instant, Firewall)>,
}

impl Rejections {
    pub(super) fn new(period: Duration) -> Self {
        Self { namespaces: BTreeMap::new(), period }
    }

    /// Runs one reconciliation with `scan`, leaving the rules of rejected (frozen) firewall features unchanged.
    /// Reconciles again if a feature was newly rejected, or was accepted on a retry.
    pub(super) fn reconcile<K: Kernel>(
        &mut self,
        (kernel, comparer): (&mut K, &mut Comparer),
        wanted: &Arc<Desired>,
        scan: fn(&mut Comparer, &mut K, &Arc<Desired>) -> Result<Report, KernelError>,
    ) -> Result<Report, KernelError> {
        self.namespaces.retain(|at, _| wanted.firewalls.contains_key(at));
        let mut report = scan(comparer, kernel, &self.with_frozen(wanted))?;
        if self.freeze(&report.failures) {
            report = comparer.follow(kernel, &self.with_frozen(wanted))?;
        }
        if self.retry(kernel, wanted) {
            report = comparer.follow(kernel, &self.with_frozen(wanted))?;
        }
        for (at, frozen) in &self.namespaces {
            report
                .rejected
                .extend(frozen.features.iter().map(|(it, why)| ((at.clone(), *it), why.clone())));
        }
        Ok(report)
    }

    fn with_frozen(&self, wanted: &Arc<Desired>) -> Arc<Desired> {
        let mut wanted = Arc::clone(wanted);
        for (at, frozen) in &self.namespaces {
            let firewall = Arc::make_mut(&mut wanted).firewalls.get_mut(at);
            if let Some(sandbox) = firewall.and_then(Firewall::sandbox_mut) {
                sandbox.frozen = frozen.features.keys().copied().collect();
            }
        }
        wanted
    }

    /// In each namespace where the kernel rejected an nftables transaction, marks all firewall features as frozen, so
    /// that their rules are not updated until they are retried. Returns whether anything has changed.
    fn freeze(&mut self, failures: &[Failure]) -> bool {
        let mut has_changed = false;
        for failure in failures {
            let Some(at @ (Netns::Host | Netns::Sandbox(_))) = rejected_in(failure) else {
                continue;
            };
            let features =
                FilterFeature::ALL.iter().map(|&it| (it, describe(it, &failure.error))).collect();
            let before = self.namespaces.insert(at.clone(), Frozen { features, retried: None });
            has_changed |= before.is_none_or(|it| it.features.len() < FilterFeature::ALL.len());
        }
        has_changed
    }

    /// Tries again to install the rejected rules, in each namespace whose retry is due. Returns whether the kernel
    /// accepted the rules of any feature.
    fn retry(&mut self, kernel: &mut impl Kernel, wanted: &Desired) -> bool {
        let interval =
            self.period.saturating_mul(u32::try_from(self.namespaces.len()).unwrap_or(u32::MAX));
        let mut has_changed = false;
        for (at, frozen) in &mut self.namespaces {
            let Some(firewall) = wanted.firewalls.get(at) else { continue };
            // A change of the desired rules triggers an immediate retry only in the host's namespace. Every sandbox's
            // rules change whenever a service backend changes, so doing the same for sandboxes would cause many failed
            // transactions.
            let is_due = frozen.retried.as_ref().is_none_or(|(time, rules)| {
                time.elapsed() >= interval || (*at == Netns::Host && rules != firewall)
            });
            if is_due {
                let count = frozen.features.len();
                frozen.retried = Some((Instant::now(), firewall.clone()));
                // If the retry fails for a reason other than a rejected rule, forget the rejections. The next
                // reconciliation then tries all rules again, and reports that error.
                frozen.features = frozen.retry(kernel, at, firewall).unwrap_or_default();
                has_changed |= frozen.features.len() < count;
            }
        }
        self.namespaces.retain(|_, frozen| !frozen.features.is_empty());
        has_changed
    }
}

impl Frozen {
    /// Installs the features one by one, and returns those that the kernel rejects. Returns `None` after any other
    /// error.
    fn retry(
        &self,
        kernel: &mut impl Kernel,
        at: &Netns,
        wanted: &Firewall,
    ) -> Option<BTreeMap<FilterFeature, String>> {
        let seen: Seen = match at {
            Netns::Sandbox(path) => [(at.clone(), kernel.look_into(path).ok()??)].into(),
            _ => kernel.look(&BTreeSet::new()).ok()?,
        };
        let mut firewall = wanted.with_tunnel_hosts(&seen).into_owned();
        firewall.sandbox_mut()?.frozen = self.features.keys().copied().collect();
        let (mut found, mut rejected) = (kernel.firewall(at).ok()?, BTreeMap::new());
        for &feature in self.features.keys() {
            let mut plan = |is_frozen: bool| {
                let frozen = &mut firewall.sandbox_mut()?.frozen;
                frozen.remove(&feature);
                frozen.extend(is_frozen.then_some(feature));
                Some(firewall::edits(&firewall, &found, seen.get(at)?))
            };
            // Plan the transaction without and with this feature's changes, and skip the feature if there is no
            // difference. Otherwise, a rejection of the base rules in that transaction would be wrongly attributed to
            // the feature.
            let (without, edits) = (plan(true)?, plan(false)?);
            if edits == without {
                continue;
            }
            let action = Action::Filter { at: at.clone(), generation: found.generation, edits };
            if let Some(failure) = kernel.act(&[action]).pop() {
                rejected_in(&failure)?;
                rejected.insert(feature, describe(feature, &failure.error));
                firewall.sandbox_mut()?.frozen.insert(feature);
            }
            // Even a rejected action may have changed the ruleset, if it took several transactions.
            found = kernel.firewall(at).ok()?;
        }
        Some(rejected)
    }
}

/// Returns the namespace in which the kernel has rejected a change to netnode's nftables tables. Returns `None` for any
/// other failure, including a race with a concurrent change.
pub(crate) fn rejected_in(failure: &Failure) -> Option<&Netns> {
    let Action::Filter { at, edits, .. } = &failure.action else { return None };
    (!is_race(&failure.error) && !edits.values().flatten().all(Edit::is_foreign)).then_some(at)
}

/// Whether a transaction failed because the ruleset changed after netnode had read it.
pub(super) fn is_race(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::ERESTART as i32)
}

/// Returns the text of a kernel error. A race gets an explanation, because the system's text doesn't mention nftables.
pub(super) fn explain(error: &io::Error) -> String {
    if is_race(error) {
        "another program keeps changing the ruleset (`nft monitor` shows which one)".into()
    } else {
        error.to_string()
    }
}

pub(super) fn describe(feature: FilterFeature, error: &io::Error) -> String {
    let advice = match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM) => {
            "Either the container has its own user namespace, in which the kernel restricts nftables, or another \
             program owns a table named netnode"
        }
        Some(Errno::EBUSY) => {
            "A rule that netnode didn't add uses one of its sets or chains. Find the rule with `nft list table inet \
             netnode`, and remove it"
        }
        Some(Errno::EMSGSIZE) => {
            "The rules exceed the socket buffer of an unprivileged container. Run `sysctl net.core.wmem_max=67108864` \
             on the machine that hosts the container, and netnode will try again"
        }
        Some(Errno::ENOMEM | Errno::ENOBUFS) => "Free some memory, and netnode will try again",
        _ => "Install all netfilter modules of this kernel, or upgrade the kernel",
    };
    format!(
        "the kernel rejected the nftables rules for {feature}, and keeps any earlier rules for them: {error}. {advice}"
    )
}
