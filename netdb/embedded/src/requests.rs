//! Request-response messaging between two nodes, for decisions that one specific node has to make.

use netdb_gossip_core::identity::{Name, NodeId};
use tokio::sync::mpsc;

use crate::{
    db::NetDb,
    driver::{AskError, IncomingRequest, ServeError},
    reply::Stopped,
};

/// Maximum number of unread requests of one topic; additional ones are refused.
pub const MAX_UNTAKEN: usize = 64;

/// Incoming requests of one topic. Once this is dropped, further requests are refused.
#[derive(Debug)]
pub struct Requests {
    db: NetDb,
    queue: mpsc::Receiver<IncomingRequest>,
}

/// An incoming request. If it is dropped, the other side waits until its timeout.
#[derive(Debug)]
pub struct Request {
    db: NetDb,
    incoming: IncomingRequest,
}

impl Requests {
    /// The next request; `None` when the node was stopped.
    pub async fn next(&mut self) -> Option<Request> {
        let incoming = self.queue.recv().await?;
        Some(Request { db: self.db.clone(), incoming })
    }
}

impl Request {
    /// The sender of the request, which is a cluster member and may be this node.
    pub fn from(&self) -> NodeId {
        self.incoming.from
    }

    /// The application-defined payload. A request may be delivered more than once, and responses may be lost.
    pub fn body(&self) -> &[u8] {
        &self.incoming.body
    }

    /// Whether the request and its response are protected from being read or forged by other members. This is
    /// true if the request was sent with [`NetDb::ask_privately`] or was too long for a packet.
    pub fn is_private(&self) -> bool {
        self.incoming.private
    }

    /// Answers with at most [`MAX_REQUEST`](crate::MAX_REQUEST) bytes; a longer answer counts as a
    /// refusal.
    pub async fn answer(self, body: impl Into<Vec<u8>>) -> Result<(), Stopped> {
        let (body, IncomingRequest { from, id, .. }) = (body.into(), self.incoming);
        self.db.call(move |driver| driver.respond(from, id, Some(body))).await
    }
}

impl NetDb {
    /// Sends a request to the handler of `topic` on `node`, which may be this node, and returns the response
    /// after one round trip.
    ///
    /// Times out within two seconds. A request that timed out may still have been handled.
    pub async fn ask(
        &self,
        node: NodeId,
        topic: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<Vec<u8>, AskError> {
        self.send_request(node, topic, body.into(), false).await
    }

    /// Like [`NetDb::ask`], but no other member can read or forge the request or the response: both are
    /// encrypted with keys that only the two nodes have, and that are discarded afterwards. Costs a handshake
    /// if there is no stream between them yet.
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
        let response =
            self.call_with_reply(move |driver, to| driver.request(node, &topic, body, private, to));
        response.await?
    }

    /// Registers as the handler of `topic`, and returns a receiver for its requests.
    pub async fn serve(&self, topic: &str) -> Result<Requests, ServeError> {
        let topic = Name::new(topic)?;
        let (sender, queue) = mpsc::channel(MAX_UNTAKEN);
        self.call(move |driver| driver.serve(topic, sender)).await??;
        Ok(Requests { db: self.clone(), queue })
    }
}
