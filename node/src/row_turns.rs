//! Turns at changing a row: reading it, changing it and writing it are one step, however many hosts change it at once.
//!
//! Rows are written whole, so of two changes that begin with the same row the later write would drop the other one. Hosts ask
//! the row's keeper for a turn, which rendezvous hashing chooses among the live nodes, and wait for the write of the turn
//! before. Hosts whose release knows no turns are passed over as keepers.
//!
//! The two sides of a partition choose different keepers: there the later write stands, as it does against a host whose
//! release takes no turns.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use netdb::{Entry, MemberState, NetDb, NodeId, Receipt, ServeError, Stopped, WriteError};
use netnode_plan::rendezvous;
use tokio::time::{sleep, timeout};

/// Asks for a turn, or whether one still holds.
const TAKE: u8 = 1;
/// Ends a turn.
const END: u8 = 2;
/// How long to wait for a keeper's answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a keeper is asked again whose row has another host's turn.
const RETRY: Duration = Duration::from_millis(5);
/// How long a turn is waited for.
const PATIENCE: Duration = Duration::from_secs(20);
/// A turn that has not ended by then does not keep others waiting. Whoever has it asks again before the write.
const LEASE: Duration = Duration::from_secs(3);
/// Whoever waits and has not asked for this long has given up.
const ABSENT: Duration = Duration::from_secs(1);
/// How long a keeper remembers the last write of a row. All hosts have it by then.
const MEMORY: Duration = Duration::from_mins(1);
/// The most rows that a keeper remembers. Changes of others are not put in order.
const MAX_ROWS: usize = 4096;
/// The most nodes that are asked for one turn.
const MAX_ASKED: usize = 8;

/// The key of a row.
type Key = [u8; 16];
/// Names one turn.
type Ticket = [u8; 8];

/// What orders the writes of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    at: u64,
    writer: NodeId,
}

impl From<&Entry> for Stamp {
    fn from(entry: &Entry) -> Self {
        Self { at: entry.at, writer: entry.dot.writer.node }
    }
}

impl From<Receipt> for Stamp {
    fn from(receipt: Receipt) -> Self {
        Self { at: receipt.at, writer: receipt.dot.writer.node }
    }
}

/// Turns at the rows of one table.
#[derive(Clone, Debug)]
pub(crate) struct RowTurns {
    db: NetDb,
    /// The topic of requests between nodes.
    topic: &'static str,
}

/// A turn at changing a row.
#[derive(Debug)]
pub(crate) struct Turn {
    key: Key,
    ticket: Ticket,
    /// `None` if no node keeps turns.
    keeper: Option<NodeId>,
    /// The last write before it: the row must not be read before that is here.
    pub(crate) last: Stamp,
    /// What was written in it.
    written: Option<Stamp>,
}

impl Turn {
    /// Notes the outcome of the turn's write: also one that is not on disk yet is on its way to others.
    pub(crate) fn wrote(&mut self, done: Result<Receipt, WriteError>) -> Result<(), WriteError> {
        if let Ok(receipt) | Err(WriteError::NotDurable { receipt, .. }) = &done {
            self.written = Some((*receipt).into());
        }
        done.map(drop)
    }
}

