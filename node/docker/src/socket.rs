//! The HTTP server on the plugin's Unix socket.
//!
//! Every request must get a response. Otherwise Docker retries for 15 s and starts nothing else in the
//! meantime.

use std::{
    convert::Infallible,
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

use crate::{Notes, protocol::error_response};

/// Connections beyond this limit wait in the listen backlog.
const MAX_CONNECTIONS: usize = 256;
/// The maximum size of a request body, in bytes. Docker sends a few hundred.
const MAX_BODY: usize = 1 << 20;
/// The timeout for reading a request's head, and again for its body, so that stalled clients cannot lock Docker out.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between checks that the socket file still exists.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after `accept` fails, which means that the process is out of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// A listening socket that removes its file when dropped.
#[derive(Debug)]
pub(crate) struct PluginSocket {
    /// Declared first, so that the file is removed before the listener closes.
    file: SocketFile,
    listener: UnixListener,
}

impl PluginSocket {
    /// Listens at `path`, atomically replacing any stale socket file. `notes` receives any error.
    pub(crate) async fn bind(path: &Path, notes: &Notes) -> io::Result<Self> {
        let bound = Self::listen(path).await;
        let task =
            format!("open the Docker plugin socket {} (setting `docker_plugin`)", path.display());
        notes.record_attempt(&task, bound.as_ref().err());
        bound
    }

    async fn listen(path: &Path) -> io::Result<Self> {
        if UnixStream::connect(path).await.is_ok() {
            return Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                "another process is listening on the socket",
            ));
        }
        if let Some(folder) = path.parent() {
            DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
        }
        let temporary = path.with_extension(format!("{}.new", std::process::id()));
        // Remove any socket file left by an earlier process with the same PID.
        let _ = fs::remove_file(&temporary);
        let listener = UnixListener::bind(&temporary)?;
        let metadata = fs::symlink_metadata(&temporary)?;
        let renamed = fs::rename(&temporary, path);
        if renamed.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        renamed?;
        Ok(Self { file: SocketFile { path: path.to_owned(), metadata }, listener })
    }

    /// Serves requests indefinitely. `handler` receives the plugin method and the request body, and
    /// returns the response or an error message.
    pub(crate) async fn serve<A>(
        mut self,
        handler: impl Fn(String, Bytes) -> A + Clone + Send + 'static,
        notes: Notes,
    ) -> Infallible
    where
        A: Future<Output = Result<Value, String>> + Send + 'static,
    {
        let (mut connections, mut period) = (JoinSet::new(), interval(FILE_CHECK_INTERVAL));
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
                Some(_) = connections.join_next() => continue,
                _ = period.tick() => {
                    self.rebind_if_removed(&notes).await;
                    continue;
                }
            };
            match accepted {
                Ok((stream, _)) => {
                    drop(connections.spawn(serve_connection(stream, handler.clone())));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on the Docker plugin socket");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Binds the socket again if its file is gone. Installing or removing Docker clears the plugin directory.
    async fn rebind_if_removed(&mut self, notes: &Notes) {
        if !self.file.exists()
            && let Ok(new) = Self::bind(&self.file.path, notes).await
        {
            tracing::warn!(path = %self.file.path.display(), "recreated the Docker plugin socket, which had been removed");
            *self = new;
        }
    }
}

async fn serve_connection<A>(stream: UnixStream, handler: impl Fn(String, Bytes) -> A + Clone)
where
    A: Future<Output = Result<Value, String>> + Send + 'static,
{
    let service = service_fn(move |request| respond(request, handler.clone()));
    // Keep-alive is off: if closing an idle connection raced with a request, Docker would retry without the
    // body.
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
    handler: impl Fn(String, Bytes) -> A,
) -> Result<Response<Full<Bytes>>, hyper::http::Error>
where
    A: Future<Output = Result<Value, String>> + Send + 'static,
{
    let method = request.uri().path().trim_matches('/').to_owned();
    let body = timeout(READ_TIMEOUT, http::read_body(request.into_body(), MAX_BODY)).await;
    let answer = match body.unwrap_or_else(|late| Err(late.into())) {
        // A separate task lets the handler finish even if Docker disconnects.
        Ok(body) => tokio::spawn(handler(method.clone(), body)).await.unwrap_or_else(|error| {
            tracing::error!(method, %error, "failed to handle a request from Docker");
            Err(format!("internal error in netnode: {error}"))
        }),
        Err(error) => Err(format!("netnode failed to read the request: {error}")),
    };
    let value = answer.unwrap_or_else(|why| error_response(&method, &why));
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
    async fn plugin_socket_is_recreated_after_its_file_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("plugins/netnode.sock");
        let notes = Notes::default();
        let socket = PluginSocket::bind(&path, &notes).await.unwrap();
        assert!(PluginSocket::bind(&path, &notes).await.is_err(), "it is in use");
        sleep(READ_TIMEOUT).await;
        assert!(notes.all()[0].what.contains("another process is listening"));
        tokio::spawn(socket.serve(|method, _| async move { Ok(method.into()) }, notes.clone()));
        fs::remove_dir_all(folder.path().join("plugins")).unwrap();
        let mut stream = loop {
            match UnixStream::connect(&path).await {
                Ok(stream) => break stream,
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            }
        };
        stream.write_all(b"POST /Plugin.Activate HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        let mut message = String::new();
        stream.read_to_string(&mut message).await.unwrap();
        assert!(message.ends_with("\"Plugin.Activate\""), "{message}");
        assert_eq!(notes.all(), []);
    }
}
