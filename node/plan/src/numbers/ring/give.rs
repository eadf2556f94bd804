//! Requests for numbers: given from what this node holds, or waiting for more, or refused.

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{Figures, Output, Refusal, Report, Ring, Share, State, Usage, Wish};

/// The most requests that may wait; more are refused.
pub const MAX_WAITING: usize = 1024;

/// A request that waits for a number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) wish: Wish,
    pub(super) deadline: Time,
    /// When to ask the holder of an exact number (again); `None` while a question is open.
    pub(super) ask_at: Option<Time>,
}

impl Ring {
    /// Asks for a number. The answer is an output, at once or after at most the configured patience.
    pub fn take(&mut self, now: Time, wish: Wish) -> u64 {
        let id = self.number();
        self.numbers.wake(now);
        if self.leaving {
            self.refuse(id, Refusal::Leaving);
        } else if let Some(why) = self.impossible(wish) {
            self.refuse(id, why);
        } else if self.requests.len() >= MAX_WAITING {
            self.refuse(id, Refusal::Busy);
        } else {
            let deadline = now + self.config.patience;
            self.requests.insert(id, Request { wish, deadline, ask_at: Some(now) });
            self.advance(now);
            self.continue_search(now);
        }
        id
    }

    /// Releases a number, which rests a while. False if this node had not given it.
    pub fn release(&mut self, now: Time, number: u128) -> bool {
        let was_given = self.numbers.release(number, now + self.rest_of(number));
        if was_given {
            self.note_released(number);
        }
        was_given
    }

    /// Marks a number as in use that this node gave before it started, or that moved here with its endpoint.
    pub fn keep(&mut self, number: u128) {
        if number < self.space.size() {
            self.stocked = false;
            self.numbers.give(number);
            if !self.is_borrowed(number) {
                self.cursor = self.cursor.max(number + 1);
            }
        }
    }

    /// The node that decides about a number.
    pub fn holder_of(&self, number: u128) -> Option<NodeId> {
        self.ranges.of(number).map(|(_, row)| row.holder)
    }

    /// Whether the range of a number is being written or checked, or rests after a transfer.
    pub fn is_changing(&self, number: u128) -> bool {
        let range = self.ranges.of(number);
        range.is_none_or(|(start, row)| {
            !self.is_held(start, row) || self.resting_ranges.contains_key(&start)
        })
    }

    /// Whether a number is in use on this node, and not in one of its ranges.
    pub fn is_borrowed(&self, number: u128) -> bool {
        self.numbers.is_given(number) && self.holder_of(number) != Some(self.me)
    }

    /// All such numbers.
    pub fn borrowed(&self) -> impl Iterator<Item = u128> {
        self.numbers.given_in(0..self.space.size()).filter(|number| self.is_borrowed(*number))
    }

    /// How many numbers this node could give now to requests that name none.
    pub fn free(&self) -> u128 {
        self.allocatable().map(|(_, span)| self.numbers.busy().free(self.in_window(&span))).sum()
    }

    /// Ranges by holder and numbers in use by node, as far as this node knows.
    pub fn usage(&self) -> Usage {
        let mut usage = Usage { total: self.figures(), ..Usage::default() };
        for (start, row) in self.ranges.iter() {
            let Some(span) = self.ranges.span(start) else { continue };
            let share: &mut Share = usage.holders.entry(row.holder).or_default();
            share.numbers += span.end - span.start;
            share.ranges += 1;
        }
        for user in self.numbers.users_in(self.space.window(), self.me) {
            *usage.users.entry(user).or_default() += 1;
        }
        let holes = self.ranges.holes(self.space.size());
        usage.holes = holes.into_iter().map(|hole| hole.end - hole.start).sum();
        usage
    }

    /// This node's own part, for nodes that ask how full the space is.
    pub fn report(&self) -> Report {
        let users = self.numbers.users_in(self.space.window(), self.me);
        let used = count(users.filter(|user| *user == self.me).count());
        Report { used, free: self.free() }
    }