/// Why a row can't be changed now. Nothing changed.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum TurnError {
    #[error("timed out after {}s waiting for other hosts to finish their updates; try again", PATIENCE.as_secs())]
    Busy,
    /// The turn was over before the write.
    #[error("the update conflicts with a concurrent update from another host; try again")]
    Over,
    #[error("failed to generate random numbers: {0}")]
    Entropy(#[from] getrandom::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl RowTurns {
    /// Answers requests of other nodes from now on.
    pub(crate) async fn serve(db: &NetDb, topic: &'static str) -> Result<Self, ServeError> {
        let mut requests = db.serve(topic).await?;
        tokio::spawn(async move {
            let mut kept = Kept::default();
            while let Some(request) = requests.next().await {
                let Some(answer) = kept.handle(request.body(), Instant::now()) else { continue };
                // It fails only if the node is stopping.
                let _ = request.answer(answer).await;
            }
        });
        Ok(Self { db: db.clone(), topic })
    }

    /// Waits for a turn at a row.
    pub(crate) async fn take(&self, key: Key) -> Result<Turn, TurnError> {
        let mut ticket = Ticket::default();
        getrandom::fill(&mut ticket)?;
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let (keeper, last) = match self.ask_for(key, ticket).await? {
                None => (None, Stamp::default()),
                Some((keeper, Some(last))) => (Some(keeper), last),
                Some((_, None)) => {
                    sleep(RETRY).await;
                    continue;
                }
            };
            return Ok(Turn { key, ticket, keeper, last, written: None });
        }
        Err(TurnError::Busy)
    }

    /// Checks that nobody else can have changed the row since the turn began. To be asked right before the write.
    pub(crate) async fn check(&self, turn: &Turn) -> Result<(), TurnError> {
        let now = self.ask_for(turn.key, turn.ticket).await?;
        let holds = now == turn.keeper.map(|keeper| (keeper, Some(turn.last)));
        if holds { Ok(()) } else { Err(TurnError::Over) }
    }

    /// Ends a turn.
    pub(crate) async fn end(&self, turn: Turn) {
        let Some(keeper) = turn.keeper else { return };
        let Stamp { at, writer } = turn.written.unwrap_or(turn.last);
        let body = [&[END], turn.key.as_slice(), &turn.ticket, &at.to_be_bytes(), &writer.0];
        // Without an answer the turn ends by itself.
        let _ = timeout(TIMEOUT, self.db.ask(keeper, self.topic, body.concat())).await;
    }

    /// The keeper of a row, and the last write if this is the ticket's turn. `None` if no node keeps turns.
    async fn ask_for(
        &self,
        key: Key,
        ticket: Ticket,
    ) -> Result<Option<(NodeId, Option<Stamp>)>, Stopped> {
        let members = self.db.members().await?;
        // One under suspicion mostly answers. Hosts that differ about it would choose different keepers.
        let is_up = |state| matches!(state, MemberState::Alive | MemberState::Suspect);
        let up = members.iter().filter(|info| is_up(info.state)).map(|info| info.member.id);
        let mut keepers: Vec<(u64, NodeId)> =
            up.map(|node| (rendezvous::bid(&key, &node), node)).collect();
        keepers.sort_unstable_by(|one, other| other.cmp(one));
        let body = [&[TAKE], key.as_slice(), &ticket].concat();
        for (_, keeper) in keepers.into_iter().take(MAX_ASKED) {
            let asked = self.db.ask(keeper, self.topic, body.clone());
            let Ok(Ok(answer)) = timeout(TIMEOUT, asked).await else { continue };
            return Ok(Some((keeper, stamp(&answer))));
        }
        Ok(None)
    }
}

/// Nothing, if the turn is another's.
fn stamp(bytes: &[u8]) -> Option<Stamp> {
    let (at, writer) = bytes.split_first_chunk::<8>()?;
    Some(Stamp { at: u64::from_be_bytes(*at), writer: NodeId(writer.try_into().ok()?) })
}

/// The turns that this node keeps.
#[derive(Debug, Default)]
struct Kept(BTreeMap<Key, Line>);

/// The turns at one row.
#[derive(Debug)]
struct Line {
    /// Whose turn it is, and when that was last asked.
    turn: Option<(Ticket, Instant)>,
    /// Who waits, the first to ask first, and when they last did.
    waiting: VecDeque<(Ticket, Instant)>,
    last: Stamp,
    asked: Instant,
}

impl Kept {
    /// The answer to a request; `None` if it is not understood.
    fn handle(&mut self, body: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (what, rest) = body.split_first()?;
        let (key, rest) = rest.split_first_chunk::<16>()?;
        let (ticket, rest) = rest.split_first_chunk::<8>()?;
        match *what {
            TAKE => Some(self.take(*key, *ticket, now).map(encode).unwrap_or_default()),
            END => {
                self.end(key, *ticket, stamp(rest)?);
                Some(Vec::new())
            }
            _ => None,
        }
    }

    fn take(&mut self, key: Key, ticket: Ticket, now: Instant) -> Option<Stamp> {
        if !self.0.contains_key(&key) && self.0.len() >= MAX_ROWS {
            self.0.retain(|_, line| now.duration_since(line.asked) < MEMORY);
            if self.0.len() >= MAX_ROWS {
                return Some(Stamp::default());
            }
        }
        let line = self.0.entry(key).or_insert_with(|| Line {
            turn: None,
            waiting: VecDeque::new(),
            last: Stamp::default(),
            asked: now,
        });
        line.asked = now;
        line.take(ticket, now).then_some(line.last)
    }

    fn end(&mut self, key: &Key, ticket: Ticket, written: Stamp) {
        let Some(line) = self.0.get_mut(key) else { return };
        // Also of a turn that took too long: what was written is there.
        line.last = line.last.max(written);
        line.turn = line.turn.filter(|(of, _)| *of != ticket);
        line.waiting.retain(|(of, _)| *of != ticket);
    }
}

