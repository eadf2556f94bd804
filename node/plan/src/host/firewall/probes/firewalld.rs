//! Finds firewalld's zone in the trace of a packet, and tells a zone's default from a ban.
//!
//! The chains that lead to a zone differ between releases of firewalld, so their names must never be interpreted.
//! In every release, a zone has a chain `filter_DIRECTION_ZONE`, which jumps to `filter_DIRECTION_ZONE_pre`.

use alloc::format;

use super::{ReadChain, TraceEvent, placement::call_stack};
use crate::host::firewall::{Expr, Header, Hook, Rule, Verdict};

/// The name of firewalld's table.
pub(super) const TABLE: &str = "firewalld";
/// The offsets of the destination address in an IPv4 and an IPv6 header.
const DESTINATION_OFFSETS: [u32; 2] = [16, 24];

/// Returns the zone that a packet entered, and the first event in that zone.
pub(super) fn zone(events: &[TraceEvent]) -> Option<(&str, &TraceEvent)> {
    events.iter().filter(|it| it.table == TABLE).find_map(|event| {
        let chain = event.target.as_ref()?.strip_suffix("_pre").filter(|it| *it == event.chain)?;
        let (_direction, zone) = chain.strip_prefix("filter_")?.split_once('_')?;
        (!is_policy(chain)).then_some((zone, event))
    })
}

/// Whether `drop` is due to a rich rule, a policy object or a zone that bans clients, or is not understood.
pub(super) fn is_ban(
    drop: &TraceEvent,
    hook: &Hook,
    events: &[TraceEvent],
    read: ReadChain<'_>,
) -> bool {
    if is_policy(&drop.chain)
        || ["_deny", "_pre", "_post"].iter().any(|it| drop.chain.ends_with(it))
    {
        return true;
    }
    // The fix for forwarding adds nothing to an existing zone, so it doesn't need to know the zone.
    let is_forwarded = *hook == Hook::Forward;
    let Some((zone, entry)) = zone(events) else { return !is_forwarded };
    let is_blocking = ["drop", "block"].contains(&zone);
    let allowed = TraceEvent { chain: format!("filter_IN_{zone}_allow"), ..entry.clone() };
    let allows_nothing = read(&allowed).is_empty();
    // A port is opened for the whole zone, so the zone's other sources count too.
    let has_sources = call_stack(entry, events).into_iter().skip(1).any(|jump| {
        let rules = read(jump);
        let is_taken = |handle: u64| Some(handle) == jump.handle;
        let is_affected = |rule| !is_forwarded && target(rule) == jump.target.as_deref();
        !rules.iter().any(|it| is_taken(it.0))
            || rules.iter().any(|(at, it)| (is_taken(*at) || is_affected(it)) && selects_source(it))
    });
    if has_sources {
        is_blocking || allows_nothing
    } else {
        // An administrator who has opened a port in `drop` or `block` uses it as an ordinary zone.
        is_blocking && allows_nothing && !is_forwarded
    }
}

fn is_policy(chain: &str) -> bool {
    let name = chain.splitn(3, '_').nth(2).unwrap_or_default();
    name.starts_with("pol_") || name.starts_with("policy_")
}

fn target(rule: &Rule) -> Option<&str> {
    match rule.last()? {
        Expr::Verdict(Verdict::Jump(chain) | Verdict::Goto(chain)) => Some(chain),
        _ => None,
    }
}

fn selects_source(rule: &Rule) -> bool {
    rule.iter().any(|expr| match expr {
        Expr::Payload { base: Header::Network, offset, .. } => {
            !DESTINATION_OFFSETS.contains(offset)
        }
        other => matches!(other, Expr::Payload { .. }),
    })
}

#[cfg(test)]
mod tests {
    use alloc::{
        string::{String, ToString},
        vec,
        vec::Vec,
    };

    use super::*;
    use crate::{
        host::firewall::{
            Opening, Scope,
            probes::{LegacyTables, Outcome, TEST_TABLE},
            render::FIRST,
        },
        records::Family,
    };

