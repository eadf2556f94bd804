//! The requests component: request and response between two nodes, for decisions that rows alone can't make.
//!
//! A request travels in an acknowledged frame if it fits and every member may read it, and otherwise on a
//! stream; so does its response. Handlers must tolerate duplicates. Every request ends with a response, a
//! refusal or a timeout. Topics and bodies are opaque to the node.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use netdb_gossip_core::{
    identity::{Name, NodeId},
    time::{Now, Time},
};

use super::{
    Output,
    context::{Channel, Context},
    env::{Env, Phase},
    timers::Timer,
};
use crate::wire::{self, Message};

/// The maximum size of a request or response in bytes.
pub const MAX_REQUEST: usize = 64 * 1024;
/// The maximum number of pending outgoing requests.
pub const MAX_REQUESTS: usize = 4096;
/// The maximum number of pending outgoing requests to one node.
pub const MAX_REQUESTS_TO: usize = 64;
/// The maximum number of pending incoming requests from one node; further requests are refused.
pub const MAX_SERVED_FROM: usize = 64;
/// How long to wait for a response: longer than a frame is retransmitted, but short enough for interactive
/// use.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request was not sent. The attempt had no effect.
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

/// Why a request got no response. The other node may still have handled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestFailure {
    /// The other node has no handler for the topic, or has too many pending requests from this node.
    #[error(
        "the other host does not support this kind of request, or has too many pending requests from this host"
    )]
    Refused,
    /// The connection to the other node broke, or that node failed.
    #[error("the other host is unreachable")]
    Unreachable,
    /// No answer within [`REQUEST_TIMEOUT`].
    #[error("the other host did not respond in time")]
    TimedOut,
}

/// An outgoing request that awaits its response.
#[derive(Clone, Copy, Debug)]
struct OutgoingRequest {
    to: NodeId,
    until: Time,
    channel: Channel,
    /// Whether the request was sent on a stream, because of its channel or its size.
    is_on_stream: bool,
}

/// An incoming request that awaits this node's response.
#[derive(Clone, Copy, Debug)]
struct IncomingRequest {
    until: Time,
    channel: Channel,
}

/// The pending requests in both directions.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    last_id: u64,
    outgoing: BTreeMap<u64, OutgoingRequest>,
    incoming: BTreeMap<(NodeId, u64), IncomingRequest>,
}

impl Requests {
    fn outgoing_count(&self, node: NodeId) -> usize {
        self.outgoing.values().filter(|outgoing| outgoing.to == node).count()
    }

    fn incoming_count(&self, node: NodeId) -> usize {
        self.incoming.range((node, 0)..=(node, u64::MAX)).count()
    }

    pub(crate) fn send_request(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        to: NodeId,
        topic: &Name,
        body: Vec<u8>,
        channel: Channel,
    ) -> Result<u64, RequestError> {
        if cx.env.is_starting()
            || cx.env.is_leaving()
            || matches!(cx.env.phase, Phase::Reborn { .. })
        {
            return Err(RequestError::NotRunning);
        }
        if body.len() > MAX_REQUEST {
            return Err(RequestError::TooLarge(body.len()));
        }
        if self.outgoing.len() >= MAX_REQUESTS || self.outgoing_count(to) >= MAX_REQUESTS_TO {
            return Err(RequestError::Busy);
        }
        self.last_id += 1;
        let id = self.last_id;
        let until = now.mono + REQUEST_TIMEOUT;
        let request = OutgoingRequest { to, until, channel, is_on_stream: false };
        if to == cx.env.id {
            self.outgoing.insert(id, request);
            self.handle_request(cx, now, (to, id), topic.clone(), body, channel);
        } else {
            let bytes = wire::encode(&Message::Request(id, topic.clone(), body));
            let is_on_stream =
                channel == Channel::Stream || bytes.len() > cx.env.gossip.max_frame();
            let is_sent = if is_on_stream {
                cx.send_on_stream(to, bytes)
            } else {
                cx.send_bytes(now, to, bytes, true)
            };
            if !is_sent {
                return Err(RequestError::Unreachable(to));
            }
            self.outgoing.insert(id, OutgoingRequest { is_on_stream, ..request });
        }
        cx.env.timers.set(until, Timer::Requests);
        Ok(id)
    }

