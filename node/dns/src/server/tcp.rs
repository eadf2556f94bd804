//! Queries over TCP (RFC 7766): one task for each connection, within the sandbox's limit.
//!
//! Must never let a silent or slow client hold a connection for long, nor read more queries than it can
//! answer.

use std::{io, sync::Arc};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{Client, ERROR_PAUSE, QueryAction};
use crate::{
    limits::{IDLE, MAX_PIPELINED, MAX_TCP_QUERY, WRITE_TIMEOUT},
    local::Scratch,
    wire::Via,
};

/// Maximum number of bytes per read.
const READ_CHUNK_LEN: usize = 2_048;
/// Size of the length prefix of each message (RFC 1035, section 4.2.2).
const LENGTH_PREFIX_LEN: usize = 2;

/// Serves the listener and its connections until the future is dropped.
pub(super) async fn run(client: &Client, listener: TcpListener) -> io::Result<()> {
    let counters = client.forwarder.counters();
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = accepted else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        // Wait for the sandbox to be below its connection limit. Meanwhile, further connections stay in the listener's
        // backlog.
        let slot = Arc::clone(&client.connections).acquire_owned();
        let Ok(Ok(slot)) = timeout_at(client.forwarder.deadline(), slot).await else {
            counters.refused_connections.add(1);
            continue;
        };
        counters.connections.add(1);
        let client = client.clone();
        connections.spawn(async move {
            let _slot = slot;
            if Connection::new(&client, stream).run().await.is_err() {
                client.forwarder.counters().cut_connections.add(1);
            }
        });
    }
}

/// One connection. Forwarded answers are sent as they arrive, in any order (RFC 7766, section 7).
struct Connection<'a> {
    client: &'a Client,
    reader: OwnedReadHalf,
    writer: OwnedWriteHalf,
    /// Bytes read and not handled yet; at most a query and a chunk.
    unread: Vec<u8>,
    waiting: FuturesUnordered<BoxFuture<'a, Vec<u8>>>,
    scratch: Scratch,
    out: Vec<u8>,
}

/// The client was too slow, or sent something other than a query.
struct AbortConnection;

impl<'a> Connection<'a> {
    fn new(client: &'a Client, stream: TcpStream) -> Self {
        // Disable Nagle's algorithm, because responses are small and the client waits for each one.
        let _ = stream.set_nodelay(true);
        let (reader, writer) = stream.into_split();
        let (unread, out) = (Vec::new(), Vec::new());
        let (waiting, scratch) = (FuturesUnordered::new(), Scratch::default());
        Self { client, reader, writer, unread, waiting, scratch, out }
    }

    async fn run(&mut self) -> Result<(), AbortConnection> {
        let mut chunk = vec![0; READ_CHUNK_LEN];
        let mut idle = Instant::now() + IDLE;
        let mut open = true;
        loop {
            while self.waiting.len() < MAX_PIPELINED
                && let Some(query) = self.next_query()?
            {
                idle = Instant::now() + IDLE;
                self.answer(&query).await?;
            }
            if !open && self.waiting.is_empty() {
                return Ok(());
            }
            tokio::select! {
                read = self.reader.read(&mut chunk), if open && self.waiting.len() < MAX_PIPELINED => {
                    // At the end of the input, stop reading but keep the connection open, because a client may
                    // half-close it and still wait for answers.
                    let count = read.unwrap_or(0);
                    open = count > 0;
                    self.unread.extend_from_slice(chunk.get(..count).unwrap_or_default());
                }
                Some(answer) = self.waiting.next() => {
                    idle = Instant::now() + IDLE;
                    self.write(&answer).await?;
                }
                () = sleep_until(idle), if self.waiting.is_empty() => return Err(AbortConnection),
            }
        }
    }

    /// Removes a complete query from the bytes read.
    fn next_query(&mut self) -> Result<Option<Vec<u8>>, AbortConnection> {
        let Some((prefix, rest)) = self.unread.split_first_chunk::<LENGTH_PREFIX_LEN>() else {
            return Ok(None);
        };
        let length = usize::from(u16::from_be_bytes(*prefix));
        if length > MAX_TCP_QUERY {
            return Err(AbortConnection);
        }
        let Some(query) = rest.get(..length).map(<[u8]>::to_vec) else { return Ok(None) };
        self.unread.drain(..LENGTH_PREFIX_LEN + length);
        Ok(Some(query))
    }

    async fn answer(&mut self, query: &[u8]) -> Result<(), AbortConnection> {
        let client = self.client;
        client.forwarder.counters().tcp_queries.add(1);
        match client.handle_query(query, Via::Tcp, &mut self.scratch, &mut self.out) {
            QueryAction::Answered => {
                let answer = std::mem::take(&mut self.out);
                self.write(&answer).await?;
                self.out = answer;
                Ok(())
            }
            // On a stream, anything but a query is a protocol error.
            QueryAction::Dropped => Err(AbortConnection),
            QueryAction::Wait(waiting) => {
                self.waiting.push(Box::pin(client.resolve_deferred(waiting)));
                Ok(())
            }
        }
    }

    async fn write(&mut self, answer: &[u8]) -> Result<(), AbortConnection> {
        let Ok(length) = u16::try_from(answer.len()) else { return Err(AbortConnection) };
        // Send the length and the answer in one write, because some clients don't wait for a second TCP segment.
        let message = [&length.to_be_bytes(), answer].concat();
        match timeout(WRITE_TIMEOUT, self.writer.write_all(&message)).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(AbortConnection),
        }
    }
}