    /// The chains that an incoming packet passes on its way to the zone `Z`, in firewalld 1.3, 2.3 and 2.5. The second
    /// chain selects the zone.
    const LAYOUTS: [&[&str]; 3] = [
        &["filter_INPUT", "filter_INPUT_ZONES", "filter_IN_Z"],
        &["filter_INPUT", "filter_INPUT_POLICIES", "filter_IN_Z"],
        &["filter_INPUT", "filter_INPUT_dispatch", "filter_IN_Z_to_HOST", "filter_IN_Z"],
    ];

    /// The sources that are bound to a zone.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Sources {
        None,
        Client,
        Others,
    }

    /// The command that opens a port after the target of `zone` has dropped a packet.
    fn command(layout: &[&str], zone: &str, sources: Sources, has_ports: bool) -> Option<String> {
        let path: Vec<_> =
            layout.iter().map(|it| it.replace("_Z_", &format!("_{zone}_"))).collect();
        let own = format!("filter_IN_{zone}");
        let path = [&path[..path.len() - 1], core::slice::from_ref(&own)].concat();
        let event = |chain: &str, target: Option<&str>| TraceEvent {
            scope: Scope::Inet,
            table: TABLE.into(),
            chain: chain.into(),
            handle: Some(1),
            target: target.map(Into::into),
            drops: target.is_none(),
        };
        let mut events =
            vec![TraceEvent { table: TEST_TABLE.into(), drops: false, ..event("input", None) }];
        events.extend(path.windows(2).map(|it| event(&it[0], Some(&it[1]))));
        let policy = "filter_IN_policy_allow-host-ipv6";
        events.insert(events.len() - 1, event(&path[path.len() - 2], Some(policy)));
        events.insert(events.len() - 1, event(policy, Some(&format!("{policy}_pre"))));
        events
            .extend([event(&own, Some(&format!("{own}_pre"))), event(&path[path.len() - 2], None)]);
        let source = Expr::Payload { base: Header::Network, offset: 12, length: 4, into: FIRST };
        let jump = |to: &str| Expr::Verdict(Verdict::Jump(to.into()));
        let mut read = |of: &TraceEvent| match path.iter().position(|it| *it == of.chain) {
            Some(1) => {
                let by_source = |to| vec![source.clone(), jump(to)];
                // The sources of another zone jump to the same policy.
                let mut rules = vec![(1, vec![jump(&path[2])]), (2, by_source(policy))];
                match sources {
                    Sources::None => {}
                    Sources::Client => rules[0].1 = by_source(&path[2]),
                    Sources::Others => rules.push((3, by_source(&path[2]))),
                }
                rules
            }
            None if !has_ports => Vec::new(),
            _ => vec![(1, Rule::default())],
        };
        let outcome = Outcome::of(&events, Family::V4, &LegacyTables::default(), &mut read);
        let fix = outcome.foreign_dropper().unwrap().open_port(Opening::Udp(4789), false);
        fix.map(|it| it.to_string())
    }

    #[test]
    fn a_port_is_opened_in_the_packets_zone_with_every_release_of_firewalld() {
        for layout in LAYOUTS {
            for (zone, sources, has_ports) in [
                ("public", Sources::None, true),
                ("public", Sources::None, false),
                ("home", Sources::Client, true),
                ("lan_to_HOST", Sources::None, true),
                ("drop", Sources::None, true),
            ] {
                let command = command(layout, zone, sources, has_ports).unwrap();
                assert!(
                    command.ends_with(&format!(" --zone={zone} --add-port=4789/udp")),
                    "{command}"
                );
            }
            assert_eq!(command(layout, "a/b", Sources::None, true), None, "another zone is wrong");
        }
    }

    #[test]
    fn no_port_is_opened_in_a_firewalld_zone_that_bans_clients() {
        for layout in LAYOUTS {
            for (zone, sources, has_ports) in [
                ("drop", Sources::Client, false),
                ("block", Sources::Client, true),
                ("drop", Sources::Others, true),
                ("block", Sources::None, false),
                ("banned", Sources::Client, false),
            ] {
                assert_eq!(command(layout, zone, sources, has_ports), None, "{layout:?} {zone}");
            }
        }
    }
}
