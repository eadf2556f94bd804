//! Routes application requests between nodes: incoming requests to the handler of their topic, and responses
//! to the waiting callers.
//!
//! This module must never wait for a handler: if its queue is full, the request is refused.

use std::collections::BTreeMap;

use netdb_core::node::{RequestError, RequestFailure};
use netdb_gossip_core::identity::{Name, NameError, NodeId};
use tokio::sync::mpsc;

use super::Driver;
use crate::reply::{Reply, Stopped};

/// Maximum number of topics served by a node.
pub const MAX_TOPICS: usize = 64;
/// A node responds to this topic only until its first [`attach`](crate::NetDb::attach) has succeeded. Other nodes
/// refuse the request, as do the releases that don't track that state.
pub(crate) const NEWCOMER_TOPIC: &str = "_newcomer";

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The topic is not a valid name. Nothing was sent.
    #[error("invalid topic name: {0}")]
    Topic(NameError),
    /// The request was not sent.
    #[error(transparent)]
    NotSent(#[from] RequestError),
    /// The request was sent, and may have been handled.
    #[error(transparent)]
    Unanswered(#[from] RequestFailure),
    /// This node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<NameError> for AskError {
    fn from(error: NameError) -> Self {
        Self::Topic(error)
    }
}

/// Why a handler could not be registered for a topic.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// The topic is not a valid name.
    #[error("invalid topic name: {0}")]
    Topic(NameError),
    /// The topic already has a handler.
    #[error("topic {0} already has a handler")]
    Served(Name),
    /// [`MAX_TOPICS`] is reached.
    #[error("the limit of {MAX_TOPICS} topics has been reached")]
    TooMany,
    /// The node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<NameError> for ServeError {
    fn from(error: NameError) -> Self {
        Self::Topic(error)
    }
}

/// A request that is queued for the handler of its topic.
#[derive(Debug)]
pub(crate) struct IncomingRequest {
    pub(crate) from: NodeId,
    pub(crate) id: u64,
    pub(crate) body: Vec<u8>,
    pub(crate) private: bool,
}

type ResponseReply = Reply<Result<Vec<u8>, AskError>>;

/// Outstanding requests and topic handlers. The core limits the number of outstanding requests.
#[derive(Default)]
pub(super) struct Topics {
    waiting: BTreeMap<u64, ResponseReply>,
    handlers: BTreeMap<Name, mpsc::Sender<IncomingRequest>>,
}

impl Topics {
    fn serve(
        &mut self,
        topic: Name,
        queue: mpsc::Sender<IncomingRequest>,
    ) -> Result<(), ServeError> {
        self.handlers.retain(|_, queue| !queue.is_closed());
        if self.handlers.contains_key(&topic) || topic.as_str() == NEWCOMER_TOPIC {
            return Err(ServeError::Served(topic));
        }
        if self.handlers.len() >= MAX_TOPICS {
            return Err(ServeError::TooMany);
        }
        self.handlers.insert(topic, queue);
        Ok(())
    }

    /// Queues a request for its handler; false if there is none, or if its queue is full.
    fn dispatch(&self, topic: &Name, asked: IncomingRequest) -> bool {
        self.handlers.get(topic).is_some_and(|queue| queue.try_send(asked).is_ok())
    }
}

impl Driver {
    pub(crate) fn request(
        &mut self,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
        private: bool,
        reply: ResponseReply,
    ) {
        let now = self.now();
        let sent = if private {
            self.node.request_privately(now, to, topic, body)
        } else {
            self.node.request(now, to, topic, body)
        };
        match sent {
            Ok(id) => {
                self.topics.waiting.insert(id, reply);
            }
            Err(error) => {
                let _ = reply.send(Err(error.into()));
            }
        }
    }

    pub(crate) fn serve(
        &mut self,
        topic: Name,
        queue: mpsc::Sender<IncomingRequest>,
    ) -> Result<(), ServeError> {
        self.topics.serve(topic, queue)
    }

    pub(crate) fn respond(&mut self, to: NodeId, id: u64, body: Option<Vec<u8>>) {
        let now = self.now();
        self.node.respond(now, to, id, body);
    }

    pub(super) fn handle_request(&mut self, topic: &Name, asked: IncomingRequest) {
        let (from, id) = (asked.from, asked.id);
        if topic.as_str() == NEWCOMER_TOPIC {
            self.respond(from, id, self.node.is_newcomer().then(Vec::new));
        } else if !self.topics.dispatch(topic, asked) {
            self.respond(from, id, None);
        }
    }

    pub(super) fn handle_response(&mut self, id: u64, answer: Result<Vec<u8>, RequestFailure>) {
        if let Some(reply) = self.topics.waiting.remove(&id) {
            let _ = reply.send(answer.map_err(AskError::from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(n: usize) -> Name {
        Name::new(&format!("topic-{n}")).unwrap()
    }

    #[test]
    fn the_number_of_request_topics_and_of_queued_requests_per_topic_is_limited() {
        let mut topics = Topics::default();
        let mut queues = Vec::new();
        for n in 0..MAX_TOPICS {
            let (sender, queue) = mpsc::channel(1);
            topics.serve(topic(n), sender).unwrap();
            queues.push(queue);
        }
        let (sender, _queue) = mpsc::channel(1);
        assert_eq!(topics.serve(topic(0), sender.clone()), Err(ServeError::Served(topic(0))));
        assert_eq!(topics.serve(topic(99), sender.clone()), Err(ServeError::TooMany));
        let asked =
            || IncomingRequest { from: NodeId([1; 16]), id: 1, body: Vec::new(), private: false };
        assert!(topics.dispatch(&topic(5), asked()));
        assert!(!topics.dispatch(&topic(5), asked()), "its queue is full");
        assert!(!topics.dispatch(&topic(99), asked()));
        // Dropping a handler frees a slot for another topic.
        queues.pop();
        topics.serve(topic(99), sender).unwrap();
    }
}
