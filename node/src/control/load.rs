//! API handler for bulk loads. Rows are read line by line and written concurrently, and the response is sent
//! once all rows are durable.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Json,
    body::{Body, BodyDataStream},
    extract::{Query, State, rejection::QueryRejection},
};
use bytes::{Buf, BytesMut};
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use netdb::{Receipt, RowError, Table};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    rows::{Load, LoadRow, Loaded, MAX_REFUSALS, Operation, Refusal, Unsaved},
    text_input::BOM,
};
use tokio::{sync::SemaphorePermit, time::timeout};

use super::{
    Control, MAX_BODY, convert,
    problem::{self, ApiError, invalid},
};

/// Maximum number of writes awaiting commit. Concurrent writes share a transaction.
const MAX_IN_FLIGHT: usize = 256;

/// How long the remaining request body is drained after an error. A client that is disconnected while sending
/// would miss the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of concurrent loads. Each load can occupy a connection indefinitely.
pub(super) const MAX_LOADS: usize = 32;

pub(super) async fn load(
    State(control): State<Arc<Control>>,
    query: Result<Query<Load>, QueryRejection>,
    body: Body,
) -> Result<Json<Loaded>, ApiError> {
    let mut lines = Lines { body: body.into_data_stream(), buffer: BytesMut::new(), number: 0 };
    let loaded = match begin(&control, query).await {
        Ok((table, load, _permit)) => {
            let mut loading = BulkLoad::new(table, &load);
            let ended = loading.run(&mut lines).await;
            let loaded = loading.finish().await;
            if loaded.written > 0 {
                let what = format!("loaded {} rows", loaded.written);
                let subject = (Kind::Table, load.table.as_str(), Some(load.network.as_str()));
                control.record_event(subject, Action::Other, &what).await;
            }
            ended.map(|()| loaded)
        }
        Err(refused) => Err(refused),
    };
    // Disconnect a client that is still sending after the timeout.
    let _ = timeout(DRAIN_TIMEOUT, lines.drain()).await;
    loaded.map(Json)
}

async fn begin(
    control: &Control,
    query: Result<Query<Load>, QueryRejection>,
) -> Result<(Table, Load, SemaphorePermit<'_>), ApiError> {
    let Query(load) = query?;
    if load.operation == Operation::Delete {
        return Err(invalid("a bulk load cannot delete rows; use create, update or upsert"));
    }
    let table = control.table(&load.network, &load.table, load.lifetime).await?.own();
    let permit = control.loads.try_acquire().map_err(|_| {
        let problem = Problem::new(
            Code::Full,
            format!("the limit of {MAX_LOADS} concurrent bulk loads has been reached"),
        );
        problem.with_hint("try again when another load has finished")
    })?;
    Ok((table, load, permit))
}

/// The input line number, key and result of a completed write.
type CompletedWrite = (u64, Vec<u8>, Result<Receipt, RowError>);

struct BulkLoad {
    table: Table,
    operation: Operation,
    writes: FuturesUnordered<BoxFuture<'static, CompletedWrite>>,
    /// The keys of in-flight writes, tracked so that writes to the same key are applied in input order.
    keys: BTreeSet<Vec<u8>>,
    outcome: Outcome,
}

/// The running totals of a bulk load, and whether it continues after a rejected row.
#[derive(Default)]
struct Outcome {
    keep_going: bool,
    loaded: Loaded,
}

impl BulkLoad {
    fn new(table: Table, load: &Load) -> Self {
        Self {
            table,
            operation: load.operation,
            writes: FuturesUnordered::new(),
            keys: BTreeSet::new(),
            outcome: Outcome { keep_going: load.keep_going, loaded: Loaded::default() },
        }
    }

    async fn run(&mut self, lines: &mut Lines) -> Result<(), ApiError> {
        while self.outcome.should_continue() {
            let Some(line) = lines.next().await? else { break };
            let row: LoadRow = match serde_json::from_slice(&line) {
                Ok(row) => row,
                Err(error) => {
                    self.outcome.record_failure(lines.number, Problem::new(Code::Invalid, error));
                    continue;
                }
            };
            while self.outcome.should_continue()
                && (self.writes.len() >= MAX_IN_FLIGHT || self.keys.contains(&row.key.0))
            {
                self.await_one_write().await;
            }
            if self.outcome.should_continue() {
                self.begin(lines.number, row);
            }
        }
        Ok(())
    }

    /// Waits for all in-flight writes, and returns the totals.
    async fn finish(mut self) -> Loaded {
        while self.await_one_write().await {}
        let mut loaded = self.outcome.loaded;
        loaded.refusals.sort_by_key(|refusal| refusal.line);
        loaded
    }

    fn begin(&mut self, line: u64, row: LoadRow) {
        let (table, operation) = (self.table.clone(), self.operation);
        self.keys.insert(row.key.0.clone());
        self.writes.push(Box::pin(async move {
            let written =
                table.write(convert::operation_from_api(operation), &row.key.0, &row.value.0).await;
            (line, row.key.0, written)
        }));
    }

    /// Waits for one write to complete. Returns false if no write is in flight.
    async fn await_one_write(&mut self) -> bool {
        let Some((line, key, written)) = self.writes.next().await else { return false };
        self.keys.remove(&key);
        self.outcome.record_result(line, written);
        true
    }
}

