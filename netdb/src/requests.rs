//! Sending requests to another node, and answering them: for decisions between two nodes.

use netdb_core::node::{RequestError, RequestFailure};
use netdb_gossip_core::identity::{Name, NameError, NodeId};
use tokio::sync::mpsc;

use crate::db::{NetDb, Stopped};

/// The most unread requests of one topic; further ones are refused.
pub const MAX_UNTAKEN: usize = 64;
/// The most topics served by a node.
pub const MAX_TOPICS: usize = 64;

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The topic is not a valid name. Nothing was sent.
    #[error("invalid topic name: {0}")]
    Topic(#[from] NameError),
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

/// Why a topic can't be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// The topic is not a valid name.
    #[error("invalid topic name: {0}")]
    Topic(#[from] NameError),
    /// The topic is served already.
    #[error("topic {0} already has a handler")]
    Served(Name),
    /// [`MAX_TOPICS`] is reached.
    #[error("the limit of {MAX_TOPICS} topics has been reached")]
    TooMany,
    /// The node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Incoming requests of one topic. Once this is dropped, further requests are refused.
#[derive(Debug)]
pub struct Requests {
    db: NetDb,
    queue: mpsc::Receiver<IncomingRequest>,
}

/// A request as received from the driver.
#[derive(Debug)]
pub(crate) struct IncomingRequest {
    pub(crate) from: NodeId,
    pub(crate) id: u64,
    pub(crate) body: Vec<u8>,
    pub(crate) private: bool,
}

/// An incoming request. If it is dropped, the other side waits until its timeout.
#[derive(Debug)]
pub struct Request {
    db: NetDb,
    asked: IncomingRequest,
}

impl Requests {
    /// The next request; `None` when the node was stopped.
    pub async fn next(&mut self) -> Option<Request> {
        let asked = self.queue.recv().await?;
        Some(Request { db: self.db.clone(), asked })
    }
}

impl Request {
    /// The requesting node: an admitted one, or this node itself.
    pub fn from(&self) -> NodeId {
        self.asked.from
    }

    /// The content. The same request may arrive more than once, and answers may get lost.
    pub fn body(&self) -> &[u8] {
        &self.asked.body
    }

    /// Whether no other member can have read or forged the request, nor can read the answer: it was
    /// sent with [`NetDb::ask_privately`], or was too long for a packet.
    pub fn is_private(&self) -> bool {
        self.asked.private
    }

    /// Answers with at most [`MAX_REQUEST`](crate::MAX_REQUEST) bytes; a longer answer counts as a
    /// refusal.
    pub async fn answer(self, body: impl Into<Vec<u8>>) -> Result<(), Stopped> {
        let (body, IncomingRequest { from, id, .. }) = (body.into(), self.asked);
        self.db.call(move |driver| driver.respond(from, id, Some(body))).await
    }
}

impl NetDb {
    /// Sends a request to a node (or to this one) under a topic that it serves, and returns the answer,
    /// in one round trip. Fails within two seconds without an answer; the other side may have handled
    /// the request all the same.
    pub async fn ask(
        &self,
        node: NodeId,
        topic: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<Vec<u8>, AskError> {
        self.send_request(node, topic, body.into(), false).await
    }

    /// The same, but no other member can read or forge request or answer: both are encrypted with keys
    /// that only the two nodes have, and that are discarded afterwards. Costs a handshake if there is
    /// no stream between them yet.
    pub async fn ask_privately(
        &self,
        node: NodeId,
        topic: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<Vec<u8>, AskError> {
        self.send_request(node, topic, body.into(), true).await
    }

    async fn send_request(
        &self,
        node: NodeId,
        topic: &str,
        body: Vec<u8>,
        private: bool,
    ) -> Result<Vec<u8>, AskError> {
        let topic = Name::new(topic)?;
        let asked =
            self.call_later(move |driver, to| driver.request(node, &topic, body, private, to));
        asked.await?
    }

    /// Serves a topic: returns its requests from now on.
    pub async fn serve(&self, topic: &str) -> Result<Requests, ServeError> {
        let topic = Name::new(topic)?;
        let (sender, queue) = mpsc::channel(MAX_UNTAKEN);
        self.call(move |driver| driver.serve(topic, sender)).await??;
        Ok(Requests { db: self.clone(), queue })
    }
}
