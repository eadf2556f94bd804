//! Lets a member's application serve requests from nodes that have a valid token but have not joined yet.
//!
//! The node never waits for the application. If the request queue is full, the joiner is rejected as busy.

use netdb_gossip::{JoinRefusal, Refusal};
use netdb_gossip_core::identity::NodeId;
use tokio::sync::mpsc;

use crate::reply::Reply;

type Answer = Reply<Result<Vec<u8>, JoinRefusal>>;

/// A receiver of requests from joining nodes. Once it is dropped, new requests are rejected.
#[derive(Debug)]
pub struct JoinerQuestions(pub(crate) mpsc::Receiver<JoinerQuestion>);

/// A request from a node that has proven its identity and a valid token. If the request is dropped, the
/// joiner gets an error.
#[derive(Debug)]
pub struct JoinerQuestion {
    from: NodeId,
    body: Vec<u8>,
    answer: Answer,
}

impl JoinerQuestions {
    /// Receives the next request. Returns `None` if the node has stopped or another receiver has replaced
    /// this one.
    pub async fn next(&mut self) -> Option<JoinerQuestion> {
        self.0.recv().await
    }
}

impl JoinerQuestion {
    /// The requesting node, which is not guaranteed to join.
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// The application-defined payload.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Sends the response, which only the requesting node can read.
    pub fn answer(self, body: Vec<u8>) {
        // Ignore a send error, which means that the joining node has disconnected.
        let _ = self.answer.send(Ok(body));
    }
}

/// Queues a request for the application, or rejects it if there is no handler or no capacity.
pub(crate) fn dispatch(
    queue: Option<&mpsc::Sender<JoinerQuestion>>,
    from: NodeId,
    body: &[u8],
    answer: Answer,
) {
    let refusal = match queue.map(mpsc::Sender::try_reserve) {
        Some(Ok(room)) => return room.send(JoinerQuestion { from, body: body.to_vec(), answer }),
        Some(Err(mpsc::error::TrySendError::Full(()))) => Refusal::Busy.into(),
        _ => super::unhandled(),
    };
    // Ignore a send error, which means that the joining node has disconnected.
    let _ = answer.send(Err(refusal));
}
