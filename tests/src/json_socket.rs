//! Sends HTTP requests with JSON bodies to a Unix socket, such as Docker's or the Docker plugin's. A request costs far
//! less CPU time than starting Docker's client, which matters to a test that polls.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::Path,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::wait::default_timeout;

/// Sends a `GET` request, and blocks until the response has arrived. Any status other than 200 is an error.
pub fn get(socket: &Path, path: &str) -> Result<Value> {
    request(socket, &format!("GET {path}"), "")
}

/// Like [`get`], for a `POST` request.
pub fn post(socket: &Path, path: &str, body: &Value) -> Result<Value> {
    request(socket, &format!("POST {path}"), &body.to_string())
}

fn request(socket: &Path, line: &str, body: &str) -> Result<Value> {
    let mut stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
    stream.set_read_timeout(Some(default_timeout()))?;
    // With HTTP/1.0, the response has no chunks, and ends with the connection.
    let request = format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).with_context(|| line.to_owned())?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(head.split(' ').nth(1) == Some("200"), "{line}: {response}");
    Ok(serde_json::from_str(body)?)
}
