//! Responses that go on: server-sent events, with a heartbeat while there are none.

use std::convert::Infallible;

use axum::{
    body::{Body, Bytes},
    http::header,
    response::{IntoResponse, Response},
};
use futures_util::stream;
use serde::Serialize;

use super::rows::line;

/// A comment, which clients pass over.
pub(super) const HEARTBEAT: Bytes = Bytes::from_static(b": heartbeat\n\n");

/// Where the events of a response come from.
pub(super) trait Source: Send + 'static {
    /// The next events or a heartbeat; `None` after the last ones.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// A response that lasts as long as its source.
pub(super) fn respond(source: impl Source) -> Response {
    let events = stream::unfold(source, |mut source| async {
        let text = source.next().await?;
        Some((Ok::<_, Infallible>(text), source))
    });
    let headers =
        [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-cache")];
    (headers, Body::from_stream(events)).into_response()
}

/// One server-sent event. Its JSON contains no line breaks.
pub(super) fn sse_event(name: &str, event: &impl Serialize) -> Bytes {
    let mut text = format!("event: {name}\ndata: ").into_bytes();
    text.extend(line(event));
    text.push(b'\n');
    text.into()
}
