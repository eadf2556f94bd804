//! Records: the framing of messages on a stream after the handshake.
//!
//! This module must never allocate by a length that a peer claims, only as bytes arrive.
//!
//! A record is `length u16 | Noise message`; the plain text starts with its kind:
//!
//! ```text
//! 0 Start     total length u32 | first part      begins a message
//! 1 Continue  next part
//! 2 Ack       messages received so far u64       cumulative; Ack 0 says "you are admitted"
//! 3 Close     (empty)                            no message follows; acks still may
//! ```

use std::{io, sync::Arc};

use snow::StatelessTransportState;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::Instant,
};

use crate::handshake::SecureSession;

/// Maximum size of a record's ciphertext, which is Noise's message size limit.
const MAX_RECORD: usize = 65_535;
const TAG_LEN: usize = 16;

/// Maximum number of message bytes that this node puts in one record, so that acks can be interleaved and
/// stream buffers stay small. A peer may use up to [`MAX_RECORD`].
pub(crate) const MAX_PART: usize = 16 * 1024;

const KIND_START: u8 = 0;
const KIND_CONTINUE: u8 = 1;
const KIND_ACK: u8 = 2;
const KIND_CLOSE: u8 = 3;

pub(crate) type StreamReader = Reader<BufReader<OwnedReadHalf>>;
pub(crate) type StreamWriter = Writer<OwnedWriteHalf>;

/// Splits a connection into an encrypted reader and writer.
pub(crate) fn split_encrypted(
    stream: TcpStream,
    secured: &SecureSession,
) -> (StreamReader, StreamWriter) {
    let (read, write) = stream.into_split();
    let reader = Reader::new(BufReader::new(read), Arc::clone(&secured.session));
    (reader, Writer::new(write, Arc::clone(&secured.session)))
}

/// Why no further record can be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    /// The connection ended between two records.
    #[error("closed")]
    Ended,
    /// The connection broke.
    #[error("broken: {0}")]
    Io(#[from] io::Error),
    /// The deadline passed.
    #[error("the peer is too slow")]
    Slow,
    /// The record is malformed, fails to decrypt, or is invalid in the current state.
    #[error("malformed")]
    Malformed,
    /// The announced message is over the limit.
    #[error("the message exceeds the size limit")]
    Oversized,
}

/// A decoded record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    /// Begins a message of `total` bytes.
    Start { total: usize, part: &'a [u8] },
    /// The next part of the message.
    Continue(&'a [u8]),
    /// The peer has received this many messages.
    Ack(u64),
    /// The peer sends no more messages.
    Close,
}

impl<'a> Record<'a> {
    fn parse(plaintext: &'a [u8]) -> Result<Self, RecordError> {
        match plaintext.split_first() {
            Some((&KIND_START, rest)) => {
                let (total, part) = rest.split_first_chunk().ok_or(RecordError::Malformed)?;
                let total = usize::try_from(u32::from_be_bytes(*total));
                Ok(Self::Start { total: total.map_err(|_| RecordError::Malformed)?, part })
            }
            Some((&KIND_CONTINUE, part)) if !part.is_empty() => Ok(Self::Continue(part)),
            Some((&KIND_ACK, rest)) => {
                let count = rest.try_into().map_err(|_| RecordError::Malformed)?;
                Ok(Self::Ack(u64::from_be_bytes(count)))
            }
            Some((&KIND_CLOSE, [])) => Ok(Self::Close),
            _ => Err(RecordError::Malformed),
        }
    }
}

/// Reads and decrypts records from a stream.
pub(crate) struct Reader<R> {
    io: R,
    session: Arc<StatelessTransportState>,
    nonce: u64,
    ciphertext: Vec<u8>,
    plaintext: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(crate) fn new(io: R, session: Arc<StatelessTransportState>) -> Self {
        Self { io, session, nonce: 0, ciphertext: Vec::new(), plaintext: Vec::new() }
    }

    /// Reads the next record. Waits for its first byte until `start_deadline` (without limit if `None`), then at
    /// most `read_timeout` for the rest.
    pub(crate) async fn next(
        &mut self,
        start_deadline: Option<Instant>,
        read_timeout: std::time::Duration,
    ) -> Result<Record<'_>, RecordError> {
        let first = self.first_byte(start_deadline).await?;
        let rest = tokio::time::timeout(read_timeout, self.read_rest(first));
        rest.await.map_err(|_| RecordError::Slow)??;
        let len = self.ciphertext.len().checked_sub(TAG_LEN).ok_or(RecordError::Malformed)?;
        self.plaintext.resize(len, 0);
        self.session
            .read_message(self.nonce, &self.ciphertext, &mut self.plaintext)
            .map_err(|_| RecordError::Malformed)?;
        self.nonce += 1;
        Record::parse(&self.plaintext)
    }

    async fn first_byte(&mut self, start_deadline: Option<Instant>) -> Result<u8, RecordError> {
        let byte = self.io.read_u8();
        let read = match start_deadline {
            Some(until) => {
                tokio::time::timeout_at(until, byte).await.map_err(|_| RecordError::Slow)?
            }
            None => byte.await,
        };
        match read {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(RecordError::Ended),
            other => Ok(other?),
        }
    }

    async fn read_rest(&mut self, first: u8) -> Result<(), RecordError> {
        let second = self.io.read_u8().await?;
        self.ciphertext.resize(usize::from(u16::from_be_bytes([first, second])), 0);
        self.io.read_exact(&mut self.ciphertext).await?;
        Ok(())
    }

    /// Reads one whole message of at most `max` bytes before `deadline`, skipping acks: for exchanges of one
    /// request and one response.
    pub(crate) async fn message(
        &mut self,
        max: usize,
        deadline: Instant,
    ) -> Result<Vec<u8>, RecordError> {
        let mut partial = None;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.next(Some(deadline), left).await? {
                Record::Ack(_) => {}
                record => {
                    if let Some(message) = PartialMessage::take(&mut partial, &record, max)? {
                        return Ok(message);
                    }
                }
            }
        }
    }

    /// Reads and discards until the peer closes the connection, which proves that it has received
    /// everything.
    pub(crate) async fn wait_for_close(&mut self, deadline: Instant) {
        let mut discard = [0; 512];
        while let Ok(Ok(1..)) = tokio::time::timeout_at(deadline, self.io.read(&mut discard)).await
        {
        }
    }
}

