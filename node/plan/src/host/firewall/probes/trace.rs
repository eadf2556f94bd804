//! The outcome of a test packet, from the trace of `nf_tables`.

use alloc::{collections::BTreeSet, format, string::String};
use core::net::IpAddr;

use super::{
    Dropper, Placement, ReadChain, TEST_TABLE, Tool, firewalld,
    packet::{DELIVERED, FORWARD, FORWARDED, INPUT, OUTPUT, POSTROUTING, ROUTING, START},
};
use crate::{
    host::firewall::{ENGINE_USER, Hook, Scope, TABLE, USER},
    records::Family,
};

/// A rule or a policy that a packet matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceEvent {
    /// The table's family.
    pub scope: Scope,
    /// The table's name.
    pub table: String,
    /// The chain's name.
    pub chain: String,
    /// The rule's handle, or `None` for a policy.
    pub handle: Option<u64>,
    /// The chain that the rule jumps to.
    pub target: Option<String>,
    /// Whether the packet was dropped or rejected.
    pub drops: bool,
}

/// The state of `iptables-legacy` on this host. Its rules don't appear in nftables packet traces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LegacyTables {
    /// The tables that are in use.
    pub tables: BTreeSet<(Family, String)>,
    /// Whether ufw is enabled. Its rules are assumed to be in the legacy tables unless nftables has them.
    pub has_ufw: bool,
}

/// The fate of a test packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The packet would have been delivered to a local process.
    Delivered,
    /// The packet would have been sent on a link.
    Forwarded,
    /// Like `Forwarded`, for a first packet whose destination a NAT rule has changed to this address.
    Translated(IpAddr),
    /// A firewall dropped the packet.
    Dropped(Dropper),
    /// The kernel didn't route the packet: a route is missing, forwarding is off, or `rp_filter` rejected the
    /// source.
    Unrouted,
    /// The trace is inconclusive.
    Unknown,
}

impl Outcome {
    /// Interprets the events of one packet, in their order.
    pub fn of(
        events: &[TraceEvent],
        family: Family,
        legacy: &LegacyTables,
        read: ReadChain<'_>,
    ) -> Self {
        let is_mark = |event: &TraceEvent| {
            let marks = [START, ROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING, DELIVERED, FORWARDED];
            event.table == TEST_TABLE && marks.contains(&event.chain.as_str())
        };
        let last = events.iter().rposition(is_mark).and_then(|at| events.get(at..));
        let Some([mark, since @ ..]) = last else { return Self::Unknown };
        let hook = match mark.chain.as_str() {
            DELIVERED => return Self::Delivered,
            FORWARDED => return Self::Forwarded,
            ROUTING => return Self::Unrouted,
            INPUT => Hook::Input,
            FORWARD => Hook::Forward,
            OUTPUT => Hook::Output,
            POSTROUTING => Hook::Postrouting,
            _ => Hook::Prerouting,
        };
        let (tool, placement) = match since.iter().find(|event| event.drops) {
            Some(drop) => {
                (Some(identify_tool(drop, since)), Placement::of(drop, &hook, since, read))
            }
            None => (legacy.identify_tool(&hook, family, read), Some(Placement::default())),
        };
        let dropper = |tool| Dropper { tool, hook, placement, is_host_blocked: false };
        tool.map(dropper).map_or(Self::Unknown, Self::Dropped)
    }

    /// Whether the packet passed all firewalls.
    pub fn has_passed(&self) -> bool {
        matches!(self, Self::Delivered | Self::Forwarded | Self::Translated(_))
    }

    /// The firewall that dropped the packet, unless that is our own table.
    pub fn foreign_dropper(&self) -> Option<&Dropper> {
        match self {
            Self::Dropped(dropper) if !matches!(dropper.tool, Tool::Netnode { .. }) => {
                Some(dropper)
            }
            _ => None,
        }
    }
}

/// Infers the tool that manages the rule in `drop`. `events` are the trace events at the same hook.
fn identify_tool(drop: &TraceEvent, events: &[TraceEvent]) -> Tool {
    let TraceEvent { scope, table, chain, .. } = drop;
    let is_iptables = *scope != Scope::Inet && ["filter", "mangle", "raw"].contains(&&**table);
    // Distinguish iptables from a hand-written nftables table of the same name by the chain names, which are upper case
    // only in iptables.
    let has_iptables_chain = |event: &TraceEvent| {
        event.table == *table
            && ["INPUT", "FORWARD", "OUTPUT", "PREROUTING"].contains(&event.chain.as_str())
    };
    match (table.as_str(), chain.as_str()) {
        (TABLE, USER) | (_, ENGINE_USER) => Tool::User { chain: chain.clone() },
        (TABLE, _) => Tool::Netnode { chain: chain.clone() },
        (firewalld::TABLE, _) => {
            Tool::Firewalld { zone: firewalld::zone(events).map(|(zone, _)| zone.into()) }
        }
        _ if is_iptables && (chain.starts_with("ufw") || is_after_ufw(events)) => Tool::Ufw,
        _ if is_iptables && events.iter().any(has_iptables_chain) => {
            Tool::Iptables { v4: *scope == Scope::Ip, is_legacy: false, table: table.clone() }
        }
        _ => Tool::Nft { table: format!("{scope} {table}"), chain: chain.clone() },
    }
}

fn chain_names(events: &[TraceEvent]) -> impl Iterator<Item = &str> {
    events.iter().flat_map(|event| [Some(&*event.chain), event.target.as_deref()]).flatten()
}

/// Whether a packet passed through one of ufw's `ufw-user-` chains. Only these show that ufw is enabled, because
/// disabling ufw leaves its other chains in place.
fn is_after_ufw(events: &[TraceEvent]) -> bool {
    chain_names(events)
        .any(|chain| chain.starts_with("ufw-user-") || chain.starts_with("ufw6-user-"))
}

impl LegacyTables {
    /// The tool that probably dropped a packet whose trace stops at a hook without a verdict.
    fn identify_tool(&self, hook: &Hook, family: Family, read: ReadChain<'_>) -> Option<Tool> {
        let tables: &[&str] = match hook {
            Hook::Input | Hook::Forward | Hook::Output => &["filter", "mangle"],
            _ => &["raw", "mangle"],
        };
        let table =
            *tables.iter().find(|table| self.tables.contains(&(family, (**table).into())))?;
        // The trace can't tell where ufw's rules are, because Docker accepts its packets before they reach them.
        let ufw = TraceEvent {
            scope: Scope::Ip,
            table: table.into(),
            chain: "ufw-before-input".into(),
            handle: None,
            target: None,
            drops: false,
        };
        if table == "filter" && self.has_ufw && read(&ufw).is_empty() {
            return Some(Tool::Ufw);
        }
        Some(Tool::Iptables { v4: family == Family::V4, is_legacy: true, table: table.into() })
    }
}
