//! The messages of the replication protocol, and their encoding. [`crate::node`] sends and handles them.

mod batch;
mod bytes;
pub mod inspect;
mod manifests;
mod tally;

use alloc::vec::Vec;

use netdb_gossip_core::{
    codec,
    evictions::{AdmissionSecret, Eviction},
    identity::{Name, NodeId},
    keyring::Keyring,
    relay::Span,
};
use serde::{Deserialize, Serialize};

use self::inspect::{Answer, Question};
pub(crate) use self::manifests::{Include, KEYS_COST, MANIFEST_COST, UnverifiedManifest};
pub use self::{
    batch::{Batch, BatchBuilder, Unpacked},
    tally::{MessageKind, Tallies, Tally},
};
use crate::entry::{Dot, Writer};

/// Version of the messages, the first byte of each.
const VERSION: u8 = 1;

/// A message between two nodes, sent in an acknowledged frame if it fits, else on a stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Message {
    /// New writes, which the receiver forwards to its part of the broadcast tree.
    Push(Push),
    /// Hashes of several networks, to be compared with the receiver's.
    Compare(Vec<Compare>),
    /// The response to `Compare` that lists the networks whose hashes matched. Each flag says whether the sender's
    /// replica of that network is itself in sync.
    Same(Vec<(Name, bool)>),
    /// The answering node is not attached to the network.
    NotAttached(Name),
    /// One step of the search for writers whose received writes differ between two nodes. Each part covers a range of
    /// writer hashes.
    Received {
        /// The network being compared.
        network: Name,
        /// Writes after this timestamp are excluded, because they may be in transit.
        cutoff: u64,
        /// Ranges that differ, or may differ.
        parts: Vec<Part<Reached>>,
    },
    /// One step of the search for rows that differ between two nodes. Each part covers a range of row key hashes.
    Held {
        /// The network being compared.
        network: Name,
        /// Ranges that differ, or may differ.
        parts: Vec<Part<Holding>>,
    },
    /// Requests rows.
    Pull(Pull),
    /// The response to a `Pull`: rows, and the sequence numbers up to which they complete each writer's writes.
    Chunk(Chunk),
    /// Writes that the sender received but no longer holds, because they were deleted or replaced.
    Gone {
        /// The network that the writes belong to.
        network: Name,
        /// The writes that the sender no longer stores.
        gone: Vec<Gone>,
        /// Whether the sender dropped the writes because their owner was down for too long, as opposed to
        /// their being deleted.
        forgotten: bool,
    },
    /// Requests the keyring, because one side can't decrypt the other's packets.
    KeysWanted,
    /// The keyring with the admission rows.
    Keys {
        /// The sender's cluster keys.
        keyring: Keyring,
        /// The admission rows.
        admitted: Batch,
    },
    /// A diagnostic query about the receiver's tables, with its ID. Sent only on streams.
    Question(u64, Question),
    /// The response to a diagnostic query, with the query's ID.
    Answer(u64, Answer),
    /// An application request: its ID, topic and body.
    Request(u64, Name, #[serde(with = "serde_bytes")] Vec<u8>),
    /// The response to an application request, with the request's ID. The body is `None` if the topic is not served.
    Response(u64, #[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// All evictions that the sender knows, and the latest admission secret. On streams only.
    Evictions(Vec<Eviction>, Option<AdmissionSecret>),
    /// Like [`Held`](Self::Held), but also compares stamps and values. Replaces `Held` from protocol version
    /// 6.
    Contents {
        /// The network being compared.
        network: Name,
        /// Ranges that differ, or may differ.
        parts: Vec<Part<Content>>,
    },
}

/// A write that a node has received but doesn't store, because the write was deleted or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// The ID of the deleted or replaced write.
    pub dot: Dot,
    /// The ID of the replacing write, if known. A node must keep the old write until it has received the
    /// replacement.
    pub by: Option<Dot>,
}

/// New writes for the receiver to merge and forward.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Push {
    /// The network that the writes belong to.
    pub network: Name,
    /// The other nodes to which the receiver has to forward the writes.
    pub span: Option<Span>,
    /// The encoded writes.
    pub batch: Batch,
}

/// The hashes of one network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Compare {
    /// The network being compared.
    pub network: Name,
    /// Writes after this timestamp are excluded from both hashes, because they may be in transit.
    pub cutoff: u64,
    /// Hash over the received writes.
    pub received: u64,
    /// Hash over the stored rows.
    pub held: u64,
}

/// One range in a set reconciliation exchange.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Part<T> {
    /// The lowest key hash in the range.
    pub from: u64,
    /// The highest key hash in the range, inclusive.
    pub through: u64,
    /// The sender's hash or items for the range.
    pub content: PartContent<T>,
}

/// The content of a range on one side.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PartContent<T> {
    /// The sum of the hashes of the items in the range.
    Hash(u64),
    /// All of the sender's items in the range.
    Items(Vec<T>),
    /// The response to `Items`: the sender's items that were missing from that list.
    Differing(Vec<T>),
}

/// The sequence number up to which a node has received all writes of one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The writer that the sequence number belongs to.
    pub writer: Writer,
    /// The highest contiguous sequence.
    pub contiguous: u64,
}

/// Identifies a stored row and its version in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The hash of the row's key.
    pub place: u64,
    /// The ID of the row's latest write.
    pub dot: Dot,
}