/// A message that is being reassembled from records.
pub(crate) struct PartialMessage {
    bytes: Vec<u8>,
    total: usize,
}

impl PartialMessage {
    /// Adds a Start or Continue record; returns the message once it is complete.
    pub(crate) fn take(
        partial: &mut Option<Self>,
        record: &Record<'_>,
        max: usize,
    ) -> Result<Option<Vec<u8>>, RecordError> {
        let (mut message, part) = match (partial.take(), record) {
            (None, Record::Start { total, part }) if *total <= max => {
                (Self { bytes: Vec::new(), total: *total }, part)
            }
            (None, Record::Start { .. }) => return Err(RecordError::Oversized),
            (Some(message), Record::Continue(part)) => (message, part),
            _ => return Err(RecordError::Malformed),
        };
        if part.len() > message.total - message.bytes.len() {
            return Err(RecordError::Malformed);
        }
        // Grows by doubling, but never beyond the size of the message.
        let left = message.total - message.bytes.len();
        message.bytes.reserve_exact(left.min(message.bytes.len().max(part.len())));
        message.bytes.extend_from_slice(part);
        if message.bytes.len() == message.total {
            return Ok(Some(message.bytes));
        }
        *partial = Some(message);
        Ok(None)
    }
}

/// Encrypts and writes records to a stream.
pub(crate) struct Writer<W> {
    io: W,
    session: Arc<StatelessTransportState>,
    nonce: u64,
    plaintext: Vec<u8>,
    ciphertext: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub(crate) fn new(io: W, session: Arc<StatelessTransportState>) -> Self {
        Self { io, session, nonce: 0, plaintext: Vec::new(), ciphertext: Vec::new() }
    }

    /// Acknowledges that this many messages have been received.
    pub(crate) async fn ack(&mut self, taken: u64, deadline: Instant) -> Result<(), RecordError> {
        self.write(KIND_ACK, &taken.to_be_bytes(), &[], deadline).await
    }

    /// Announces that no message follows.
    pub(crate) async fn close(&mut self, deadline: Instant) -> Result<(), RecordError> {
        self.write(KIND_CLOSE, &[], &[], deadline).await
    }

    /// Begins a message: writes its first record and returns the rest.
    pub(crate) async fn start<'m>(
        &mut self,
        message: &'m [u8],
        deadline: Instant,
    ) -> Result<&'m [u8], RecordError> {
        let total = u32::try_from(message.len()).map_err(|_| RecordError::Oversized)?;
        let (part, rest) = message.split_at(message.len().min(MAX_PART));
        self.write(KIND_START, &total.to_be_bytes(), part, deadline).await?;
        Ok(rest)
    }

    /// Continues a message: writes one record and returns the rest.
    pub(crate) async fn continue_message<'m>(
        &mut self,
        left: &'m [u8],
        deadline: Instant,
    ) -> Result<&'m [u8], RecordError> {
        let (part, rest) = left.split_at(left.len().min(MAX_PART));
        self.write(KIND_CONTINUE, &[], part, deadline).await?;
        Ok(rest)
    }

    /// Writes one whole message: for exchanges of one request and one response.
    pub(crate) async fn message(
        &mut self,
        message: &[u8],
        deadline: Instant,
    ) -> Result<(), RecordError> {
        let mut left = self.start(message, deadline).await?;
        while !left.is_empty() {
            left = self.continue_message(left, deadline).await?;
        }
        Ok(())
    }

    /// Shuts down the writing direction of the connection.
    pub(crate) async fn finish(&mut self, deadline: Instant) {
        let _ = tokio::time::timeout_at(deadline, self.io.shutdown()).await;
    }

    async fn write(
        &mut self,
        kind: u8,
        head: &[u8],
        part: &[u8],
        deadline: Instant,
    ) -> Result<(), RecordError> {
        self.plaintext.clear();
        self.plaintext.push(kind);
        self.plaintext.extend_from_slice(head);
        self.plaintext.extend_from_slice(part);
        let len = self.plaintext.len() + TAG_LEN;
        let prefix = u16::try_from(len).map_err(|_| RecordError::Malformed)?;
        self.ciphertext.resize(2 + len, 0);
        let (length, body) = self.ciphertext.split_at_mut(2);
        length.copy_from_slice(&prefix.to_be_bytes());
        self.session
            .write_message(self.nonce, &self.plaintext, body)
            .map_err(|_| RecordError::Malformed)?;
        self.nonce += 1;
        let write = tokio::time::timeout_at(deadline, self.io.write_all(&self.ciphertext));
        Ok(write.await.map_err(|_| RecordError::Slow)??)
    }
}

// Check at compile time that a record with `MAX_PART` bytes of payload, its header and its tag fits in one Noise
// message.
const _: () = assert!(MAX_PART + 1 + 4 + TAG_LEN <= MAX_RECORD);