    /// Totals of the space, as far as this node knows.
    pub fn figures(&self) -> Figures {
        let (mut here, mut elsewhere) = (0, 0);
        for (start, row) in self.ranges.iter() {
            let span = self.ranges.span(start).map(|span| self.in_window(&span));
            let held = span.map_or(0, |span| span.end.saturating_sub(span.start));
            *(if row.holder == self.me { &mut here } else { &mut elsewhere }) += held;
        }
        let (used, size) = self.fill();
        Figures { size, used, here, elsewhere }
    }

    /// Numbers in use, and numbers in all, of those that may be given unasked.
    pub fn fill(&self) -> (u128, u128) {
        (self.numbers.used(), self.space.dynamic())
    }

    /// The reason why no node can fulfil a request.
    fn impossible(&self, wish: Wish) -> Option<Refusal> {
        let Wish::Exact(n) = wish else { return None };
        if n >= self.space.size() {
            return Some(Refusal::OutOfRange(self.space.size()));
        }
        if self.space.reserved().contains(&n) {
            return Some(Refusal::Reserved);
        }
        self.taken_by(n).map(Refusal::Taken)
    }

    /// The node that uses a number, as far as this one knows.
    pub(super) fn taken_by(&self, n: u128) -> Option<NodeId> {
        if self.numbers.is_given(n) { Some(self.me) } else { self.numbers.user(n) }
    }

    /// Serves requests from this node's own ranges.
    pub(super) fn serve(&mut self, now: Time) {
        if !self.allocates || self.requests.is_empty() {
            return;
        }
        let mut exhausted = false;
        let waiting: alloc::vec::Vec<(u64, Wish)> =
            self.requests.iter().map(|(id, request)| (*id, request.wish)).collect();
        for (request, wish) in waiting {
            if let Some(why) = self.impossible(wish) {
                self.refuse(request, why);
                continue;
            }
            let found = match wish {
                Wish::Any if exhausted => None,
                Wish::Any => self.next_free(),
                Wish::Exact(n) => Some(n).filter(|n| self.is_mine(*n)),
            };
            if let Some(number) = found {
                self.give(request, number);
            } else if wish == Wish::Any {
                exhausted = true;
                self.begin_search(now, 1, false);
            }
        }
    }

    pub(super) fn give(&mut self, request: u64, number: u128) {
        self.stocked = false;
        self.numbers.give(number);
        self.requests.remove(&request);
        self.outputs.push_back(Output::Given { request, number });
    }

    pub(super) fn is_mine(&self, n: u128) -> bool {
        let range = self.ranges.of(n);
        range.is_some_and(|(start, row)| self.is_allocatable(start, row))
    }

    pub(super) fn refuse(&mut self, request: u64, why: Refusal) {
        self.requests.remove(&request);
        self.outputs.push_back(Output::Refused { request, why });
    }

    /// Refuses requests whose time is over, with the reason why they had to wait.
    pub(super) fn expire(&mut self, now: Time) {
        let over = self.requests.iter().filter(|(_, request)| request.deadline <= now);
        let over: alloc::vec::Vec<(u64, Wish)> =
            over.map(|(id, request)| (*id, request.wish)).collect();
        for (id, wish) in over {
            let why = match wish {
                _ if !self.allocates => Refusal::NotSynced,
                Wish::Any => self.why_none_free(),
                Wish::Exact(n) => match self.ranges.of(n) {
                    Some((_, row)) if row.holder == self.me => Refusal::Unsettled(self.figures()),
                    Some((_, row)) if row.state == State::Held => Refusal::HolderSilent(row.holder),
                    _ => Refusal::HolderUnknown,
                },
            };
            // Holders that are not in sync answer "later" for as long as that lasts.
            let needs_sync = !self.synced
                && self.doubtful.is_empty()
                && self.resting_ranges.is_empty()
                && matches!(why, Refusal::Unsettled(_) | Refusal::HolderUnknown);
            self.refuse(id, if needs_sync { Refusal::NotSynced } else { why });
        }
    }
}

fn count(count: usize) -> u128 {
    u128::try_from(count).unwrap_or(u128::MAX)
}
