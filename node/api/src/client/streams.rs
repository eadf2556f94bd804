//! Answers that come bit by bit: rows one per line, watches as server-sent events.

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

/// Least interval between signs of life from the daemon.
pub const HEARTBEAT: Duration = Duration::from_secs(10);

/// Silence after which the daemon is taken for hung.
const PATIENCE: Duration = Duration::from_secs(30);

/// Rows, one by one.
pub struct RowStream(Lines);

/// A line of a list that could not be finished says why.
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

    /// The next row; `None` when all have been told.
    pub async fn next(&mut self) -> Result<Option<Row>, ClientError> {
        let Some(line) = self.0.next().await? else { return Ok(None) };
        match super::parse(&line)? {
            RowLine::Row(row) => Ok(Some(*row)),
            RowLine::Failed { error } => Err(ClientError::Refused(error)),
        }
    }

    /// All rows; for queries that are known to select few.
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

    /// The next event; `None` when the node stopped in good order.
    pub async fn next(&mut self) -> Result<Option<WatchEvent>, ClientError> {
        if self.ended {
            return Ok(None);
        }
        match next_event(&mut self.lines).await? {
            WatchEvent::End => {
                self.ended = true;
                Ok(None)
            }
            event => Ok(Some(event)),
        }
    }
}

/// Changes on all hosts.
pub struct EventStream {
    lines: Lines,
    ended: bool,
}

impl EventStream {
    pub(super) fn new(body: Incoming) -> Self {
        Self { lines: Lines::new(body), ended: false }
    }

    /// The next change; `None` when the node stopped in good order.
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
    /// Its link, with a secret in it.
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

/// The next of a stream of server-sent events.
async fn next_event<T: DeserializeOwned>(lines: &mut Lines) -> Result<T, ClientError> {
    loop {
        let line = timeout(PATIENCE, lines.next())
            .await
            .map_err(|_| ClientError::TimedOut(PATIENCE))??;
        let Some(line) = line else {
            let cut = "the event stream ended unexpectedly";
            return Err(ClientError::Broken(cut.into()));
        };
        // Events have one data line each; names, comments and blank lines say nothing new.
        if let Some(data) = line.strip_prefix(b"data:") {
            return super::parse(data);
        }
    }
}
