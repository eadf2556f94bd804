//! The stored format of a range, which is a row of a `Cluster` table.
//!
//! The key is (space, first number). A range extends to its `end` or to the next row, whichever comes first.
//! A single write can therefore split a range, and a missing row never makes the preceding range appear
//! longer.

use alloc::vec::Vec;

use netdb_core::records;
use netdb_gossip_core::{codec::Malformed, identity::NodeId};
use serde::{Deserialize, Serialize};

/// Maximum length of a space's ID, in bytes.
pub const MAX_SPACE_ID: usize = 128;
/// Maximum number of nodes that a row lists as permanently down. The successor finds any others in the
/// roster.
pub const MAX_DOWN: usize = 64;

/// A range of numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The exclusive end of the range at the time of the write.
    pub end: u128,
    /// Increases with every write: by the holder, by a recipient that has the holder's confirmation, or by a
    /// takeover.
    pub version: u64,
    /// The node that may allocate from the range and change it.
    pub holder: NodeId,
    /// Whether the range is in use or is being transferred.
    pub state: State,
    /// A rough, rarely refreshed hint of how many numbers in the range are free. It is the number of bits needed to
    /// write that count.
    pub free_bits: u8,
}

/// The transfer state of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// The holder allocates from the range.
    Held,
    /// The range is being transferred to the specified node, and nothing is allocated from it. That node may accept the
    /// range once the holder confirms that this row is on its disk.
    Promised(NodeId),
    /// The holder is taking the range over from a permanently failed node, and does not allocate from it yet.
    Inherited {
        /// The previous holder.
        from: NodeId,
        /// The nodes that the administrator declared permanently down, at most [`MAX_DOWN`].
        down: Vec<NodeId>,
    },
}

impl Row {
    /// Encodes the row as a table value.
    pub fn encode(&self) -> Vec<u8> {
        records::encode(self)
    }

    /// Decodes a table value.
    ///
    /// # Errors
    /// The bytes are malformed, or a field is out of bounds.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let row: Self = records::decode(bytes)?;
        let too_many = matches!(&row.state, State::Inherited { down, .. } if down.len() > MAX_DOWN);
        if too_many || row.version == u64::MAX { Err(Malformed) } else { Ok(row) }
    }

    pub(super) fn is_promise(&self, from: NodeId, to: NodeId, version: u64) -> bool {
        self.holder == from && self.version == version && self.state == State::Promised(to)
    }
}

/// The key of a range's row.
pub fn key(space: &[u8], start: u128) -> Vec<u8> {
    [space, start.to_be_bytes().as_slice()].concat()
}

/// Splits a row key into the space ID and the first number.
pub fn parse_key(key: &[u8]) -> Option<(&[u8], u128)> {
    let (space, start) = key.split_last_chunk::<16>()?;
    (1..=MAX_SPACE_ID).contains(&space.len()).then(|| (space, u128::from_be_bytes(*start)))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn range_rows_and_keys_round_trip() {
        let state = State::Inherited { from: NodeId([2; 16]), down: vec![NodeId([2; 16])] };
        let row = Row { end: 1 << 64, version: 9, holder: NodeId([1; 16]), state, free_bits: 64 };
        assert_eq!(Row::decode(&row.encode()), Ok(row.clone()));
        assert_eq!(parse_key(&key(b"web/v4", 77)), Some((&b"web/v4"[..], 77)));
        assert_eq!(parse_key(&[0; 16]), None);
        assert_eq!(parse_key(&[0; 16 + MAX_SPACE_ID + 1]), None);
        let down = vec![NodeId([2; 16]); MAX_DOWN + 1];
        let state = State::Inherited { from: NodeId([2; 16]), down };
        assert_eq!(Row::decode(&Row { state, ..row.clone() }.encode()), Err(Malformed));
        assert_eq!(Row::decode(&Row { version: u64::MAX, ..row }.encode()), Err(Malformed));
    }
}
