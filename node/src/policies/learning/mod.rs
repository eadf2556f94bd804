//! Learning sessions and their observations, which are kept in replicated tables. They therefore survive a power
//! cut and `docker compose down`, and include the hosts that are off when labels are suggested.
//!
//! | Table | Key | Value, as JSON |
//! | --- | --- | --- |
//! | `policy-learning` | the network's name | [`Session`] |
//! | `policy-observations` | `NETWORK/STARTED_US/HASH` | a [`Subject`] and a [`Fact`] |
//!
//! `recorder` is the task that writes this host's observations, and `watched` reads one container.

mod recorder;
mod watched;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use netdb::{NetDb, Row, RowError, Stopped, Table};
use netnode_plan::learned::{Fact, Subject};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::sync::{Mutex, mpsc, oneshot};

use self::recorder::Recorder;
use super::members::LocalMembers;
use crate::{
    cluster::{
        clock, rpc,
        tables::{cluster_table, delete_if_present},
    },
    dns::Dns,
    runtime::tasks,
};

pub(crate) const SESSIONS: &str = "policy-learning";
pub(crate) const OBSERVATIONS: &str = "policy-observations";
/// The longest time for which one request turns learning on.
pub(crate) const MAX_DURATION: Duration = Duration::from_hours(30 * 24);
/// How long observations are kept after their session has ended.
const RETENTION_US: u64 = 7 * 24 * 3_600_000_000;
/// Capacity of the queue of requests to read the containers. Senders wait while it is full.
const MAX_REQUESTS: usize = 16;

/// The connections and other facts that were observed during learning, by service or container.
pub(crate) type Observations = BTreeMap<Subject, BTreeSet<Fact>>;

/// The period, in cluster time, during which a network's connections are recorded in order to suggest policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    /// The start time, which also serves as the session's ID.
    pub(crate) started_us: u64,
    pub(crate) until_us: u64,
}

/// A cloneable handle to the sessions of the cluster, and to this host's recorder.
#[derive(Clone)]
pub(crate) struct Learning {
    db: NetDb,
    sessions: Table,
    observations: Table,
    requests: mpsc::Sender<oneshot::Sender<()>>,
    /// Held while a session is read and replaced.
    change_lock: Arc<Mutex<()>>,
}

impl Learning {
    pub(super) async fn start(
        db: &NetDb,
        members: &LocalMembers,
        dns: &Dns,
    ) -> Result<Self, Stopped> {
        let (requests, queue) = mpsc::channel(MAX_REQUESTS);
        let learning = Self {
            db: db.clone(),
            sessions: cluster_table(db, SESSIONS).await?,
            observations: cluster_table(db, OBSERVATIONS).await?,
            requests,
            change_lock: Arc::default(),
        };
        let recorder = Recorder::new(learning.clone(), members.clone(), dns.clone(), queue);
        tasks::restartable("the recorder of connections", recorder, |it| Box::pin(it.run()));
        Ok(learning)
    }

    /// The sessions by network name, including those that have ended but whose observations are kept.
    pub(crate) async fn sessions(&self) -> Result<BTreeMap<String, Session>, Stopped> {
        let decode = |row: &Row| {
            Some((String::from_utf8(row.key().to_vec()).ok()?, rpc::from_json(row.value())?))
        };
        Ok(self.sessions.list(b"").await?.iter().filter_map(decode).collect())
    }

    /// Puts a network in learning mode for `duration` from now. A running session keeps its observations. Otherwise a
    /// new session starts, and replaces the old observations. Returns `None` if `duration` is zero and the network has
    /// no session to stop.
    pub(crate) async fn learn_for(
        &self,
        network: &str,
        duration: Duration,
    ) -> Result<Option<Session>, RowError> {
        let _changing = self.change_lock.lock().await;
        let (now_us, before) =
            (clock::now_us(&self.db).await, self.sessions().await?.remove(network));
        let started_us = match before {
            Some(running) if running.until_us > now_us => running.started_us,
            ended if duration.is_zero() => return Ok(ended),
            ended => ended.map_or(0, |it| it.started_us.saturating_add(1)).max(now_us),
        };
        let until_us =
            now_us.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
        let session = Session { started_us, until_us };
        self.sessions.upsert(network, rpc::to_json(&session)).await?;
        Ok(Some(session))
    }

    /// The observations of a session from all hosts.
    pub(crate) async fn observations(
        &self,
        network: &str,
        session: Session,
    ) -> Result<Observations, Stopped> {
        let mut all = Observations::new();
        for row in self.observations.list(prefix(network, session)).await? {
            // Skip rows that can't be decoded, because a later release may write kinds of observations that this
            // release doesn't know.
            if let Some((subject, fact)) = rpc::from_json(row.value()) {
                all.entry(subject).or_default().insert(fact);
            }
        }
        Ok(all)
    }

    /// Records the latest connections of this host's containers, and then counts a network's observations.
    pub(crate) async fn flush(&self, network: &str) -> Result<usize, Stopped> {
        let (done, is_done) = oneshot::channel();
        self.requests.send(done).await.map_err(|_| Stopped)?;
        // Ignore an error: it means that the recorder task restarted and dropped the request, and that failure is
        // reported separately.
        let _ = is_done.await;
        self.count(network).await
    }

    /// The number of observations of a network's latest session that this host has received.
    pub(crate) async fn count(&self, network: &str) -> Result<usize, Stopped> {
        let Some(session) = self.sessions().await?.remove(network) else { return Ok(0) };
        Ok(self.observations.list(prefix(network, session)).await?.len())
    }

    async fn write(
        &self,
        (network, session): (&str, Session),
        row: (&Subject, &Fact),
    ) -> Result<(), RowError> {
        let value = rpc::to_json(&row);
        let key = format!("{}{:016x}", prefix(network, session), SipHasher13::new().hash(&value));
        self.observations.upsert(key, value).await.map(drop)
    }

    /// Deletes expired sessions, and the observations of expired or replaced sessions.
    async fn remove_expired(&self) -> Result<(), RowError> {
        let (now_us, sessions) = (clock::now_us(&self.db).await, self.sessions().await?);
        let has_expired = |end_us: u64| end_us.saturating_add(RETENTION_US) < now_us;
        let is_stale = |row: &Row| {
            let mut parts = std::str::from_utf8(row.key()).ok()?.split('/');
            let (network, started_us) = (parts.next()?, parts.next()?.parse().ok()?);
            // Keep an observation of an unknown session until it expires, because it may have arrived before the
            // session's row.
            Some(sessions.get(network).map_or(has_expired(started_us), |session| {
                started_us < session.started_us || has_expired(session.until_us)
            }))
        };
        for row in self.observations.list(b"").await? {
            if is_stale(&row) == Some(true) {
                delete_if_present(&self.observations, row.key()).await?;
            }
        }
        for (network, _) in sessions.iter().filter(|(_, it)| has_expired(it.until_us)) {
            delete_if_present(&self.sessions, network.as_bytes()).await?;
        }
        Ok(())
    }
}

fn prefix(network: &str, session: Session) -> String {
    format!("{network}/{}/", session.started_us)
}
