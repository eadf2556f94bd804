//! Tracks the outstanding queries that [`NetDb::diff`](crate::NetDb::diff) sends to other members.
//!
//! A query fails as soon as the stream to its member fails.

use std::collections::BTreeMap;

use netdb_core::wire::inspect::{Answer, Question};
use netdb_gossip_core::identity::NodeId;

use super::Driver;
use crate::reply::Reply;

/// Maximum number of outstanding queries. Additional queries are rejected.
pub(crate) const MAX_QUERIES: usize = 64;

/// Why a query failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryError {
    /// Too many queries are outstanding.
    Full,
    /// There is no stream to the member.
    Unreachable,
}

type QueryReply = Reply<Result<Answer, QueryError>>;

/// Waiting callers, by query ID.
#[derive(Default)]
pub(super) struct PendingQueries {
    last_id: u64,
    open: BTreeMap<u64, (NodeId, QueryReply)>,
}

impl PendingQueries {
    /// Registers a caller and returns its query ID, or `None` if the limit is reached.
    fn add(&mut self, to: NodeId, reply: QueryReply) -> Option<u64> {
        // Forget callers that have gone away.
        self.open.retain(|_, (_, reply)| !reply.is_closed());
        if self.open.len() >= MAX_QUERIES {
            let _ = reply.send(Err(QueryError::Full));
            return None;
        }
        self.last_id += 1;
        self.open.insert(self.last_id, (to, reply));
        Some(self.last_id)
    }

    fn complete(&mut self, from: NodeId, id: u64, answer: Answer) {
        if self.open.get(&id).is_some_and(|(asked, _)| *asked == from)
            && let Some((_, reply)) = self.open.remove(&id)
        {
            let _ = reply.send(Ok(answer));
        }
    }

    fn fail_peer(&mut self, peer: NodeId) {
        let (failed, open) =
            std::mem::take(&mut self.open).into_iter().partition(|(_, (asked, _))| *asked == peer);
        self.open = open;
        for (_, reply) in failed.into_values() {
            let _ = reply.send(Err(QueryError::Unreachable));
        }
    }
}

impl Driver {
    /// Sends a query to a member. A query to this node is answered directly.
    pub(crate) fn ask(&mut self, to: NodeId, question: Question, reply: QueryReply) {
        if to == self.node.info().member.id {
            let _ = reply.send(Ok(self.node.answer(&question)));
            return;
        }
        if let Some(id) = self.questions.add(to, reply)
            && !self.node.ask(to, id, question)
        {
            self.questions.fail_peer(to);
        }
    }

    #[cfg(feature = "unstable")]
    pub(crate) fn pending_query_count(&self) -> usize {
        self.questions.open.len()
    }

    pub(super) fn handle_answer(&mut self, from: NodeId, id: u64, answer: Answer) {
        self.questions.complete(from, id, answer);
    }

    /// Fails all operations that depend on the stream to `peer`.
    pub(super) fn on_stream_failure(&mut self, peer: NodeId) {
        let now = self.now();
        self.node.handle_stream_failed(now, peer);
        self.questions.fail_peer(peer);
        self.end_bulk_mode(peer);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    const A: NodeId = NodeId([1; 16]);
    const B: NodeId = NodeId([2; 16]);

    #[test]
    fn only_the_queried_peers_response_or_failure_ends_a_query() {
        let mut questions = PendingQueries::default();
        let (reply, mut answer) = oneshot::channel();
        let id = questions.add(A, reply).unwrap();
        questions.complete(B, id, Answer::Busy);
        questions.complete(A, id + 1, Answer::Busy);
        assert!(answer.try_recv().is_err());
        questions.complete(A, id, Answer::NotAttached);
        assert_eq!(answer.try_recv(), Ok(Ok(Answer::NotAttached)));
        let (reply, mut answer) = oneshot::channel();
        let later = questions.add(A, reply).unwrap();
        assert!(later > id);
        questions.fail_peer(B);
        assert!(answer.try_recv().is_err());
        questions.fail_peer(A);
        assert_eq!(answer.try_recv(), Ok(Err(QueryError::Unreachable)));
    }

    #[test]
    fn pending_queries_are_limited_and_cancelled_queries_free_their_slots() {
        let mut questions = PendingQueries::default();
        let mut waiting = Vec::new();
        for _ in 0..MAX_QUERIES {
            let (reply, answer) = oneshot::channel();
            assert!(questions.add(A, reply).is_some());
            waiting.push(answer);
        }
        let (reply, mut answer) = oneshot::channel();
        assert!(questions.add(A, reply).is_none());
        assert_eq!(answer.try_recv(), Ok(Err(QueryError::Full)));
        waiting.pop();
        let (reply, _answer) = oneshot::channel();
        assert!(questions.add(A, reply).is_some());
    }
}
