//! Connects the daemon's Unix sockets to the HTTP server, and limits the time for a request's body.

use std::{io, time::Duration};

use axum::{
    Extension, Router,
    body::{Body, HttpBody as _},
    extract::Request,
    middleware::Next,
    response::Response,
};
use futures_util::{TryStreamExt as _, stream};
use netnode_api::paths;
pub(crate) use netnode_runtime::server::{Listen, Server, stopped};
use tokio::{
    net::{UnixListener, UnixStream},
    time::{Instant, timeout_at},
};

use super::ControlSocket;
use crate::{
    discovery::Client,
    observe::journal::{CALLER, Caller},
};

/// The timeout for receiving a request body. Bulk loads are exempt, and are limited in number instead.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);

impl Listen for ControlSocket {
    const NAME: &str = "the control socket";
    /// Streams can take only half of the connections, so that containers still start.
    const MAX_CONNECTIONS: usize = 2 * super::stream::MAX_STREAMS;
    type Stream = UnixStream;
    async fn accept(&mut self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
    async fn with_client<F: Future<Output = ()> + Send>(
        stream: UnixStream,
        router: Router,
        serve: impl FnOnce(UnixStream, Router) -> F + Send,
    ) {
        CALLER.scope(Caller::of(&stream), serve(stream, router)).await;
    }
}

/// The socket of the read-only Docker API.
pub(crate) struct DockerApiSocket(pub(crate) UnixListener);

impl Listen for DockerApiSocket {
    const NAME: &str = "the read-only Docker socket";
    type Stream = UnixStream;
    async fn accept(&mut self) -> io::Result<UnixStream> {
        Ok(self.0.accept().await?.0)
    }
    async fn with_client<F: Future<Output = ()> + Send>(
        stream: UnixStream,
        router: Router,
        serve: impl FnOnce(UnixStream, Router) -> F + Send,
    ) {
        let client = Caller::of(&stream).and_then(|it| it.pid).map(Client::of_process);
        serve(stream, router.layer(Extension(client.unwrap_or_default()))).await;
    }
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
