//! Coordinator selection and request framing for the two lock services, `name_claims` and `row_locks`.
//!
//! Each key has a coordinator, which every node computes from its member list by rendezvous hashing. The two
//! sides of a partition choose different coordinators, so the locks are best-effort.

use std::{cmp::Reverse, time::Duration};

use netdb::{MemberState, NetDb, NodeId, Stopped};
use netnode_plan::rendezvous;
use tokio::time::timeout;

/// How long to wait for the response of one coordinator.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A lock service's rule for choosing the coordinator. The rule is part of the protocol: hosts that run
/// different releases exclude each other only if they choose the same node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    /// The states in which a member can be a coordinator.
    pub(crate) eligible: &'static [MemberState],
    /// Maximum number of candidates to try until one responds.
    pub(crate) max_candidates: usize,
}

impl Selection {
    /// Returns the nodes to try for `key`, highest rendezvous hash first.
    pub(crate) fn candidates(
        self,
        key: &[u8],
        members: impl IntoIterator<Item = (NodeId, MemberState)>,
    ) -> Vec<NodeId> {
        let eligible = members.into_iter().filter(|(_, state)| self.eligible.contains(state));
        let mut nodes: Vec<NodeId> = eligible.map(|(node, _)| node).collect();
        nodes.sort_by_cached_key(|node| Reverse((rendezvous::bid(key, node), *node)));
        nodes.truncate(self.max_candidates);
        nodes
    }
}

/// Sends the requests of one lock service to its coordinators.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    db: NetDb,
    topic: &'static str,
    selection: Selection,
}

impl Client {
    pub(crate) fn new(db: &NetDb, topic: &'static str, selection: Selection) -> Self {
        Self { db: db.clone(), topic, selection }
    }

    /// Tries the candidates for `key` in order. Returns the first node that responds, with its response.
    pub(crate) async fn ask(
        &self,
        key: &[u8],
        body: &[u8],
    ) -> Result<Option<(NodeId, Vec<u8>)>, Stopped> {
        let members = self.db.members().await?;
        let candidates =
            self.selection.candidates(key, members.iter().map(|info| (info.member.id, info.state)));
        for node in candidates {
            if let Some(response) = self.send_to_node(node, body).await {
                return Ok(Some((node, response)));
            }
        }
        Ok(None)
    }

    /// Sends a request to a known coordinator. Returns `None` if the request is refused or times out.
    pub(crate) async fn send_to_node(&self, node: NodeId, body: &[u8]) -> Option<Vec<u8>> {
        timeout(RESPONSE_TIMEOUT, self.db.ask(node, self.topic, body)).await.ok()?.ok()
    }
}

/// Encodes a request: an opcode, the ID of the object concerned, and a service-specific payload.
pub(crate) fn encode(opcode: u8, id: [u8; 16], payload: &[u8]) -> Vec<u8> {
    [&[opcode], id.as_slice(), payload].concat()
}

/// The inverse of [`encode`]. Returns `None` if the request is truncated.
pub(crate) fn decode(body: &[u8]) -> Option<(u8, [u8; 16], &[u8])> {
    let (opcode, rest) = body.split_first()?;
    let (id, payload) = rest.split_first_chunk()?;
    Some((*opcode, *id, payload))
}
