//! Passes packets, stream messages, admission checks and join requests from the transport to the core.
//!
//! Apart from accepting a replica's shared secret, all admission decisions are made by the core.

use netdb_core::node::{self, TokenAnswer as Answer};
use netdb_gossip::{Incoming, JoinRefusal, Refusal, TokenAnswer};
use netdb_gossip_core::{identity::PublicIdentity, token::TokenId};
use zeroize::Zeroizing;

use super::Driver;
use crate::{joiners, reply::Reply, storage::StorageError};

impl Driver {
    pub(super) fn handle_incoming(&mut self, incoming: Incoming) {
        if self.node.is_held() {
            // Dropping a request fails its handshake.
            return;
        }
        let now = self.now();
        match incoming {
            Incoming::Packet { from, mut bytes } => {
                self.node.handle_packet(now, from, &mut bytes);
            }
            Incoming::Stream { from, message } => self.node.handle_stream(now, from, &message),
            Incoming::StreamFailed { to } => self.on_stream_failure(to),
            Incoming::Admission { identity, reply } => {
                let _ = reply.send(self.node.is_admitted(&identity));
            }
            Incoming::Token { token_id, reply } => {
                self.transport.require_version(self.node.protocol_version());
                let answer = match self.token_answer(token_id) {
                    Answer::Psk(psk) => TokenAnswer::Good(Zeroizing::new(psk)),
                    refused => TokenAnswer::Refused(refusal(&refused)),
                };
                let _ = reply.send(answer);
            }
            Incoming::Join { identity, token_id, request, reply } => {
                self.handle_join(identity, token_id, request, reply);
            }
        }
    }

    fn token_answer(&self, id: TokenId) -> Answer {
        match &self.replica {
            Some(replica) if replica.token.id() == id => Answer::Psk(*replica.token.psk()),
            _ => self.node.token_answer(id, self.now().wall),
        }
    }

    fn handle_join(
        &mut self,
        identity: PublicIdentity,
        token_id: TokenId,
        request: Vec<u8>,
        reply: Reply<Result<Vec<u8>, JoinRefusal>>,
    ) {
        // Check the join token again, because it may have been rotated since the handshake began.
        match self.token_answer(token_id) {
            Answer::Psk(_) => {}
            refused => {
                let _ = reply.send(Err(refusal(&refused).into()));
                return;
            }
        }
        #[cfg(feature = "unstable")]
        if let Some(body) = joiners::body(&request) {
            return joiners::queue::dispatch(
                self.joiners.as_ref(),
                identity.node_id(),
                body,
                reply,
            );
        }
        #[cfg(not(feature = "unstable"))]
        if joiners::body(&request).is_some() {
            return drop(reply.send(Err(joiners::unhandled())));
        }
        self.change_durably(
            reply,
            move |node, now| {
                node.admit(now, &identity, &request).map_err(|refused| match refused {
                    node::Refusal::Full(_) => Refusal::ClusterFull.into(),
                    node::Refusal::Starting => Refusal::Busy.into(),
                    refused @ (node::Refusal::Malformed | node::Refusal::Evicted) => {
                        JoinRefusal::Text(refused.to_string())
                    }
                })
            },
            // Report a storage error as `Busy`. The joining node can't fix this node's disk, but it can try another
            // member.
            |_: StorageError| Refusal::Busy.into(),
        );
    }
}

fn refusal(answer: &Answer) -> Refusal {
    match answer {
        Answer::Expired => Refusal::TokenExpired,
        Answer::Unknown | Answer::Psk(_) => Refusal::TokenUnknown,
    }
}
