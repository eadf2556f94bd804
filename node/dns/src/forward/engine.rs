//! Queries the container engine's embedded resolver, which knows the names on a container's other networks.
//!
//! The responses are specific to one container, so they must never be cached or shared between sandboxes.

use std::{
    io,
    os::fd::OwnedFd,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::Semaphore, task::spawn_blocking, time::Instant};

use super::{
    answer::QuestionResult,
    exchange::{Attempt, OpenSocket, Question, Resolver, exchange},
    lock,
    query::ForwardedQuery,
};
use crate::{counters::Counters, wire::Via};

/// Response timeout, doubled for TCP. After it, the query goes to the host's resolvers, which the engine also
/// forwards to.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before an absent resolver is tried again. The engine starts it when the container joins a network.
const ABSENT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of sockets being opened concurrently per sandbox. Each occupies a thread.
const MAX_CONCURRENT_OPENS: usize = 4;

/// The embedded resolver of one sandbox, which may start or stop at any time.
pub(crate) struct Engine {
    open: OpenSocket,
    opening: Arc<Semaphore>,
    absent_until: Mutex<Option<Instant>>,
}

impl Engine {
    pub(crate) fn new(open: OpenSocket) -> Self {
        Self {
            open,
            opening: Arc::new(Semaphore::new(MAX_CONCURRENT_OPENS)),
            absent_until: Mutex::default(),
        }
    }

    /// Returns false if the resolver was recently found to be absent.
    pub(crate) fn may_answer(&self) -> bool {
        lock(&self.absent_until).is_none_or(|end| end <= Instant::now())
    }

    /// Opens a socket that is connected to the resolver.
    pub(super) async fn open(&self, via: Via) -> io::Result<OwnedFd> {
        let turn = Arc::clone(&self.opening).acquire_owned().await;
        // An earlier query in the same burst may have found the resolver absent.
        if !self.may_answer() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let open = Arc::clone(&self.open);
        let opening = spawn_blocking(move || {
            let _turn = turn;
            open(via)
        });
        opening.await?
    }

    /// Sends a query to the resolver. Returns `None` on a refusal, error or timeout.
    pub(crate) async fn ask(&self, asked: &ForwardedQuery) -> Option<Vec<u8>> {
        let question = Question::from_query(asked)?;
        let limits = [1, 2].map(|times| Instant::now() + RESPONSE_TIMEOUT * times).into();
        // Discard the counts, because the metrics describe only the host's resolvers.
        let counters = Counters::default();
        let resolver = Resolver::Engine(self);
        match exchange(resolver, &question, false, limits, &mut None, &counters).await {
            Attempt::Answer(answer) => {
                let (now, mut out) = (Instant::now().into_std(), Vec::new());
                QuestionResult::new(answer, now).write_response(asked, now, &mut out);
                Some(out)
            }
            Attempt::Unreachable => {
                *lock(&self.absent_until) = Some(Instant::now() + ABSENT_RETRY_DELAY);
                None
            }
            Attempt::Refused { .. } | Attempt::TimedOut => None,
        }
    }
}
