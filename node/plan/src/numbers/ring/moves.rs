//! Ranges on their way: the taker's side of a promise, reminders, and handing all over before leaving.

use alloc::vec::Vec;
use core::ops::Range;

use netdb_core::rendezvous;
use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Ask, MAX_ROWS, Ring, Row, State, asks::Purpose};

/// The most confirmations that wait for their rows. Of further ones the holder reminds later.
const MAX_CONFIRMATIONS: usize = 256;
/// The most questions of this kind that are open at one time.
const MAX_REMINDERS: usize = 64;
/// The most borrowed numbers that are asked for in one round.
const MAX_TRANSFERS: usize = 8;

/// Free numbers are handed over apart from those that rest if they are this part of a small range: a few are not worth a
/// range of their own.
const APART_PART: u128 = 8;

/// A holder's confirmation that a promise is on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Confirmation {
    pub(super) from: NodeId,
    pub(super) version: u64,
    /// Numbers in the range were in use a moment ago.
    pub(super) rests: bool,
}

impl Ring {
    pub(super) fn handle_confirmation(&mut self, start: u128, confirmation: Confirmation) {
        // A version below the known one belongs to a promise that was kept already.
        let known = self.ranges.get(start).map_or(0, |row| row.version);
        let all = &mut self.confirmations;
        let room = all.len() < MAX_CONFIRMATIONS || all.contains_key(&start);
        if confirmation.version >= known && start < self.space.size() && room {
            all.insert(start, confirmation);
        }
    }

    /// Takes ranges that were promised to this node and confirmed. Only a holder that is in sync confirms, so it is enough
    /// that this node's tables agree with those of the nodes that are here.
    pub(super) fn take_promised(&mut self, now: Time) {
        if !(self.synced || self.agrees) || self.leaving {
            return;
        }
        for (start, Confirmation { from, version, rests }) in self.confirmations.clone() {
            let Some(row) = self.ranges.get(start) else { continue };
            if row.version > version {
                self.confirmations.remove(&start);
            }
            let promised = row.state == State::Promised(self.me)
                && (row.holder, row.version) == (from, version);
            if promised && !self.unsettled.contains_key(&start) && self.may_trade_with(from) {
                self.confirmations.remove(&start);
                // Rows inside are left over from before the holder joined them into one range.
                for inner in self.ranges.inside(start..row.end) {
                    self.write(inner, None);
                }
                self.hold(start, now, rests);
            }
        }
    }

    /// Asks the holders of [borrowed](Self::borrowed) numbers to transfer them.
    pub fn ask_for_borrowed(&mut self) {
        let holders = self.borrowed().filter_map(|n| Some((n, self.holder_of(n)?)));
        let due = holders.filter(|(_, holder)| self.takes_ranges(*holder)).take(MAX_TRANSFERS);
        for (n, holder) in due.collect::<Vec<_>>() {
            self.ask(holder, &Ask::Exact(n), Purpose::Borrowed);
        }
    }

