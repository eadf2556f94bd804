//! The search for free numbers at other nodes, when this node's own are used up or few.
//!
//! Rows of endpoints and services say which numbers are in use, so only holders of numbers without a known user are
//! asked. In a full space nobody is.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{ops::Range, time::Duration};

use netdb_core::rendezvous;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    Ask, Refusal, Reply, Ring, Row, State, TICK, Wish, asks::Purpose, moves::Confirmation,
};

/// The most holders that are asked at once. A search begins with one, and has room for one more with each that has
/// nothing or is slow.
const AT_ONCE: usize = 8;
/// How long a holder's answer that it has nothing is believed, unless its rows say otherwise.
const BELIEVED: Duration = Duration::from_secs(30);
/// A holder whose promise does not arrive is asked again after so long.
const OVERDUE: Duration = Duration::from_secs(1);
/// How many holders are asked in a search ahead of need.
const ASKED_AHEAD: u32 = 3;

/// A search for free numbers among their holders.
#[derive(Clone, Debug)]
pub(super) struct RangeSearch {
    /// The search ends then, and forgets what it has learnt.
    until: Time,
    /// The least numbers of use in one piece.
    least: u128,
    /// Where in the space the search begins. It differs by node, so that not all ask the same holder.
    place: u128,
    /// How many holders may be asked at once.
    width: usize,
    asked: BTreeMap<NodeId, Outcome>,
    /// Holders that did not answer their last request, even if they are being asked again.
    silent: BTreeSet<NodeId>,
    /// Holders that were asked for a resting number a moment ago.
    pressed: BTreeSet<NodeId>,
    /// When holders whose promise did not arrive are asked again.
    again: Time,
    /// For a search ahead of need, for which no request waits: how many holders may still be asked.
    ahead: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Open,
    Silent,
    /// It promised a range, which has not arrived.
    Promised,
}

impl RangeSearch {
    fn count(&self, outcome: Outcome) -> usize {
        self.asked.values().filter(|known| **known == outcome).count()
    }

    fn widen(&mut self) {
        self.width = (self.width + 1).min(AT_ONCE);
    }
}

/// A holder said that it has not so many numbers in one piece.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exhausted {
    least: u128,
    until: Time,
    /// It expects to have some then.
    soon: bool,
}

/// Whether a range may have so many free numbers, by the hint in its row.
fn may_have(row: &Row, count: u128) -> bool {
    u32::from(row.free_bits) >= u128::BITS - count.leading_zeros()
}

impl Ring {
    /// Begins a search for at least so many numbers in one piece. If one is going on, that one accepts as few. In a
    /// search `ahead` of need, holders are asked only for numbers that they can spare.
    pub(super) fn begin_search(&mut self, now: Time, least: u128, ahead: bool) {
        if let Some(search) = &mut self.search {
            search.least = search.least.min(least);
            search.ahead = search.ahead.filter(|_| ahead);
            return;
        }
        let ahead = ahead.then_some(ASKED_AHEAD);
        let window = self.space.window();
        let place = rendezvous::bid(&self.next_id.to_be_bytes(), &self.me);
        let place = window.start + u128::from(place) % (window.end - window.start);
        let (until, again) = (now + self.config.patience, now + OVERDUE);
        let (asked, silent, pressed) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        self.search = Some(RangeSearch {
            until,
            least,
            place,
            width: 1,
            asked,
            silent,
            pressed,
            again,
            ahead,
        });
    }

