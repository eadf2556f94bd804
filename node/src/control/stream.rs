//! Streaming responses in the server-sent events format, with heartbeats while idle.

use std::{convert::Infallible, sync::Arc};

use axum::{
    body::{Body, Bytes},
    http::header,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use netnode_api::error::{Code, Problem};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::rows::json_line;
use crate::observe::journal::is_docker_request;

/// The maximum number of open streams. A further request is refused.
pub(super) const MAX_STREAMS: usize = 256;

/// A server-sent events comment that keeps an idle stream alive. Clients ignore it.
pub(super) const HEARTBEAT: Bytes = Bytes::from_static(b": heartbeat\n\n");

/// Produces the events of a streaming response.
pub(super) trait Source: Send + 'static {
    /// Returns the next events or a heartbeat, or `None` when the stream has ended.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// The capacity for streaming responses.
#[derive(Clone)]
pub(super) struct Streams(Arc<Semaphore>);

/// The place of one stream. The Docker plugin's streams take none, so that other clients can't displace them.
pub(super) struct Slot(Option<OwnedSemaphorePermit>);

impl Streams {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_STREAMS)))
    }

    /// Reserves a place for the response to the current request.
    pub(super) fn reserve(&self) -> Result<Slot, Problem> {
        let permit = (!is_docker_request()).then(|| Arc::clone(&self.0).try_acquire_owned());
        permit.transpose().map(Slot).map_err(|_| {
            let message =
                format!("too many watches and other streams are open (the limit is {MAX_STREAMS})");
            Problem::new(Code::Full, message)
                .with_hint("close unused watches, or watch a whole table instead of single keys")
        })
    }
}

/// Builds a response that streams from `source` until it ends, and then sends `last_event`.
pub(super) fn respond(
    Slot(permit): Slot,
    source: impl Source,
    last_event: Option<Bytes>,
) -> Response {
    let events = stream::unfold((source, permit), |(mut source, permit)| async {
        Some((source.next().await?, (source, permit)))
    });
    let events = events.chain(stream::iter(last_event)).map(Ok::<_, Infallible>);
    let headers =
        [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-cache")];
    (headers, Body::from_stream(events)).into_response()
}

/// Encodes one server-sent event with a single line of JSON data.
pub(super) fn sse_event(name: &str, event: &impl Serialize) -> Bytes {
    let mut text = format!("event: {name}\ndata: ").into_bytes();
    text.extend(json_line(event));
    text.push(b'\n');
    text.into()
}
