//! The persistent journal of recent changes on this host and the users who requested them.
//!
//! The journal is bounded, and drops the oldest event when full. Repeats are coalesced into one event with a
//! count, so that a crash-looping container does not displace all other events.

mod file;

use std::{
    collections::VecDeque,
    fs,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb::NetDb;
use netnode_api::{
    doctor::Cause,
    hosts::{Action, HostEvent, Kind, Repeated},
    node::Who,
};
use netnode_runtime::{lock, tasks::spawn_blocking};
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};
use tokio::{net::UnixStream, sync::Notify, time::sleep};

use self::file::JournalFile;

use crate::{
    cluster::{clock::cluster_time, compat::event_text},
    runtime::fallbacks::Fallback,
};

const SAVE: Fallback =
    Fallback::note(Cause::Disk, "save recent events", "they will be lost when netnode restarts");

/// Maximum number of events kept.
const MAX_EVENTS: usize = 1024;
/// How many event sequence numbers are reserved for each run (generation) of the node, so that the numbers keep
/// increasing across restarts.
const NUMBERS_PER_GENERATION: u64 = 1 << 20;
/// The number of recent events that are searched for a duplicate before a rejected request or a row write is logged.
/// Duplicates are not logged again.
const LOG_DEDUP_WINDOW: usize = 16;
/// Equal events are coalesced if they occur within this time (one hour).
const COALESCE_WINDOW_US: u64 = 3_600_000_000;
/// Events with these actions are coalesced even if their texts differ, because a container gets new addresses on every
/// start, and a client may write thousands of rows.
const COALESCED_BY_ACTION: [Action; 3] = [Action::Attached, Action::RowWritten, Action::RowDeleted];
/// The minimum interval between file writes, and the retry delay after a failed write.
const SAVE_INTERVAL: Duration = Duration::from_millis(10);
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The client that sent the request being handled.
    pub(crate) static CALLER: Option<Caller>;
}

/// A process at the other end of the control socket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    uid: Uid,
    pub(crate) pid: Option<i32>,
}

impl Caller {
    pub(crate) fn of(stream: &UnixStream) -> Option<Self> {
        let peer = stream.peer_cred().ok()?;
        Some(Self { uid: Uid::from_raw(peer.uid()), pid: peer.pid() })
    }

    /// Whether the client is the Docker plugin, which runs in this process.
    fn is_docker(self) -> bool {
        self.pid.is_some_and(|pid| u32::try_from(pid) == Ok(std::process::id()))
    }

    /// The user's name and program, such as `root (netdbctl)`.
    async fn describe(self) -> String {
        // The lookup may block on a directory service.
        let user = spawn_blocking(move || User::from_uid(self.uid).ok().flatten());
        let user = match user.await {
            Ok(Some(user)) => user.name,
            _ => format!("uid {}", self.uid),
        };
        let program = match self.pid {
            Some(_) if self.is_docker() => Some("Docker".to_owned()),
            Some(pid) => fs::read_to_string(format!("/proc/{pid}/comm")).ok(),
            None => None,
        };
        match program {
            Some(program) => format!("{user} ({})", program.trim_end()),
            None => user,
        }
    }
}

/// The object that an event is about: its type, its name, and the network that it is on.
pub(crate) type Subject<'a> = (Kind, &'a str, Option<&'a str>);

/// An event and its sequence number, which serves as a polling cursor. Numbers increase even across restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalEntry {
    pub(crate) number: u64,
    #[serde(deserialize_with = "event_text::deserialize")]
    pub(crate) event: HostEvent,
}

/// A handle to the journal. Clones share the same events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    events: Arc<Mutex<VecDeque<JournalEntry>>>,
    file: Arc<Mutex<Option<JournalFile>>>,
    has_unsaved: Arc<Notify>,
}

impl Journal {
    /// Loads the events that this node has stored.
    pub(crate) fn open(state_dir: &Path, node: &str) -> Self {
        let journal = Self::default();
        let file = JournalFile::load(state_dir, node, &journal);
        Self { file: Arc::new(Mutex::new(Some(file))), ..journal }
    }

    /// Records and logs a change, with the client that requested it.
    pub(crate) async fn record(
        &self,
        db: &NetDb,
        subject: Subject<'_>,
        action: Action,
        what: &str,
    ) {
        let (kind, name, network) = subject;
        if is_docker_request() && is_provisional(kind, name) {
            return tracing::debug!(name, network, "{kind} {what}");
        }
        let by = match caller() {
            Some(caller) => Some(caller.describe().await),
            None => None,
        };
        if self.record_without_logging(db, subject, action, what, by.clone()).await {
            tracing::info!(name, network, by, "{kind} {what}");
        }
    }

    /// Records a change without logging it. Returns false for a repeat that is not worth logging.
    pub(crate) async fn record_without_logging(
        &self,
        db: &NetDb,
        (kind, name, network): Subject<'_>,
        action: Action,
        what: &str,
        by: Option<String>,
    ) -> bool {
        let host = Who { id: db.id().to_string(), name: Some(db.name().to_string()) };
        let (name, network) = (name.to_owned(), network.map(ToOwned::to_owned));
        let (action, what) = (Some(action), what.to_owned());
        // `info` fails only if the node is stopping. The event then gets a clock offset and a generation of zero.
        let node = db.info().await.map(|info| info.node);
        let (offset, generation) =
            node.map_or((0, 0), |node| (node.clock_offset, node.member.generation.0));
        let at_us = cluster_time(offset);
        let event =
            HostEvent { at_us, host, kind, name, network, action, what, by, repeated: None };
        self.add(generation, event)
    }

