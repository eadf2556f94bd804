//! The HTTP server for the control API, metrics, health checks and the dashboard.
//!
//! Connection limits and timeouts ensure that a stalled client can neither hold a slot indefinitely nor block
//! shutdown.

use std::{future::ready, io, time::Duration};

use axum::{
    Extension, Router,
    body::{Body, HttpBody as _},
    extract::Request,
    middleware::Next,
    response::Response,
};
use futures_util::{FutureExt as _, TryStreamExt as _, future::Either, stream};
use hyper::{
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use netnode_api::{
    error::{Code, Problem},
    paths,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::watch as signal,
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{ControlSocket, problem::ApiError, stopped};
use crate::{
    discovery::Client,
    observe::journal::{CALLER, Caller},
    runtime::tasks,
};

/// The maximum number of open connections, including watches.
const MAX_CONNECTIONS: usize = 256;

/// How long a client may take to send the head of a request, and be idle between two requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for request headers on connections that exceed [`MAX_CONNECTIONS`].
const HEAD_TIMEOUT_WHEN_FULL: Duration = Duration::from_secs(1);

/// The timeout for receiving a request body. Bulk loads are exempt, and are limited in number instead.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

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
pub(crate) trait Listen: Send + 'static {
    /// The listener's name in log and error messages.
    const NAME: &str;
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// Returns the client's credentials, if the transport provides them.
    fn caller(_stream: &Self::Stream) -> Option<Caller> {
        None
    }
    /// Returns the router for a new connection.
    fn router_for(_stream: &Self::Stream, router: Router) -> Router {
        router
    }
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listen for ControlSocket {
    const NAME: &str = "the control socket";
    type Stream = UnixStream;
    fn caller(stream: &UnixStream) -> Option<Caller> {
        Caller::of(stream)
    }
    async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Listen for UnixListener {
    const NAME: &str = "the read-only Docker socket";
    type Stream = UnixStream;
    fn router_for(stream: &UnixStream, router: Router) -> Router {
        let pid = Caller::of(stream).and_then(|it| it.pid);
        router.layer(Extension(pid.map(Client::of_process).unwrap_or_default()))
    }
    async fn accept(&self) -> io::Result<UnixStream> {
        Ok(Self::accept(self).await?.0)
    }
}

/// TCP serves only metrics, service health checks and the dashboard.
impl Listen for TcpListener {
    const NAME: &str = "a metrics, health check or dashboard port";
    type Stream = TcpStream;
    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(Self::accept(self).await?.0)
    }
}

/// The task that serves connections.
pub(crate) struct Server(JoinHandle<()>);

impl Server {
    /// Spawns a server that runs until `stopping` becomes true.
    pub(crate) fn start<L: Listen>(
        listener: L,
        router: Router,
        stopping: signal::Receiver<bool>,
    ) -> Self {
        Self(tasks::exit_on_panic(L::NAME, serve(listener, router, stopping)))
    }

    /// Waits until all requests have finished or been aborted, and the socket file has been removed.
    pub(crate) async fn ended(self) {
        if let Err(error) = self.0.await {
            tracing::error!(%error, "the control API server stopped unexpectedly");
        }
    }
}

async fn serve<L: Listen>(listener: L, router: Router, mut stopping: signal::Receiver<bool>) {
    let full = Router::new().fallback(|| async { connection_limit_error(L::NAME) });
    let mut connections = JoinSet::new();
    let mut refused = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = stopped(&mut stopping) => break,
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            Some(_) = refused.join_next() => continue,
        };
        match accepted {
            Ok(stream) if connections.len() < MAX_CONNECTIONS => {
                let caller = L::caller(&stream);
                let router = L::router_for(&stream, router.clone());
                let served = handle_connection(stream, router, HEAD_TIMEOUT, stopping.clone());
                connections.spawn(CALLER.scope(caller, served));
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
    drop(listener);
    let ended = async { while connections.join_next().await.is_some() {} };
    if timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
        tracing::debug!(left = connections.len(), "aborting unfinished requests during shutdown");
    }
    connections.shutdown().await;
    refused.shutdown().await;
}

/// Middleware that enforces [`BODY_TIMEOUT`].
pub(super) async fn limit_body_time(request: Request, next: Next) -> Response {
    if request.uri().path() == paths::LOAD || request.body().is_end_stream() {
        return next.run(request).await;
    }
    let end = Instant::now() + BODY_TIMEOUT;
    let limited = |body: Body| {
        Body::from_stream(stream::try_unfold(body.into_data_stream(), move |mut body| async move {
            let late = |_| axum::Error::new(format!("timed out after {BODY_TIMEOUT:?}"));
            let data = timeout_at(end, body.try_next()).await.map_err(late)??;
            Ok::<_, axum::Error>(data.map(|data| (data, body)))
        }))
    };
    next.run(request.map(limited)).await
}

fn connection_limit_error(name: &str) -> ApiError {
    let message = format!("too many connections to {name} (the limit is {MAX_CONNECTIONS})");
    Problem::new(Code::Full, message)
        .with_hint("close unused connections, such as running watches")
        .into()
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
