//! Questions to other hosts. An answer can take longer than a request between nodes may, so the asker repeats its question
//! under one id until the answer is ready.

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
/// How long a host holds a request whose answer isn't ready. The asker waits for two seconds.
const HOLD: Duration = Duration::from_millis(800);
/// The longest time for one answer.
const DEADLINE: Duration = Duration::from_secs(45);
/// Requests in a row that may get lost.
const ATTEMPTS: u32 = 2;
/// The most questions that a host works on, that it remembers, and the most requests that it holds.
const MAX_RUNNING: usize = 64;
const MAX_REMEMBERED: usize = 1024;
const MAX_HELD: usize = 128;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    /// All checks, for a container or a published port of that host.
    Explain(WhyRequest),
    /// The servers in the container of an endpoint.
    Listeners { endpoint: String, protocol: Protocol },
    /// A TCP connection from that host to one of its containers.
    Backend { endpoint: String, port: u16 },
    /// A container of Docker's engine, by name.
    Container(String),
    /// The firewall that blocks published ports there.
    Forwarding,
    /// A connection to a port of the asking host.
    ConnectBack { port: u16, protocol: Protocol },
}

/// Why a host gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// It runs an earlier release, or is busy.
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

/// Answers other hosts until the node stops. A request that is dropped counts as refused.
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
