//! Events and requests from the transport to its owner, in two channels that can't block each other.
//!
//! Packets have a channel of their own and are dropped when it is full, so a flood of them never delays
//! stream messages, nor the other way round. Both channels are bounded.

use std::{
    fmt,
    net::SocketAddr,
    task::{Context, Poll},
};

use netdb_gossip_core::{
    identity::{NodeId, PublicIdentity},
    token::TokenId,
};
use tokio::sync::{mpsc, oneshot};

use crate::{handshake::Psk, hello::Refusal, udp::Packet};

/// An event or request that the transport passes to the application. If the application drops a request's `reply`
/// channel, the request is refused as if the node were busy.
#[derive(Debug)]
pub enum Incoming {
    /// A datagram as it arrived: neither decrypted nor checked.
    Packet {
        /// Source address.
        from: SocketAddr,
        /// The datagram's payload.
        bytes: Vec<u8>,
    },
    /// One message of an admitted peer.
    Stream {
        /// The authenticated sender.
        from: NodeId,
        /// The decrypted message.
        message: Vec<u8>,
    },
    /// A stream could not be opened, or broke with messages that may not have arrived. Everything
    /// queued for the peer at that moment is dropped.
    StreamFailed {
        /// The peer.
        to: NodeId,
    },
    /// A peer has proven this identity and wants to open a stream. The owner decides whether it is a
    /// member.
    Admission {
        /// The peer's authenticated identity.
        identity: PublicIdentity,
        /// Send `true` to admit the peer.
        reply: oneshot::Sender<bool>,
    },
    /// A joiner presents the ID of a token. The joiner is not authenticated yet.
    Token {
        /// The token ID in the hello.
        token_id: TokenId,
        /// Receives the token's pre-shared key, or the reason for rejecting the token.
        reply: oneshot::Sender<TokenAnswer>,
    },
    /// A joiner that has proven its token and this identity asks to be admitted.
    Join {
        /// The joiner's authenticated identity.
        identity: PublicIdentity,
        /// The token that the joiner has proven to hold.
        token_id: TokenId,
        /// The joiner's request, at most [`MAX_JOIN_REQUEST`](crate::MAX_JOIN_REQUEST) bytes.
        request: Vec<u8>,
        /// The response, at most [`MAX_JOIN_ANSWER`](crate::MAX_JOIN_ANSWER) bytes, or the reason for
        /// refusing.
        reply: oneshot::Sender<Result<Vec<u8>, JoinRefusal>>,
    },
}

/// The result of validating a joining node's token ID.
pub enum TokenAnswer {
    /// The token is valid; this is its pre-shared key.
    Good(Psk),
    /// The token is refused; the joiner gets the reason in plaintext.
    Refused(Refusal),
}

impl fmt::Debug for TokenAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Good(_) => f.write_str("Good"),
            Self::Refused(refusal) => write!(f, "Refused({refusal:?})"),
        }
    }
}

/// Why a joiner with a valid token is not admitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    /// One of the predefined reasons.
    #[error(transparent)]
    Known(#[from] Refusal),
    /// Any other reason, as text for the joiner's operator.
    #[error("{0}")]
    Text(String),
}

/// Receives packets, stream messages and requests from the transport.
#[derive(Debug)]
pub struct Inbox {
    packets: mpsc::Receiver<Packet>,
    streams: mpsc::Receiver<Incoming>,
    packet_next: bool,
}

/// The sending halves of the channels behind an [`Inbox`].
#[derive(Clone)]
pub(crate) struct Channels {
    pub(crate) packets: mpsc::Sender<Packet>,
    pub(crate) streams: mpsc::Sender<Incoming>,
}

/// Creates the packet channel and the message channel with the given capacities.
pub(crate) fn channels(packets: usize, messages: usize) -> (Channels, Inbox) {
    let (packet_sender, packets) = mpsc::channel(packets.max(1));
    let (stream_sender, streams) = mpsc::channel(messages.max(1));
    let channels = Channels { packets: packet_sender, streams: stream_sender };
    (channels, Inbox { packets, streams, packet_next: false })
}

impl Inbox {
    /// The next event, alternating between the channels; `None` once the transport is down and both are
    /// empty. Cancel-safe.
    pub async fn recv(&mut self) -> Option<Incoming> {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    /// Returns the next queued event, if any, without waiting.
    pub fn try_recv(&mut self) -> Option<Incoming> {
        let mut context = Context::from_waker(std::task::Waker::noop());
        match self.poll(&mut context) {
            Poll::Ready(incoming) => incoming,
            Poll::Pending => None,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Incoming>> {
        self.packet_next = !self.packet_next;
        let turns = [self.packet_next, !self.packet_next];
        let mut ended = 0;
        for packet in turns {
            let polled = if packet {
                let polled = self.packets.poll_recv(context);
                polled.map(|p| p.map(|(from, bytes)| Incoming::Packet { from, bytes }))
            } else {
                self.streams.poll_recv(context)
            };
            match polled {
                Poll::Ready(Some(incoming)) => return Poll::Ready(Some(incoming)),
                Poll::Ready(None) => ended += 1,
                Poll::Pending => {}
            }
        }
        if ended == turns.len() { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Sends a request to the application that owns the transport, and waits for the reply. Returns `None` if the
/// application drops the request.
pub(crate) async fn query_owner<T>(
    owner: &mpsc::Sender<Incoming>,
    question: impl FnOnce(oneshot::Sender<T>) -> Incoming,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    owner.send(question(reply)).await.ok()?;
    answer.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_inbox_alternates_between_packets_and_stream_events_and_ends_when_both_queues_close()
     {
        let (channels, mut inbox) = channels(8, 8);
        for n in 0..4 {
            channels.packets.try_send((([127, 0, 0, 1], n).into(), Vec::new())).unwrap();
            channels.streams.try_send(Incoming::StreamFailed { to: NodeId([0; 16]) }).unwrap();
        }
        drop(channels);
        let mut packets = Vec::new();
        while let Some(incoming) = inbox.recv().await {
            packets.push(matches!(incoming, Incoming::Packet { .. }));
        }
        assert_eq!(packets, [true, false, true, false, true, false, true, false]);
        assert!(inbox.try_recv().is_none());
    }
}