impl Outcome {
    fn should_continue(&self) -> bool {
        self.keep_going || self.loaded.refused == 0
    }

    fn record_result(&mut self, line: u64, written: Result<Receipt, RowError>) {
        match written {
            Ok(_) => self.loaded.written += 1,
            // The row is in memory and may already have been replicated, although saving it to disk failed. Count it as
            // written rather than as rejected.
            Err(RowError::NotDurable { error, .. }) => {
                self.loaded.written += 1;
                let none = || Unsaved { rows: 0, error: problem::storage_problem(error) };
                self.loaded.unsaved.get_or_insert_with(none).rows += 1;
            }
            Err(error) => self.record_failure(line, problem::write_problem(&error)),
        }
    }

    fn record_failure(&mut self, line: u64, error: Problem) {
        // These errors would also reject every remaining row, so stop the load.
        if matches!(error.code, Code::NotAttached | Code::Stopping) {
            self.keep_going = false;
        }
        self.loaded.refused += 1;
        if self.loaded.refusals.len() < MAX_REFUSALS {
            self.loaded.refusals.push(Refusal { line, error });
        }
    }
}

/// Splits a request body into lines of at most [`MAX_BODY`] bytes.
struct Lines {
    body: BodyDataStream,
    /// Received bytes that have not been split into lines yet.
    buffer: BytesMut,
    number: u64,
}

impl Lines {
    /// The next line that is not blank; `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<BytesMut>, ApiError> {
        loop {
            let Some(mut line) = self.next_line().await? else { return Ok(None) };
            self.number += 1;
            if line.starts_with(BOM.as_bytes()) {
                line.advance(BOM.len());
            }
            if !line.trim_ascii().is_empty() {
                return Ok(Some(line));
            }
        }
    }

    async fn next_line(&mut self) -> Result<Option<BytesMut>, ApiError> {
        let mut searched = 0;
        loop {
            let unsearched = self.buffer.get(searched..).unwrap_or_default();
            if let Some(end) = unsearched.iter().position(|byte| *byte == b'\n') {
                let mut line = self.buffer.split_to(searched + end + 1);
                line.truncate(searched + end);
                return Ok(Some(line));
            }
            searched = self.buffer.len();
            if searched > MAX_BODY {
                let message =
                    format!("line {} exceeds the limit of {MAX_BODY} bytes", self.number + 1);
                return Err(Problem::new(Code::TooLarge, message).into());
            }
            match self.body.next().await {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                Some(Err(error)) => {
                    let message = format!("failed to read the request body: {error}");
                    return Err(invalid(message));
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Ok(Some(std::mem::take(&mut self.buffer))),
            }
        }
    }

    async fn drain(&mut self) {
        while let Some(Ok(_)) = self.body.next().await {}
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use netdb::{Dot, Generation, Lifetime, NodeId, RowError, StorageError, Writer};

    use super::*;

    #[test]
    fn bulk_load_counts_a_row_as_written_even_if_saving_it_to_disk_fails() {
        let (node, generation) = (NodeId([1; 16]), Generation(1));
        let writer = Writer { node, lifetime: Lifetime::Cluster, generation, attachment: 1 };
        let receipt = Receipt::new(Dot { writer, sequence: 1 }, 1, Some(1));
        let full = || StorageError::DiskFull("netdb.redb".into());
        let mut outcome = Outcome::default();
        outcome.record_result(1, Ok(receipt));
        for line in 2..=3 {
            outcome.record_result(line, Err(RowError::NotDurable { receipt, error: full() }));
        }
        assert!(outcome.should_continue());
        outcome.record_result(4, Err(RowError::Storage(full())));
        outcome.record_result(5, Err(RowError::Exists));
        let Loaded { written, refused, refusals, unsaved } = outcome.loaded;
        assert_eq!((written, refused), (3, 2));
        assert_eq!(refusals.iter().map(|refusal| refusal.line).collect::<Vec<_>>(), [4, 5]);
        let unsaved = unsaved.unwrap();
        assert_eq!(unsaved.rows, 2);
        assert_eq!(unsaved.error.message, full().to_string());
    }

    fn lines(pieces: Vec<Vec<u8>>) -> Lines {
        let pieces = pieces.into_iter().map(Ok::<_, std::convert::Infallible>);
        let body = Body::from_stream(stream::iter(pieces)).into_data_stream();
        Lines { body, buffer: BytesMut::new(), number: 0 }
    }

    #[tokio::test]
    async fn bulk_load_joins_lines_that_span_body_chunks_and_counts_blank_lines_in_line_numbers() {
        let mut lines = lines(vec![BOM.into(), b"a".to_vec(), b"b\n\n".to_vec(), b"c".to_vec()]);
        assert_eq!(lines.next().await.unwrap().unwrap(), "ab");
        assert_eq!(lines.number, 1);
        assert_eq!(lines.next().await.unwrap().unwrap(), "c");
        assert_eq!(lines.number, 3);
        assert!(lines.next().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn load_enforces_the_maximum_line_length() {
        let mut at = vec![b'x'; MAX_BODY];
        let mut lines_at = lines(vec![at.clone(), b"\n".to_vec()]);
        assert_eq!(lines_at.next().await.unwrap().unwrap().len(), MAX_BODY);
        at.push(b'x');
        let refused = lines(vec![at]).next().await.unwrap_err();
        assert_eq!(refused.0.code, Code::TooLarge);
    }
}