    /// See [`Node::respond`](crate::node::Node::respond).
    pub(crate) fn respond(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        to: NodeId,
        id: u64,
        body: Option<Vec<u8>>,
    ) {
        let Some(IncomingRequest { channel, .. }) = self.incoming.remove(&(to, id)) else { return };
        // An oversized response becomes a refusal.
        let body = body.filter(|body| body.len() <= MAX_REQUEST);
        if to == cx.env.id {
            self.handle_response(cx.env, to, id, body, channel);
        } else {
            cx.send_on(now, to, &Message::Response(id, body), channel);
        }
    }

    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        now: Now,
        (from, id): (NodeId, u64),
        topic: Name,
        body: Vec<u8>,
        channel: Channel,
    ) {
        // Serve only nodes that are admitted to the cluster, because anyone who has the cluster key can send frames.
        if body.len() > MAX_REQUEST || !cx.members.admits(from) {
            cx.env.stats.requests_dropped += 1;
            return;
        }
        if self.incoming.contains_key(&(from, id)) {
            return;
        }
        if self.incoming_count(from) >= MAX_SERVED_FROM || cx.env.is_leaving() {
            cx.env.stats.requests_dropped += 1;
            cx.send_on(now, from, &Message::Response(id, None), channel);
            return;
        }
        let until = now.mono + REQUEST_TIMEOUT;
        self.incoming.insert((from, id), IncomingRequest { until, channel });
        cx.env.timers.set(now.mono + REQUEST_TIMEOUT, Timer::Requests);
        let private = channel == Channel::Stream;
        cx.env.outputs.push_back(Output::Request { from, id, topic, body, private });
    }

    /// Handles a response. Only the first one from the request's recipient is accepted.
    pub(crate) fn handle_response(
        &mut self,
        env: &mut Env,
        from: NodeId,
        id: u64,
        body: Option<Vec<u8>>,
        channel: Channel,
    ) {
        let outgoing = self.outgoing.get(&id);
        let expected = outgoing.is_some_and(|outgoing| {
            outgoing.to == from
                && (channel == Channel::Stream || outgoing.channel == Channel::Frame)
        });
        if !expected || body.as_ref().is_some_and(|body| body.len() > MAX_REQUEST) {
            env.stats.requests_dropped += 1;
            return;
        }
        self.outgoing.remove(&id);
        let answer = body.ok_or(RequestFailure::Refused);
        env.outputs.push_back(Output::Response { from, id, answer });
    }

    /// Ends all requests to a node that has failed or left.
    pub(crate) fn fail_requests(&mut self, env: &mut Env, to: NodeId) {
        self.fail_where(env, |outgoing| outgoing.to == to);
    }

    /// Ends the requests on a stream that has failed. Requests in frames continue, because UDP may still work.
    pub(crate) fn fail_stream_requests(&mut self, env: &mut Env, to: NodeId) {
        self.fail_where(env, |outgoing| outgoing.to == to && outgoing.is_on_stream);
    }

    fn fail_where(&mut self, env: &mut Env, is_selected: impl Fn(&OutgoingRequest) -> bool) {
        self.outgoing.retain(|&id, outgoing| {
            let has_failed = is_selected(outgoing);
            if has_failed {
                let answer = Err(RequestFailure::Unreachable);
                env.outputs.push_back(Output::Response { from: outgoing.to, id, answer });
            }
            !has_failed
        });
    }

    /// Fails the request in a frame that could not be delivered.
    pub(crate) fn fail_lost_request(&mut self, env: &mut Env, to: NodeId, frame: &[u8]) {
        let Ok(Message::Request(id, ..)) = wire::decode(frame) else { return };
        if self.outgoing.get(&id).is_some_and(|outgoing| outgoing.to == to) {
            self.outgoing.remove(&id);
            let answer = Err(RequestFailure::Unreachable);
            env.outputs.push_back(Output::Response { from: to, id, answer });
        }
    }

    pub(crate) fn expire_requests(&mut self, env: &mut Env, now: Now) {
        self.outgoing.retain(|&id, outgoing| {
            let has_expired = outgoing.until <= now.mono;
            if has_expired {
                let answer = Err(RequestFailure::TimedOut);
                env.outputs.push_back(Output::Response { from: outgoing.to, id, answer });
            }
            !has_expired
        });
        self.incoming.retain(|_, incoming| incoming.until > now.mono);
        let outgoing = self.outgoing.values().map(|outgoing| outgoing.until);
        if let Some(next) =
            outgoing.chain(self.incoming.values().map(|incoming| incoming.until)).min()
        {
            env.timers.set(next, Timer::Requests);
        }
    }
}
