//! API handlers that list rows, summarise tables and write single rows.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use futures_util::stream;
use netdb::{Lifetime, Name, NetworkRow, NodeId, RowError, RowKey};
use netnode_api::{
    error::{Code, ErrorBody, Problem},
    hosts::{Action, Kind},
    rows::{self, Operation, RowQuery, Write},
};

use super::{
    Control,
    convert::{self, RowConverter, lifetime_from_api, operation_from_api},
    problem::{self, ApiError, JsonBody, Params},
    select::Selection,
};
use crate::observe::journal::is_docker_request;

/// The number of rows read and sent together, which bounds the memory held for a slow client.
const ROWS_PER_PAGE: usize = 64;
/// Maximum number of characters of a row key shown in an event.
const MAX_KEY_CHARS: usize = 64;

/// The state of a paginated row listing.
struct List {
    control: Arc<Control>,
    selection: Selection,
    now_us: u64,
    /// The position at which the next page starts.
    cursor: Cursor,
}

enum Cursor {
    Start,
    After(Arc<Name>, RowKey),
    End,
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
    Params(query): Params<RowQuery>,
) -> Result<Response, ApiError> {
    let selection = control.select(&query).await?;
    let now_us = control.db.cluster_time().await?.0;
    let list = List { control, selection, now_us, cursor: Cursor::Start };
    let lines = stream::unfold(list, |mut list| async {
        let lines = list.next().await?;
        Some((Ok::<_, std::convert::Infallible>(lines), list))
    });
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

impl List {
    /// Returns the next chunk of lines, or `None` at the end. An error is sent as the last line.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let page = match self.page().await? {
                Ok(page) => page,
                Err(ApiError(error)) => {
                    self.cursor = Cursor::End;
                    return Some(json_line(&ErrorBody { error }).into());
                }
            };
            let names = &self.selection.names;
            let viewer = RowConverter { control: &self.control, names, now_us: self.now_us };
            let mut lines = Vec::new();
            for (network, row) in page.iter().filter(|(_, row)| self.selection.selects(row)) {
                let row = viewer.row(network.as_str(), &row.entry, row.owner_state);
                lines.extend(json_line(&row));
            }
            // An empty chunk would end the body.
            if !lines.is_empty() {
                return Some(lines.into());
            }
        }
    }

    async fn page(&mut self) -> Option<Result<Vec<NetworkRow>, ApiError>> {
        let after = match &self.cursor {
            Cursor::Start => None,
            Cursor::After(network, key) => Some((&**network, key)),
            Cursor::End => return None,
        };
        match self.control.db.rows_page(&self.selection.filter, after, ROWS_PER_PAGE).await {
            Ok(page) => {
                let (network, row) = page.last()?;
                self.cursor = Cursor::After(Arc::clone(network), row.entry.row.clone());
                Some(Ok(page))
            }
            Err(stopped) => Some(Err(stopped.into())),
        }
    }
}

/// Encodes an object as one line of JSON. Serialising an API type cannot fail.
pub(super) fn json_line(object: &impl serde::Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(object).unwrap_or_default();
    line.push(b'\n');
    line
}

/// The row count, size and row owners of one table.
#[derive(Default)]
struct TableTotals {
    rows: usize,
    bytes: usize,
    owners: std::collections::BTreeSet<NodeId>,
}

pub(super) async fn tables(
    State(control): State<Arc<Control>>,
    Params(query): Params<RowQuery>,
) -> Result<Json<Vec<rows::Table>>, ApiError> {
    let selection = control.select(&query).await?;
    let mut sums: BTreeMap<(Arc<Name>, Arc<str>, Lifetime), TableTotals> = BTreeMap::new();
    let mut list = List { control, selection, now_us: 0, cursor: Cursor::Start };
    while let Some(page) = list.page().await {
        for (network, row) in page?.into_iter().filter(|(_, row)| list.selection.selects(row)) {
            let key = &row.entry.row;
            let sum = sums.entry((network, Arc::clone(&key.table), key.lifetime)).or_default();
            sum.rows += 1;
            sum.bytes += row.entry.size();
            if key.lifetime == Lifetime::Owner {
                sum.owners.insert(key.owner);
            }
        }
    }
    let table =
        |((network, table, lifetime), sum): ((Arc<Name>, Arc<str>, Lifetime), TableTotals)| {
            rows::Table {
                network: network.to_string(),
                table: table.to_string(),
                lifetime: convert::lifetime_to_api(lifetime),
                rows: sum.rows,
                bytes: sum.bytes,
                owners: sum.owners.len(),
            }
        };
    Ok(Json(sums.into_iter().map(table).collect()))
}

pub(super) async fn write(
    State(control): State<Arc<Control>>,
    JsonBody(mut write): JsonBody<Write>,
) -> Result<Json<rows::Receipt>, ApiError> {
    if write.value.is_none() && write.operation != Operation::Delete {
        let message = format!("a value is required to {} a row", write.operation.as_str());
        return Err(Problem::new(Code::Invalid, message).into());
    }
    let table = control.table(&write.network, &write.table, write.lifetime).await?.own();
    let value = write.value.take().map_or_default(|value| value.0);
    let written = table.write(operation_from_api(write.operation), &write.key.0, &value).await;
    // Record the write in the event journal even if saving it to disk failed, because it still takes effect. Don't
    // record the Docker plugin's writes, which are internal.
    if matches!(written, Ok(_) | Err(RowError::NotDurable { .. })) && !is_docker_request() {
        record_change(&control, &write).await;
    }
    let receipt = written.map_err(|error| problem::write_problem(&error))?;
    Ok(Json(rows::Receipt { dot: convert::dot_to_api(receipt.version()), stamp_us: receipt.at }))
}

/// Records that a request wrote or deleted a row.
async fn record_change(control: &Control, write: &Write) {
    let key = String::from_utf8_lossy(&write.key.0);
    let (action, verb) = match write.operation {
        Operation::Delete => (Action::RowDeleted, "deleted"),
        _ => (Action::RowWritten, "wrote"),
    };
    let shown: String = key.chars().take(MAX_KEY_CHARS).flat_map(char::escape_debug).collect();
    let more = if key.chars().count() > MAX_KEY_CHARS { "…" } else { "" };
    let what = format!("{verb} row {shown}{more}");
    control.record_event((Kind::Table, &write.table, Some(&write.network)), action, &what).await;
}

impl Control {
    /// Opens a table. Fails if this node is not attached to the network.
    pub(super) async fn table(
        &self,
        network: &str,
        table: &str,
        lifetime: rows::Lifetime,
    ) -> Result<netdb::Table, ApiError> {
        Ok(self.scope(network).await?.table(table, lifetime_from_api(lifetime))?)
    }
}