impl Line {
    /// Whether it is this ticket's turn.
    fn take(&mut self, ticket: Ticket, now: Instant) -> bool {
        let is_recent = |asked: Instant, within| now.duration_since(asked) < within;
        let others = self.turn.filter(|(of, asked)| *of != ticket && is_recent(*asked, LEASE));
        if others.is_none() && self.turn.is_some_and(|(of, _)| of == ticket) {
            self.turn = Some((ticket, now));
            return true;
        }
        match self.waiting.iter_mut().find(|(of, _)| *of == ticket) {
            Some((_, asked)) => *asked = now,
            None => self.waiting.push_back((ticket, now)),
        }
        self.waiting.retain(|(_, asked)| is_recent(*asked, ABSENT));
        if others.is_some() || self.waiting.front().is_none_or(|(of, _)| *of != ticket) {
            return false;
        }
        self.waiting.pop_front();
        self.turn = Some((ticket, now));
        true
    }
}

fn encode(stamp: Stamp) -> Vec<u8> {
    [stamp.at.to_be_bytes().as_slice(), &stamp.writer.0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: Key = [7; 16];

    fn ticket(n: u8) -> Ticket {
        [n; 8]
    }

    fn written(at: u64) -> Stamp {
        Stamp { at, writer: NodeId([1; 16]) }
    }

    #[test]
    fn turns_are_given_in_order_and_with_the_last_write() {
        let (mut kept, now) = (Kept::default(), Instant::now());
        assert_eq!(kept.take(ROW, ticket(1), now), Some(Stamp::default()));
        assert_eq!(kept.take(ROW, ticket(2), now), None);
        assert_eq!(kept.take(ROW, ticket(3), now), None);
        assert_eq!(kept.take(ROW, ticket(1), now), Some(Stamp::default()), "it still holds");
        assert_eq!(kept.take([8; 16], ticket(3), now), Some(Stamp::default()), "another row");
        kept.end(&ROW, ticket(1), written(5));
        assert_eq!(kept.take(ROW, ticket(3), now), None, "the other one has waited for longer");
        assert_eq!(kept.take(ROW, ticket(2), now), Some(written(5)));
        // Ended without a write, or by somebody who has no turn.
        kept.end(&ROW, ticket(3), Stamp::default());
        assert_eq!(kept.take(ROW, ticket(4), now), None);
        kept.end(&ROW, ticket(2), Stamp::default());
        assert_eq!(kept.take(ROW, ticket(4), now), Some(written(5)));
    }

    #[test]
    fn nobody_waits_for_ever_and_who_was_late_learns_of_it() {
        let (mut kept, now) = (Kept::default(), Instant::now());
        let first = kept.take(ROW, ticket(1), now);
        assert_eq!(kept.take(ROW, ticket(2), now), None);
        assert_eq!(kept.take(ROW, ticket(3), now + ABSENT), None, "the second has given up");
        assert_eq!(kept.take(ROW, ticket(3), now + LEASE), Some(Stamp::default()));
        assert_eq!(kept.take(ROW, ticket(1), now + LEASE), None, "its turn is over");
        kept.end(&ROW, ticket(3), written(9));
        assert_ne!(kept.take(ROW, ticket(1), now + LEASE), first, "the row has changed meanwhile");
    }

    #[test]
    fn a_keeper_remembers_so_many_rows_and_no_more() {
        let (mut kept, now) = (Kept::default(), Instant::now());
        let row = |n: usize| -> Key { (n as u128).to_be_bytes() };
        for n in 0..MAX_ROWS {
            kept.take(row(n), ticket(1), now);
        }
        assert_eq!(kept.take(ROW, ticket(1), now), Some(Stamp::default()));
        assert_eq!(kept.take(ROW, ticket(2), now), Some(Stamp::default()), "in no order");
        assert_eq!(kept.take(ROW, ticket(1), now + MEMORY), Some(Stamp::default()));
        assert_eq!((kept.0.len(), kept.take(ROW, ticket(2), now + MEMORY)), (1, None));
    }

    #[test]
    fn what_is_not_understood_is_left_alone() {
        let (mut kept, now) = (Kept::default(), Instant::now());
        for body in [&[][..], &[TAKE; 24], &[END; 25], &[9; 49]] {
            assert_eq!(kept.handle(body, now), None, "{body:?}");
        }
        assert_eq!(
            kept.handle(&[TAKE; 25], now).map(|answer| stamp(&answer)),
            Some(Some(Stamp::default()))
        );
    }
}