    /// The answer to a question, or none.
    pub fn handle_answer(&mut self, now: Time, id: u64, answer: Option<&[u8]>) {
        let Some(asked) = self.asks.remove(&id) else { return };
        let (from, purpose) = (asked.to, asked.purpose);
        // A malformed answer counts as none.
        let reply = answer.and_then(|bytes| Reply::decode(bytes).ok());
        if let Purpose::Relay(handle) = purpose {
            return self.reply(handle, reply.unwrap_or(Reply::NotMine));
        }
        let reply = reply.filter(|reply| !(asked.relayed && *reply == Reply::NotMine));
        if reply.is_none() && self.ask_through(asked) {
            return;
        }
        if let Some(Reply::Confirmed { start, version }) = reply
            && !matches!(purpose, Purpose::Take(..))
        {
            self.handle_confirmation(start, Confirmation { from, version, rests: false });
        }
        if let Some(search) = self.search.as_mut().filter(|_| reply.is_some()) {
            search.silent.remove(&from);
        }
        match purpose {
            Purpose::Share(least) => self.handle_share(now, from, least, reply),
            Purpose::Resting => match (reply, &mut self.search) {
                (None | Some(Reply::Confirmed { .. }), _) => self.handle_share(now, from, 1, reply),
                // That says nothing of its other numbers.
                (_, Some(search)) => drop(search.asked.remove(&from)),
                (_, None) => {}
            },
            Purpose::Exact(request) => match reply {
                None if !self.may_answer_soon(from) => {
                    self.refuse_waiting(request, Refusal::HolderSilent(from));
                }
                Some(Reply::Taken(by)) => self.refuse_waiting(request, Refusal::Taken(by)),
                _ => {
                    if let Some(request) = self.requests.get_mut(&request) {
                        request.ask_at = Some(now + TICK);
                    }
                }
            },
            Purpose::Take(start, version) if reply == Some(Reply::NotMine) => {
                self.take_back(from, start, version);
            }
            Purpose::Take(..) | Purpose::Relay(_) | Purpose::Borrowed => {}
        }
        self.advance(now);
        self.continue_search(now);
    }

    fn handle_share(&mut self, now: Time, from: NodeId, least: u128, reply: Option<Reply>) {
        let (outcome, nothing) = match reply {
            None => (Some(Outcome::Silent), None),
            Some(Reply::Confirmed { .. }) => (Some(Outcome::Promised), None),
            Some(Reply::Later(ms)) => (None, Some((Duration::from_millis(ms.into()), true))),
            Some(_) => (None, Some((BELIEVED, false))),
        };
        if let Some((span, soon)) = nothing {
            let until = now + span.clamp(TICK, BELIEVED);
            self.exhausted.insert(from, Exhausted { least, until, soon });
        }
        let Some(search) = &mut self.search else { return };
        if let Some(left) = search.ahead.as_mut().filter(|_| nothing.is_none_or(|(_, soon)| !soon))
        {
            *left = left.saturating_sub(1);
        }
        if outcome == Some(Outcome::Silent) {
            search.silent.insert(from);
        }
        if let Some(outcome) = outcome {
            search.asked.insert(from, outcome);
        } else {
            search.asked.remove(&from);
            search.widen();
        }
    }

    fn refuse_waiting(&mut self, request: u64, why: Refusal) {
        if self.requests.contains_key(&request) {
            self.refuse(request, why);
        }
    }

    /// Goes on with all searches, for exact numbers and for any.
    pub(super) fn continue_search(&mut self, now: Time) {
        if !self.allocates {
            return;
        }
        self.ask_for_exact(now);
        let wanted = self.requests.values().any(|request| request.wish == Wish::Any);
        let has_enough = |search: &RangeSearch| match search.ahead {
            Some(left) => left == 0 || self.reserve() >= self.small(),
            None => self.free() > 0,
        };
        if !wanted && self.search.as_ref().is_some_and(has_enough) {
            self.search = None;
        }
        self.ask_next_holders(now);
    }

    fn ask_for_exact(&mut self, now: Time) {
        let due: Vec<(u64, u128)> = self
            .requests
            .iter()
            .filter(|(_, request)| request.ask_at.is_some_and(|at| at <= now))
            .filter_map(|(id, request)| match request.wish {
                Wish::Exact(n) => Some((*id, n)),
                Wish::Any => None,
            })
            .collect();
        for (id, n) in due {
            let Some((_, row)) = self.ranges.of(n) else { continue };
            let (holder, moves) = (row.holder, row.state != State::Held);
            if holder == self.me || moves {
                continue;
            }
            if self.is_alive(holder) {
                if let Some(request) = self.requests.get_mut(&id) {
                    request.ask_at = None;
                }
                self.ask(holder, &Ask::Exact(n), Purpose::Exact(id));
            } else if !self.may_answer_soon(holder) {
                self.refuse(id, Refusal::HolderSilent(holder));
            }
        }
    }

