//! Streaming responses in the server-sent events format, with heartbeats while idle.

use std::convert::Infallible;

use axum::{
    body::{Body, Bytes},
    http::header,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use serde::Serialize;

use super::rows::json_line;

/// A server-sent events comment that keeps an idle stream alive. Clients ignore it.
pub(super) const HEARTBEAT: Bytes = Bytes::from_static(b": heartbeat\n\n");

/// Produces the events of a streaming response.
pub(super) trait Source: Send + 'static {
    /// Returns the next events or a heartbeat, or `None` when the stream has ended.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// Builds a response that streams from `source` until it ends, and then sends `last_event`.
pub(super) fn respond(source: impl Source, last_event: Option<Bytes>) -> Response {
    let events =
        stream::unfold(source, |mut source| async { Some((source.next().await?, source)) });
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
