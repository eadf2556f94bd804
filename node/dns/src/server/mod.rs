//! The DNS server of one sandbox, which answers queries locally or forwards them.
//!
//! One future owns all the server's tasks, so dropping it stops the server. Queries answered from the tables
//! or the cache must never wait for a forwarded query.

mod batch;
mod external;
mod provisional;
mod restricted;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;

use std::{io, net, sync::Arc, time::Duration};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{Semaphore, watch},
    try_join,
};

use crate::{
    Access, Observer,
    forward::{Engine, ForwardedQuery, Forwarder, OpenSocket, Permit, Quota, Sandbox},
    limits::{BACKLOG, RECEIVE_BUFFER},
    local::{self, Outcome, Scratch},
    names::{Certainty, Names, Upstreams},
    wire::{Via, ede, rcode, reply},
};

/// Pause after a system error that may last (no file descriptors left), to avoid a busy loop.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The DNS state of one sandbox: its visible names and its quota. Clones share both.
#[derive(Clone)]
pub struct Client {
    names: Arc<dyn Names>,
    forwarder: Forwarder,
    quota: Arc<Quota>,
    connections: Arc<Semaphore>,
    sandbox: Option<Arc<Sandbox>>,
    engine: Option<Arc<Engine>>,
    access: watch::Receiver<Access>,
    observer: Option<Arc<dyn Observer>>,
}

/// The next step for a query.
enum QueryAction {
    /// The answer has been written.
    Answered,
    /// No answer is sent.
    Dropped,
    /// Another resolver has to be asked.
    Wait(DeferredQuery),
}

/// A query whose response has to wait, because it may need another resolver.
struct DeferredQuery {
    asked: ForwardedQuery,
    /// The query as the client sent it.
    message: Vec<u8>,
    via: Via,
    permit: Permit,
    tables: TableResult,
}

/// The result of the first lookup in the tables.
enum TableResult {
    /// The name is not in the tables.
    External,
    /// The name is not in the tables, and the sandbox has no upstream resolvers. Holds the negative response.
    Denial(Vec<u8>),
    /// The lookup must be repeated once the sandbox's networks and rules are known.
    Provisional,
}

impl Client {
    /// A sandbox that sees these names, and forwards other queries through this forwarder.
    pub fn new(names: Arc<dyn Names>, forwarder: Forwarder) -> Self {
        let connections = Arc::new(Semaphore::new(forwarder.limits().connections));
        let quota = Arc::new(forwarder.new_quota());
        let (_, access) = watch::channel(Access::Open);
        Self {
            names,
            forwarder,
            quota,
            connections,
            sandbox: None,
            engine: None,
            access,
            observer: None,
        }
    }

    /// Applies the sandbox's egress rules, which can change at any time.
    #[must_use]
    pub fn with_access(mut self, access: watch::Receiver<Access>) -> Self {
        self.access = access;
        self
    }

    /// Reports the sandbox's denied queries and external answers.
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Lets the server send queries from inside the sandbox's network namespace. `engine` is the address of the
    /// container engine's resolver in that namespace. While that resolver is reachable, it gets all queries for names
    /// that netnode doesn't know.
    #[must_use]
    pub fn with_sandbox(mut self, open: OpenSocket, engine: Option<net::SocketAddr>) -> Self {
        self.sandbox = Some(Arc::new(Sandbox::new(open)));
        self.engine = engine.map(|address| Arc::new(Engine::new(address)));
        self
    }