    /// Saves new events in the background, so that requests never wait for the disk. Never returns.
    pub(crate) async fn save_continuously(self) {
        loop {
            self.has_unsaved.notified().await;
            while !self.save().await {
                sleep(SAVE_RETRY_DELAY).await;
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// Writes unsaved events to disk, and returns whether the write succeeded.
    pub(crate) async fn save(&self) -> bool {
        let this = self.clone();
        let save = move || {
            let mut file = lock(&this.file);
            file.as_mut().map_or(Ok(()), |file| file.save(&this))
        };
        let saved = spawn_blocking(save).await.unwrap_or_else(|error| Err(error.into()));
        SAVE.check(saved).is_some()
    }

    /// Adds an event that was loaded from the journal file. If it is a coalesced repeat, it replaces its earlier
    /// occurrence. Returns the highest sequence number in the journal.
    fn restore(&self, noted: JournalEntry) -> u64 {
        let mut events = lock(&self.events);
        let last = events.back().map_or(0, |last| last.number);
        if noted.number <= last {
            return last;
        }
        let first =
            |event: &HostEvent| event.repeated.map_or(event.at_us, |repeated| repeated.first_us);
        if noted.event.repeated.is_some() {
            events.retain(|old| {
                first(&old.event) != first(&noted.event) || !can_coalesce(&old.event, &noted.event)
            });
        }
        if events.len() >= MAX_EVENTS {
            events.pop_front();
        }
        let number = noted.number;
        events.push_back(noted);
        number
    }

    /// Adds an event, coalescing it with a recent equal event. Returns whether to log the event, which is
    /// false for a repeat of a recent rejection or row write.
    fn add(&self, generation: u64, mut event: HostEvent) -> bool {
        let mut events = lock(&self.events);
        let first = generation.saturating_mul(NUMBERS_PER_GENERATION);
        let number = events.back().map_or(first, |last| first.max(last.number.saturating_add(1)));
        let index = events.iter().rposition(|noted| can_coalesce(&noted.event, &event));
        let is_just_now = index.is_some_and(|index| index + LOG_DEDUP_WINDOW >= events.len());
        let should_log =
            !(is_just_now && (event.action == Some(Action::Refused) || event.kind == Kind::Table));
        let is_recent =
            |noted: &JournalEntry| noted.event.at_us.abs_diff(event.at_us) <= COALESCE_WINDOW_US;
        let recent = index.filter(|index| events.get(*index).is_some_and(is_recent));
        if let Some(JournalEntry { event: before, .. }) =
            recent.and_then(|index| events.remove(index))
        {
            let once = Repeated { times: 1, first_us: before.at_us };
            let Repeated { times, first_us } = before.repeated.unwrap_or(once);
            event.repeated = Some(Repeated { times: times.saturating_add(1), first_us });
        }
        if events.len() >= MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(JournalEntry { number, event });
        self.has_unsaved.notify_one();
        should_log
    }

    /// Returns the result of `select` for the latest event that has one.
    pub(crate) fn find_latest<T>(&self, select: impl Fn(&HostEvent) -> Option<T>) -> Option<T> {
        lock(&self.events).iter().rev().find_map(|noted| select(&noted.event))
    }

    /// Returns the latest `most` events with a number greater than `after` and no older than `since_us`.
    pub(crate) fn since(&self, after: u64, since_us: u64, most: usize) -> Vec<JournalEntry> {
        let events = lock(&self.events);
        let first = events.partition_point(|noted| noted.number <= after);
        let all = events.range(first..).filter(|noted| noted.event.at_us >= since_us);
        let all: Vec<JournalEntry> = all.cloned().collect();
        let passed_over = all.len().saturating_sub(most);
        all.into_iter().skip(passed_over).collect()
    }
}

/// Whether two events describe the same change to the same object, and can be coalesced.
fn can_coalesce(one: &HostEvent, other: &HostEvent) -> bool {
    let ignores_text = one.action.is_some_and(|action| COALESCED_BY_ACTION.contains(&action));
    (one.kind, one.action, &one.name, &one.network, &one.by)
        == (other.kind, other.action, &other.name, &other.network, &other.by)
        && (ignores_text || one.what == other.what)
}

/// Whether `name` is a placeholder that the Docker plugin uses until Docker Engine reports the real name.
pub(crate) fn is_provisional(kind: Kind, name: &str) -> bool {
    let is_id = |rest: &str| rest.len() == 12 && rest.bytes().all(|c| c.is_ascii_hexdigit());
    match (kind, name.strip_prefix("docker-")) {
        (Kind::Endpoint, Some(rest)) => is_id(rest),
        (Kind::Network, Some(rest)) => rest.starts_with("subnet-"),
        _ => false,
    }
}

fn caller() -> Option<Caller> {
    CALLER.try_with(|caller| *caller).ok().flatten()
}

/// Whether the Docker plugin sent the request being handled.
pub(crate) fn is_docker_request() -> bool {
    caller().is_some_and(Caller::is_docker)
}

#[cfg(test)]
mod tests;
