//! The queue of local allocation requests. Each request is served from this node's ranges, possibly after waiting
//! for a transfer, or is refused.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{identity::NodeId, time::Time};

use super::{
    Ask, Output, Refusal, Reply, Requested, State, TICK_INTERVAL,
    ledger::Ledger,
    members::Members,
    outbox::{Outbox, Purpose},
};

/// Maximum number of pending allocation requests. Additional requests are refused.
pub const MAX_WAITING: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct Request {
    wanted: Requested,
    deadline: Time,
    /// When to ask the holder of a specific number next. `None` while a response is outstanding.
    next_request_at: Option<Time>,
    /// Whether the holder has answered that it can't grant the number yet.
    is_deferred: bool,
}

/// The pending allocation requests, by ID. IDs increase in order of arrival.
#[derive(Debug)]
pub(super) struct Requests {
    timeout: Duration,
    pending: BTreeMap<u64, Request>,
}

impl Requests {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, pending: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The IDs of the requests that accept any number.
    pub(super) fn dynamic(&self) -> impl Iterator<Item = u64> {
        self.pending
            .iter()
            .filter(|(_, request)| request.wanted == Requested::Any)
            .map(|(id, _)| *id)
    }

    pub(super) fn enqueue(
        &mut self,
        now: Time,
        id: u64,
        wanted: Requested,
        ledger: &Ledger,
    ) -> Result<(), Refusal> {
        if ledger.mode.leaving {
            return Err(Refusal::Leaving);
        }
        check_satisfiable(wanted, ledger)?;
        if self.pending.len() >= MAX_WAITING {
            return Err(Refusal::Busy);
        }
        let deadline = now + self.timeout;
        self.pending.insert(
            id,
            Request { wanted, deadline, next_request_at: Some(now), is_deferred: false },
        );
        Ok(())
    }

    /// Serves requests from this node's ranges. Returns `true` if `next_free` ran out of numbers.
    pub(super) fn serve(
        &mut self,
        mut next_free: impl FnMut(&Ledger) -> Option<u128>,
        ledger: &mut Ledger,
        outbox: &mut Outbox,
    ) -> bool {
        if !ledger.mode.allocates || self.is_empty() {
            return false;
        }
        let mut exhausted = false;
        self.pending.retain(|&request, &mut Request { wanted, .. }| {
            if let Err(why) = check_satisfiable(wanted, ledger) {
                outbox.push(Output::Refused { request, why });
                return false;
            }
            let found = match wanted {
                Requested::Any if exhausted => None,
                Requested::Any => next_free(ledger),
                Requested::Exact(n) => Some(n).filter(|n| ledger.can_allocate(*n)),
            };
            let Some(number) = found else {
                exhausted |= wanted == Requested::Any;
                return true;
            };
            ledger.allocate(number);
            outbox.push(Output::Given { request, number });
            false
        });
        exhausted
    }

    /// Serves dynamic requests with quarantined numbers, as a last resort when no node has a free number. Returns
    /// whether all of them were served.
    pub(super) fn serve_from_quarantine(
        &mut self,
        ledger: &mut Ledger,
        outbox: &mut Outbox,
    ) -> bool {
        let waiting: Vec<u64> = self.dynamic().collect();
        let numbers =
            ledger.numbers().quarantined().filter(|n| ledger.can_allocate_dynamically(*n));
        let numbers: Vec<u128> = numbers.take(waiting.len()).collect();
        for (&request, &number) in waiting.iter().zip(&numbers) {
            ledger.forget_fixed(number);
            ledger.allocate(number);
            self.pending.remove(&request);
            outbox.push(Output::Given { request, number });
        }
        numbers.len() == waiting.len()
    }

