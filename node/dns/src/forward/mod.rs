//! The forwarder, which sends queries for external names to the host's resolvers. It retries, coalesces
//! identical queries, and caches responses.
//!
//! One forwarder serves all sandboxes, using sockets in this process's network namespace. One sandbox's
//! queries must never block another's. The limits hold even in a forwarding loop, because a query that is
//! already in flight is not sent again.

pub mod answer;
mod cache;
mod direct;
mod engine;
mod exchange;
mod query;
mod quota;
pub mod resolv_conf;
mod sandbox;
#[cfg(test)]
mod tests;
mod upstream;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, sleep},
};

use self::{
    answer::QuestionResult,
    cache::Cache,
    exchange::{Attempt, PendingQuery, Question, Resolver},
    query::Key,
    quota::ClientId,
    upstream::Upstream,
};
pub(crate) use self::{
    direct::ask_servers,
    engine::{Engine, Relayed},
    quota::{Permit, Quota},
    sandbox::Sandbox,
};
pub use self::{query::ForwardedQuery, sandbox::OpenSocket};
use crate::{
    counters::{Counters, Stats},
    limits::{Limits, MAX_TRIES},
    wire::{ede, rcode},
};

/// Settings of the forwarder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The upstream resolvers, in the order in which each question tries them. Those beyond
    /// [`MAX_UPSTREAMS`](crate::limits::MAX_UPSTREAMS) are ignored.
    pub upstreams: Vec<SocketAddr>,
    /// Time limit for a first attempt before the next upstream is tried; twice that over TCP.
    pub query_timeout: Duration,
    /// Time limit for a question: below the 5 s after which clients give up (resolv.conf(5),
    /// `timeout`).
    pub deadline: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            upstreams: Vec::new(),
            query_timeout: Duration::from_secs(1),
            deadline: Duration::from_millis(4_500),
        }
    }
}

/// Forwards questions to the upstreams, for all sandboxes of a host. Clones share their state.
#[derive(Clone, Debug)]
pub struct Forwarder(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    upstreams: Mutex<Arc<[Upstream]>>,
    query_timeout: Duration,
    deadline: Duration,
    cache: Mutex<Cache>,
    /// The next client ID.
    next_client_id: AtomicU64,
    /// Questions in flight, each with a channel that will receive its result.
    in_flight: Mutex<BTreeMap<Key, InFlight>>,
    /// Limits the number of upstream queries in flight.
    slots: Arc<Semaphore>,
    limits: Limits,
    counters: Counters,
}

type InFlight = watch::Receiver<Option<Arc<QuestionResult>>>;

/// The source of a question's result.
enum ResultSource {
    Known(Arc<QuestionResult>),
    InFlight(InFlight),
}

impl Forwarder {
    /// A forwarder with an empty cache.
    pub fn new(settings: Settings) -> Self {
        Self::with_limits(settings, Limits::from_rlimit())
    }

    pub(crate) fn with_limits(settings: Settings, limits: Limits) -> Self {
        let Settings { upstreams, query_timeout, deadline } = settings;
        Self(Arc::new(Inner {
            upstreams: Mutex::new(upstream::from_addresses(upstreams)),
            query_timeout,
            deadline,
            cache: Mutex::default(),
            next_client_id: AtomicU64::new(0),
            in_flight: Mutex::default(),
            slots: Arc::new(Semaphore::new(limits.in_flight)),
            limits,
            counters: Counters::default(),
        }))
    }

