//! Requests between hosts: [`serve`] handles the requests of one topic, and [`ask_all`] queries many hosts.
//!
//! `netdb` transports opaque bytes and applies a timeout of two seconds. Each topic defines its own encoding,
//! which must stay compatible with the latest release. A task that interleaves requests with other events polls
//! [`Requests`] in its own `select!` instead of calling [`serve`].

use std::borrow::BorrowMut;

use futures_util::{StreamExt, future::BoxFuture, stream};
use netdb::{NetDb, NodeId, Request, Requests, Stopped};
use netnode_api::doctor::Cause;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::OwnedSemaphorePermit;

use crate::runtime::{fallbacks::Fallback, tasks};

const LISTEN: Fallback =
    Fallback::note(Cause::Network, "start serving requests from other hosts", "restart netnode");

/// The topic on which hosts serve their endpoints, events and statistics.
pub(crate) const HOSTS_TOPIC: &str = "hosts";
/// The usual limit on the number of hosts that are queried concurrently.
pub(crate) const MAX_CONCURRENT_HOSTS: usize = 32;
/// The limit for [`ask_all`] that queries all targets concurrently.
pub(crate) const UNLIMITED: usize = usize::MAX;

/// A handler's decision on how to respond to a request.
pub(crate) enum Reply {
    /// Send this response before handling the next request.
    Now(Vec<u8>),
    /// Compute the response, if any, in a separate task. The permit bounds the number of such tasks, and is
    /// held until the response has been sent.
    Later(OwnedSemaphorePermit, BoxFuture<'static, Option<Vec<u8>>>),
    /// Send no response, so that the request times out.
    Ignore,
}

impl Reply {
    pub(crate) async fn send(self, request: Request) {
        // Sending fails only if the node is stopping.
        match self {
            Self::Now(body) => _ = request.answer(body).await,
            Self::Later(permit, body) => {
                tasks::job("a request from another host", async move {
                    if let Some(body) = body.await {
                        _ = request.answer(body).await;
                    }
                    drop(permit);
                });
            }
            Self::Ignore => {}
        }
    }
}

/// Starts receiving other hosts' requests on `topic`. A failure is reported but is not fatal, and returns `None`.
/// `purpose` describes the topic in that report.
pub(crate) async fn listen(db: &NetDb, topic: &str, purpose: &str) -> Option<Requests> {
    let requests = db.serve(topic).await;
    requests.inspect_err(|error| LISTEN.fail(format!("{purpose}: {error}"))).ok()
}

/// Calls `handle` with the sender and decoded body of each request, one at a time, until the node stops.
/// Requests that `decode` rejects get no response.
pub(crate) async fn serve<T, F>(
    mut requests: impl BorrowMut<Requests>,
    decode: fn(&[u8]) -> Option<T>,
    mut handle: impl FnMut(NodeId, T) -> F,
) where
    F: Future<Output = Result<Reply, Stopped>>,
{
    while let Some(request) = requests.borrow_mut().next().await {
        let Some(body) = decode(request.body()) else { continue };
        let Ok(reply) = handle(request.from(), body).await else { return };
        reply.send(request).await;
    }
}

/// Runs `ask` for each target, at most `limit` at a time, and returns the results in the order of `targets`.
/// A slow target occupies only its own slot.
pub(crate) fn ask_all<T: Copy, F: Future>(
    targets: impl IntoIterator<Item = T>,
    limit: usize,
    ask: impl Fn(T) -> F,
) -> impl Future<Output = Vec<(T, F::Output)>> {
    // Collect the calls before the `async` block, because rustc cannot prove that the block is `Send` if it captures
    // the caller's iterator and its closures.
    let mut calls = Vec::new();
    for (index, target) in targets.into_iter().enumerate() {
        calls.push(with_tag((index, target), ask(target)));
    }
    async move {
        let mut results: Vec<_> = stream::iter(calls).buffer_unordered(limit).collect().await;
        results.sort_unstable_by_key(|((index, _), _)| *index);
        results.into_iter().map(|((_, target), result)| (target, result)).collect()
    }
}

async fn with_tag<T, F: Future>(tag: T, future: F) -> (T, F::Output) {
    (tag, future.await)
}

/// Encodes a body as JSON. Bodies are plain data, so serialisation cannot fail.
pub(crate) fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).unwrap_or_default()
}

/// Decodes a JSON body, or returns `None` if it is malformed.
pub(crate) fn from_json<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    serde_json::from_slice(body).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::{sync::Notify, task::yield_now};

    use super::*;

    #[tokio::test]
    async fn querying_many_hosts_keeps_the_concurrency_limit_and_result_order_if_one_host_is_slow()
    {
        let (running, peak, last_started) = (Cell::new(0), Cell::new(0), Notify::new());
        let ask = async |target: u8| {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            match target {
                0 => last_started.notified().await,
                4 => last_started.notify_one(),
                _ => yield_now().await,
            }
            running.set(running.get() - 1);
            target * 2
        };
        assert_eq!(ask_all(0..5, 2, ask).await, [(0, 0), (1, 2), (2, 4), (3, 6), (4, 8)]);
        assert_eq!(peak.get(), 2);
    }
}
