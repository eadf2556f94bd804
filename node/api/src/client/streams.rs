//! Streaming responses: rows as JSON Lines, and watches as server-sent events.

use std::time::Duration;

use hyper::body::Incoming;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{ClientError, lines::Lines};
use crate::{
    dashboard::Dashboard,
    error::Problem,
    hosts::HostEvent,
    rows::{Row, WatchEvent},
};

/// The maximum interval between the daemon's keep-alive messages on an idle event stream.
pub const HEARTBEAT: Duration = Duration::from_secs(10);

/// The daemon is considered hung if a stream is silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A streamed list of rows.
pub struct RowStream(Lines);

/// A row, or the error that ended the list early.
#[derive(Deserialize)]
#[serde(untagged)]
enum RowLine {
    Row(Box<Row>),
    Failed { error: Problem },
}

impl RowStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self(Lines::new(body))
    }

    /// Returns the next row, or `None` at the end of the list.
    pub async fn next(&mut self) -> Result<Option<Row>, ClientError> {
        let Some(line) = self.0.next().await? else { return Ok(None) };
        match super::parse(&line)? {
            RowLine::Row(row) => Ok(Some(*row)),
            RowLine::Failed { error } => Err(ClientError::Refused(error)),
        }
    }

    /// Reads all rows into memory. Use this only for small results.
    pub async fn collect(mut self) -> Result<Vec<Row>, ClientError> {
        let mut rows = Vec::new();
        while let Some(row) = self.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }
}

/// Events of a watch.
pub struct WatchStream {
    lines: Lines,
    ended: bool,
}

impl WatchStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self { lines: Lines::new(body), ended: false }
    }

    /// Returns the next event, or `None` after a graceful shutdown of the node.
    pub async fn next(&mut self) -> Result<Option<WatchEvent>, ClientError> {
        if self.ended {
            return Ok(None);
        }
        let event = next_event(&mut self.lines).await?;
        self.ended = matches!(event, WatchEvent::End);
        Ok((!self.ended).then_some(event))
    }
}

/// A stream of events from all hosts.
pub struct EventStream {
    lines: Lines,
    ended: bool,
}

impl EventStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self { lines: Lines::new(body), ended: false }
    }

    /// Returns the next event, or `None` when the daemon ends the stream gracefully.
    pub async fn next(&mut self) -> Result<Option<HostEvent>, ClientError> {
        if self.ended {
            return Ok(None);
        }
        let event: Option<HostEvent> = next_event(&mut self.lines).await?;
        self.ended = event.is_none();
        Ok(event)
    }
}

/// An open dashboard, which closes when this is dropped.
pub struct OpenedDashboard {
    /// The dashboard's URL, which contains a secret.
    pub url: String,
    lines: Lines,
}

impl OpenedDashboard {
    pub(super) async fn new(body: Incoming) -> Result<Self, ClientError> {
        let mut lines = Lines::new(body);
        let Dashboard { url } = next_event(&mut lines).await?;
        Ok(Self { url, lines })
    }

    /// Waits until the node stops.
    pub async fn closed(mut self) {
        while let Ok(Some(_)) = self.lines.next().await {}
    }
}

/// Reads and parses the next server-sent event.
async fn next_event<T: DeserializeOwned>(lines: &mut Lines) -> Result<T, ClientError> {
    loop {
        let line = timeout(IDLE_TIMEOUT, lines.next())
            .await
            .map_err(|_| ClientError::TimedOut(IDLE_TIMEOUT))??;
        let Some(line) = line else {
            let cut = "the event stream ended unexpectedly";
            return Err(ClientError::Broken(cut.into()));
        };
        // Each event has exactly one data line, so event names, comments and blank lines can be skipped.
        if let Some(data) = line.strip_prefix(b"data:") {
            return super::parse(data);
        }
    }
}
