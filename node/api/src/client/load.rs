//! Bulk loading, which streams rows in one request with backpressure from the daemon.

use std::io;

use bytes::Bytes;
use http_body_util::{
    Either,
    channel::{Channel, Sender},
};
use tokio::task::JoinHandle;

use super::{Client, ClientError, collect, parse, success_body};
use crate::{
    operations as op,
    rows::{Load, LoadRow, Loaded},
};

/// The maximum number of chunks queued for sending.
const CHUNKS_IN_FLIGHT: usize = 8;

/// Lines are sent together in chunks of about this many bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// A bulk load in progress. Dropping it without [`Loader::finish`] ends the request early, but the daemon
/// still writes the rows that it has read.
pub struct Loader {
    chunk: Vec<u8>,
    body: Sender<Bytes, io::Error>,
    outcome: JoinHandle<Result<Loaded, ClientError>>,
}

impl Client {
    /// Starts a bulk load.
    pub fn load(&self, load: &Load) -> Loader {
        let (body, channel) = Channel::new(CHUNKS_IN_FLIGHT);
        let op = op::LOAD.query(&load.parameters());
        let client = self.clone();
        let outcome = tokio::spawn(async move {
            let response = client.request(op.method, &op.target, Either::Right(channel)).await?;
            parse(&collect(success_body(response).await?).await?)
        });
        Loader { chunk: Vec::new(), body, outcome }
    }
}

impl Loader {
    /// Adds a row. Returns false if the daemon has stopped reading; [`Loader::finish`] then reports the
    /// reason.
    pub async fn send(&mut self, row: &LoadRow) -> Result<bool, ClientError> {
        serde_json::to_writer(&mut self.chunk, row)
            .map_err(|error| ClientError::Broken(error.into()))?;
        self.chunk.push(b'\n');
        if self.chunk.len() < CHUNK_BYTES { Ok(true) } else { Ok(self.flush().await) }
    }

    /// Adds a blank line, which writes no row but keeps the line numbers in the daemon's errors in step with the input.
    /// Returns false if the daemon has stopped reading.
    pub async fn send_blank(&mut self) -> bool {
        self.chunk.push(b'\n');
        self.chunk.len() < CHUNK_BYTES || self.flush().await
    }

    /// Ends the input and waits until the rows are committed.
    pub async fn finish(mut self) -> Result<Loaded, ClientError> {
        if !self.chunk.is_empty() {
            self.flush().await;
        }
        drop(self.body);
        self.outcome.await.map_err(ClientError::broken)?
    }

    async fn flush(&mut self) -> bool {
        let chunk = std::mem::take(&mut self.chunk);
        self.body.send_data(chunk.into()).await.is_ok()
    }
}
