//! HTTP/1.1 over a Unix socket, for the clients of the control API and the Docker Engine API.

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{
    Method, Request, Response,
    body::{Body, Incoming},
    client::conn::http1,
    header,
};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Sends a single JSON request on `stream`, and waits for the head of the response.
pub async fn send(
    stream: UnixStream,
    host: &str,
    method: Method,
    path: &str,
    body: impl Body<Data = Bytes, Error: Into<Error>> + Send + 'static,
) -> Result<Response<Incoming>, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection task needs no handle: it ends when the response body does, and reading the body reports any
    // connection error.
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body)?;
    Ok(sender.send_request(request).await?)
}

/// Reads a whole body, and fails if it exceeds `limit` bytes.
pub async fn read_body(body: Incoming, limit: usize) -> Result<Bytes, Error> {
    Ok(Limited::new(body, limit).collect().await?.to_bytes())
}
