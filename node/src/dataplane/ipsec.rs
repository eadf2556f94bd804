//! The IPsec driver, which exchanges keys with the other hosts of encrypted overlays and reconciles the
//! kernel's policies and security associations.
//!
//! Keys are stored only in the kernel, so they survive a crash of netnode. The driver must never wait for
//! another node before it responds to a request.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    time::{Duration, Instant},
};

use netdb::{AskError, Generation, MemberState, NetDb, NodeId, Request, Requests, ServeError};
use netnode_api::doctor::Cause;
use netnode_kernel::{Xfrm, is_roots_port};
use netnode_plan::host::ipsec::{
    self, Answer, Association, History, IpsecChange, Members, Question, Seen, Wanted,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{sync::watch, task::JoinSet, time::sleep};

use crate::{
    cluster::clock::local_time_s,
    runtime::{fallbacks::Fallback, tasks},
};

const INSTALL_KEYS: Fallback = Fallback::retried(Cause::Kernel, "install IPsec keys");

/// The request topic for IPsec key exchanges.
const TOPIC: &str = "ipsec";
/// Period at which the kernel's state is read.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between reconciliations while there is nothing to encrypt.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
/// Initial delay before a key request is retried. It doubles up to [`RECONCILE_INTERVAL`].
const KEY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of concurrent key requests, each of which may need a handshake.
const MAX_KEY_REQUESTS: usize = 32;
/// Maximum number of attempts to find an unused random SPI.
const MAX_SPI_TRIES: usize = 4;

/// The traffic that has to be encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum DesiredEncryption {
    /// No plan is available yet, so the kernel's IPsec state is left unchanged.
    #[default]
    Unknown,
    /// No traffic needs encryption.
    Nothing,
    /// The tunnels of encrypted overlays.
    Tunnels(Box<Wanted>),
}

/// Progress of the key exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The addresses of live nodes with which keys have not been exchanged yet.
    pub(crate) missing_keys: BTreeSet<IpAddr>,
    /// The latest error from reading or changing the kernel's IPsec state.
    pub(crate) fault: Option<String>,
}

/// Spawns the key exchange task, which runs until the sender of `desired` is dropped.
pub(crate) async fn start(
    db: &NetDb,
    desired: watch::Receiver<DesiredEncryption>,
) -> Result<watch::Receiver<Progress>, ServeError> {
    let requests = db.serve(TOPIC).await?;
    let (progress, receiver) = watch::channel(Progress::default());
    let exchange = KeyExchange {
        db: db.clone(),
        desired,
        progress,
        members: Members::new(),
        history: History::default(),
        incarnation: None,
        seen: Seen::default(),
        last_read: None,
        in_flight: JoinSet::new(),
        key_requests: BTreeMap::new(),
    };
    tasks::restartable("the IPsec key exchange", (exchange, requests), |(it, requests)| {
        Box::pin(it.run(requests))
    });
    Ok(receiver)
}

struct KeyExchange {
    db: NetDb,
    desired: watch::Receiver<DesiredEncryption>,
    progress: watch::Sender<Progress>,
    members: Members,
    history: History,
    /// The values by which a restored VM snapshot is detected, as of the last check: this node's gossip generation and
    /// revision, and whether a clone of the node was running.
    incarnation: Option<(Generation, u16, bool)>,
    /// The cached IPsec state of the kernel, including the changes applied since the last read.
    seen: Seen,
    last_read: Option<Instant>,
    in_flight: JoinSet<(IpAddr, NodeId, Result<Vec<u8>, AskError>)>,
    /// The retry state for each peer that has not yet provided keys.
    key_requests: BTreeMap<IpAddr, KeyRequestState>,
}

#[derive(Clone, Copy, Debug)]
struct KeyRequestState {
    at: Instant,
    retries: u32,
    /// Whether a request is still awaiting its response.
    is_pending: bool,
}

impl KeyRequestState {
    fn should_retry(&self) -> bool {
        !self.is_pending
            && self.at.elapsed()
                >= KEY_RETRY_DELAY.saturating_mul(1 << self.retries.min(7)).min(RECONCILE_INTERVAL)
    }
}

impl KeyExchange {
    async fn run(&mut self, requests: &mut Requests) {
        loop {
            let pause = match self.reconcile().await {
                Ok(pause) => pause,
                Err(error) => {
                    self.last_read = None;
                    self.update_progress(|progress| progress.fault = Some(error.to_string()));
                    RECONCILE_INTERVAL
                }
            };
            tokio::select! {
                // Handle requests before responses, to preserve their order of arrival. A request lists only
                // the keys that its sender had when it was sent.
                biased;
                changed = self.desired.changed() => if changed.is_err() { return },
                request = requests.next() => match request {
                    Some(request) => self.handle_request(request).await,
                    None => return,
                },
                Some(Ok((at, node, answer))) = self.in_flight.join_next() => {
                    self.handle_response(at, node, answer).await;
                }
                () = sleep(pause) => {}
            }
        }
    }

