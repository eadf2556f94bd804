//! The HTTP server for the control API, the Docker plugin, metrics, health checks and the dashboard.
//!
//! Connection limits and timeouts ensure that a stalled client can neither hold a slot indefinitely nor block
//! shutdown.

use std::{future::ready, io, time::Duration};

use axum::{Json, Router, http::StatusCode};
use futures_util::{FutureExt as _, future::Either};
use hyper::{
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use netnode_api::error::{Code, ErrorBody, Problem};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::watch as signal,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use crate::tasks;

/// How long a client may take to send the head of a request, and be idle between two requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for request headers on connections that exceed [`Listen::MAX_CONNECTIONS`].
const HEAD_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(1);

/// How long requests may take to finish once the daemon stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay after `accept` fails, which means that the process is out of file descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The maximum size of a request head in bytes, which also limits the read buffer.
const MAX_HEADER_BYTES: usize = 64 * 1024;

/// How many connections beyond the connection limit are accepted just to send them an error response. Any further
/// connections are closed immediately.
const MAX_REFUSED: usize = 16;

/// A socket that clients connect to.
pub trait Listen: Sized + Send + 'static {
    /// The listener's name in log and error messages.
    const NAME: &str;
    /// The maximum number of open connections, including those with a streaming response.
    const MAX_CONNECTIONS: usize = 256;
    /// Whether connections beyond the limit get an error response. Otherwise they wait in the listen backlog.
    const REFUSES_EXCESS: bool = true;
    /// If set, every client that has connected when the server stops is served, for up to this long. Otherwise,
    /// connections without a request in progress are closed at once.
    const DRAIN_TIMEOUT: Option<Duration> = None;
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// Waits for the next client. Must be safe to cancel.
    fn accept(&mut self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
    /// Closes the socket, and returns the connections in its backlog that must still be served.
    fn close(self) -> Vec<Self::Stream> {
        Vec::new()
    }
    /// Calls `serve` for a new connection. A listener can tell the handlers here who the client is.
    fn with_client<F: Future<Output = ()> + Send>(
        stream: Self::Stream,
        router: Router,
        serve: impl FnOnce(Self::Stream, Router) -> F + Send,
    ) -> impl Future<Output = ()> + Send {
        serve(stream, router)
    }
}

/// TCP serves only metrics, service health checks and the dashboard.
impl Listen for TcpListener {
    const NAME: &str = "a metrics, health check or dashboard port";
    type Stream = TcpStream;
    async fn accept(&mut self) -> io::Result<TcpStream> {
        Ok(Self::accept(self).await?.0)
    }
}

/// The task that serves connections.
pub struct Server(JoinHandle<()>);

impl Server {
    /// Spawns a server that runs until `stopping` becomes true.
    pub fn start<L: Listen>(listener: L, router: Router, stopping: signal::Receiver<bool>) -> Self {
        Self(tasks::exit_on_panic(L::NAME, serve(listener, router, stopping)))
    }

    /// Waits until all requests have finished or been aborted, and the socket file has been removed.
    pub async fn ended(self) {
        if let Err(error) = self.0.await {
            tracing::error!(%error, "the control API server stopped unexpectedly");
        }
    }
}

/// Serves connections until `stopping` becomes true. Dropping the future closes the listener and all connections.
pub async fn serve<L: Listen>(
    mut listener: L,
    router: Router,
    mut stopping: signal::Receiver<bool>,
) {
    let full = Router::new().fallback(|| async { connection_limit_error::<L>() });
    let mut connections = JoinSet::new();
    let mut refused = JoinSet::new();
    let (_open, never) = signal::channel(false);
    let closing = if L::DRAIN_TIMEOUT.is_some() { never } else { stopping.clone() };
    let handle = |stream| {
        let closing = closing.clone();
        L::with_client(stream, router.clone(), |stream, router| {
            handle_connection(stream, router, HEAD_TIMEOUT, closing)
        })
    };
    loop {
        let accepted = tokio::select! {
            () = stopped(&mut stopping) => break,
            accepted = listener.accept(), if L::REFUSES_EXCESS || connections.len() < L::MAX_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
            Some(_) = refused.join_next() => continue,
        };
        match accepted {
            Ok(stream) if connections.len() < L::MAX_CONNECTIONS => {
                connections.spawn(handle(stream));
            }
            Ok(stream) if refused.len() < MAX_REFUSED => {
                refused.spawn(handle_connection(
                    stream,
                    full.clone(),
                    HEAD_TIMEOUT_WHEN_FULL,
                    stopping.clone(),
                ));
            }
            Ok(_) => tracing::debug!("too many connections to {}", L::NAME),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection to {}", L::NAME);
                sleep(ACCEPT_RETRY).await;
            }
        }
    }
    // Close the socket first, so that new clients fail instead of waiting.
    for stream in listener.close() {
        connections.spawn(handle(stream));
    }
    let ended = async { while connections.join_next().await.is_some() {} };
    if timeout(L::DRAIN_TIMEOUT.unwrap_or(SHUTDOWN_TIMEOUT), ended).await.is_err() {
        tracing::debug!(left = connections.len(), "aborting unfinished requests during shutdown");
    }
    connections.shutdown().await;
    refused.shutdown().await;
}

/// Waits until the daemon stops.
pub async fn stopped(stopping: &mut signal::Receiver<bool>) {
    // An error means that the daemon has already stopped.
    let _ = stopping.wait_for(|stopping| *stopping).await;
}

fn connection_limit_error<L: Listen>() -> (StatusCode, Json<ErrorBody>) {
    let message =
        format!("too many connections to {} (the limit is {})", L::NAME, L::MAX_CONNECTIONS);
    let error = Problem::new(Code::Full, message)
        .with_hint("close unused connections, such as running watches");
    let status = StatusCode::from_u16(error.code.status());
    (status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), Json(ErrorBody { error }))
}

async fn handle_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    head_timeout: Duration,
    mut stopping: signal::Receiver<bool>,
) {
    let router = TowerToHyperService::new(router);
    // Poll each request immediately, because hyper drops an unpolled request if the client has disconnected.
    let service = service_fn(move |request| {
        let mut response = Box::pin(router.call(request));
        match (&mut response).now_or_never() {
            Some(done) => Either::Left(ready(done)),
            None => Either::Right(response),
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let served = tokio::select! {
        served = connection.as_mut() => served,
        () = stopped(&mut stopping) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a client connection failed");
    }
}