/// A stored row with its content hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The row's key hash and write ID.
    pub holding: Holding,
    /// A hash that covers the row's timestamp and value.
    pub hash: u64,
}

impl<T> Part<T> {
    /// Converts the items, keeping the range.
    pub(crate) fn map<U>(self, convert: impl Fn(T) -> U) -> Part<U> {
        let all = |items: Vec<T>| items.into_iter().map(convert).collect();
        let content = match self.content {
            PartContent::Hash(hash) => PartContent::Hash(hash),
            PartContent::Items(items) => PartContent::Items(all(items)),
            PartContent::Differing(items) => PartContent::Differing(all(items)),
        };
        Part { from: self.from, through: self.through, content }
    }
}

/// A request for rows. Stateless: the serving node keeps nothing between chunks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pull {
    /// The network whose rows are requested.
    pub network: Name,
    /// Chosen by the requesting node, and repeated in each chunk.
    pub id: u64,
    /// The requested rows.
    pub what: PullWhat,
}

/// The rows that a pull requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PullWhat {
    /// All rows in order, starting after the resume point.
    All(Option<Resume>),
    /// The writes in these sequence ranges. In a follow-up request, the first range starts where the last
    /// chunk ended.
    Ranges(Vec<Want>),
    /// Individual writes, by ID.
    Dots(Vec<Dot>),
}

/// The last row that was sent in response to a request for all rows. The next chunk continues after this row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The table of the last row sent.
    pub table: Name,
    /// The lifetime of that table.
    pub lifetime: crate::entry::Lifetime,
    /// The key of the last row sent.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The owner of the last row sent.
    pub owner: NodeId,
}

/// A requested range of one writer's writes, with sequence numbers in `(after, through]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The writer whose writes are requested.
    pub writer: Writer,
    /// The exclusive start of the range.
    pub after: u64,
    /// The inclusive end of the range.
    pub through: u64,
}

/// Part of the response to a pull.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The network that the rows belong to.
    pub network: Name,
    /// The pull's ID.
    pub id: u64,
    /// Identifies the sender's replica of the network. If it changes during a pull, the chunks come from different
    /// replicas and can't be combined.
    pub copy: u64,
    /// The rows in this chunk.
    pub batch: Batch,
    /// For each listed writer, the sequence number up to which the chunks so far contain all of the sender's
    /// writes.
    pub complete: Vec<Reached>,
    /// Whether the sender's copy is in sync.
    pub synced: bool,
    /// Whether the sender may have purged tombstones in the requested ranges. If so, the receiver must also compare its
    /// stored rows with the sender's to find the deletions.
    pub purged: bool,
    /// The request for the rest; `None` at the end.
    pub more: Option<PullWhat>,
}

/// Encodes a message: a version, then the body.
pub fn encode(message: &Message) -> Vec<u8> {
    codec::encode(&(VERSION, message))
}

/// Encodes a push of an already encoded batch, with the same result as [`encode`].
///
/// The same batch goes to several peers with different spans; it is encoded once.
pub fn encode_push(network: &Name, span: Option<Span>, batch: &[u8]) -> Vec<u8> {
    const PUSH: u8 = 0;
    let mut bytes = codec::encode(&(VERSION, PUSH, network, span));
    bytes.extend_from_slice(batch);
    bytes
}

/// Maximum number of bytes before the batch in [`encode_push`], for a network of this name.
pub fn push_overhead(network: &Name) -> usize {
    1 + 1 + 1 + network.as_str().len() + 1 + 2 * 16
}

/// Decodes a message from an authenticated peer.
///
/// # Errors
/// Another version, or bytes that are not one whole message.
pub fn decode(bytes: &[u8]) -> Result<Message, codec::Malformed> {
    let (version, message): (u8, Message) = codec::decode(bytes)?;
    if version == VERSION { Ok(message) } else { Err(codec::Malformed) }
}

impl Message {
    /// The network that a message is about, if there is one.
    pub fn network(&self) -> Option<&Name> {
        match self {
            Self::Push(push) => Some(&push.network),
            Self::Pull(pull) => Some(&pull.network),
            Self::Chunk(chunk) => Some(&chunk.network),
            Self::NotAttached(network)
            | Self::Received { network, .. }
            | Self::Held { network, .. }
            | Self::Contents { network, .. }
            | Self::Gone { network, .. } => Some(network),
            // `Compare` covers several networks, and its handler responds separately to each network that this node is
            // not attached to.
            Self::Compare(_)
            | Self::Same(_)
            | Self::KeysWanted
            | Self::Keys { .. }
            | Self::Question(..)
            | Self::Answer(..)
            | Self::Request(..)
            | Self::Response(..)
            | Self::Evictions(..) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encode_push_produces_the_same_bytes_as_the_generic_message_encoder() {
        let network = Name::new(&"n".repeat(Name::MAX_LEN)).unwrap();
        let span = Some(Span::all_but(NodeId([7; 16])));
        let batch = codec::encode(&Batch::default());
        let bytes = encode_push(&network, span, &batch);
        assert_eq!(bytes.len(), push_overhead(&network) + batch.len());
        let push = Push { network, span, batch: Batch::default() };
        assert_eq!(bytes, encode(&Message::Push(push)));
    }
}
