//! Lets our traffic through Docker Engine's firewall, which drops forwarded packets that match none of its
//! rules.
//!
//! Docker evaluates the chain `DOCKER-USER` first. We add one rule there, for all networks, which accepts
//! packets that our table has just marked. The rule comes last, so that the administrator's rules take
//! precedence. Traffic from or to Docker's own networks is not marked, so Docker still controls access to
//! those containers. `hairpin.rs` has the only exception.
//!
//! | chain or set | hook, priority | purpose |
//! | --- | --- | --- |
//! | `engine-mark` | forward, filter - 5 | marks packets of our networks |
//! | `engine-unmark` | forward, filter + 4 | clears the mark |
//! | `engine-ours` | – | links of our networks |
//! | `engine-links` | – | links of Docker's networks |

use alloc::{collections::BTreeSet, vec, vec::Vec};

use super::{
    Chain, Edit, Egress, Expr, Field, Hook, HostFirewall, Kind, Meta, Other, Rule, Set, Table,
    Target, Verdict, direct, frames, hairpin,
    render::{FILTER, FIRST, chain, link, meta_in_set, rule},
};
use crate::{records::LinkName, wireguard};

/// The table that Docker uses for each IP version.
pub const ENGINE_TABLE: &str = "filter";
/// Docker's chain for third-party rules.
pub const ENGINE_USER: &str = "DOCKER-USER";
/// The comment that identifies our rule in [`ENGINE_USER`].
pub const ENGINE_COMMENT: &str = "netnode";
/// The packet mark that our rule accepts. Routing mesh marks never use this bit.
pub const ENGINE_PASS: u32 = 0x2000_0000;

const ENGINE_LINKS_SET: &str = "engine-links";
const OWN_LINKS_SET: &str = "engine-ours";
/// The name prefix of all Docker chains.
const CHAIN_PREFIX: &str = "DOCKER";

/// The position of our rule in `DOCKER-USER`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserChain {
    /// Handles of the rules with our comment.
    pub ours: Vec<u64>,
    /// Whether our rule is last, apart from Docker's final `return` rule.
    pub is_last: bool,
    /// The handle of the final `return` rule.
    pub end: Option<u64>,
}

impl UserChain {
    /// Summarises the chain from its rules, each given with its handle and whether it has our comment.
    pub fn of(rules: &[(u64, bool, Rule)]) -> Self {
        let returns = |rule: &Rule| {
            let mut decides = rule.iter().filter(|expr| !matches!(expr, Expr::Aside(_)));
            matches!((decides.next(), decides.next()), (Some(Expr::Verdict(Verdict::Return)), None))
        };
        let end = rules.last().filter(|(_, _, rule)| returns(rule)).map(|(handle, ..)| *handle);
        let before = rules.iter().rfind(|(handle, ..)| Some(*handle) != end);
        let ours = rules.iter().filter(|(_, is_ours, _)| *is_ours);
        Self {
            ours: ours.map(|(handle, ..)| *handle).collect(),
            is_last: before.is_some_and(|(_, is_ours, _)| *is_ours),
            end,
        }
    }
}

/// The links of Docker's networks, inferred from the output interfaces in its rules.
fn engine_links(others: &[Other]) -> BTreeSet<LinkName> {
    let chains = others.iter().flat_map(|other| &other.table.chains);
    let chains = chains.filter(|(name, _)| name.starts_with(CHAIN_PREFIX) && *name != ENGINE_USER);
    let rules = chains.flat_map(|(_, chain)| &chain.rules);
    rules.filter_map(output_link).collect()
}

/// The output interface that a rule matches.
fn output_link(rule: &Rule) -> Option<LinkName> {
    let mut pairs = rule.iter().zip(rule.iter().skip(1));
    pairs.find_map(|pair| match pair {
        (Expr::Meta(Meta::OutLink, _), Expr::Compare { equal: true, value, .. }) => {
            let (name, _) = core::str::from_utf8(value).ok()?.split_once('\0')?;
            LinkName::new(name).ok()
        }
        _ => None,
    })
}

/// The edits that add our rule to `DOCKER-USER`, or remove it when it is no longer needed.
pub(super) fn edits(wanted: Option<&HostFirewall>, others: &[Other]) -> Vec<Edit> {
    let is_wanted = wanted.is_some_and(needs_pass);
    let mut edits = Vec::new();
    for &Other { scope, ref user, .. } in others {
        if is_wanted && user.is_last && user.ours.len() == 1 {
            continue;
        }
        edits.extend(user.ours.iter().map(|handle| Edit::RemovePass(scope, *handle)));
        edits.extend(is_wanted.then_some(Edit::AddPass(scope, user.end)));
    }
    edits
}

/// If Docker is present, adds the marking chains and the check of VXLAN packets from Docker's containers.
pub(super) fn render(wanted: &HostFirewall, others: &[Other], table: &mut Table) {
    if others.is_empty() {
        return;
    }
    let set = |names: &BTreeSet<LinkName>| Set::of(&[Field::Link], names.iter().map(link));
    let ours = allowed_links(wanted);
    if !needs_pass(wanted) && wanted.frames.is_empty() {
        return;
    }
    table.sets.insert(ENGINE_LINKS_SET.into(), set(&engine_links(others)));
    frames::guard_links(wanted, ENGINE_LINKS_SET, table);
    direct::exempt_links(ENGINE_LINKS_SET, table);
    if !needs_pass(wanted) {
        return;
    }
    table.sets.insert(OWN_LINKS_SET.into(), set(&ours));
    let bits = ENGINE_PASS.to_ne_bytes();
    let marked =
        |change| vec![Expr::Meta(Meta::Mark, FIRST), change, Expr::Put(Target::Mark, FIRST)];
    let of_engine = |meta| rule(&[meta_in_set(meta, ENGINE_LINKS_SET)], Verdict::Accept);
    let pass = |matches| [matches, marked(Expr::SetBits(FIRST, bits.into()))].concat();
    let of_ours = |meta| pass(meta_in_set(meta, OWN_LINKS_SET));
    let mut mark: Vec<_> = hairpin::render(&wanted.hairpin, table).into_iter().map(pass).collect();
    mark.extend([
        of_engine(Meta::InLink),
        of_engine(Meta::OutLink),
        of_ours(Meta::InLink),
        of_ours(Meta::OutLink),
    ]);
    let unmark = vec![marked(Expr::Mask(FIRST, bits.map(|byte| !byte).into()))];
    let forward =
        |priority, rules| -> Chain { chain(Kind::Filter, Hook::Forward, priority, rules) };
    table.add_chain("engine-mark", forward(-FILTER, mark));
    table.add_chain("engine-unmark", forward(FILTER - 1, unmark));
}

fn needs_pass(wanted: &HostFirewall) -> bool {
    !allowed_links(wanted).is_empty() || !wanted.hairpin.is_empty()
}

/// The links whose packets Docker's firewall must accept.
fn allowed_links(wanted: &HostFirewall) -> BTreeSet<LinkName> {
    let open = wanted.bridges.iter().filter(|(_, bridge)| bridge.egress == Egress::Masqueraded);
    let mesh = wanted.mesh.iter().map(|mesh| &mesh.link);
    let wireguard = LinkName::new(wireguard::LINK).ok().filter(|_| wanted.wireguard.is_some());
    open.map(|(name, _)| name).chain(mesh).cloned().chain(wireguard).collect()
}
