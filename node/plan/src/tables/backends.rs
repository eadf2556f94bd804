//! Lists the backends on a network, and defines the messages with which a node that lacks the network's rows
//! requests that list.

use alloc::{collections::BTreeMap, vec::Vec};

use ipnet::IpNet;
use netdb_core::{records, view::OwnerState};
use netdb_gossip_core::{
    codec::Malformed,
    identity::{Name, NodeId},
};
use serde::{Deserialize, Serialize};

use crate::{
    records::{Backend, EndpointId, EndpointRecord, MAX_WEIGHT, NetworkId},
    tables::services::Tally,
};

/// Maximum size of the backend list in a response, in bytes, so that the response fits in a message.
pub const MAX_TOLD: usize = 48 * 1024;

/// A service backend, with the node that hosts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serving {
    /// The ID of the backend's endpoint.
    pub id: EndpointId,
    /// The node that hosts the endpoint.
    pub node: NodeId,
    /// The liveness of the hosting node.
    pub standing: NodeStatus,
    /// How often the endpoint has moved between nodes.
    pub moves: u32,
    /// The endpoint's DNS name.
    pub name: Name,
    /// The endpoint's addresses, each with the prefix length of its subnet.
    pub addresses: Vec<IpNet>,
    /// The endpoint's role in the service.
    pub backend: Backend,
}

/// The state of a backend's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeStatus {
    /// The node responds.
    Alive,
    /// The node may have failed.
    Suspect,
    /// The node has announced a restart.
    Restarting,
    /// The node was declared failed.
    Failed,
}

impl From<OwnerState> for NodeStatus {
    fn from(state: OwnerState) -> Self {
        match state {
            OwnerState::Alive => Self::Alive,
            OwnerState::Suspect => Self::Suspect,
            OwnerState::Restarting => Self::Restarting,
            OwnerState::Failed => Self::Failed,
        }
    }
}

impl Serving {
    /// Converts an endpoint's row. Returns `None` if the endpoint is not a backend.
    pub fn new(
        id: EndpointId,
        node: NodeId,
        state: OwnerState,
        record: EndpointRecord,
    ) -> Option<Self> {
        let EndpointRecord { name, addresses, moves, backend, .. } = record;
        Some(Self { id, node, standing: state.into(), moves, name, addresses, backend: backend? })
    }
}

/// Keeps one entry per endpoint. An endpoint that moves between nodes briefly has a row on both, and the new node's row
/// is kept.
pub fn settle(all: impl IntoIterator<Item = Serving>) -> Vec<Serving> {
    let mut by_endpoint: BTreeMap<EndpointId, Serving> = BTreeMap::new();
    for serving in all {
        let age = |serving: &Serving| (serving.moves, serving.node);
        match by_endpoint.get(&serving.id) {
            Some(other) if age(other) > age(&serving) => {}
            _ => drop(by_endpoint.insert(serving.id, serving)),
        }
    }
    by_endpoint.into_values().collect()
}

/// Counts the total number of backends, and how many of them accept new connections.
pub fn tally<'a>(all: impl IntoIterator<Item = &'a Serving>) -> Tally {
    let mut tally = Tally::default();
    for serving in all {
        tally.add(&serving.backend, serving.standing != NodeStatus::Failed);
    }
    tally
}

/// Encodes a request for the backends on a network, optionally limited to one service.
pub fn question(network: NetworkId, service: Option<&Name>) -> Vec<u8> {
    records::encode(&(network, service))
}

/// Decodes a request for backends.
///
/// # Errors
/// The bytes are malformed.
pub fn asked(question: &[u8]) -> Result<(NetworkId, Option<Name>), Malformed> {
    records::decode(question)
}

/// Encodes a response, truncating the list to [`MAX_TOLD`] bytes.
pub fn answer(all: &[Serving]) -> Vec<u8> {
    let mut size = 0;
    let fit = all.iter().take_while(|serving| {
        size += records::encode(serving).len();
        size <= MAX_TOLD
    });
    let included: Vec<&Serving> = fit.collect();
    records::encode(&(included.len() == all.len(), included))
}

/// Decodes a response into a completeness flag and the backends.
///
/// # Errors
/// The bytes are malformed.
pub fn answered(answer: &[u8]) -> Result<(bool, Vec<Serving>), Malformed> {
    let (is_complete, all): (bool, Vec<Serving>) = records::decode(answer)?;
    let is_valid = all.iter().all(|serving| serving.backend.weight <= MAX_WEIGHT);
    if is_valid { Ok((is_complete, all)) } else { Err(Malformed) }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn serving(n: u16, moves: u32, node: u8) -> Serving {
        let [high, low] = n.to_be_bytes();
        let mut id = [0; 16];
        id[..2].copy_from_slice(&[high, low]);
        Serving {
            id: EndpointId(id),
            node: NodeId([node; 16]),
            standing: NodeStatus::Alive,
            moves,
            name: name("e"),
            addresses: vec![format!("10.0.{high}.{low}/16").parse().unwrap()],
            backend: Backend::new(name("web"), name("web.1")),
        }
    }

    #[test]
    fn moved_backend_is_counted_only_on_its_new_node() {
        let (old, new, twin) = (serving(1, 0, 9), serving(1, 1, 1), serving(1, 1, 2));
        let other = serving(2, 0, 1);
        assert_eq!(settle([new.clone(), old, other.clone()]), [new.clone(), other.clone()]);
        assert_eq!(settle([twin.clone(), new]), [twin]);
        let failed = Serving { standing: NodeStatus::Failed, ..serving(3, 0, 1) };
        assert_eq!(tally(&[other, failed]), Tally { ready: 1, all: 2, last_resorts: 0 });
    }

    #[test]
    fn backend_request_round_trips() {
        let network = NetworkId([7; 16]);
        for service in [None, Some(name("web"))] {
            let bytes = question(network, service.as_ref());
            assert_eq!(asked(&bytes), Ok((network, service)));
        }
        assert_eq!(asked(&[1, 2, 3]), Err(Malformed));
        assert_eq!(answered(&[]), Err(Malformed));
    }

    #[test]
    fn backend_response_is_truncated_and_flagged_at_the_size_limit() {
        let one = records::encode(&serving(300, 0, 1)).len();
        let fit = MAX_TOLD / one;
        let all: Vec<Serving> = (0..).map(|n| serving(300 + n, 0, 1)).take(fit).collect();
        assert_eq!(answered(&answer(&all)), Ok((true, all.clone())));
        let more: Vec<Serving> = (0..).map(|n| serving(300 + n, 0, 1)).take(fit + 1).collect();
        assert_eq!(answered(&answer(&more)), Ok((false, all)));
        let heavy = Backend { weight: MAX_WEIGHT + 1, ..Backend::new(name("a"), name("b")) };
        let heavy = Serving { backend: heavy, ..serving(1, 0, 1) };
        assert_eq!(answered(&answer(&[heavy])), Err(Malformed));
    }
}