    /// Replaces the upstreams, and clears the cache if they changed.
    pub fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        let upstreams = upstream::from_addresses(upstreams);
        let mut current = lock(&self.0.upstreams);
        if !current.iter().map(|is| is.address).eq(upstreams.iter().map(|new| new.address)) {
            *current = upstreams;
            lock(&self.0.cache).clear();
        }
    }

    /// The current upstreams.
    pub fn upstreams(&self) -> Vec<SocketAddr> {
        lock(&self.0.upstreams).iter().map(|upstream| upstream.address).collect()
    }

    /// Returns the upstream resolvers that recently failed to answer a query and also fail a probe that this call
    /// sends.
    pub async fn dead_upstreams(&self) -> Vec<SocketAddr> {
        let upstreams = Arc::clone(&*lock(&self.0.upstreams));
        let mut dead = Vec::new();
        for upstream in upstreams.iter() {
            dead.extend(upstream.is_dead(self.0.query_timeout).await.then_some(upstream.address));
        }
        dead
    }

    /// Marks all upstreams as having failed, so that [`Self::dead_upstreams`] probes them. Call this when another
    /// resolver, which may forward to the same upstreams, has failed a query.
    pub(crate) fn suspect_upstreams(&self) {
        lock(&self.0.upstreams).iter().for_each(|upstream| upstream.set_failed(true));
    }

    /// Counters of the forwarder and of all its clients.
    pub fn stats(&self) -> Stats {
        self.0.counters.read()
    }

    /// Creates the query quota for a new client (one sandbox), with a unique client ID.
    pub(crate) fn new_quota(&self) -> Quota {
        Quota::new(ClientId(self.0.next_client_id.fetch_add(1, Relaxed)), self.0.limits)
    }

    pub(crate) fn limits(&self) -> Limits {
        self.0.limits
    }

    /// The deadline for a query or connection that arrives now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.0.deadline
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Answers from the cache, if possible.
    pub(crate) fn answer_from_cache(&self, asked: &ForwardedQuery, out: &mut Vec<u8>) -> bool {
        let now = Instant::now().into_std();
        let known = lock(&self.0.cache).get(&asked.key(), now);
        let Some(found) = known else { return false };
        found.write_response(asked, now, out);
        true
    }

    /// Answers from an upstream, within the deadline.
    pub(crate) async fn ask(&self, asked: &ForwardedQuery, permit: &Permit) -> Vec<u8> {
        self.0.counters.forwarded.add(1);
        let found = match self.join_or_start_query(asked, permit).await {
            Some(ResultSource::Known(found)) => Some(found),
            Some(ResultSource::InFlight(mut flight)) => {
                // The wait fails only if the runtime has cancelled the task that sends the upstream query.
                flight.wait_for(Option::is_some).await.ok().and_then(|found| found.clone())
            }
            None => None,
        };
        let now = Instant::now().into_std();
        let found =
            found.unwrap_or_else(|| QuestionResult::failure(rcode::SERV_FAIL, ede::OTHER, now));
        let mut out = Vec::new();
        found.write_response(asked, now, &mut out);
        out
    }

    /// Joins an identical query in flight, or starts a new upstream query. Returns `None` if no in-flight
    /// slot becomes free before the deadline.
    async fn join_or_start_query(
        &self,
        asked: &ForwardedQuery,
        permit: &Permit,
    ) -> Option<ResultSource> {
        let key = asked.key();
        if let Some(source) = self.find_in_flight_or_cached(&lock(&self.0.in_flight), &key) {
            return Some(source);
        }
        let Some(slot) = permit.acquire_slot(&self.0.slots).await else {
            self.0.counters.refused_by_load.add(1);
            return None;
        };
        let mut in_flight = lock(&self.0.in_flight);
        if let Some(source) = self.find_in_flight_or_cached(&in_flight, &key) {
            return Some(source);
        }
        let question = Question::from_query(asked)?;
        let (sender, flight) = watch::channel(None);
        in_flight.insert(Arc::clone(&key), flight.clone());
        let (inner, client) = (Arc::clone(&self.0), permit.client());
        let guard = InFlightGuard { inner, key, client, _slot: slot };
        // A separate task, so that other clients get the answer even if the sandbox that asked first is
        // gone.
        tokio::spawn(async move {
            let found = guard.inner.resolve(&question).await;
            guard.cache_result(&found);
            drop(guard);
            sender.send_replace(Some(found));
        });
        Some(ResultSource::InFlight(flight))
    }

    /// Looks for an identical query in flight, or a cached result.
    fn find_in_flight_or_cached(
        &self,
        in_flight: &BTreeMap<Key, InFlight>,
        key: &Key,
    ) -> Option<ResultSource> {
        if let Some(flight) = in_flight.get(key) {
            self.0.counters.joined.add(1);
            return Some(ResultSource::InFlight(flight.clone()));
        }
        // A finished query is cached before it is removed from `in_flight`, so this lookup can't miss a query that has
        // just finished.
        lock(&self.0.cache).get(key, Instant::now().into_std()).map(ResultSource::Known)
    }
}

/// Removes a query from the in-flight map, even if its task is aborted.
struct InFlightGuard {
    inner: Arc<Inner>,
    key: Key,
    /// The client that started the upstream query, to which the cached response is charged.
    client: ClientId,
    _slot: OwnedSemaphorePermit,
}

impl InFlightGuard {
    fn cache_result(&self, found: &Arc<QuestionResult>) {
        let now = Instant::now().into_std();
        let (key, found) = (Arc::clone(&self.key), Arc::clone(found));
        lock(&self.inner.cache).put(key, found, self.client, now);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        lock(&self.inner.in_flight).remove(&self.key);
    }
}