    /// Asks the next holders, as many at once as the search may.
    fn ask_next_holders(&mut self, now: Time) {
        let Some(mut search) = self.search.take() else { return };
        let mut open = search.count(Outcome::Open) + search.count(Outcome::Promised);
        while open < search.width
            && let Some(holder) = self.next_holder(now, &search)
        {
            search.asked.insert(holder, Outcome::Open);
            open += 1;
            let most = self.share_while_absent(self.me).unwrap_or_else(|| self.fair_share());
            let ask = Ask::Share { least: search.least, most };
            self.ask(holder, &ask, Purpose::Share(search.least));
        }
        let ahead = search.ahead.is_some();
        if open == 0 && !ahead && self.space.recycles() && !self.expects_free(now, &search) {
            if self.serve_resting() {
                return;
            }
            open += usize::from(self.ask_for_resting(&mut search));
        }
        // A holder that expects free numbers before the search ends is asked again.
        let expects = |known: &Exhausted| known.soon && known.until < search.until;
        let is_over = open == 0 && !self.exhausted.values().any(expects);
        self.search = Some(search).filter(|_| !ahead || !is_over);
        if open == 0 && !ahead {
            self.conclude();
        }
    }

    /// Whether a holder was only busy for a moment or a range is moving between live nodes, and the search is young enough to wait for it.
    fn expects_free(&self, now: Time, search: &RangeSearch) -> bool {
        let is_young = now + self.config.patience < search.until + OVERDUE;
        let is_up = |node| node == self.me || self.is_alive(node);
        let arrives =
            |row: &Row| matches!(row.state, State::Promised(to) if is_up(to) && is_up(row.holder));
        is_young
            && (self.exhausted.values().any(|known| known.soon && known.until <= now + TICK)
                || self.ranges.moving().any(|(_, row)| arrives(row)))
    }

    /// Asks a holder for a number that rests there, as for one that a user named. False if there is none.
    fn ask_for_resting(&mut self, search: &mut RangeSearch) -> bool {
        let is_new =
            |node: &NodeId| !search.asked.contains_key(node) && !search.pressed.contains(node);
        let holders = self.ranges.holders().filter(|node| self.takes_ranges(*node) && is_new(node));
        let found = holders.into_iter().find_map(|holder| {
            let n = self.unused_at(holder)?;
            // This node saw it released, or the holder said that one rests.
            let is_soon = self.exhausted.get(&holder).is_some_and(|known| known.soon);
            (is_soon || self.numbers.rests_in(&(n..n + 1))).then_some((holder, n))
        });
        let Some((holder, n)) = found else { return false };
        search.asked.insert(holder, Outcome::Open);
        search.pressed.insert(holder);
        self.ask(holder, &Ask::Exact(n), Purpose::Resting);
        true
    }

    /// The next holder to ask, among those of numbers without a known user. Holders that can give a fair share come
    /// first, so that ranges stay few. Those whose rows hint at no free numbers come last, since a node that is new to
    /// a network does not know its endpoints.
    fn next_holder(&self, now: Time, search: &RangeSearch) -> Option<NodeId> {
        let ahead = search.ahead.is_some();
        let is_exhausted = |node: &NodeId| {
            let known = self.exhausted.get(node);
            known.is_some_and(|known| known.least <= search.least && known.until > now)
        };
        let find = |least: u128, hinted: bool| {
            let window = self.space.window();
            let parts = [search.place..window.end, window.start..search.place];
            parts.into_iter().find_map(|part| {
                // A holder gives half of a piece, rounded up.
                let enough = least.saturating_mul(2) - u128::from(!ahead);
                self.holder_in(part, enough, |row| {
                    (!hinted || may_have(row, if ahead { enough } else { 1 }))
                        && row.holder != self.me
                        && row.state == State::Held
                        && !search.asked.contains_key(&row.holder)
                        && !is_exhausted(&row.holder)
                        && self.takes_ranges(row.holder)
                })
            })
        };
        let fair = self.fair_share().max(search.least);
        [(fair, true), (search.least, true), (search.least, false)]
            .into_iter()
            .filter(|(_, hinted)| *hinted || !ahead)
            .find_map(|(least, hinted)| find(least, hinted))
    }

    /// The holder of the first range in a part of the space that may have `enough` free numbers in one piece, and whose
    /// row `counts`.
    fn holder_in(
        &self,
        part: Range<u128>,
        enough: u128,
        counts: impl Fn(&Row) -> bool,
    ) -> Option<NodeId> {
        let mut at = part.start;
        while let Some(n) = self.numbers.busy().first_gap(&(at..part.end)) {
            let range = self.ranges.of(n).zip(self.ranges.end_of(n));
            let Some(((_, row), end)) = range else {
                at = self.ranges.next(n)?;
                continue;
            };
            at = end;
            let mut gaps = self.numbers.busy().gaps(n..end.min(part.end));
            if counts(row) && gaps.any(|gap| gap.end - gap.start >= enough) {
                return Some(row.holder);
            }
        }
        None
    }

