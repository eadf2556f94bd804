//! Questions that a joiner asks the program on a member before it is admitted.
//!
//! Must never wait for that program: if its queue is full, the joiner is told that the member is busy.

use netdb_gossip::{JoinRefusal, Refusal};
use netdb_gossip_core::identity::NodeId;
use tokio::sync::mpsc;

use crate::{
    command::Reply,
    db::{NetDb, Stopped},
    requests::MAX_UNTAKEN,
};

/// A question is sent in place of a join request, and begins with two empty strings and one more byte. No join request and
/// no question for a predecessor does, so members of older releases refuse it as malformed and admit no node.
const PREFIX: [u8; 3] = [0, 0, 1];

type Answer = Reply<Result<Vec<u8>, JoinRefusal>>;

/// Incoming questions of joiners. Once this is dropped, further ones are refused.
#[derive(Debug)]
pub struct JoinerQuestions(mpsc::Receiver<JoinerQuestion>);

/// A question of a node that has proven a valid token and its identity. If it is dropped, the joiner gets an error.
#[derive(Debug)]
pub struct JoinerQuestion {
    from: NodeId,
    body: Vec<u8>,
    answer: Answer,
}

impl JoinerQuestions {
    /// The next question; `None` when the node was stopped, or another caller serves joiners.
    pub async fn next(&mut self) -> Option<JoinerQuestion> {
        self.0.recv().await
    }
}

impl JoinerQuestion {
    /// The asking node. It may never join.
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// The content.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Answers. Only the asking node can read it.
    pub fn answer(self, body: Vec<u8>) {
        // The joiner may have gone away.
        let _ = self.answer.send(Ok(body));
    }
}

impl NetDb {
    /// Returns the questions that joiners [ask](crate::Joiner::ask) from now on. An earlier caller gets no further ones.
    pub async fn serve_joiners(&self) -> Result<JoinerQuestions, Stopped> {
        let (sender, queue) = mpsc::channel(MAX_UNTAKEN);
        self.call(move |driver| driver.joiners = Some(sender)).await?;
        Ok(JoinerQuestions(queue))
    }
}

/// Encodes a question.
pub(crate) fn question(body: &[u8]) -> Vec<u8> {
    [&PREFIX, body].concat()
}

/// The content of a request, if that is a question.
pub(crate) fn body(request: &[u8]) -> Option<&[u8]> {
    request.strip_prefix(&PREFIX)
}

/// Queues a question for the program, or refuses it.
pub(crate) fn dispatch(
    queue: Option<&mpsc::Sender<JoinerQuestion>>,
    from: NodeId,
    body: &[u8],
    answer: Answer,
) {
    let refusal = match queue.map(mpsc::Sender::try_reserve) {
        Some(Ok(room)) => return room.send(JoinerQuestion { from, body: body.to_vec(), answer }),
        Some(Err(mpsc::error::TrySendError::Full(()))) => Refusal::Busy.into(),
        _ => JoinRefusal::Text(
            "the contacted host does not handle this kind of request from joining hosts".to_owned(),
        ),
    };
    // The joiner may have gone away.
    let _ = answer.send(Err(refusal));
}
