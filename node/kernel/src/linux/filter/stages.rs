//! Divides edits that exceed the send buffer into several transactions.
//!
//! No intermediate ruleset may allow a packet that both the old and the new rules deny. Hooks, set elements and
//! removals therefore stay together in the last transaction, and the rules of a chain are never divided.

use std::{collections::BTreeSet, io};

use netnode_plan::host::firewall::{EGRESS_CHAIN_PREFIX, Edit, Edits};
use nix::errno::Errno;

use super::encode;
use crate::linux::socket::{RawMessage, encoded_len};

/// Encodes the edits as transactions of at most `max_bytes` each, or fails with `EMSGSIZE`.
pub(super) fn split(edits: &Edits, max_bytes: usize) -> io::Result<Vec<Vec<RawMessage>>> {
    let (mut unreachable, mut egress, mut last) = (Vec::new(), Vec::new(), Vec::new());
    for (layer, edits) in edits {
        let (replaces_table, mut new_chains) =
            (edits.contains(&Edit::RemoveTable), BTreeSet::new());
        for edit in edits {
            let messages = encode::edit(*layer, edit);
            match edit {
                _ if replaces_table => last.extend(messages),
                Edit::AddTable | Edit::AddSet(..) => unreachable.push(messages),
                Edit::AddChain(name, None) => {
                    new_chains.insert(name);
                    unreachable.push(messages);
                }
                Edit::SetRules(name, _) if new_chains.contains(name) => unreachable.push(messages),
                // Egress rules are independent of other containers. An empty chain would allow everything.
                Edit::SetRules(name, rules)
                    if name.starts_with(EGRESS_CHAIN_PREFIX) && !rules.is_empty() =>
                {
                    egress.push(messages);
                }
                _ => last.extend(messages),
            }
        }
    }
    let mut transactions: Vec<Vec<RawMessage>> = Vec::new();
    for step in unreachable.into_iter().chain(egress).chain([last]) {
        let spare_bytes = max_bytes.checked_sub(encoded_len(&step)).ok_or(Errno::EMSGSIZE)?;
        match transactions.last_mut() {
            Some(open) if encoded_len(open) <= spare_bytes => open.extend(step),
            _ => transactions.push(step),
        }
    }
    Ok(transactions)
}

#[cfg(test)]
mod tests {
    use netnode_plan::host::firewall::{Expr, Layer, Verdict};

    use super::*;

    fn set_rules(chain: &str, count: usize) -> Edit {
        Edit::SetRules(chain.into(), vec![vec![Expr::Verdict(Verdict::Drop)]; count])
    }

    fn encoded(edits: &[Edit]) -> Vec<RawMessage> {
        edits.iter().flat_map(|edit| encode::edit(Layer::Packets, edit)).collect()
    }

    /// Splits edits that exceed the limit by one byte.
    fn split_once(edits: &[Edit]) -> io::Result<Vec<Vec<RawMessage>>> {
        split(&[(Layer::Packets, edits.to_vec())].into(), encoded_len(&encoded(edits)) - 1)
    }

    #[test]
    fn a_new_chain_is_complete_before_any_reachable_rule_changes() {
        let (add, fill) =
            (Edit::AddChain("egress-lan-a".into(), None), set_rules("egress-lan-a", 1));
        let (egress, hook) = (set_rules("egress-a", 1), set_rules("access-forward", 1));
        let found = split_once(&[add.clone(), hook.clone(), egress.clone(), fill.clone()]).unwrap();
        let bodies = |all: Vec<RawMessage>| all.into_iter().map(|it| it.body).collect::<Vec<_>>();
        let found: Vec<_> = found.into_iter().map(bodies).collect();
        assert_eq!(found, [encoded(&[add, fill, egress]), encoded(&[hook])].map(bodies));
    }

    #[test]
    fn edits_that_would_leave_a_container_unprotected_are_never_divided() {
        for edits in [
            &[set_rules("egress-a", 2)][..],
            &[set_rules("egress-a", 0), Edit::RemoveChain("egress-a".into())],
            &[set_rules("allow-a-v4", 1), Edit::ClearElements("members-v4".into())],
            &[Edit::RemoveTable, Edit::AddTable, Edit::AddChain("egress-a".into(), None)],
        ] {
            let error = split_once(edits).err().and_then(|it| it.raw_os_error());
            assert_eq!(error, Some(Errno::EMSGSIZE as i32), "{edits:?}");
        }
    }
}
