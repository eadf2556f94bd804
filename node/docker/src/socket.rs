//! The plugin's socket: its file, its connections, and requests as bytes.
//!
//! Must never leave the engine without an answer: it would ask again for 15 s, and nothing else would start meanwhile.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode, body::Incoming, header, server::conn::http1, service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use netnode_api::{files::SocketFile, http};
use serde_json::Value;
use tokio::{
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{interval, sleep, timeout},
};

use crate::protocol::failed;

/// The most requests at a time; further ones wait.
const MAX_CONNECTIONS: usize = 256;
/// The most bytes of a request. Engines send a few hundred.
const MAX_BODY: usize = 1 << 20;
/// How long the head of a request may take, and its body: clients that stall must not keep out the engine.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Period of looks whether the socket's file is still there.
const PERIOD: Duration = Duration::from_secs(2);
/// Pause after a connection could not be accepted: the process is out of files or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// A socket that listens; dropping it removes its file.
#[derive(Debug)]
pub(crate) struct PluginSocket {
    /// Declared first, so that the file is removed before the listener closes.
    file: SocketFile,
    listener: UnixListener,
}

impl PluginSocket {
    /// Listens at `path`. What a dead process left there is replaced, without a moment in which there is nothing.
    pub(crate) async fn bind(path: &Path) -> io::Result<Self> {
        if UnixStream::connect(path).await.is_ok() {
            return Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                "another process is listening on the socket",
            ));
        }
        if let Some(folder) = path.parent() {
            DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
        }
        let unfinished = path.with_extension(format!("{}.new", std::process::id()));
        // Left by an earlier process with the same PID.
        let _ = fs::remove_file(&unfinished);
        let listener = UnixListener::bind(&unfinished)?;
        let metadata = fs::symlink_metadata(&unfinished)?;
        let renamed = fs::rename(&unfinished, path);
        if renamed.is_err() {
            let _ = fs::remove_file(&unfinished);
        }
        renamed?;
        Ok(Self { file: SocketFile { path: path.to_owned(), metadata }, listener })
    }

    /// Answers requests for ever. `answer` is given the method and the body.
    pub(crate) async fn serve<A>(
        mut self,
        answer: impl Fn(String, Bytes) -> A + Clone + Send + 'static,
    ) where
        A: Future<Output = Value> + Send + 'static,
    {
        let (mut connections, mut period) = (JoinSet::new(), interval(PERIOD));
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
                Some(_) = connections.join_next() => continue,
                _ = period.tick() => {
                    self.restore().await;
                    continue;
                }
            };
            match accepted {
                Ok((stream, _)) => drop(connections.spawn(connection(stream, answer.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on the Docker plugin socket");
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Opens the socket anew if its file is gone: whoever installs or removes an engine cleans up its folder.
    async fn restore(&mut self) {
        if self.file.exists() {
            return;
        }
        match Self::bind(&self.file.path).await {
            Ok(new) => {
                tracing::warn!(path = %self.file.path.display(), "recreated the Docker plugin socket, which had been removed");
                *self = new;
            }
            Err(error) => {
                tracing::debug!(path = %self.file.path.display(), %error, "failed to recreate the Docker plugin socket");
            }
        }
    }
}

async fn connection<A>(stream: UnixStream, answer: impl Fn(String, Bytes) -> A + Clone)
where
    A: Future<Output = Value> + Send + 'static,
{
    let service = service_fn(move |request| respond(request, answer.clone()));
    // One request each: the engine would repeat a request without its body if we closed an idle connection just then.
    let served = http1::Builder::new()
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection from Docker failed");
    }
}

async fn respond<A>(
    request: Request<Incoming>,
    answer: impl Fn(String, Bytes) -> A,
) -> Result<Response<Full<Bytes>>, hyper::http::Error>
where
    A: Future<Output = Value> + Send + 'static,
{
    let method = request.uri().path().trim_matches('/').to_owned();
    let body = timeout(READ_TIMEOUT, http::read_body(request.into_body(), MAX_BODY)).await;
    let value = match body.unwrap_or_else(|late| Err(late.into())) {
        Ok(body) => {
            // A task of its own: it is not left half done if the engine hangs up.
            let done = tokio::spawn(answer(method.clone(), body)).await;
            done.unwrap_or_else(|error| {
                failed(&method, &format!("internal error in netnode: {error}"))
            })
        }
        Err(error) => failed(&method, &format!("netnode failed to read the request: {error}")),
    };
    Response::builder()
        .status(StatusCode::OK)
        .header(header::CONTENT_TYPE, CONTENT_TYPE)
        .body(Full::new(value.to_string().into()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_socket_whose_file_is_removed_comes_back() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("plugins/netnode.sock");
        let socket = PluginSocket::bind(&path).await.unwrap();
        assert!(PluginSocket::bind(&path).await.is_err(), "it is in use");
        tokio::spawn(socket.serve(|method, _| async move { method.into() }));
        fs::remove_dir_all(folder.path().join("plugins")).unwrap();
        let mut stream = loop {
            match UnixStream::connect(&path).await {
                Ok(stream) => break stream,
                Err(_) => sleep(ACCEPT_RETRY).await,
            }
        };
        stream.write_all(b"POST /Plugin.Activate HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let mut told = String::new();
        stream.read_to_string(&mut told).await.unwrap();
        assert!(told.ends_with("\"Plugin.Activate\""), "{told}");
    }
}