    /// Brings the kernel's state up to date, and asks other nodes for missing keys. Returns the time until the next
    /// comparison.
    async fn reconcile(&mut self) -> io::Result<Duration> {
        let has_changed = self.desired.has_changed().unwrap_or_default();
        let desired = self.desired.borrow_and_update().clone();
        let wanted = match &desired {
            DesiredEncryption::Unknown => return Ok(RECONCILE_INTERVAL),
            DesiredEncryption::Nothing => None,
            DesiredEncryption::Tunnels(wanted) => Some(&**wanted),
        };
        let is_due = self.last_read.is_none_or(|at| at.elapsed() >= RECONCILE_INTERVAL);
        if is_due {
            self.seen = with_xfrm(|xfrm| xfrm.look()).await?;
            self.last_read = Some(Instant::now());
        }
        if has_changed || is_due {
            self.refresh_members(wanted).await;
            self.check_for_clone(wanted).await?;
        }
        let plan = ipsec::plan(wanted, &self.members, &self.history, &self.seen, local_time_s());
        self.apply_changes(plan.changes).await?;
        self.key_requests.retain(|at, state| state.is_pending || plan.ask.contains_key(at));
        // Request keys only once a kernel tunnel has bound the VXLAN UDP port. Otherwise, an unprivileged process could
        // bind that port first and receive the decrypted traffic.
        let has_tunnel =
            !plan.ask.is_empty() && wanted.is_some_and(|wanted| is_tunnel_port(wanted.port));
        for (at, node) in plan.ask.iter().filter(|_| has_tunnel) {
            if self.key_requests.get(at).is_none_or(KeyRequestState::should_retry)
                && let Some(Wanted { tunnels, .. }) = wanted
            {
                self.request_keys(tunnels.from(*at), *at, *node);
            }
        }
        self.update_progress(|progress| {
            *progress = Progress { missing_keys: plan.apart, fault: None };
        });
        Ok(match (wanted, plan.ask.is_empty()) {
            (None, _) if self.seen == Seen::default() => IDLE_INTERVAL,
            (_, true) => RECONCILE_INTERVAL,
            (_, false) => KEY_RETRY_DELAY,
        })
    }

    /// Refreshes the tunnel address of each member.
    async fn refresh_members(&mut self, wanted: Option<&Wanted>) {
        // An error means that the node is stopping.
        let Ok(all) = self.db.members().await else { return };
        self.members = all.iter().map(|info| (info.member.id, info.member.addr.ip())).collect();
        self.members.extend(wanted.iter().flat_map(|wanted| &wanted.tunnels.routes));
        let up = all
            .iter()
            .filter(|info| !matches!(info.state, MemberState::Failed | MemberState::Left));
        let up = up.map(|info| info.member.id).collect();
        self.history.review(&self.members, &up, &self.seen, local_time_s());
    }

    /// Renews the IPsec keys if this machine may have been resumed from a VM snapshot, because the old keys would then
    /// be used with repeated nonces. The signs are that peers consider this node down, hold newer writes from it, or
    /// see a clone of it.
    ///
    /// If this node is the clone and has withdrawn from the cluster, it cannot get new keys, so it deletes its outbound
    /// keys instead.
    async fn check_for_clone(&mut self, wanted: Option<&Wanted>) -> io::Result<()> {
        // An error means that the node is stopping.
        let (Ok(info), Ok(twin)) = (self.db.info().await, self.db.duplicate().await) else {
            return Ok(());
        };
        let incarnation = (info.node.member.generation, info.node.member.revision, twin.is_some());
        if self.incarnation.replace(incarnation).is_some_and(|before| before != incarnation) {
            self.history.note_copy(&self.seen);
        }
        match wanted.filter(|_| twin.is_some_and(|(_, is_fenced)| is_fenced)) {
            Some(wanted) => {
                self.apply_changes(self.seen.without_sending(&wanted.tunnels.advertised())).await
            }
            None => Ok(()),
        }
    }

    /// Whether `node` owns the tunnel address `at`, and may therefore exchange keys for it.
    async fn is_owner(&mut self, wanted: &Wanted, node: NodeId, at: IpAddr) -> bool {
        // Refresh the cached member list before rejecting the node, because it may have just joined or changed its
        // address.
        if !wanted.is_owner(node, at, &self.members, &self.history) {
            self.refresh_members(Some(wanted)).await;
        }
        wanted.is_owner(node, at, &self.members, &self.history)
    }

    fn update_progress(&self, change: impl FnOnce(&mut Progress)) {
        self.progress.send_if_modified(|progress| {
            let before = progress.clone();
            change(progress);
            *progress != before
        });
    }

