//! The engine's events: after each, its container is looked at. And endpoints that the engine has forgotten.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout_at},
};

use crate::{
    CallError, Plugin,
    driver::{KEY, ignore_unknown, key_of},
    engine::{Actor, Event, Events, Listed},
    follow::SERVICES,
    health::STOPPING,
    ipam::RESERVED,
    looks::{Looks, News},
    names,
    review::Review,
    usage::USAGE,
};

/// Pause before the engine is called again.
const RECONNECT: Duration = Duration::from_secs(1);
/// Period of looks at all containers.
const LIST_PERIOD: Duration = Duration::from_mins(5);
/// An endpoint that the engine doesn't know for this long is forgotten: a new one is known a moment later.
pub const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);
/// Pause after a review: events come in bursts.
const REVIEW_PAUSE: Duration = Duration::from_secs(1);
/// With this many tasks, new containers are described only when they start.
const MAX_TASKS: usize = 256;

/// The result of a task.
enum Done {
    /// With the news that it had, if the look failed.
    Looked(String, Option<News>),
    /// Containers to look at.
    Wanted(Vec<(String, News)>),
    /// Starting containers that need another weight.
    Outweighed(Vec<String>),
    Finished,
}

impl Plugin {
    /// Follows the engine's containers, for ever, whenever it runs.
    pub(crate) async fn follow_containers(self: Arc<Self>) {
        loop {
            match self.engine.events().await {
                Ok(events) => {
                    tracing::info!("connected to Docker");
                    // Networks may have changed before the events began.
                    self.changed.notify_one();
                    self.inventory.set_connected(true);
                    tokio::select! {
                        () = self.clone().follow_events(events) => {}
                        () = self.follow_services() => {}
                    }
                    self.inventory.set_connected(false);
                    self.notes.keys().iter().for_each(|key| self.notes.forget(key));
                    self.notes.set_others(Vec::new());
                    self.engine.note_end();
                }
                Err(error) => tracing::trace!(%error, "Docker is not available yet"),
            }
            sleep(RECONNECT).await;
        }
    }

    /// Reviews services after each change of containers, and while one lacks a port after each change of services.
    async fn follow_services(&self) {
        let changed = Notify::new();
        let reviews = async {
            let (mut review, mut full_at) = (Review::default(), Instant::now());
            loop {
                let full = full_at <= Instant::now();
                match self.review(&mut review, full).await {
                    Ok(()) if full => full_at = Instant::now() + self.cleanup_period,
                    Ok(()) => {}
                    Err(error) => {
                        tracing::debug!(%error, "failed to reconcile services with Docker's containers");
                        self.containers_changed.notify_one();
                    }
                }
                sleep(REVIEW_PAUSE).await;
                tokio::select! {
                    _ = timeout_at(full_at, self.containers_changed.notified()) => {}
                    () = changed.notified(), if review.lacks_ports => {}
                }
            }
        };
        tokio::join!(reviews, self.watch(SERVICES, &changed), self.watch(USAGE, &changed));
    }

