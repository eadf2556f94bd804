//! Runs checks on other hosts. A check can outlast the request timeout between nodes, so the requester polls
//! with the same job ID until the result is ready.

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use netdb::{AskError, MAX_REQUEST, NetDb, NodeId, RequestFailure};
use netnode_api::why::{Step, WhyRequest};
use netnode_plan::records::Protocol;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};

use crate::rpc::{self, Reply};

const TOPIC: &str = "why";
/// How long a poll is held open while the result is not ready. The requester times out after two seconds.
const HOLD: Duration = Duration::from_millis(800);
/// Maximum time for one check.
const DEADLINE: Duration = Duration::from_secs(45);
/// The number of consecutive lost requests after which a host counts as unreachable.
const ATTEMPTS: u32 = 2;
/// Per-host limits on running jobs, cached jobs, and polls held open.
const MAX_RUNNING: usize = 64;
const MAX_REMEMBERED: usize = 1024;
const MAX_HELD: usize = 128;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    /// Run all checks for a container or published port on the receiving host.
    Explain(WhyRequest),
    /// List the listening sockets in an endpoint's container.
    Listeners { endpoint: String, protocol: Protocol },
    /// Connect over TCP from the receiving host to one of its containers.
    Backend { endpoint: String, port: u16 },
    /// Look up a Docker container by name.
    Container(String),
    /// Report any firewall that blocks published ports on the receiving host.
    Forwarding,
    /// Connect to a port on the requesting host.
    ConnectBack { port: u16, protocol: Protocol },
}

/// The reason why a host returned no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// The host runs an older release, or is busy.
    Refused,
    Unreachable,
}

impl Silence {
    /// The step for a check that can't continue without the answer.
    pub(super) fn step(self, check: &str, host: &str) -> Step {
        match self {
            Self::Refused => Step::fail(
                check,
                "not-checked",
                format!("{host} runs an older release of netnode, or is busy"),
            )
            .with_advice("Try again, or upgrade netnode on that host."),
            Self::Unreachable => {
                Step::fail(check, "host-down", format!("{host} is not responding")).with_advice(
                    "Check that the host is switched on and that netnode is running on it.",
                )
            }
        }
    }
}

pub(super) async fn ask<T: DeserializeOwned>(
    db: &NetDb,
    node: NodeId,
    question: Question,
) -> Result<T, Silence> {
    let id = getrandom::u64().unwrap_or_default();
    let request = rpc::to_json(&(id, question));
    let (end, mut lost) = (Instant::now() + DEADLINE, 0);
    while Instant::now() < end && lost < ATTEMPTS {
        match db.ask(node, TOPIC, request.clone()).await {
            Ok(answer) if answer.is_empty() => lost = 0,
            Ok(answer) => return serde_json::from_slice(&answer).map_err(|_| Silence::Refused),
            Err(AskError::Unanswered(RequestFailure::Refused)) => return Err(Silence::Refused),
            Err(_) => lost += 1,
        }
    }
    Err(Silence::Unreachable)
}

/// Serves requests from other hosts until the node stops. Requests beyond the limits get no response.
pub(super) async fn serve<F>(db: NetDb, answer: impl Fn(NodeId, Question) -> F)
where
    F: Future<Output = Value> + Send + 'static,
{
    let purpose = "serving `netdbctl why` requests from other hosts";
    let Some(requests) = rpc::listen(&db, TOPIC, purpose).await else { return };
    let (running, held) =
        (Arc::new(Semaphore::new(MAX_RUNNING)), Arc::new(Semaphore::new(MAX_HELD)));
    let mut jobs = BTreeMap::<(NodeId, u64), (Instant, watch::Receiver<Vec<u8>>)>::new();
    let mut handle = move |from, (id, question)| {
        let key = (from, id);
        jobs.retain(|_, (started, _)| started.elapsed() < DEADLINE);
        if !jobs.contains_key(&key) && jobs.len() < MAX_REMEMBERED {
            let Ok(permit) = Arc::clone(&running).try_acquire_owned() else { return Reply::Ignore };
            let ((done, result), work) = (watch::channel(Vec::new()), answer(key.0, question));
            jobs.insert(key, (Instant::now(), result));
            tokio::spawn(async move {
                let bytes =
                    serde_json::to_vec(&work.await).ok().filter(|it| it.len() <= MAX_REQUEST);
                done.send_replace(bytes.unwrap_or_else(|| b"null".into()));
                drop(permit);
            });
        }
        let Some((_, mut result)) = jobs.get(&key).cloned() else { return Reply::Ignore };
        let Ok(permit) = Arc::clone(&held).try_acquire_owned() else { return Reply::Ignore };
        let response = async move {
            let _ = timeout(HOLD, result.changed()).await;
            Some(result.borrow().clone())
        };
        Reply::Later(permit, Box::pin(response))
    };
    rpc::serve(requests, rpc::from_json, |from, request| ready(Ok(handle(from, request)))).await;
}
