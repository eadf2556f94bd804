//! A tap that decrypts what nodes send, and counts how often a payload leaves any node, repetitions
//! included.
//!
//! The world can decrypt packets because it knows every node's keyring. The tap never affects nodes,
//! except when it is told to lose certain datagrams.

use netdb_core::{
    node::Node,
    wire::{self, Message},
};
use netdb_gossip_core::identity::NodeId;

/// The payload to look for, and how often it was found.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wiretap {
    marker: Vec<u8>,
    lose_pushes: bool,
    found: u64,
}

impl Wiretap {
    /// Creates a tap that searches all traffic for the bytes `marker`. With `lose_pushes`, every datagram that pushes a
    /// write containing the marker is dropped.
    pub(crate) fn new(marker: &[u8], lose_pushes: bool) -> Self {
        Self { marker: marker.to_vec(), lose_pushes, found: 0 }
    }

    /// Whether there is a marker to look for.
    pub(crate) fn is_on(&self) -> bool {
        !self.marker.is_empty()
    }

    /// How often the marker was sent.
    pub(crate) fn found(&self) -> u64 {
        self.found
    }

    /// Examines a datagram from a node to `to`; returns whether it is to be lost.
    pub(crate) fn inspect_datagram(&mut self, node: &Node, to: NodeId, bytes: &[u8]) -> bool {
        let mut copy = bytes.to_vec();
        let opened = node.gossip().look_into(to, &mut copy);
        let mut lost = false;
        for frame in opened.into_iter().flat_map(|opened| opened.frames) {
            let found = occurrences(frame.body, &self.marker);
            self.found += found as u64;
            lost |= self.lose_pushes && found > 0 && is_push(frame.body);
        }
        lost
    }

    /// Examines a message on a stream.
    pub(crate) fn inspect_message(&mut self, message: &[u8]) {
        self.found += occurrences(message, &self.marker) as u64;
    }
}

fn is_push(frame: &[u8]) -> bool {
    matches!(wire::decode(frame), Ok(Message::Push(_)))
}

/// Counts how often `marker` is in `bytes`, without overlaps.
fn occurrences(bytes: &[u8], marker: &[u8]) -> usize {
    if marker.is_empty() {
        return 0;
    }
    let (mut rest, mut found) = (bytes, 0);
    while let Some(at) = rest.windows(marker.len()).position(|window| window == marker) {
        rest = rest.get(at + marker.len()..).unwrap_or_default();
        found += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_pattern_is_counted_without_overlapping_matches() {
        assert_eq!(occurrences(b"aXXXXbXXc", b"XX"), 3);
        assert_eq!(occurrences(b"aX", b"XX"), 0);
        assert_eq!(occurrences(b"aX", b""), 0);
    }
}