    /// This node holds a range from now on.
    pub(super) fn hold(&mut self, start: u128, now: Time, rests: bool) {
        let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) else {
            return;
        };
        let row = self.held(span, row.version + 1);
        if rests {
            self.resting_ranges.insert(start, now + self.config.rest);
        }
        self.write(start, Some(row));
    }

    /// Does what is due while something is under way.
    pub(super) fn tick(&mut self, now: Time) {
        self.expire(now);
        if self.synced {
            for (start, row) in core::mem::take(&mut self.unwritten) {
                self.write(start, Some(row));
            }
            self.resolve_doubts(now);
            self.inherit(now);
            if self.leaving {
                self.hand_over();
            }
            self.remind();
        }
        self.renew_search(now);
        self.continue_search(now);
    }

    /// Settles rows of this node that it does not remember: it wrote them, and then lost that part of its disk. Nobody
    /// has a confirmation for a promise in them, so the promise is made again, or taken back if a number of it was
    /// given since. If another node claims the numbers, that one decides first.
    fn resolve_doubts(&mut self, now: Time) {
        let doubts = core::mem::take(&mut self.doubtful);
        for start in doubts {
            if self.fill_claim(start) {
                self.doubtful.insert(start);
                continue;
            }
            let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) else {
                continue;
            };
            if self.ranges.covered_by(start).is_some_and(|other| other != self.me) {
                self.doubtful.insert(start);
                continue;
            }
            // Numbers that the row before this one claims behind it would have no holder, since the row that begins
            // later counts.
            if let Some(hole) = self.hole_behind(start) {
                let version = row.version + 1;
                if !self.unsettled.contains_key(&hole.start) {
                    let rest = self.held(hole.clone(), version);
                    self.write(hole.start, Some(rest));
                }
                self.doubtful.insert(start);
                continue;
            }
            let given = self.numbers.given_in(span.clone()).next().is_some();
            let state = if given { State::Held } else { row.state.clone() };
            let version = row.version + 1;
            self.resting_ranges.insert(start, now + self.config.rest);
            self.write(start, Some(Row { state, ..self.held(span, version) }));
        }
    }

    /// A row of this node may claim numbers behind the next row that have no row. They get one, on disk, before the
    /// claim is given up. True while that is to be waited for.
    pub(super) fn fill_claim(&mut self, start: u128) -> bool {
        let Some((version, claimed)) = self.ranges.get(start).map(|row| (row.version, row.end))
        else {
            return false;
        };
        let mut at = self.ranges.span(start).map_or(claimed, |span| span.end);
        while at < claimed {
            if self.unsettled.contains_key(&at) {
                return true;
            }
            let Some(end) = self.ranges.end_of(at) else {
                let end = self.ranges.next(at).map_or(claimed, |next| next.min(claimed));
                let hole = self.held(at..end, version + 1);
                self.write(at, Some(hole));
                return true;
            };
            at = end;
        }
        false
    }

    /// Numbers behind a range that the row before it claims, and that have no row on this node's disk.
    fn hole_behind(&self, start: u128) -> Option<Range<u128>> {
        let end = self.ranges.span(start)?.end;
        let cover = self.ranges.covered_until(start).filter(|cover| *cover > end)?;
        match self.ranges.get(end) {
            Some(_) if self.unsettled.contains_key(&end) => Some(end..cover),
            Some(_) => None,
            None => Some(end..self.ranges.inside(end..cover).first().copied().unwrap_or(cover)),
        }
    }

    /// Reminds takers of promises that are durable: the answer to their question may have been lost.
    fn remind(&mut self) {
        let due: Vec<(u128, NodeId, u64)> = self
            .ranges
            .held_by(self.me)
            .filter(|(start, _)| !self.unsettled.contains_key(start))
            .filter_map(|(start, row)| match row.state {
                State::Promised(to) if self.is_alive(to) => Some((start, to, row.version)),
                _ => None,
            })
            .filter(|(start, ..)| !self.is_reminded(*start))
            .take(MAX_REMINDERS)
            .collect();
        for (start, to, version) in due {
            let Some(span) = self.ranges.span(start).filter(|_| self.can_confirm(start)) else {
                continue;
            };
            let rests = self.resting_ranges.contains_key(&start)
                || self.numbers.rests_in(&span)
                || self.numbers.used_in(span) > 0;
            self.ask(to, &Ask::Take { start, version, rests }, Purpose::Take(start, version));
        }
    }

    fn is_reminded(&self, start: u128) -> bool {
        let reminds = |purpose| matches!(purpose, Purpose::Take(of, _) if of == start);
        self.asks.values().any(|asked| reminds(asked.purpose))
    }

    /// Whether this node is leaving and has not taken a range that it was promised. It does not take it later either, so
    /// the holder may promise it to another.
    pub(super) fn declines(&self, holder: NodeId, start: u128, version: u64) -> bool {
        let row = self.ranges.get(start).filter(|_| self.leaving && self.synced);
        row.is_some_and(|row| {
            (row.holder, row.version) == (holder, version) && row.state == State::Promised(self.me)
        })
    }

    /// The taker of a range declined it: the promise is over.
    pub(super) fn take_back(&mut self, taker: NodeId, start: u128, version: u64) {
        self.departing.insert(taker);
        let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) else {
            return;
        };
        let promised =
            (row.holder, row.version) == (self.me, version) && row.state == State::Promised(taker);
        if promised && !self.unsettled.contains_key(&start) {
            let row = self.held(span, version + 1);
            self.write(start, Some(row));
        }
    }

    /// Whether live nodes promise ranges to this one.
    pub fn is_promised_ranges(&self) -> bool {
        let mut moving = self.ranges.moving();
        moving.any(|(_, row)| row.state == State::Promised(self.me) && self.is_alive(row.holder))
    }

    /// Gives nothing more and hands over all ranges, with the numbers of this node's own endpoints, which leave as
    /// well. Wait until no [`holdings`](Self::holdings) are left before the node goes; what remains then needs an
    /// administrator.
    pub fn leave(&mut self, now: Time) {
        self.leaving = true;
        self.search = None;
        let given: Vec<u128> = self.numbers.given_in(0..self.space.size()).collect();
        for number in given {
            self.release(now, number);
        }
        let waiting: Vec<u64> = self.requests.keys().copied().collect();
        for request in waiting {
            self.refuse(request, super::Refusal::Leaving);
        }
        self.tick(now);
    }

    /// How many ranges this node decides about.
    pub fn holdings(&self) -> usize {
        self.ranges.held_by(self.me).count()
    }

    /// Each range goes to one of the live nodes that stay, by rendezvous hashing.
    fn hand_over(&mut self) {
        let stay = self.members.keys().copied().filter(|node| self.takes_ranges(*node));
        let here: Vec<NodeId> = stay.collect();
        // The taker lets numbers rest anew, so there is no need to wait for that here.
        let mine = self.ranges.held_by(self.me).filter(|(start, row)| self.is_settled(*start, row));
        let mine: Vec<(u128, Range<u128>)> =
            mine.filter_map(|(start, _)| Some((start, self.ranges.span(start)?))).collect();
        for (start, span) in mine {
            let piece = self.rested_piece(start, &span).unwrap_or(span);
            let block = self.block_of(piece.start);
            if let Some(heir) = rendezvous::winner(&block, here.iter().copied()) {
                self.promise(start, piece, heir);
            }
        }
    }

    /// The longest stretch of free numbers in a range of which others rest. It goes by itself, so that its taker can give
    /// from it at once.
    fn rested_piece(&self, start: u128, span: &Range<u128>) -> Option<Range<u128>> {
        // Of a range that came as a whole, this node does not know which numbers rest.
        if self.resting_ranges.contains_key(&start) || self.ranges.len() >= MAX_ROWS {
            return None;
        }
        let rests = self.numbers.rests_in(span) || self.numbers.used_in(span.clone()) > 0;
        let gaps = self.numbers.busy().gaps(self.in_window(span)).filter(|_| rests);
        let longest = gaps.max_by_key(|gap| gap.end - gap.start);
        longest.filter(|gap| gap.end - gap.start >= (self.small() / APART_PART).max(1))
    }
}
