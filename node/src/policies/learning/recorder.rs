//! The task that records the connections of this host's containers while their networks are in policy learning mode.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::{self, discriminant},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use netdb::{NodeId, Stopped};
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::links::HOST,
    learned::{Fact, Subject},
    records::NetworkId,
    tables::{RowChange, Tables},
};
use tokio::sync::{mpsc, oneshot};

use super::{
    Learning, Observations, Session,
    watched::{Surroundings, Watched},
};
use crate::{
    cluster::{clock, members::host_name_in, tables::watch_when_possible},
    dns::Dns,
    endpoints::policy_labels::Member,
    policies::members::LocalMembers,
    runtime::{fallbacks::Fallback, tasks, timers::ticks},
};

const FOLLOW: Fallback = Fallback::retried(Cause::Network, "follow the policy learning sessions");
const STORE: Fallback =
    Fallback::retried(Cause::Disk, "store the connections for `netdbctl policy suggest`");

/// The interval between reads. The kernel keeps a reset connection for only 10 seconds.
const READ_INTERVAL: Duration = Duration::from_secs(4);
/// If a host learns of a session later than this after its start, the host counts as having been off or disconnected.
const MAX_JOIN_DELAY: Duration = Duration::from_secs(30);
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// The maximum number of facts (observations) that a host adds to a session: per kind for one subject, and in total.
const MAX_FACTS_OF_KIND: usize = 128;
const MAX_FACTS: usize = 4096;
/// When `clients` exceeds this size, it is rebuilt from the current rows, which drops the addresses of former
/// endpoints.
const MAX_CLIENTS: usize = 65_536;

pub(super) struct Recorder {
    learning: Learning,
    members: LocalMembers,
    dns: Dns,
    requests: mpsc::Receiver<oneshot::Sender<()>>,
    /// The running sessions, by network name.
    sessions: BTreeMap<String, Running>,
    /// The containers on networks with a running session, by sandbox.
    watched: BTreeMap<String, Watched>,
    /// The service or container that most recently had each address. Entries outlive their containers, because a client
    /// may exit before its connection is read.
    clients: BTreeMap<(NetworkId, IpAddr), Subject>,
    /// The rows from which `clients` was last updated.
    tables: Arc<Tables>,
}

struct Running {
    session: Session,
    known: Observations,
    /// The observations in `known` that have not been written to the replicated table yet.
    unsaved: Vec<(Subject, Fact)>,
}

impl Recorder {
    pub(super) fn new(
        learning: Learning,
        members: LocalMembers,
        dns: Dns,
        requests: mpsc::Receiver<oneshot::Sender<()>>,
    ) -> Self {
        let (sessions, watched, clients, tables) = Default::default();
        Self { learning, members, dns, requests, sessions, watched, clients, tables }
    }

    /// Runs until the node stops.
    pub(super) async fn run(&mut self) -> Option<()> {
        let mut changes = watch_when_possible(&self.learning.sessions, &[], FOLLOW).await.ok()?;
        let mut snapshots = self.members.endpoints.watch();
        let mut rows = self.members.networks.tables().rows.clone();
        let (mut reads, mut expiry) = (ticks(READ_INTERVAL), ticks(EXPIRY_INTERVAL));
        expiry.reset();
        self.read_all().await.ok()?;
        loop {
            let is_learning = !self.sessions.is_empty();
            tokio::select! {
                change = changes.next() => {
                    change?;
                    self.read_all().await.ok()?;
                    expiry.reset_after(READ_INTERVAL);
                }
                request = self.requests.recv() => {
                    self.read_all().await.ok()?;
                    // Ignore a send error, which only means that the requester was cancelled.
                    let _ = request?.send(());
                }
                _ = reads.tick(), if is_learning => self.read_all().await.ok()?,
                Ok(()) = snapshots.changed(), if is_learning => self.follow_containers().await,
                Ok(()) = rows.changed(), if is_learning => self.follow_clients(),
                _ = expiry.tick() => {
                    // Don't delete expired sessions while isolated, because another host may have extended them.
                    if !self.learning.db.info().await.ok()?.node.isolated {
                        STORE.check(self.learning.remove_expired().await);
                    }
                }
            }
        }
    }

