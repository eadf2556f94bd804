//! Runs checks on other hosts. A check can outlast the request timeout between nodes, so the requester polls
//! with the same job ID until the result is ready.

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use netdb::{AskError, MAX_REQUEST, NetDb, NodeId, RequestFailure};
use netnode_api::why::{Step, WhyRequest};
use netnode_plan::records::{Mac, Protocol};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};

use crate::{
    cluster::rpc::{self, Reply},
    diagnose::{Reason, inside::Connection},
    runtime::tasks,
};

const TOPIC: &str = "why";
/// How long a poll is held open while the result is not ready. The requester times out after two seconds.
const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum time for one check.
const JOB_TIMEOUT: Duration = Duration::from_secs(45);
/// The number of consecutive lost requests after which a host counts as unreachable.
const MAX_LOST_REQUESTS: u32 = 2;
/// Per-host limits on running jobs, cached jobs, and polls held open.
const MAX_RUNNING_JOBS: usize = 64;
const MAX_CACHED_JOBS: usize = 1024;
const MAX_OPEN_POLLS: usize = 128;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RemoteCheck {
    /// Run all checks for a container or published port on the receiving host.
    Explain(WhyRequest),
    /// List the listening sockets in an endpoint's container. If `probed` is set, instead check the server's side of
    /// that test connection.
    Listeners {
        endpoint: String,
        protocol: Protocol,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        probed: Option<Probed>,
    },
    /// Check the route and firewall from the receiving host back to the requesting host, for the plain or the encrypted
    /// tunnel.
    WayBack { encrypted: bool },
    /// Connect over TCP from the receiving host to one of its containers.
    Backend { endpoint: String, port: u16 },
    /// Look up a Docker container by name.
    Container(String),
    /// Report any firewall that blocks published ports on the receiving host.
    Forwarding,
    /// Connect to a port on the requesting host.
    ConnectBack { port: u16, protocol: Protocol },
}

/// A test connection that was made to a container on the receiving host.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Probed {
    pub(super) connection: Connection,
    pub(super) client_mac: Option<Mac>,
    pub(super) has_failed: bool,
}

/// The reason why a host returned no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemoteError {
    /// The host is starting or busy.
    Refused,
    Unreachable,
}

impl RemoteError {
    /// Converts the error to a failed diagnostic step for `check`.
    pub(super) fn step(self, check: &str, host: &str) -> Step {
        match self {
            Self::Refused => Reason::NotChecked
                .fail(check, format!("{host} is starting or busy"))
                .with_advice("Try again."),
            Self::Unreachable => {
                Reason::HostDown.fail(check, format!("{host} is not responding")).with_advice(
                    "Check that the host is switched on and that netnode is running on it.",
                )
            }
        }
    }
}

pub(super) async fn ask<T: DeserializeOwned>(
    db: &NetDb,
    node: NodeId,
    query: RemoteCheck,
) -> Result<T, RemoteError> {
    let id = getrandom::u64().unwrap_or_default();
    let request = rpc::to_json(&(id, query));
    let (end, mut lost) = (Instant::now() + JOB_TIMEOUT, 0);
    while Instant::now() < end && lost < MAX_LOST_REQUESTS {
        match db.ask(node, TOPIC, request.clone()).await {
            Ok(answer) if answer.is_empty() => lost = 0,
            Ok(answer) => return serde_json::from_slice(&answer).map_err(|_| RemoteError::Refused),
            Err(AskError::Unanswered(RequestFailure::Refused)) => return Err(RemoteError::Refused),
            Err(_) => lost += 1,
        }
    }
    Err(RemoteError::Unreachable)
}

/// Serves requests from other hosts until the node stops. Requests beyond the limits get no response.
pub(crate) async fn serve<F>(db: NetDb, answer: impl Fn(NodeId, RemoteCheck) -> F)
where
    F: Future<Output = Value> + Send + 'static,
{
    let purpose = "serving `netdbctl why` requests from other hosts";
    let Some(requests) = rpc::listen(&db, TOPIC, purpose).await else { return };
    let (running, held) =
        (Arc::new(Semaphore::new(MAX_RUNNING_JOBS)), Arc::new(Semaphore::new(MAX_OPEN_POLLS)));
    let mut jobs = BTreeMap::<(NodeId, u64), (Instant, watch::Receiver<Vec<u8>>)>::new();
    let mut handle = move |from, (id, query)| {
        let key = (from, id);
        jobs.retain(|_, (started, _)| started.elapsed() < JOB_TIMEOUT);
        if !jobs.contains_key(&key) && jobs.len() < MAX_CACHED_JOBS {
            let Ok(permit) = Arc::clone(&running).try_acquire_owned() else { return Reply::Ignore };
            let ((done, result), work) = (watch::channel(Vec::new()), answer(key.0, query));
            jobs.insert(key, (Instant::now(), result));
            tasks::job("a `why` request from another host", async move {
                let bytes =
                    serde_json::to_vec(&work.await).ok().filter(|it| it.len() <= MAX_REQUEST);
                done.send_replace(bytes.unwrap_or_else(|| b"null".into()));
                drop(permit);
            });
        }
        let Some((_, mut result)) = jobs.get(&key).cloned() else { return Reply::Ignore };
        let Ok(permit) = Arc::clone(&held).try_acquire_owned() else { return Reply::Ignore };
        let response = async move {
            let _ = timeout(LONG_POLL_TIMEOUT, result.changed()).await;
            Some(result.borrow().clone())
        };
        Reply::Later(permit, Box::pin(response))
    };
    rpc::serve(requests, rpc::from_json, |from, request| ready(Ok(handle(from, request)))).await;
}
