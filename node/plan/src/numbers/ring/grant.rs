//! The holder's side of a move: promising ranges to nodes that ask, and confirming promises that are durable.

use core::{
    ops::{Range, RangeInclusive},
    time::Duration,
};

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Ask, Reply, Ring, Row, State, TICK, moves::Confirmation};

/// With so many ranges in a space none is split further; whole ones still move.
pub const MAX_ROWS: usize = 65_536;

/// The step that follows a write once it is durable. Until then nothing is given from the ranges concerned.
#[derive(Clone, Debug)]
pub(super) enum FollowUp {
    /// The rest behind the piece has a row of its own: promise the piece.
    Promise { start: u128, piece: Range<u128>, to: NodeId },
    /// The end of a range is promised: write the range shorter.
    Shrink { start: u128 },
    /// The left range is written as long as both: delete the right one.
    Delete { left: u128, right: u128 },
}

impl FollowUp {
    pub(super) fn concerns(&self, row: u128) -> bool {
        match self {
            Self::Promise { start, .. } | Self::Shrink { start } => *start == row,
            Self::Delete { left, right } => *left == row || *right == row,
        }
    }

    fn promises(&self, row: u128) -> bool {
        matches!(self, Self::Promise { piece, .. } if piece.start == row)
    }

    fn planned_for(&self, node: NodeId) -> Option<Range<u128>> {
        match self {
            Self::Promise { piece, to, .. } if *to == node => Some(piece.clone()),
            _ => None,
        }
    }
}

/// The most questions that wait for one promise to be durable.
const MAX_AWAITED: usize = 16;

impl Ring {
    /// Another node asks. The answer is an output with this handle, at once or when a promise is durable.
    pub fn handle_ask(&mut self, now: Time, from: NodeId, bytes: &[u8], handle: u64) {
        self.numbers.wake(now);
        let (from, ask) = match Ask::decode(bytes) {
            Ok(Ask::For { asker, question }) => (asker, Ask::decode(&question)),
            ask => (from, ask),
        };
        let Ok(ask) = ask else { return self.reply(handle, Reply::NotMine) };
        match ask {
            Ask::Through { to, question } => self.relay(from, to, question, handle),
            // A question is passed on once at most.
            Ask::For { .. } => self.reply(handle, Reply::NotMine),
            Ask::Take { start, version, .. } if self.declines(from, start, version) => {
                self.reply(handle, Reply::NotMine);
            }
            Ask::Take { start, version, rests } => {
                self.handle_confirmation(start, Confirmation { from, version, rests });
                self.reply(handle, Reply::Heard);
            }
            _ if !self.synced || self.leaving => self.reply(handle, later(TICK)),
            _ if !self.may_trade_with(from) => self.reply(handle, later(TICK)),
            Ask::Share { least, most } => self.grant_share(now, from, least..=most.max(1), handle),
            Ask::Exact(n) => self.grant_exact(from, n, handle),
        }
        self.advance(now);
    }

    fn grant_share(&mut self, now: Time, to: NodeId, wanted: RangeInclusive<u128>, handle: u64) {
        let (least, most) = wanted.into_inner();
        // A node that asks again has missed the answer, or has not yet taken the range that it was promised.
        let promised = self.promised_to(to).find(|span| !self.in_window(span).is_empty());
        if let Some(span) = promised {
            return self.confirm(span.start, handle);
        }
        // A node that has just joined may not have heard of the absent members yet.
        let most = self.share_while_absent(to).map_or(most, |share| share.min(most));
        let spare = self.spare(most).filter(|(_, piece)| piece.end - piece.start >= least);
        let Some((start, piece)) = spare else {
            // A search for more than one number is ahead of need, and does not wait.
            let soon = self.free_after(now).filter(|_| least <= 1);
            return self.reply(handle, soon.map_or(Reply::Nothing, later));
        };
        let at = piece.start;
        self.promise(start, piece, to);
        self.confirm(at, handle);
    }

