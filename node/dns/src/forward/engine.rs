//! The resolver that a container engine has in a sandbox: it knows the names on the container's other networks.
//!
//! Each container gets answers of its own from it. So they must never be cached, nor given to another sandbox.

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

/// Time limit for its answer; twice that over TCP. Then the host's resolvers are asked, which it forwards to as well.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long nothing is asked of it after it was missing: an engine starts it when the container joins a network.
const ABSENCE: Duration = Duration::from_secs(1);
/// Sockets that are being opened in one sandbox, each by a thread; further ones wait.
const MAX_OPENING: usize = 4;

/// The resolver of one sandbox, which may come and go.
pub(crate) struct Engine {
    open: OpenSocket,
    opening: Arc<Semaphore>,
    absent_until: Mutex<Option<Instant>>,
}

impl Engine {
    pub(crate) fn new(open: OpenSocket) -> Self {
        Self {
            open,
            opening: Arc::new(Semaphore::new(MAX_OPENING)),
            absent_until: Mutex::default(),
        }
    }

    /// Whether it was not found missing just now.
    pub(crate) fn may_answer(&self) -> bool {
        lock(&self.absent_until).is_none_or(|end| end <= Instant::now())
    }

    /// A socket that is connected to it.
    pub(super) async fn open(&self, via: Via) -> io::Result<OwnedFd> {
        let turn = Arc::clone(&self.opening).acquire_owned().await;
        // An earlier query of the same burst may have found it missing.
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

    /// Its answer, if it has one.
    pub(crate) async fn ask(&self, asked: &ForwardedQuery) -> Option<Vec<u8>> {
        let question = Question::of(asked)?;
        let limits = [1, 2].map(|times| Instant::now() + PATIENCE * times).into();
        // The counters tell how the host's resolvers do.
        let counters = Counters::default();
        let resolver = Resolver::Engine(self);
        match exchange(resolver, &question, false, limits, &mut None, &counters).await {
            Attempt::Answer(answer) => {
                let (now, mut out) = (Instant::now().into_std(), Vec::new());
                QuestionResult::new(answer, now).write_response(asked, now, &mut out);
                Some(out)
            }
            Attempt::Unreachable => {
                *lock(&self.absent_until) = Some(Instant::now() + ABSENCE);
                None
            }
            Attempt::Refused { .. } | Attempt::TimedOut => None,
        }
    }
}