impl Inner {
    /// Tries the upstreams one after the other until one answers, all have refused, or the time is
    /// over.
    async fn resolve(&self, question: &Question) -> Arc<QuestionResult> {
        let upstreams = Arc::clone(&*lock(&self.upstreams));
        let begun = Instant::now();
        let deadline = begun + self.deadline;
        let (mut refused, mut unreachable) = (0, 0);
        let mut error = ede::NO_REACHABLE_AUTHORITY;
        let order = upstream::in_query_order(&upstreams, begun);
        let attempts = (1..)
            .take(MAX_TRIES)
            .flat_map(|round| (0..).zip(&order).map(move |next| (round, next)));
        let attempts: Vec<(u32, (usize, _))> = attempts.take(MAX_TRIES).collect();
        // Keep only the first upstream's socket open between attempts, to receive a late response. A query therefore
        // uses at most two sockets.
        let mut first_pending: Option<PendingQuery> = None;
        for (round, (index, upstream)) in attempts {
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            // Increase the timeout with each round, because retries add to the load of an upstream that is already
            // overloaded.
            let query_timeout = self.query_timeout * round;
            let unanswered = if index == 0 { &mut first_pending } else { &mut None };
            if let Some(earlier) = unanswered {
                earlier.should_send = upstream.is_overdue(now - begun);
            }
            let limits = [1, 2].map(|times| (now + query_timeout * times).min(deadline)).into();
            match self.query_upstream(upstream, question, limits, unanswered).await {
                Attempt::Answer(answer) => {
                    if index == 0 {
                        upstream.record_latency(begun.elapsed());
                    }
                    let is_first =
                        upstreams.first().is_some_and(|first| std::ptr::eq(first, *upstream));
                    let answer = if is_first { answer } else { answer.into_fallback() };
                    return QuestionResult::new(answer, Instant::now().into_std());
                }
                Attempt::Refused { .. } => {
                    refused += 1;
                    error = ede::OTHER;
                }
                Attempt::Unreachable => {
                    unreachable += 1;
                    error = ede::NETWORK_ERROR;
                }
                Attempt::TimedOut => error = ede::NO_REACHABLE_AUTHORITY,
            }
            if refused + unreachable >= upstreams.len() {
                break;
            }
        }
        self.counters.failed.add(1);
        // Return NXDOMAIN if all upstreams refused a single-label name. Some resolvers refuse such names instead of
        // returning NXDOMAIN (systemd-resolved, systemd#34101), and musl waits for its full timeout after an error.
        let is_unknown = question.query.name.num_labels() == 1 && refused >= upstreams.len().max(1);
        let code = if is_unknown { rcode::NX_DOMAIN } else { rcode::SERV_FAIL };
        QuestionResult::failure(code, error, Instant::now().into_std())
    }

    /// Queries one upstream, and also sends it a liveness probe if the response is slow. The delay may affect only one
    /// zone whose servers are down, so later queries skip the upstream only if the probe fails too.
    async fn query_upstream(
        &self,
        upstream: &Upstream,
        question: &Question,
        limits: (Instant, Instant),
        unanswered: &mut Option<PendingQuery>,
    ) -> Attempt {
        let counters = &self.counters;
        let resolver = Resolver::Upstream(upstream.address);
        let asking = async {
            match exchange::exchange(resolver, question, false, limits, unanswered, counters).await
            {
                // The upstream may not support EDNS (RFC 6891, section 7).
                Attempt::Refused { form: true } => {
                    exchange::exchange(resolver, question, true, limits, unanswered, counters).await
                }
                tried => tried,
            }
        };
        let begun = Instant::now();
        let checking = async {
            sleep(self.query_timeout / 4).await;
            upstream.responds(begun, limits.0).await
        };
        let (mut asking, mut checking) = (pin!(asking), pin!(checking));
        let (tried, responds) = tokio::select! {
            biased;
            responds = &mut checking => (asking.await, responds),
            tried = &mut asking => match tried {
                Attempt::TimedOut => (tried, checking.await),
                tried => (tried, true),
            },
        };
        if !matches!(tried, Attempt::TimedOut) {
            upstream.record_response();
        }
        let is_silent = matches!(tried, Attempt::TimedOut) && !responds;
        upstream.set_unresponsive(is_silent);
        upstream.set_failed(is_silent || matches!(tried, Attempt::Unreachable));
        tried
    }
}

/// Locks a mutex and ignores poisoning, because the protected data is consistent after every statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