    /// An equal share of the space for each node. It shrinks with every absent member: hosts that die one after the other
    /// would otherwise take the whole space along before the first is given up.
    pub(super) fn fair_share(&self) -> u128 {
        self.share_of(self.space.dynamic())
    }

    fn share_of(&self, numbers: u128) -> u128 {
        let parts = (self.members.len() + 1).saturating_mul(self.absent + 1);
        (numbers / u128::try_from(parts).unwrap_or(1)).max(1)
    }

    /// The most numbers that a node gets at once while members are absent: a share of what the live ones hold, since the rest
    /// is out of reach for days. A busy node grows by a quarter each time.
    pub(super) fn share_while_absent(&self, taker: NodeId) -> Option<u128> {
        let held_by = |node| -> u128 {
            let spans = self.ranges.held_by(node).filter_map(|(start, _)| self.ranges.span(start));
            spans
                .map(|span| self.in_window(&span))
                .map(|span| span.end.saturating_sub(span.start))
                .sum()
        };
        let live = self.ranges.holders().filter(|node| *node == self.me || self.is_alive(*node));
        (self.absent > 0).then(|| {
            self.share_of(live.map(held_by).sum()).max(self.small()).max(held_by(taker) / 4)
        })
    }

    /// Every holder was asked: the waiting requests are refused, unless numbers may become free soon.
    fn conclude(&mut self) {
        let is_awaited = |holder| self.may_answer_soon(holder) && self.unused_at(holder).is_some();
        if self.is_unsettled() || self.silent_holders().any(is_awaited) {
            return;
        }
        let why = self.why_none_free();
        self.search = None;
        let waiting: Vec<u64> = self
            .requests
            .iter()
            .filter(|(_, request)| request.wish == Wish::Any)
            .map(|(id, _)| *id)
            .collect();
        for id in waiting {
            self.refuse(id, why.clone());
        }
    }

    /// The reason why there is no number to give.
    pub(super) fn why_none_free(&self) -> Refusal {
        let figures = self.figures();
        let silent: Vec<NodeId> = self.silent_holders().collect();
        if !silent.is_empty() {
            Refusal::Silent { silent, figures }
        } else if self.is_unsettled() {
            Refusal::Unsettled(figures)
        } else {
            Refusal::Full(figures)
        }
    }

    /// The other holders that are not alive, or did not answer in this search.
    fn silent_holders(&self) -> impl Iterator<Item = NodeId> {
        self.ranges.holders().filter(|node| {
            let unanswered =
                self.search.as_ref().is_some_and(|search| search.silent.contains(node));
            *node != self.me && (!self.is_alive(*node) || unanswered)
        })
    }

    /// Whether numbers may become free soon.
    fn is_unsettled(&self) -> bool {
        let open = |search: &RangeSearch| search.asked.len() > search.count(Outcome::Silent);
        self.search.as_ref().is_some_and(open)
            || self.exhausted.values().any(|known| known.soon)
            || self.ranges.is_moving()
            || !self.unsettled.is_empty()
            || !self.resting_ranges.is_empty()
            || !self.doubtful.is_empty()
            || !self.ranges.cover(self.space.size())
            || self.numbers.rests_in(&self.space.window())
    }

    /// By its row a holder has free numbers: an earlier answer that it has none no longer counts.
    pub(super) fn forget_exhausted(&mut self, holder: NodeId) {
        self.exhausted.remove(&holder);
    }

    /// A promised range has arrived: its holder may be asked for more.
    pub(super) fn promise_arrived(&mut self) {
        if let Some(search) = &mut self.search {
            search.asked.retain(|_, outcome| *outcome != Outcome::Promised);
            search.pressed.clear();
        }
    }

    /// Asks holders again that were silent or whose promise did not arrive, and makes room for more questions while
    /// answers are missing.
    pub(super) fn renew_search(&mut self, now: Time) {
        self.exhausted.retain(|_, known| known.until > now);
        self.search = self.search.take().filter(|search| search.until > now);
        let Some(search) = &mut self.search else { return };
        search.pressed.clear();
        if search.count(Outcome::Open) > 0 {
            search.widen();
        } else if search.ahead.is_none() {
            // A holder that is still starting refuses requests. It is asked again only now, after all other holders.
            search.asked.retain(|_, outcome| *outcome != Outcome::Silent);
        }
        if search.again <= now {
            search.again = now + OVERDUE;
            search.asked.retain(|_, outcome| matches!(outcome, Outcome::Open | Outcome::Silent));
        }
    }
}