    /// How long until this node may have a free number: one has rested, or a write is on disk.
    fn free_after(&self, now: Time) -> Option<Duration> {
        let busy = self.numbers.busy();
        let mine = self.ranges.held_by(self.me).filter(|(_, row)| row.state == State::Held);
        let due = mine.filter_map(|(start, row)| {
            let span = self.in_window(&self.ranges.span(start)?);
            let rested = self.numbers.rested(&span);
            if self.is_usable(start, row) || (rested.is_none() && busy.first_gap(&span).is_none()) {
                return rested;
            }
            self.resting_ranges.get(&start).copied().or(Some(now + TICK))
        });
        let promised = self.is_promised_something().then_some(now + TICK);
        due.chain(promised).min().map(|at| at.since(now))
    }

    fn grant_exact(&mut self, to: NodeId, n: u128, handle: u64) {
        let of = self.promised_to(to).find(|span| span.contains(&n));
        if let Some(span) = of {
            return self.confirm(span.start, handle);
        }
        let range = self.ranges.of(n).map(|(start, row)| (start, row.holder));
        let Some((start, _)) = range.filter(|(_, holder)| *holder == self.me) else {
            return self.reply(handle, Reply::NotMine);
        };
        // The asker may use it already, for an endpoint that moved there.
        if let Some(by) = self.taken_by(n).filter(|by| *by != to) {
            return self.reply(handle, Reply::Taken(by));
        }
        let usable = self.ranges.get(start).is_some_and(|row| self.is_usable(start, row));
        if !usable || self.space.reserved().contains(&n) || self.ranges.len() >= MAX_ROWS {
            return self.reply(handle, later(TICK));
        }
        self.forget_fixed(n);
        self.promise(start, n..n + 1, to);
        self.confirm(n, handle);
    }

    fn promised_to(&self, to: NodeId) -> impl Iterator<Item = Range<u128>> {
        let planned = self.follow_ups.values().filter_map(move |then| then.planned_for(to));
        let promised =
            self.ranges.held_by(self.me).filter(move |(_, row)| row.state == State::Promised(to));
        planned.chain(promised.filter_map(|(start, _)| self.ranges.span(start)))
    }

    fn is_promised_something(&self) -> bool {
        self.ranges.moving().any(|(_, row)| row.state == State::Promised(self.me))
    }

    /// The piece to give away: the upper half of the longest stretch of free numbers, at most `most`. Nothing in it is
    /// in use, so its taker never has to be told that a number became free.
    fn spare(&self, most: u128) -> Option<(u128, Range<u128>)> {
        let whole = self.ranges.len() >= MAX_ROWS;
        let gaps = self.usable().flat_map(|(start, span)| {
            let gaps = self.numbers.busy().gaps(self.in_window(&span));
            gaps.map(move |gap| (start, span.clone(), gap))
        });
        // With too many rows no range is split: it goes as a whole, or not at all.
        let gaps = gaps.filter(|(_, span, gap)| !whole || span == gap);
        let longest = gaps.max_by_key(|(_, _, gap)| gap.end - gap.start);
        longest.map(|(start, _, gap)| {
            let half = if whole { u128::MAX } else { (gap.end - gap.start).div_ceil(2).min(most) };
            (start, gap.end.saturating_sub(half).max(gap.start)..gap.end)
        })
    }

