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

/// The set whose only element is the epoch.
const VALID_SET: &str = "valid-mark";
/// The map from [`UNDECIDED`] to the epoch.
const EPOCH_MAP: &str = "epoch";
/// The packet mark that requests a policy decision. The epoch normally replaces it, but it still works if the epoch map
/// is empty.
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
        // A mark of 0 means that the cached verdict is valid. It can't be forged, because the kernel clears the mark of
        // a packet that enters the namespace.
        rule(&[vec![load_mark(), equals(vec![0; 4])]], Verdict::Accept),
        rule(&[], Verdict::Jump(DECIDE_CHAIN.into())),
        [is_decided, vec![load_mark(), Expr::Put(Target::ConnectionMark, FIRST)]].concat(),
        // Clear the packet mark, because the VXLAN tunnel would otherwise route by it.
        vec![Expr::Immediate(vec![0; 4], FIRST), store_mark()],
    ];
    table.add_chain("cached", chain(Kind::Filter, Hook::Forward, FILTER, cached));
    table.add_chain("uncached", chain(Kind::Filter, Hook::Forward, FILTER + 1, uncached));
}

/// Copies the kernel's epoch into `wanted`. Returns false if the kernel has no intact epoch.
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

/// The edits that start a new epoch, in the transaction that is planned for `generation`.
pub(super) fn start_epoch(generation: u32) -> impl Iterator<Item = Edit> {
    elements(next_generation(generation).to_ne_bytes()).into_iter().flat_map(|(set, element)| {
        [Edit::ClearElements(set.into()), Edit::AddElements(set.into(), [element].into())]
    })
}

type Element = (Vec<u8>, Vec<u8>);

fn elements(epoch: [u8; 4]) -> [(&'static str, Element); 2] {
    [(VALID_SET, (epoch.into(), Vec::new())), (EPOCH_MAP, (UNDECIDED.into(), epoch.into()))]
}