    async fn follow_events(self: Arc<Self>, mut events: Events) {
        let (mut looks, mut work) = (Looks::default(), JoinSet::new());
        work.spawn(self.clone().missed_signals());
        work.spawn(self.clone().watch_starting());
        let [mut to_list, mut to_clean] = [LIST_PERIOD, self.cleanup_period].map(interval);
        to_list.set_missed_tick_behavior(MissedTickBehavior::Delay);
        to_clean.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while let Some((id, news)) = looks.begin(Instant::now().into_std()) {
                work.spawn(self.clone().look_once(id, news));
            }
            let due = looks.next_due().map(Instant::from_std);
            tokio::select! {
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Some(done) = work.join_next() => match done {
                    Ok(Done::Looked(id, again)) => looks.done(id, again, Instant::now().into_std()),
                    Ok(Done::Wanted(all)) => all.into_iter().for_each(|(id, news)| looks.want(id, news)),
                    Ok(Done::Outweighed(all)) => {
                        for id in all {
                            looks.want(id, News::default());
                        }
                        work.spawn(self.clone().watch_starting());
                    }
                    Ok(Done::Finished) => {}
                    Err(_) => looks.lost(),
                },
                _ = to_list.tick() => drop(work.spawn(self.clone().list())),
                _ = to_clean.tick() => drop(work.spawn(self.clone().clean())),
                event = events.next(), if looks.has_room() => match event {
                    Ok(event) => {
                        if (&*event.kind, &*event.action) == ("container", "create") && work.len() < MAX_TASKS {
                            work.spawn(self.clone().created(event.actor.clone()));
                        }
                        self.handle(event, &mut looks);
                    }
                    Err(error) => {
                        tracing::info!(%error, "disconnected from Docker");
                        return;
                    }
                },
            }
        }
    }

    async fn look_once(self: Arc<Self>, id: String, news: News) -> Done {
        let looked = self.look(&id, &news).await;
        if let Err(error) = &looked {
            tracing::debug!(container = id, %error, "failed to register a container's name or service");
        }
        let has_failed = |error| !matches!(error, CallError::EarlierHosts);
        Done::Looked(id, looked.err().map(|error| News { has_failed: has_failed(error), ..news }))
    }

    /// This is not a look: it blocks if the container starts at once, and would delay the container's early name.
    fn created(self: Arc<Self>, Actor { id, attributes }: Actor) -> impl Future<Output = Done> {
        let name = attributes.get("name").map_or("", String::as_str);
        if let Some(serves) = names::serves(name, &attributes) {
            self.inventory.announce(&id, serves.service);
        }
        async move {
            self.add_created(&id).await;
            Done::Finished
        }
    }

    async fn watch_starting(self: Arc<Self>) -> Done {
        Done::Outweighed(self.containers_to_weigh().await)
    }

    fn handle(&self, event: Event, looks: &mut Looks) {
        let Event { kind, action, actor, .. } = &event;
        // Labels are among the attributes of a container's event.
        let has_labels = names::serves("", &actor.attributes).is_some()
            || names::ours(&actor.attributes).next().is_some();
        match (kind.as_str(), action.as_str()) {
            ("network", "connect" | "disconnect") => {
                let is_ours = self.state.network(&actor.id).is_some();
                if let Some(container) = actor.attributes.get("container") {
                    let connects_to =
                        Some(actor.id.clone()).filter(|_| is_ours && action == "connect");
                    looks.want(container.clone(), News { connects_to, ..News::default() });
                }
                if is_ours {
                    self.containers_changed.notify_one();
                }
            }
            ("network", "create" | "destroy") => self.changed.notify_one(),
            ("container", "create" | "start" | "die" | "destroy") => {
                if has_labels {
                    self.containers_changed.notify_one();
                }
                // A container that was starting when the events began had its `connect` event before, and was not listed as
                // running.
                if action == "start" || action == "destroy" {
                    looks.want(event.actor.id, News::default());
                }
            }
            ("container", "kill") => looks.want(actor.id.clone(), signalled(&event)),
            ("container", "pause" | "unpause" | "rename") => {
                looks.want(event.actor.id, News::default());
            }
            ("container", action) if action.starts_with("health_status") => {
                looks.want(event.actor.id, News::default());
            }
            _ => {}
        }
    }

    /// Containers that were sent a signal before the events began, as far as the engine remembers.
    async fn missed_signals(self: Arc<Self>) -> Done {
        let now = SystemTime::now();
        let kills = self.engine.kills(now.checked_sub(STOPPING).unwrap_or(now)..now).await;
        let kills = kills.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to read past events from Docker");
            Vec::new()
        });
        Done::Wanted(kills.iter().map(|kill| (kill.actor.id.clone(), signalled(kill))).collect())
    }

    /// All containers: events may have been missed, or names have become free.
    async fn list(self: Arc<Self>) -> Done {
        let all = loop {
            match self.engine.containers().await {
                Ok(all) => break all,
                Err(error) => tracing::debug!(%error, "failed to list Docker's containers"),
            }
            sleep(RECONNECT).await;
        };
        let has_service = |one: &Listed| names::serves(one.name(), &one.labels).is_some();
        let (running, stopped): (Vec<_>, Vec<_>) = all.into_iter().partition(Listed::runs);
        let mut wanted = self.inventory.expect(&running.into_iter().map(|one| one.id).collect());
        wanted.extend(stopped.into_iter().filter(has_service).map(|one| one.id));
        Done::Wanted(wanted.into_iter().map(|id| (id, News::default())).collect())
    }

    /// Removes endpoints that the engine has forgotten: it gives up on requests that fail for long, and after a crash.
    async fn clean(self: Arc<Self>) -> Done {
        let removed = async {
            let before = self.forgotten().await?;
            if before.is_empty() {
                return Ok::<_, CallError>(());
            }
            sleep(FORGOTTEN_AFTER).await;
            for key in self.forgotten().await?.intersection(&before) {
                tracing::info!(
                    endpoint = key,
                    "removing an endpoint that no longer exists in Docker"
                );
                ignore_unknown(self.node.remove_endpoint(key).await)?;
            }
            Ok(())
        };
        if let Err(error) = removed.await {
            tracing::debug!(%error, "failed to reconcile endpoints with Docker");
        }
        Done::Finished
    }

    /// Keys of endpoints that the engine doesn't know.
    async fn forgotten(&self) -> Result<BTreeSet<String>, CallError> {
        // Before the engine is asked: what is created meanwhile is not missed.
        let ours = self.node.endpoints().await?.into_iter().filter_map(|endpoint| endpoint.key);
        let ours: Vec<_> =
            ours.filter(|key| key.starts_with(KEY) || key.starts_with(RESERVED)).collect();
        if ours.is_empty() {
            return Ok(BTreeSet::new());
        }
        let endpoints = self.known_by_engine().await?;
        Ok(ours.into_iter().filter(|key| !endpoints.contains(key)).collect())
    }

    /// The keys of the endpoints that the engine has on our networks.
    async fn known_by_engine(&self) -> Result<BTreeSet<String>, CallError> {
        let mut endpoints = BTreeSet::new();
        for network in self.state.now().networks.keys() {
            let there = match self.engine.network(network).await {
                Err(error) if error.is_unknown() => continue,
                there => there?,
            };
            endpoints.extend(there.containers.values().map(|it| key_of(&it.endpoint_id)));
        }
        Ok(endpoints)
    }
}

fn signalled(kill: &Event) -> News {
    let signal = kill.actor.attributes.get("signal").and_then(|text| text.parse().ok());
    let at = UNIX_EPOCH + Duration::from_nanos(kill.time_ns);
    News { signals: signal.map(|signal| (signal, at)).into_iter().collect(), ..News::default() }
}
