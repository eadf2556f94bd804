//! Exempts routed networks from a `DROP` policy in the `FORWARD` chain of iptables, as ufw and Docker set it.
//!
//! An accept in our own table cannot override a drop in another table, so two rules go into `FORWARD` itself.
//! They must override only the policy, and never the rules of an administrator or a network policy enforcer.

use alloc::{vec, vec::Vec};

use super::{
    Edit, Expr, Meta, Rule, Scope, Verdict,
    render::{FIRST, equals},
};
use crate::host::links::ROUTED_PREFIX;

/// The name of iptables' chain for forwarded packets.
pub const IPTABLES_FORWARD: &str = "FORWARD";

/// The `FORWARD` chain of `iptables` or `ip6tables`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardChain {
    /// The table's family.
    pub scope: Scope,
    /// Whether the policy is `DROP`.
    pub drops: bool,
    /// The chain's rules, each with its handle and whether it has our comment.
    pub rules: Vec<(u64, bool, Rule)>,
}

impl ForwardChain {
    /// Returns the edits that append, move or remove our accept rules in `FORWARD`.
    ///
    /// Our rules are moved to the end only if a later rule may drop packets. Some programs keep moving their own accept
    /// rules to the end, and netnode would otherwise compete with them for that position forever.
    pub(super) fn edits(&self, has_routed_network: bool) -> Vec<Edit> {
        let matches = interface_matches();
        let is_ours = |(_, has_comment, rule): &(u64, bool, Rule)| {
            *has_comment && matches.iter().any(|it| rule.starts_with(it))
        };
        let ours: Vec<_> = self.rules.iter().filter(|it| is_ours(it)).collect();
        let is_complete = ours.len() == matches.len()
            && ours.iter().zip(&matches).all(|((.., rule), it)| rule.starts_with(it));
        let mut later = self.rules.iter().skip_while(|it| !is_ours(it));
        let is_wanted = has_routed_network && self.drops;
        if is_wanted && is_complete && !later.any(|(.., rule)| may_drop(rule)) {
            return Vec::new();
        }
        let removals = ours.iter().map(|(handle, ..)| Edit::RemoveForward(self.scope, *handle));
        let additions = matches.iter().filter(|_| is_wanted);
        removals.chain(additions.map(|it| Edit::AppendForward(self.scope, it.clone()))).collect()
    }
}

/// Builds the equivalents of iptables' `-i nn-r+` and `-o nn-r+`, which match the interfaces of routed networks. An
/// interface name without its terminating NUL matches as a prefix.
fn interface_matches() -> [Rule; 2] {
    [Meta::InLink, Meta::OutLink]
        .map(|link| vec![Expr::Meta(link, FIRST), equals(ROUTED_PREFIX.into())])
}

pub(super) fn may_drop(rule: &Rule) -> bool {
    rule.iter().any(|expr| match expr {
        Expr::Verdict(verdict) => !matches!(verdict, Verdict::Accept | Verdict::Continue),
        Expr::Other(name) => ["REJECT", "NFQUEUE"].contains(&name.as_str()),
        other => matches!(other, Expr::Reject(_)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_forward_rules_move_to_the_end_only_if_a_later_rule_may_drop_packets() {
        for (later, moves) in [
            (Expr::Verdict(Verdict::Accept), false),
            (Expr::Other("MARK".into()), false),
            (Expr::Other("REJECT".into()), true),
            (Expr::Verdict(Verdict::Jump("POLICIES".into())), true),
        ] {
            let [from, to] = interface_matches();
            // The third rule has netnode's comment but different expressions, so it must be treated as another
            // program's rule.
            let rules = vec![(1, true, from), (2, true, to), (3, true, vec![later])];
            let chain = ForwardChain { scope: Scope::Ip, drops: true, rules };
            let remove = [1, 2].map(|handle| Edit::RemoveForward(Scope::Ip, handle));
            let append = interface_matches().map(|it| Edit::AppendForward(Scope::Ip, it));
            assert_eq!(chain.edits(false), remove);
            assert_eq!(ForwardChain { drops: false, ..chain.clone() }.edits(true), remove);
            assert_eq!(chain.edits(true), if moves { [remove, append].concat() } else { vec![] });
        }
    }
}
