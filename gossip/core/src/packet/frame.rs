//! Encodes and parses the frames inside a packet. The meaning of each frame kind is defined by
//! [`crate::link`].

use alloc::vec::Vec;

use super::varint;

/// One message of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The kind of message.
    pub kind: u8,
    /// The frame's payload.
    pub body: &'a [u8],
}

/// The frames of an opened packet, in order. All were checked when it was opened.
#[derive(Clone, Debug, Default)]
pub struct Frames<'a>(&'a [u8]);

impl<'a> Frames<'a> {
    /// Checks that `bytes` are whole frames, one after the other.
    pub(super) fn check(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = Self(bytes);
        while rest.next().is_some() {}
        rest.0.is_empty().then_some(Self(bytes))
    }

    fn first(&self) -> Option<(Frame<'a>, &'a [u8])> {
        let (&kind, mut rest) = self.0.split_first()?;
        let len = usize::from(u16::try_from(varint::take(&mut rest)?).ok()?);
        let (body, rest) = rest.split_at_checked(len)?;
        Some((Frame { kind, body }, rest))
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Frame<'a>;
    fn next(&mut self) -> Option<Frame<'a>> {
        let (frame, rest) = self.first()?;
        self.0 = rest;
        Some(frame)
    }
}

/// Bytes that a frame with a body of `len` bytes takes in a packet.
pub(crate) fn encoded_len(len: usize) -> usize {
    1 + varint::len(len as u64) + len
}

/// Appends a frame whose body is the concatenation of `parts`, `len` bytes in all.
pub(super) fn put(kind: u8, len: usize, parts: &[&[u8]], to: &mut Vec<u8>) {
    to.push(kind);
    varint::put(len as u64, to);
    for part in parts {
        to.extend_from_slice(part);
    }
}