    /// Answers on these sockets until the future is dropped; all its tasks end with it.
    ///
    /// The sockets keep the network namespace in which they were opened. They have to be bound to a
    /// specific address, so that answers leave from there. A sandbox may be served on several pairs of
    /// sockets, which share its quota.
    ///
    /// Serve all sandboxes of a host with one single-threaded runtime. With several threads, one would
    /// wait for the sockets while another answers, and wake up for each query: half as much CPU time
    /// again.
    ///
    /// # Errors
    /// If the sockets can't be used with this runtime; that shows at once. Later errors are counted.
    pub async fn serve(&self, udp: net::UdpSocket, tcp: net::TcpListener) -> io::Result<()> {
        // `SO_RCVBUFFORCE` can exceed the system's size limit but requires privileges, so fall back to `SO_RCVBUF`.
        setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER)
            .or_else(|_| setsockopt(&udp, sockopt::RcvBuf, &RECEIVE_BUFFER))?;
        rustix::net::listen(&tcp, BACKLOG)?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?);
        try_join!(udp::run(self, udp), tcp::run(self, tcp))?;
        Ok(())
    }

    /// The answer that the sandbox would get; `None` if the query would be dropped.
    pub async fn answer(&self, query: &[u8], via: Via) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match self.handle_query(query, via, &mut Scratch::default(), &mut out) {
            QueryAction::Answered => Some(out),
            QueryAction::Dropped => None,
            QueryAction::Wait(waiting) => Some(self.resolve_deferred(waiting).await),
        }
    }

    /// Handles a query as far as possible without waiting.
    fn handle_query(
        &self,
        query: &[u8],
        via: Via,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> QueryAction {
        let counters = self.forwarder.counters();
        let has_engine = self.engine.as_ref().is_some_and(|engine| engine.may_answer());
        // Check whether the container's networks are known before looking up the name. In the opposite order, the
        // container engine could report the networks in between, and an outdated answer would be treated as final.
        let certainty = if has_engine { self.names.certainty() } else { Certainty::Final };
        let is_final = certainty == Certainty::Final;
        let (asked, mut tables) = match local::answer(self.names.as_ref(), query, via, scratch, out)
        {
            Outcome::Denied(asked) if has_engine => (asked, TableResult::Denial(out.clone())),
            Outcome::Answered | Outcome::Denied(_) => {
                let asked =
                    if is_final { None } else { provisional::to_forwarded_query(query, via) };
                let Some(asked) = asked else {
                    counters.answered_here.add(1);
                    return QueryAction::Answered;
                };
                (asked, TableResult::Provisional)
            }
            Outcome::Dropped => {
                counters.dropped_queries.add(1);
                return QueryAction::Dropped;
            }
            Outcome::Forward(asked) => (asked, TableResult::External),
        };
        let is_external = matches!(tables, TableResult::External);
        if !self.is_open() || certainty == Certainty::Joining {
            // The sandbox has egress rules, or its rules or networks are not known yet, so repeat the lookup later. The name may
            // turn out to be a cluster name once the container engine has reported the container's networks.
            tables = TableResult::Provisional;
        } else if !has_engine
            && self.names.upstreams(false) == Upstreams::Host
            && self.forwarder.answer_from_cache(&asked, out)
        {
            counters.answered_from_cache.add(1);
            self.observe(&asked, out);
            return QueryAction::Answered;
        }
        let Some(permit) = self.quota.try_enqueue(self.forwarder.deadline()) else {
            // The sandbox's queue of forwarded queries is full, perhaps because of a slow upstream. Refuse only
            // external names. For other names, send the answer that the local lookup has already written.
            if is_external {
                self.refuse(&asked, out);
            } else {
                counters.answered_here.add(1);
            }
            return QueryAction::Answered;
        };
        out.clear();
        QueryAction::Wait(DeferredQuery { asked, message: query.to_vec(), via, permit, tables })
    }

    /// Resolves a query that couldn't be answered immediately. If the first lookup in netnode's tables was provisional,
    /// repeats it once the container's networks and rules are known. External names go to the sandbox's upstream
    /// resolver.
    async fn resolve_deferred(&self, query: DeferredQuery) -> Vec<u8> {
        let DeferredQuery { asked, message, via, permit, tables } = query;
        let mut out = Vec::new();
        // The futures are boxed, so that a query in the queue takes little memory.
        let denial = match tables {
            TableResult::External => None,
            TableResult::Denial(denial) => Some(denial),
            TableResult::Provisional => {
                Box::pin(self.wait_for_rules(&permit)).await;
                let is_external = Box::pin(self.wait_for_networks((&message, via), &permit)).await;
                if !is_external
                    && let Some(answer) =
                        Box::pin(self.engine_override((&message, via), &permit)).await
                {
                    return answer;
                }
                let names = self.names.as_ref();
                match local::answer(names, &message, via, &mut Scratch::default(), &mut out) {
                    Outcome::Answered => {
                        self.forwarder.counters().answered_here.add(1);
                        return out;
                    }
                    Outcome::Denied(_) => Some(std::mem::take(&mut out)),
                    Outcome::Forward(_) | Outcome::Dropped => None,
                }
            }
        };
        let Some(_turn) = permit.activate().await else {
            self.refuse(&asked, &mut out);
            return out;
        };
        if self.is_open()
            && let Some(answer) =
                Box::pin(self.ask_engine((&message, via), &asked, denial.is_some())).await
        {
            self.observe(&asked, &answer);
            return answer;
        }
        let access = self.access.borrow().clone();
        let answer = match (denial, access) {
            (_, Access::Pending) => self.not_ready(&asked),
            (Some(denial), _) => denial,
            (None, Access::Open) => Box::pin(self.ask_upstreams(&asked, &permit, false)).await,
            (None, Access::Restricted(policy)) => {
                Box::pin(self.resolve_restricted(&*policy, &asked, &permit)).await
            }
        };
        self.observe(&asked, &answer);
        answer
    }

    /// Answers a query beyond the sandbox's quota.
    fn refuse(&self, asked: &ForwardedQuery, out: &mut Vec<u8>) {
        self.forwarder.counters().refused_by_share.add(1);
        reply::failure(&asked.head(), rcode::SERV_FAIL, Some(ede::OTHER), out);
    }
}
