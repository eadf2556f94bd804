//! Caches the decision to allow a connection, by storing the current *epoch* in the connection's mark.
//!
//! A transaction that may revoke a permission starts a new epoch, so each connection is decided again at its
//! next packet. The epoch is the generation of the ruleset after that transaction. The kernel only ever
//! increases that number while the namespace and its connections exist, so a stale mark stays invalid after
//! a restart, a flush, or a return to earlier rules.
//!
//! The chain `cached` copies the epoch to the mark of a packet that needs a decision, and `uncached` decides.
//! They are separate base chains, because the kernel selects the version of the rules on entering a base
//! chain. A packet that races with a transaction therefore can't store the new epoch under the old rules.

use alloc::{vec, vec::Vec};

use super::ingress::DECIDE_CHAIN;
use crate::host::firewall::{
    Ct, Edit, Expr, Field, Hook, Kind, Meta, Set, Table, Target, Verdict, next_generation,
    render::{FILTER, FIRST, chain, ct_has, equals, rule},
    state,
};

/// The set that holds the current epoch, which is the connection mark that means "already allowed under the current
/// policy rules".
const VALID_SET: &str = "valid-mark";
/// The map that translates the packet mark [`UNDECIDED`] to the current epoch (the version of the policy rules).
const EPOCH_MAP: &str = "epoch";
/// The mark of a packet whose connection must be checked against the policy rules. The chain `cached` normally replaces
/// this mark with the current epoch. If the epoch map is empty, the mark stays and the packet is still checked.
const UNDECIDED: [u8; 4] = [u8::MAX; 4];

pub(super) fn render(table: &mut Table) {
    table.sets.insert(VALID_SET.into(), Set::new(&[Field::Mark], &[]));
    table.sets.insert(EPOCH_MAP.into(), Set::new(&[Field::Mark], &[Field::Mark]));
    let lookup = |set: &str, into| Expr::Lookup { set: set.into(), key: FIRST, into };
    let (load_mark, store_mark) =
        (|| Expr::Meta(Meta::Mark, FIRST), || Expr::Put(Target::Mark, FIRST));
    let cached = vec![
        rule(&[vec![Expr::Ct(Ct::Mark, FIRST), lookup(VALID_SET, None)]], Verdict::Accept),
        vec![Expr::Immediate(UNDECIDED.into(), FIRST), store_mark()],
        vec![load_mark(), lookup(EPOCH_MAP, Some(FIRST)), store_mark()],
    ];
    // Cache the verdict only for new and established packets. An ICMP error passes without a decision, and must not
    // mark the connection that it refers to as allowed.
    let is_decided = ct_has(Ct::State, state::NEW | state::ESTABLISHED);
    let uncached = vec![
        // Accept packets without a mark, because the chain `cached` marks every packet that needs a policy check. A
        // container can't forge the mark, because the kernel clears it when a packet enters the namespace.
        rule(&[vec![load_mark(), equals(vec![0; 4])]], Verdict::Accept),
        rule(&[], Verdict::Jump(DECIDE_CHAIN.into())),
        [is_decided, vec![load_mark(), Expr::Put(Target::ConnectionMark, FIRST)]].concat(),
        // Clear the packet mark, because the VXLAN tunnel would otherwise route by it.
        vec![Expr::Immediate(vec![0; 4], FIRST), store_mark()],
    ];
    table.add_chain("cached", chain(Kind::Filter, Hook::Forward, FILTER, cached));
    table.add_chain("uncached", chain(Kind::Filter, Hook::Forward, FILTER + 1, uncached));
}

/// Copies the installed epoch (the connection mark of cached verdicts) into `wanted`, so that cached verdicts stay
/// valid. Returns false if the installed epoch is missing or damaged.
pub(super) fn keep_epoch(there: &Table, wanted: &mut Table) -> bool {
    let epoch = there.sets.get(EPOCH_MAP).and_then(|map| map.elements.get(&UNDECIDED[..]));
    let Some(epoch) = epoch.and_then(|epoch| epoch.as_slice().try_into().ok()) else {
        return false;
    };
    for (set, element) in elements(epoch) {
        wanted.sets.entry(set.into()).or_default().elements = [element].into();
    }
    true
}

/// Returns the edits that invalidate all cached verdicts by starting a new epoch. `generation` is the ruleset
/// generation to which the transaction will be applied.
pub(super) fn start_epoch(generation: u32) -> impl Iterator<Item = Edit> {
    elements(next_generation(generation).to_ne_bytes()).into_iter().flat_map(|(set, element)| {
        [Edit::ClearElements(set.into()), Edit::AddElements(set.into(), [element].into())]
    })
}

type Element = (Vec<u8>, Vec<u8>);

fn elements(epoch: [u8; 4]) -> [(&'static str, Element); 2] {
    [(VALID_SET, (epoch.into(), Vec::new())), (EPOCH_MAP, (UNDECIDED.into(), epoch.into()))]
}
