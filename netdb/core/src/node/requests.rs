//! Requests from one node to another, each with one answer: for decisions that rows alone can't make.
//!
//! A request travels in an acknowledged frame if it fits and may be read by every member, else on a
//! stream, and so does its answer. It may arrive more than once, which its handler must tolerate, and
//! it always ends: answered, refused or timed out. Must never interpret topics or bodies: they are the
//! owner's.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};

use super::{Channel, Node, Output, Phase, timers::Timer};
use crate::wire::{self, Message};

/// The most bytes of a request or an answer.
pub const MAX_REQUEST: usize = 64 * 1024;
/// The most open requests of this node, to all nodes.
pub const MAX_REQUESTS: usize = 4096;
/// The most open requests of this node to one other.
pub const MAX_REQUESTS_TO: usize = 64;
/// The most requests of one other node waiting for an answer here; further ones are refused.
pub const MAX_SERVED_FROM: usize = 64;
/// How long to wait for an answer: longer than a frame is retransmitted, shorter than people's
/// patience.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request was not sent. Nothing happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The node is starting or stopping.
    #[error("this host is starting or stopping; try again in a moment")]
    NotRunning,
    /// The body is longer than [`MAX_REQUEST`].
    #[error("the request is {0} bytes long, but the limit is {MAX_REQUEST}")]
    TooLarge(usize),
    /// [`MAX_REQUESTS`] or [`MAX_REQUESTS_TO`] is reached.
    #[error("too many requests are waiting for a response; try again in a moment")]
    Busy,
    /// The node is not a member, is down, or its queue is full.
    #[error("host {0} is unreachable")]
    Unreachable(NodeId),
}

/// Why a request has no answer. The other side may have handled it all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestFailure {
    /// The other node does not serve the topic, or has too many open requests of this node.
    #[error(
        "the other host does not support this kind of request, or has too many pending requests from this host"
    )]
    Refused,
    /// The connection to the other node broke, or it failed.
    #[error("the other host is unreachable")]
    Unreachable,
    /// No answer within [`REQUEST_TIMEOUT`].
    #[error("the other host did not respond in time")]
    TimedOut,
}

/// An open request of this node.
#[derive(Clone, Copy, Debug)]
struct Open {
    to: NodeId,
    until: Time,
    channel: Channel,
}

/// A request that this node has to answer.
#[derive(Clone, Copy, Debug)]
struct Served {
    until: Time,
    channel: Channel,
}

/// Requests in both directions.
#[derive(Debug, Default)]
pub(super) struct Requests {
    last: u64,
    open: BTreeMap<u64, Open>,
    served: BTreeMap<(NodeId, u64), Served>,
}

impl Requests {
    fn open_to(&self, node: NodeId) -> usize {
        self.open.values().filter(|open| open.to == node).count()
    }

    fn served_from(&self, node: NodeId) -> usize {
        self.served.range((node, 0)..=(node, u64::MAX)).count()
    }
}