    /// Records the new connections of all watched containers, and then updates the set of learning sessions that this
    /// host takes part in.
    async fn read_all(&mut self) -> Result<(), Stopped> {
        let all = mem::take(&mut self.watched);
        self.watched = self.read(all).await;
        let (now_us, mut running) =
            (clock::now_us(&self.learning.db).await, self.learning.sessions().await?);
        running.retain(|_, it| it.until_us > now_us);
        self.sessions.retain(|name, it| {
            running.get(name).is_some_and(|now| now.started_us == it.session.started_us)
        });
        for (network, session) in running {
            if !self.sessions.contains_key(&network) {
                let known = self.learning.observations(&network, session).await?;
                let mut joined = Running { session, known, unsaved: Vec::new() };
                let db = &self.learning.db;
                joined.join(db.id(), &host_name_in(&db.members().await?, db.id()), now_us);
                joined.save(&self.learning, &network).await;
                self.sessions.insert(network, joined);
                self.watched.values_mut().for_each(Watched::read_again);
            }
        }
        self.dns.lookups().set_recording(!self.sessions.is_empty());
        if self.sessions.is_empty() {
            (self.clients, self.tables) = Default::default();
        }
        self.follow_containers().await;
        Ok(())
    }

    /// Watches the containers on networks in learning mode. A container's connections are read when it appears, and
    /// once more after it has ended.
    async fn follow_containers(&mut self) {
        let (locals, catalog) =
            (self.members.endpoints.planning.locals(), self.members.networks.catalog());
        let mut wanted = BTreeMap::<&str, (BTreeSet<String>, Vec<_>)>::new();
        for (id, local) in
            locals.iter().filter(|(_, it)| it.netns != HOST && !it.is_device_gateway())
        {
            let (networks, endpoints) = wanted.entry(&local.netns).or_default();
            let name = catalog.get(local.network).map(|it| it.record.name.to_string());
            networks.extend(name.filter(|name| self.sessions.contains_key(name)));
            endpoints.push((*id, local));
        }
        wanted.retain(|_, (networks, _)| !networks.is_empty());
        let ended = self.watched.extract_if(.., |path, _| !wanted.contains_key(&**path)).collect();
        let mut new = BTreeMap::new();
        for (path, (networks, endpoints)) in wanted {
            let known = self.watched.get_mut(path);
            let watched = known
                .unwrap_or_else(|| new.entry(path.to_owned()).or_insert_with(Watched::default));
            watched.update(networks, &endpoints);
        }
        let new = self.read(new).await;
        self.watched.extend(new);
        let ended = self.read(ended).await;
        if !ended.is_empty() {
            tasks::blocking(|| drop(ended)).await;
        }
        let locals = self.members.endpoints.planning.locals();
        let running: BTreeSet<_> =
            locals.values().map(|it| &*it.netns).filter(|_| !self.sessions.is_empty()).collect();
        self.dns.lookups().retain(|path| running.contains(path) || self.watched.contains_key(path));
    }

    fn follow_clients(&mut self) {
        if self.clients.len() > MAX_CLIENTS {
            (self.clients, self.tables) = Default::default();
        }
        let tables = self.members.networks.tables().rows.borrow().clone();
        for change in tables.changes_since(&self.tables) {
            let (RowChange::Endpoint(network, holder, Some(_))
            | RowChange::Labels(network, holder, Some(_))) = change
            else {
                continue;
            };
            let Some(rows) = tables.of(network) else { continue };
            let Some(subject) = Member::of_row(rows, holder).and_then(|it| it.learned_subject())
            else {
                continue;
            };
            let addresses = rows.endpoint(holder).into_iter().flat_map(|(it, _)| &it.addresses);
            self.clients.extend(addresses.map(|it| ((network, it.addr()), subject.clone())));
        }
        self.tables = tables;
    }

