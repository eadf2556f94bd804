//! Finds the place for an accept rule that overrides only a default policy or a final catch-all rule.
//!
//! A rule that isn't understood counts as a deliberate block.

use alloc::{string::String, vec::Vec};

use super::TraceEvent;
use crate::host::firewall::{
    ENGINE_USER, Expr, Header, Meta, Rule, Verdict, forward_policy::may_drop,
};

/// The offset of the protocol in an IPv4 header.
const PROTOCOL_OFFSET: u32 = 9;

/// Reads the rules of an event's chain, each with its handle.
pub type ReadChain<'a> = &'a mut dyn FnMut(&TraceEvent) -> Vec<(u64, Rule)>;

/// The place for an accept rule. The default is the end of the hook's base chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Placement {
    /// The chain that gets the rule.
    pub chain: Option<String>,
    /// The handle of the rule to precede, and its number in the chain, counted from 1.
    pub before: Option<(u64, u64)>,
}

impl Placement {
    /// Returns `None` if a rule for particular traffic caused `drop`. `events` are all events at its hook.
    pub(super) fn of(
        drop: &TraceEvent,
        events: &[TraceEvent],
        read: ReadChain<'_>,
    ) -> Option<Self> {
        if drop.table == "firewalld" {
            return (!is_firewalld_ban(&drop.chain, events, read)).then(Self::default);
        }
        let mut stack = Vec::from([drop]);
        for event in events.iter().rev().filter(|it| it.table == drop.table) {
            if event.target.as_ref() == stack.last().map(|it| &it.chain) {
                stack.push(event);
            }
        }
        let (mut placement, mut may_skip) = (None, true);
        for event in stack {
            let rules = read(event);
            let position = |handle| rules.iter().position(|it| it.0 == handle);
            let at = event.handle.map_or(Some(rules.len()), position)?;
            let (earlier, rest) = rules.split_at_checked(at)?;
            let is_users = [ENGINE_USER, "ufw-user-", "ufw6-user-"]
                .iter()
                .any(|it| event.chain.starts_with(it));
            if is_users
                || rest.first().is_some_and(|(_, rule)| !is_general(rule))
                || rest.iter().any(|(_, rule)| may_drop(rule) && !is_general(rule))
            {
                return None;
            }
            // Precede the whole catch-all, including rules that log, or that reject up to a rate limit.
            let last = earlier.iter().rposition(|(_, rule)| is_jump(rule) || !is_general(rule));
            if may_skip {
                let next = rules.iter().map(|it| it.0).zip(1..).nth(last.map_or(0, |at| at + 1));
                placement = Some(Self { chain: Some(event.chain.clone()), before: next });
            }
            // Bans may share a chain that only logs and drops, so the rule goes before the jump to such a chain.
            may_skip &= last.is_none();
        }
        placement
    }
}

/// Whether a rule applies to all traffic. A rule that rejects may choose its response by the type of packet.
fn is_general(rule: &Rule) -> bool {
    let rejects = |it: &Expr| matches!(it, Expr::Reject(_)) || *it == Expr::Other("REJECT".into());
    rule.iter().all(|expr| match expr {
        Expr::Aside(_)
        | Expr::Verdict(_)
        | Expr::Reject(_)
        | Expr::Compare { .. }
        | Expr::WithinLogRate => true,
        Expr::Other(name) => ["REJECT", "LOG", "NFLOG", "limit", "comment"].contains(&&**name),
        Expr::Meta(Meta::Protocol | Meta::Family | Meta::PacketType, _)
        | Expr::Payload { base: Header::Network, offset: PROTOCOL_OFFSET, .. } => {
            rule.iter().any(rejects)
        }
        _ => false,
    })
}

fn is_jump(rule: &Rule) -> bool {
    matches!(rule.last(), Some(Expr::Verdict(Verdict::Jump(_) | Verdict::Goto(_))))
}

/// Whether a drop in `chain` is due to a rich rule, a policy object, or a source that is bound to a blocking zone.
fn is_firewalld_ban(chain: &str, events: &[TraceEvent], read: ReadChain<'_>) -> bool {
    let is_blocking = |zone: &String| zone.ends_with("_drop") || zone.ends_with("_block");
    let selects_source = |event: &TraceEvent| {
        let rules = read(event).into_iter().filter(|it| Some(it.0) == event.handle);
        rules.flat_map(|it| it.1).any(|it| matches!(it, Expr::Payload { .. }))
    };
    ["_deny", "_pre", "_post"].iter().any(|it| chain.ends_with(it))
        || ["_pol_", "_policy_"].iter().any(|it| chain.contains(it))
        || events.iter().filter(|it| it.target.iter().any(is_blocking)).any(selects_source)
}