    async fn apply_changes(&mut self, changes: Vec<IpsecChange>) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let steps = changes.clone();
        with_xfrm(move |xfrm| xfrm.act(&steps)).await?;
        self.seen.apply(&changes, local_time_s());
        Ok(())
    }

    /// Requests outbound keys from a node. At the concurrency limit, the request is left to a later
    /// comparison.
    fn request_keys(&mut self, local: IpAddr, at: IpAddr, node: NodeId) {
        if self.in_flight.len() >= MAX_KEY_REQUESTS {
            return;
        }
        let retries = self.key_requests.get(&at).map_or(0, |state| state.retries.saturating_add(1));
        self.key_requests
            .insert(at, KeyRequestState { at: Instant::now(), retries, is_pending: true });
        let (db, question) = (self.db.clone(), self.seen.question(local, at).encode());
        self.in_flight.spawn(async move {
            // Use `ask_privately`, because the response contains IPsec keys that no other cluster member may read.
            (at, node, db.ask_privately(node, TOPIC, question).await)
        });
    }

    async fn handle_response(
        &mut self,
        at: IpAddr,
        node: NodeId,
        answer: Result<Vec<u8>, AskError>,
    ) {
        if let Some(state) = self.key_requests.get_mut(&at) {
            state.is_pending = false;
        }
        let answer = match answer {
            Ok(bytes) => Answer::decode(&bytes).ok(),
            Err(error) => {
                tracing::debug!(%at, "IPsec key request failed: {error}");
                None
            }
        };
        let DesiredEncryption::Tunnels(wanted) = self.desired.borrow().clone() else { return };
        let local = wanted.tunnels.from(at);
        // Check the owner again, because the address may have passed to another node since the request was sent.
        if let Some(answer) = answer
            && self.is_owner(&wanted, node, at).await
        {
            self.history.note_keys(node, at, local_time_s());
            let changes = self.seen.renewed(local, at, answer);
            if INSTALL_KEYS.check(self.apply_changes(changes).await).is_none() {
                self.last_read = None;
            }
        }
    }

    /// Creates keys for a requesting node, which must be authenticated and own the address.
    async fn handle_request(&mut self, request: Request) {
        let asker = request.from();
        let question = Question::decode(request.body()).ok().filter(|_| request.is_private());
        let desired = self.desired.borrow().clone();
        let (DesiredEncryption::Tunnels(wanted), Some(question)) = (desired, question) else {
            return refuse(request).await;
        };
        let (at, now_s) = (question.from, local_time_s());
        let local = wanted.tunnels.from(at);
        self.history.note_own_word(asker, at);
        if !is_tunnel_port(wanted.port) {
            tracing::debug!(%asker, port = wanted.port, "rejected an IPsec key request: no tunnel uses this port yet");
            return refuse(request).await;
        }
        if at.is_ipv4() != local.is_ipv4() || !self.is_owner(&wanted, asker, at).await {
            tracing::debug!(%asker, %at, "rejected an IPsec key request: the address does not belong exclusively to \
                 the requesting host");
            return refuse(request).await;
        }
        self.history.note_keys(asker, at, now_s);
        if let Some(answer) = INSTALL_KEYS.check(self.generate_keys(local, &question, now_s).await)
        {
            // Answering fails only if the node is stopping.
            let _ = request.answer(answer.encode()).await;
        } else {
            self.last_read = None;
            refuse(request).await;
        }
        // Request keys for the opposite direction immediately, skipping the backoff.
        if !self.seen.has_keys(local, at)
            && self.key_requests.get(&at).is_none_or(|state| !state.is_pending)
        {
            self.key_requests.remove(&at);
            self.request_keys(local, at, asker);
        }
    }

    async fn generate_keys(
        &mut self,
        local: IpAddr,
        question: &Question,
        now_s: u64,
    ) -> io::Result<Answer> {
        self.apply_changes(self.seen.useless(local, question)).await?;
        if !self.seen.has_room(local, question, now_s) {
            return Err(io::Error::other("the remote host has requested too many keys recently"));
        }
        self.apply_changes(self.seen.forgotten(local, question, now_s)).await?;
        let mut made = Err(io::Error::other("no free security parameter index (SPI) was found"));
        for _ in 0..MAX_SPI_TRIES {
            let (mut spi, mut key) = ([0; 4], [0; 20]);
            getrandom::fill(&mut spi)?;
            getrandom::fill(&mut key)?;
            let answer = Answer::of_random(spi, key);
            let new = Association { from: question.from, to: local, spi: answer.spi };
            let change = self.seen.add(new, answer.key.clone());
            made = self.apply_changes(vec![change]).await.map(|()| answer);
            if made.is_ok() {
                break;
            }
        }
        made
    }
}

/// Whether the port is bound by a kernel tunnel rather than by an unprivileged process.
fn is_tunnel_port(port: u16) -> bool {
    // Treat an error as `false`. If `/proc` can't be read, the rest of the data plane can't work either.
    is_roots_port(port).unwrap_or(false)
}

/// Sends an empty response immediately, so that the peer retries.
async fn refuse(request: Request) {
    // Answering fails only if the node is stopping.
    let _ = request.answer(Vec::new()).await;
}

/// Runs an `xfrm` operation on the blocking thread pool.
async fn with_xfrm<T: Send + 'static>(
    work: impl FnOnce(Xfrm) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let done = spawn_blocking(|| work(Xfrm::new()?)).await;
    done.unwrap_or_else(|_| {
        Err(io::Error::other("the task that reads the kernel's IPsec state failed"))
    })
}