    /// Records the new connections of these containers, and returns the containers.
    async fn read(&mut self, mut all: BTreeMap<String, Watched>) -> BTreeMap<String, Watched> {
        if all.is_empty() {
            return all;
        }
        let (members, dns) = (self.members.clone(), self.dns.clone());
        let (all, found) = tasks::blocking(move || {
            let around = Surroundings::read(members, dns);
            let found: Vec<_> = all.iter_mut().map(|(path, it)| it.read(path, &around)).collect();
            (all, found)
        })
        .await;
        self.follow_clients();
        for (watched, reading) in all.values().zip(found) {
            let Some(subject) = watched.subject() else { continue };
            let facts = reading
                .into_facts(&subject, |network, address| self.clients.get(&(network, address)));
            for (_, running) in self.sessions.iter_mut().filter(|(name, _)| watched.is_on(name)) {
                for fact in &facts {
                    running.add(&subject, fact);
                }
            }
        }
        for (network, running) in &mut self.sessions {
            running.save(&self.learning, network).await;
        }
        all
    }
}

impl Running {
    /// Records that this host takes part in the learning session. Adds a note for the user if the host has missed part
    /// of the session.
    fn join(&mut self, node: NodeId, host: &str, now_us: u64) {
        let (all, recorded) = (Subject::default(), Fact::Recorded(node.to_string()));
        let is_late =
            Duration::from_micros(now_us.saturating_sub(self.session.started_us)) > MAX_JOIN_DELAY;
        if is_late || self.known.get(&all).is_some_and(|it| it.contains(&recorded)) {
            let text = format!(
                "host {host} recorded only part of the time, because netnode was stopped or disconnected"
            );
            self.add(&all, &Fact::Note(text));
        }
        self.known.entry(all.clone()).or_default().insert(recorded.clone());
        self.unsaved.push((all, recorded));
    }

    /// Adds a fact. If a limit is reached, adds a `Fact::Dropped` marker instead, so that the user learns that the
    /// records are incomplete.
    fn add(&mut self, subject: &Subject, fact: &Fact) {
        let known = self.known.get(subject);
        if known.is_some_and(|it| it.contains(fact)) {
            return;
        }
        let of_kind =
            known.into_iter().flatten().filter(|it| discriminant(*it) == discriminant(fact));
        let (subject, fact) = if self.known.values().map(BTreeSet::len).sum::<usize>() >= MAX_FACTS
        {
            (Subject::default(), Fact::Dropped(format!("a network keeps only {MAX_FACTS} records")))
        } else if of_kind.count() < MAX_FACTS_OF_KIND {
            (subject.clone(), fact.clone())
        } else if matches!(
            fact,
            Fact::Resolved(_) | Fact::Named(_) | Fact::Note(_) | Fact::Dropped(_)
        ) {
            return;
        } else {
            let why = format!("a service keeps only {MAX_FACTS_OF_KIND} rules in each direction");
            (subject.clone(), Fact::Dropped(why))
        };
        if self.known.entry(subject.clone()).or_default().insert(fact.clone()) {
            self.unsaved.push((subject, fact));
        }
    }

    /// Stores the new facts. A fact that can't be written is kept for the next call.
    async fn save(&mut self, learning: &Learning, network: &str) {
        let (session, unsaved) = ((network, self.session), mem::take(&mut self.unsaved));
        let written = join_all(
            unsaved.iter().map(|(subject, fact)| learning.write(session, (subject, fact))),
        );
        for (result, row) in written.await.into_iter().zip(unsaved) {
            if STORE.check(result).is_none() {
                self.unsaved.push(row);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_the_limits_on_learned_connections_records_one_truncation_marker() {
        let session = Session { started_us: 0, until_us: 0 };
        let mut running = Running { session, known: Observations::new(), unsaved: Vec::new() };
        let subject = |n: usize| Subject { project: None, name: format!("s{n}") };
        for port in 1..=2 * MAX_FACTS_OF_KIND {
            running.add(&subject(0), &Fact::Egress(format!("lan:{port}")));
        }
        running.add(&subject(0), &Fact::Allow("web:80".into()));
        let dropped =
            |it: &Running| it.unsaved.iter().filter(|it| matches!(it.1, Fact::Dropped(_))).count();
        assert_eq!((running.unsaved.len(), dropped(&running)), (MAX_FACTS_OF_KIND + 2, 1));
        (1..=MAX_FACTS).for_each(|n| running.add(&subject(n), &Fact::Running));
        assert_eq!((running.unsaved.len(), dropped(&running)), (MAX_FACTS + 1, 2));
    }
}
