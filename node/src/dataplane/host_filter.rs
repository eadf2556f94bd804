//! Plans the changes to the host's nftables rules, and the conntrack flushes that they require.
//!
//! Docker edits its own rules for every container, so the generation number says little about ours. The rules are
//! compared if the desired rules change, after a notification about them, and in every periodic scan.

use std::mem;

use netnode_kernel::{Kernel, KernelError};
use netnode_plan::host::{
    firewall::{self, ConntrackFlush, Firewall, Layer, SeenFirewall},
    links::{Netns, Seen},
    reconcile::{Action, plan_filters},
};

/// The reconciler's cache of the host's ruleset.
#[derive(Debug, Default)]
pub(super) struct HostFilter {
    /// The result of the last read.
    found: firewall::Seen,
    /// The desired rules, if `found` matches them.
    matched: Option<Firewall>,
    /// The host's NAT state at the last conntrack flush.
    flush: Option<ConntrackFlush>,
    /// Whether rules had to be installed since the last conntrack flush was planned. Connections may have bypassed NAT
    /// in the meantime, so the next flush must remove their entries.
    rules_were_missing: bool,
    /// Whether the host had our `inet` table at the last read.
    has_table: bool,
    /// The number of times that another program has deleted netnode's `inet` table while the table was needed.
    pub(super) removals: u32,
}

impl HostFilter {
    /// Plans the edits of the host's rules. With `is_trusted`, rules that matched are assumed to match still.
    ///
    /// # Errors
    /// The ruleset can't be read.
    pub(super) fn plan(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &firewall::Wanted,
        seen: &Seen,
        is_trusted: bool,
    ) -> Result<Vec<Action>, KernelError> {
        let rules = wanted.get(&Netns::Host);
        if is_trusted && self.matched.is_some() && self.matched.as_ref() == rules {
            return Ok(Vec::new());
        }
        self.matched = None;
        self.found = read(kernel, wanted, seen)?;
        self.count_removal(wanted);
        let actions = plan_filters(wanted, &self.found, seen);
        self.rules_were_missing |= actions.iter().any(may_affect_nat);
        let is_final = actions.is_empty() && wanted.host().is_some_and(|it| !it.depends_on_links());
        self.matched = rules.filter(|_| is_final).cloned();
        Ok(actions)
    }

    /// The host's ruleset at the last read.
    pub(super) fn found(&self) -> Option<&SeenFirewall> {
        self.found.get(&Netns::Host)
    }

    /// Plans the removal of conntrack entries that contradict the host's desired rules. If rules were
    /// missing, as at startup, connections may have bypassed NAT.
    pub(super) fn plan_flush(&mut self, wanted: &firewall::Wanted) -> Option<Action> {
        let rules_were_missing = mem::take(&mut self.rules_were_missing);
        let now = ConntrackFlush::of(wanted.host()?);
        let mut ends = self.flush.as_ref().and_then(|before| now.ends_of(before));
        if ends.is_none() && rules_were_missing {
            ends = now.untranslated();
        }
        let Some(flush) = ends else {
            self.flush = Some(now);
            return None;
        };
        Some(Action::FlushConntrack { at: Netns::Host, flush: flush.into() })
    }

    /// Records that the planned conntrack flush succeeded.
    pub(super) fn record_flush(&mut self, wanted: &firewall::Wanted) {
        self.flush = wanted.host().map(ConntrackFlush::of);
    }

    /// Notices when another program has removed the host's rules.
    fn count_removal(&mut self, wanted: &firewall::Wanted) {
        let has_table = self.found().is_some_and(|it| it.ours.contains_key(&Layer::Packets));
        let is_needed =
            wanted.host().is_some_and(|it| !it.bridges.is_empty() || it.host_access.is_some());
        let was_there = mem::replace(&mut self.has_table, has_table && is_needed);
        self.removals = self.removals.wrapping_add((was_there && is_needed && !has_table).into());
    }
}

/// A flush visits the conntrack entries of the whole machine, so the edit that every new network causes must not
/// require one.
fn may_affect_nat(action: &Action) -> bool {
    let Action::Filter { edits, .. } = action else { return false };
    !edits.values().flatten().all(firewall::Edit::lists_tunnels)
}

/// Reads the host's ruleset, if the host has a desired firewall.
fn read(
    kernel: &mut impl Kernel,
    wanted: &firewall::Wanted,
    seen: &Seen,
) -> Result<firewall::Seen, KernelError> {
    let Some(firewall) = wanted.get(&Netns::Host).filter(|_| seen.contains_key(&Netns::Host))
    else {
        return Ok(firewall::Seen::new());
    };
    match kernel.firewall(&Netns::Host) {
        Ok(found) => Ok([(Netns::Host, found)].into()),
        // A kernel without nftables has no rules to remove.
        Err(_) if firewall.is_empty() => Ok(firewall::Seen::new()),
        Err(error) => Err(error),
    }
}
