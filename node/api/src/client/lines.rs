//! Splits a streaming response body into lines of at most [`MAX_LINE`] bytes.

use std::collections::VecDeque;

use http_body_util::BodyExt;
use hyper::body::Incoming;

use super::ClientError;

/// The maximum line length in bytes. It fits an update event whose old and new values both have the maximum size and
/// worst-case escaping.
pub(super) const MAX_LINE: usize = 2 << 20;

/// Received bytes that have not been returned as a line yet.
#[derive(Default)]
pub(super) struct LineBuffer {
    bytes: VecDeque<u8>,
    /// The number of leading bytes already searched for a newline.
    searched: usize,
}

/// A line is over the limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TooLong;

impl LineBuffer {
    pub(super) fn push(&mut self, data: &[u8]) {
        self.bytes.extend(data);
    }

    /// Takes the next complete line, without its terminator.
    pub(super) fn next(&mut self) -> Result<Option<Vec<u8>>, TooLong> {
        let found = self.bytes.iter().skip(self.searched).position(|byte| *byte == b'\n');
        let Some(offset) = found else {
            self.searched = self.bytes.len();
            return if self.bytes.len() > MAX_LINE { Err(TooLong) } else { Ok(None) };
        };
        let mut line: Vec<u8> = self.bytes.drain(..=self.searched + offset).collect();
        line.pop();
        line.pop_if(|last| *last == b'\r');
        self.searched = 0;
        if line.len() > MAX_LINE { Err(TooLong) } else { Ok(Some(line)) }
    }

    /// Takes the unterminated last line after the body has ended.
    pub(super) fn take_remainder(&mut self) -> Vec<u8> {
        self.searched = 0;
        std::mem::take(&mut self.bytes).into()
    }
}

/// The lines of one body.
pub(super) struct Lines {
    body: Incoming,
    buffer: LineBuffer,
}

impl Lines {
    pub(super) fn new(body: Incoming) -> Self {
        Self { body, buffer: LineBuffer::default() }
    }

    /// The next line; `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        loop {
            let too_long = |TooLong| {
                ClientError::NotUnderstood("a line exceeds the limit of 2 MiB".to_owned())
            };
            if let Some(line) = self.buffer.next().map_err(too_long)? {
                return Ok(Some(line));
            }
            let Some(frame) = self.body.frame().await else {
                let rest = self.buffer.take_remainder();
                return Ok((!rest.is_empty()).then_some(rest));
            };
            if let Some(data) = frame.map_err(ClientError::broken)?.data_ref() {
                self.buffer.push(data);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_reassembled_from_arbitrary_chunks() {
        let mut buffer = LineBuffer::default();
        for piece in ["a", "b\nc\r", "\n\n", "d"] {
            buffer.push(piece.as_bytes());
        }
        let mut lines = Vec::new();
        while let Some(line) = buffer.next().unwrap() {
            lines.push(line);
        }
        assert_eq!(lines, [b"ab".to_vec(), b"c".to_vec(), b"".to_vec()]);
        assert_eq!(buffer.take_remainder(), b"d");
    }

    #[test]
    fn line_buffer_enforces_the_maximum_line_length() {
        let mut buffer = LineBuffer::default();
        buffer.push(&vec![b'x'; MAX_LINE]);
        assert_eq!(buffer.next(), Ok(None));
        buffer.push(b"\n");
        assert_eq!(buffer.next().unwrap().unwrap().len(), MAX_LINE);
        buffer.push(&vec![b'x'; MAX_LINE + 1]);
        assert_eq!(buffer.next(), Err(TooLong));
    }
}
