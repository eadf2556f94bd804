//! Merges the findings about one deliberate block, such as a kill switch, which drops many kinds of traffic at once.

use std::collections::BTreeSet;

use netnode_api::doctor::Finding;
use netnode_plan::host::firewall::probes::{Dropper, Tool};

use super::ReportedFinding;

/// One kind of traffic that a firewall drops.
pub(super) struct Block {
    pub(super) dropper: Dropper,
    /// The object of the sentence "FIREWALL blocks …".
    pub(super) traffic: String,
    /// Whether containers on routed networks need this traffic to reach any other container.
    pub(super) is_vital: bool,
    /// The finding if the firewall drops nothing else.
    pub(super) reported: ReportedFinding,
}

impl Block {
    pub(super) fn new(dropper: &Dropper, traffic: &str, finding: Finding) -> Self {
        let (dropper, traffic) = (dropper.clone(), traffic.to_owned());
        Self { dropper, traffic, is_vital: false, reported: finding.into() }
    }

    /// The firewall and the advice, if the block may be deliberate. Other blocks each have their own command.
    fn cause(&self) -> Option<(String, &'static str)> {
        let firewall = match &self.dropper.tool {
            Tool::Nft { table, .. } => format!("the table {table}"),
            _ => self.dropper.name(),
        };
        Some((firewall, self.dropper.deliberate_block()?))
    }
}

/// Returns one finding for each cause.
pub(super) fn findings(blocks: &[Block]) -> Vec<ReportedFinding> {
    let mut seen = BTreeSet::new();
    let firsts = blocks.iter().filter(|it| it.cause().is_none_or(|cause| seen.insert(cause)));
    firsts.map(|first| merge(first, blocks).unwrap_or_else(|| first.reported.clone())).collect()
}

/// Returns `None` if no other block has the same cause as `first`.
fn merge(first: &Block, all: &[Block]) -> Option<ReportedFinding> {
    let (firewall, advice) = first.cause()?;
    let same: Vec<_> = all.iter().filter(|it| it.cause() == first.cause()).collect();
    let (last, others) = same.split_last().filter(|(_, others)| !others.is_empty())?;
    let others: Vec<_> = others.iter().map(|it| it.traffic.as_str()).collect();
    let what = format!("{firewall} blocks {}, and {}. {advice}", others.join(", "), last.traffic);
    let is_fault = same.iter().any(|it| it.reported.finding.is_fault);
    Some(Finding { is_fault, what, ..first.reported.finding.clone() }.into())
}

#[cfg(test)]
mod tests {
    use netnode_api::doctor::Cause;
    use netnode_plan::host::firewall::Hook;

    use super::{
        super::{fault, warning},
        *,
    };

    fn block(table: &str, hook: Hook, finding: Finding) -> Block {
        let tool = Tool::Nft { table: table.into(), chain: format!("{hook:?}") };
        let dropper = Dropper { tool, hook, placement: None, is_host_blocked: true };
        Block::new(&dropper, &finding.what.clone(), finding)
    }

    #[test]
    fn one_deliberate_block_gives_one_finding_for_all_of_its_chains() {
        let found = findings(&[
            block("inet vpn", Hook::Input, warning(Cause::Firewall, "gossip")),
            block("inet bans", Hook::Input, warning(Cause::Firewall, "joins")),
            block("inet vpn", Hook::Output, fault(Cause::Firewall, "tunnels")),
            block("inet vpn", Hook::Forward, warning(Cause::Firewall, "containers")),
        ]);
        assert_eq!(found.len(), 2);
        let Finding { what, is_fault, .. } = &found[0].finding;
        assert!(what.starts_with("the table inet vpn blocks gossip, tunnels, and containers. "));
        assert!(is_fault);
        assert_eq!(found[1].finding, warning(Cause::Firewall, "joins"));
    }
}