    /// Promises a piece of a range of this node. The rest behind the piece gets a row of its own first, so that every
    /// number has a holder at any time, even if this node is lost in between.
    pub(super) fn promise(&mut self, start: u128, piece: Range<u128>, to: NodeId) {
        let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) else {
            return;
        };
        let version = row.version + 1;
        if piece.end < span.end {
            let rest = self.held(piece.end..span.end, version);
            let id = self.write(piece.end, Some(rest));
            self.follow_ups.insert(id, FollowUp::Promise { start, piece, to });
        } else {
            let promise = Row { state: State::Promised(to), ..self.held(piece.clone(), version) };
            let id = self.write(piece.start, Some(promise));
            self.follow_ups.insert(id, FollowUp::Shrink { start });
        }
    }

    /// Takes the step that follows a durable write.
    pub(super) fn follow_up(&mut self, written: u128, then: FollowUp) {
        match then {
            FollowUp::Promise { start, piece, to } => {
                let ends = self.ranges.span(start).is_some_and(|span| span.end == piece.end);
                if ends && self.ranges.get(start).is_some_and(|row| self.is_usable(start, row)) {
                    self.promise(start, piece, to);
                } else {
                    self.confirm_waiting(piece.start);
                }
            }
            // The range is written with its new end, so that rows behind that are not taken for parts of it.
            FollowUp::Shrink { start } if start != written => self.write_anew(start),
            FollowUp::Shrink { .. } => {}
            FollowUp::Delete { left, right } => {
                let joined = self.ranges.get(left).is_some_and(|row| {
                    self.is_usable(left, row)
                        && self.ranges.span(left).is_some_and(|span| span.end == right)
                        && self.ranges.span(right).is_some_and(|span| span.end == row.end)
                });
                if joined && self.ranges.get(right).is_some_and(|row| self.is_usable(right, row)) {
                    self.write(right, None);
                }
            }
        }
    }

    /// The step after a write does not come: questions that waited for its promise are answered.
    pub(super) fn drop_follow_up(&mut self, then: Option<FollowUp>) {
        if let Some(FollowUp::Promise { piece, .. }) = then {
            self.confirm_waiting(piece.start);
        }
    }

    /// Writes a range of this node with its end and its hint as they are now.
    pub(super) fn write_anew(&mut self, start: u128) {
        let usable = self.ranges.get(start).is_some_and(|row| self.is_usable(start, row));
        if !usable || self.fill_claim(start) {
            return;
        }
        if let (Some(row), Some(span)) = (self.ranges.get(start), self.ranges.span(start)) {
            let row = self.held(span, row.version + 1);
            self.write(start, Some(row));
        }
    }

    /// Confirms a promise to the node that asked, as soon as it is durable.
    fn confirm(&mut self, start: u128, handle: u64) {
        let planned = self.follow_ups.values().any(|then| then.promises(start));
        if !planned && !self.unsettled.contains_key(&start) {
            return self.reply_confirmed(start, handle);
        }
        let awaited = self.awaited.entry(start).or_default();
        if awaited.len() < MAX_AWAITED {
            awaited.push(handle);
        } else {
            self.reply(handle, later(TICK));
        }
    }

    /// Answers the questions that waited for a promise to be durable.
    pub(super) fn confirm_waiting(&mut self, start: u128) {
        if self.follow_ups.values().any(|then| then.promises(start)) {
            return;
        }
        for handle in self.awaited.remove(&start).unwrap_or_default() {
            self.reply_confirmed(start, handle);
        }
    }

    /// Whether this node may confirm a promise: it remembers making it, or found it on its disk and has given no number
    /// of it since. Once confirmed, a promise is never broken.
    ///
    /// A taker takes all that the row claims. If that reaches over a range behind it, this node had forgotten the promise
    /// when it made that one, and may have given from it.
    pub(super) fn can_confirm(&mut self, start: u128) -> bool {
        let claimed = self.ranges.get(start).map(|row| row.end);
        let Some(span) = self.ranges.span(start) else { return false };
        if claimed != Some(span.end) || self.numbers.given_in(span).next().is_some() {
            self.doubtful.insert(start);
        }
        !self.doubtful.contains(&start)
    }

    fn reply_confirmed(&mut self, start: u128, handle: u64) {
        let promise = self
            .ranges
            .get(start)
            .cloned()
            .filter(|row| row.holder == self.me && matches!(row.state, State::Promised(_)));
        let reply = match promise {
            Some(row) if self.can_confirm(start) => {
                Reply::Confirmed { start, version: row.version }
            }
            _ => later(TICK),
        };
        self.reply(handle, reply);
    }
}

/// The answer of a holder that has nothing to give yet.
pub(super) fn later(after: Duration) -> Reply {
    Reply::Later(u32::try_from(after.as_millis()).unwrap_or(u32::MAX))
}
