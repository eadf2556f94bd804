//! Finds the place for an accept rule that overrides only a default policy or a final catch-all rule.
//!
//! A rule that isn't understood counts as a deliberate block.

use alloc::{string::String, vec::Vec};

use super::{TraceEvent, firewalld};
use crate::host::firewall::{
    ENGINE_USER, Expr, Header, Hook, Meta, Rule, Verdict, forward_policy::may_drop,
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
        hook: &Hook,
        events: &[TraceEvent],
        read: ReadChain<'_>,
    ) -> Option<Self> {
        if drop.table == firewalld::TABLE {
            return (!firewalld::is_ban(drop, hook, events, read)).then(Self::default);
        }
        let (mut placement, mut may_skip) = (None, true);
        for event in call_stack(drop, events) {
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

/// Returns `last`, followed by the jumps that led to its chain, from the innermost to the outermost.
pub(super) fn call_stack<'a>(
    last: &'a TraceEvent,
    events: &'a [TraceEvent],
) -> Vec<&'a TraceEvent> {
    let mut stack = Vec::from([last]);
    for event in events.iter().rev().filter(|it| it.table == last.table) {
        if event.target.as_ref() == stack.last().map(|it| &it.chain) {
            stack.push(event);
        }
    }
    stack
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