impl Node {
    /// Sends a request to a node, or to this one. The result comes as [`Output::Response`] with the
    /// returned number.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn request(
        &mut self,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
    ) -> Result<u64, RequestError> {
        self.request_by(now, to, topic, body, Channel::Frame)
    }

    /// The same, but no third node can read or forge request or answer: both travel on streams, never
    /// under the key that all members share.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub fn request_privately(
        &mut self,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
    ) -> Result<u64, RequestError> {
        self.request_by(now, to, topic, body, Channel::Stream)
    }

    fn request_by(
        &mut self,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
        channel: Channel,
    ) -> Result<u64, RequestError> {
        if self.is_starting() || self.is_leaving() || matches!(self.phase, Phase::Reborn { .. }) {
            return Err(RequestError::NotRunning);
        }
        if body.len() > MAX_REQUEST {
            return Err(RequestError::TooLarge(body.len()));
        }
        let requests = &mut self.requests;
        if requests.open.len() >= MAX_REQUESTS || requests.open_to(to) >= MAX_REQUESTS_TO {
            return Err(RequestError::Busy);
        }
        requests.last += 1;
        let id = requests.last;
        requests.open.insert(id, Open { to, until: now.mono + REQUEST_TIMEOUT, channel });
        if to == self.id {
            self.handle_request(now, to, id, topic.clone(), body, channel);
        } else if !self.send_on(now, to, &Message::Request(id, topic.clone(), body), channel) {
            self.requests.open.remove(&id);
            return Err(RequestError::Unreachable(to));
        }
        self.timers.set(now.mono + REQUEST_TIMEOUT, Timer::Requests);
        Ok(id)
    }

    /// Answers a request that came as [`Output::Request`]; `None` means that its topic is not served.
    /// Ignored after the request timed out.
    pub fn respond(&mut self, now: Now, to: NodeId, id: u64, body: Option<Vec<u8>>) {
        let Some(Served { channel, .. }) = self.requests.served.remove(&(to, id)) else { return };
        // An answer over the limit counts as no answer.
        let body = body.filter(|body| body.len() <= MAX_REQUEST);
        if to == self.id {
            self.handle_response(to, id, body, channel);
        } else {
            self.send_on(now, to, &Message::Response(id, body), channel);
        }
    }

    /// Sends on the given channel. A message for a frame that does not fit one takes a stream.
    fn send_on(&mut self, now: Now, to: NodeId, message: &Message, channel: Channel) -> bool {
        match channel {
            Channel::Frame => self.send(now, to, message),
            Channel::Stream => self.send_on_stream(to, wire::encode(message)),
        }
    }

    pub(super) fn handle_request(
        &mut self,
        now: Now,
        from: NodeId,
        id: u64,
        topic: Name,
        body: Vec<u8>,
        channel: Channel,
    ) {
        // Any holder of the key can send frames; only admitted nodes are served.
        if body.len() > MAX_REQUEST || !self.admits(from) {
            self.stats.requests_dropped += 1;
            return;
        }
        if self.requests.served.contains_key(&(from, id)) {
            return;
        }
        if self.requests.served_from(from) >= MAX_SERVED_FROM || self.is_leaving() {
            self.stats.requests_dropped += 1;
            self.send_on(now, from, &Message::Response(id, None), channel);
            return;
        }
        let until = now.mono + REQUEST_TIMEOUT;
        self.requests.served.insert((from, id), Served { until, channel });
        self.timers.set(now.mono + REQUEST_TIMEOUT, Timer::Requests);
        let private = channel == Channel::Stream;
        self.outputs.push_back(Output::Request { from, id, topic, body, private });
    }

    /// Handles an answer; only the first one, from the node that was asked, counts.
    pub(super) fn handle_response(
        &mut self,
        from: NodeId,
        id: u64,
        body: Option<Vec<u8>>,
        channel: Channel,
    ) {
        let open = self.requests.open.get(&id);
        let expected = open.is_some_and(|open| {
            open.to == from && (channel == Channel::Stream || open.channel == Channel::Frame)
        });
        if !expected || body.as_ref().is_some_and(|body| body.len() > MAX_REQUEST) {
            self.stats.requests_dropped += 1;
            return;
        }
        self.requests.open.remove(&id);
        let answer = body.ok_or(RequestFailure::Refused);
        self.outputs.push_back(Output::Response { from, id, answer });
    }

    /// Ends all requests to a node that failed or can't be reached.
    pub(super) fn fail_requests(&mut self, to: NodeId) {
        for (id, _) in self.requests.open.extract_if(.., |_, open| open.to == to) {
            let answer = Err(RequestFailure::Unreachable);
            self.outputs.push_back(Output::Response { from: to, id, answer });
        }
    }

    /// Ends the request in a frame that was given up.
    pub(super) fn request_lost(&mut self, to: NodeId, frame: &[u8]) {
        let Ok(Message::Request(id, ..)) = wire::decode(frame) else { return };
        if self.requests.open.get(&id).is_some_and(|open| open.to == to) {
            self.requests.open.remove(&id);
            let answer = Err(RequestFailure::Unreachable);
            self.outputs.push_back(Output::Response { from: to, id, answer });
        }
    }

    pub(super) fn requests_due(&mut self, now: Now) {
        let requests = &mut self.requests;
        for (id, open) in requests.open.extract_if(.., |_, open| open.until <= now.mono) {
            let answer = Err(RequestFailure::TimedOut);
            self.outputs.push_back(Output::Response { from: open.to, id, answer });
        }
        requests.served.retain(|_, served| served.until > now.mono);
        let open = requests.open.values().map(|open| open.until);
        if let Some(next) = open.chain(requests.served.values().map(|served| served.until)).min() {
            self.timers.set(next, Timer::Requests);
        }
    }
}