    /// Asks other holders for the specific numbers that requests are waiting for.
    pub(super) fn request_from_holders(
        &mut self,
        now: Time,
        ledger: &Ledger,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        self.pending.retain(|&id, request| {
            if let Requested::Exact(n) = request.wanted
                && request.next_request_at.is_some_and(|at| at <= now)
                && let Some((_, row)) = ledger.ranges().containing(n)
                && row.holder != ledger.me()
                && row.state == State::Held
            {
                if members.is_alive(row.holder) {
                    request.next_request_at = None;
                    outbox.send_request(row.holder, &Ask::Exact(n), Purpose::Exact(id));
                } else if !members.may_respond_soon(row.holder) {
                    let why = Refusal::HolderSilent(row.holder);
                    outbox.push(Output::Refused { request: id, why });
                    return false;
                }
            }
            true
        });
    }

    /// Handles a holder's reply to [`Self::request_from_holders`].
    pub(super) fn handle_reply(
        &mut self,
        now: Time,
        id: u64,
        from: NodeId,
        reply: Option<Reply>,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        let Some(request) = self.pending.get_mut(&id) else { return };
        match reply {
            None if !members.may_respond_soon(from) => {
                self.refuse(id, Refusal::HolderSilent(from), outbox);
            }
            Some(Reply::Taken(by)) => self.refuse(id, Refusal::Taken(by), outbox),
            _ => {
                request.is_deferred = matches!(reply, Some(Reply::Later(_)));
                request.next_request_at = Some(now + TICK_INTERVAL);
            }
        }
    }

    /// Refuses the requests that have timed out, each with the reason why it had to wait.
    pub(super) fn expire(
        &mut self,
        now: Time,
        why_none_free: impl Fn() -> Refusal,
        ledger: &Ledger,
        outbox: &mut Outbox,
    ) {
        for (id, request) in self.pending.extract_if(.., |_, request| request.deadline <= now) {
            let why = match request.wanted {
                _ if !ledger.mode.allocates => Refusal::NotSynced,
                Requested::Any => why_none_free(),
                Requested::Exact(n) => match ledger.ranges().containing(n) {
                    Some((_, row)) if row.holder == ledger.me() || request.is_deferred => {
                        Refusal::Unsettled(ledger.figures())
                    }
                    Some((_, row)) if row.state == State::Held => Refusal::HolderSilent(row.holder),
                    _ => Refusal::HolderUnknown,
                },
            };
            // A peer replies `Later` for as long as it is not in sync with the cluster. If this node is not in sync
            // either, report the missing sync as the cause of the refusal, instead of a temporary shortage of numbers.
            let needs_sync = !ledger.mode.synced
                && !ledger.has_blocked_ranges()
                && matches!(why, Refusal::Unsettled(_) | Refusal::HolderUnknown);
            let why = if needs_sync { Refusal::NotSynced } else { why };
            outbox.push(Output::Refused { request: id, why });
        }
    }

    pub(super) fn refuse_all(&mut self, why: &Refusal, outbox: &mut Outbox) {
        while let Some((request, _)) = self.pending.pop_first() {
            outbox.push(Output::Refused { request, why: why.clone() });
        }
    }

    pub(super) fn refuse_dynamic(&mut self, why: &Refusal, outbox: &mut Outbox) {
        for (request, _) in
            self.pending.extract_if(.., |_, request| request.wanted == Requested::Any)
        {
            outbox.push(Output::Refused { request, why: why.clone() });
        }
    }

    fn refuse(&mut self, request: u64, why: Refusal, outbox: &mut Outbox) {
        self.pending.remove(&request);
        outbox.push(Output::Refused { request, why });
    }
}

/// Fails if no node could satisfy the request.
fn check_satisfiable(wanted: Requested, ledger: &Ledger) -> Result<(), Refusal> {
    let Requested::Exact(n) = wanted else { return Ok(()) };
    if n >= ledger.space().size() {
        return Err(Refusal::OutOfRange(ledger.space().size()));
    }
    if ledger.space().reserved().contains(&n) {
        return Err(Refusal::Reserved);
    }
    ledger.user_of(n).map_or(Ok(()), |user| Err(Refusal::Taken(user)))
}
