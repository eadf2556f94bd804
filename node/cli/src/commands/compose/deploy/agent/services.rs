//! Starts this host's services with Compose, so that a plain `docker compose up` finds nothing to recreate.
//!
//! Compose is skipped only for a running service whose configuration, image and containers are the same as when Compose
//! last handled it. Restarts are decided from times and not from events, so that a repeated command makes up for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use netnode_api::client::Client;
use tokio::time::{Instant, sleep};

use super::{
    super::{
        super::{
            assignment::version_of,
            docker::{self, Background, compose_version},
            now_us,
        },
        messages::{Outcome, Preparation, Report},
    },
    checkout::{Checkout, Started},
    config::Config,
    containers::{self, Container, Containers, Mount},
    output::{self, Lines},
};
use crate::{failure::Failure, text::counted};

/// Before this release, `up --no-deps` gives a service another hash than a plain `up` does. From it on, `docker start`
/// would skip hooks and inline configs.
const FIRST_WITH_STABLE_HASH: (u32, u32) = (2, 30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// How long a service's clients wait for netnode to announce it. A copy of a service is never announced.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(10);

/// The reason for each service that has failed.
type Failures<'a> = BTreeMap<&'a String, String>;

pub(super) struct Services {
    pub(super) request: Preparation,
    config: Config,
    containers: Containers,
    /// The services that go on running although they are no longer placed here.
    orphans: BTreeSet<String>,
    /// The IDs that the names of the containers' images had at the start.
    images: BTreeMap<String, String>,
    /// The output of [`compose_version`], if it was requested in advance.
    pub(super) version: Option<Background<String>>,
    has_stable_hash: Option<bool>,
    /// The services that this command has brought up to date, each with whether that has started a container.
    handled: BTreeMap<String, bool>,
    /// When the user was last told which services are awaited.
    reminded: Instant,
}

impl Services {
    pub(super) fn new(
        request: Preparation,
        config: Config,
        (containers, orphans): (Containers, BTreeSet<String>),
        images: BTreeMap<String, String>,
    ) -> Self {
        Self {
            request,
            config,
            containers,
            orphans,
            images,
            version: None,
            has_stable_hash: None,
            handled: BTreeMap::new(),
            reminded: Instant::now(),
        }
    }

    /// See [`Request::Start`](super::super::messages::Request::Start).
    pub(super) async fn start(
        &mut self,
        batch: &BTreeMap<String, Option<i64>>,
        copy: &mut Checkout,
        client: &Client,
        lines: Lines<'_>,
    ) -> Result<BTreeMap<String, Report>, Failure> {
        let began_us = now_us();
        let before: BTreeMap<_, _> = batch.keys().map(|it| (it, self.starts(it))).collect();
        let mut failed = self.update(batch.keys().collect(), copy, lines)?;
        let stale = batch.iter().filter(|(name, age_us)| {
            let changed_us = self.files_changed_us(name, copy).max(age_us.map(|it| began_us - it));
            let running = self.of(name).iter().filter(|it| it.is_running());
            let mut old = running.filter_map(Container::started_us).filter(|it| *it < began_us);
            !failed.contains_key(name) && old.any(|it| Some(it) < changed_us)
        });
        let stale: Vec<_> = stale.map(|it| it.0).collect();
        if !stale.is_empty() {
            copy.state.restarted_us.extend(stale.iter().map(|it| ((*it).clone(), now_us())));
            copy.save()?;
            let mut restart = copy.compose();
            if let Err(why) =
                output::step(restart.args(["restart", "--no-deps", "--"]).args(&stale), lines)
            {
                failed.extend(stale.iter().map(|it| (*it, why.clone())));
            }
            self.refresh(&stale)?;
        }
        let mut outcomes = BTreeMap::new();
        for (name, before) in before {
            let after = self.starts(name);
            let outcome = match failed.remove(name) {
                Some(why) => Outcome::Failed(why),
                None if after == before => Outcome::Unchanged,
                None if before.keys().any(|it| !after.contains_key(it)) => Outcome::Recreated,
                None if stale.contains(&name) => Outcome::Restarted,
                None => Outcome::Started,
            };
            if !matches!(outcome, Outcome::Failed(_)) {
                copy.state.started.insert(name.clone(), self.record(name));
                self.handled.insert(name.clone(), after != before);
            }
            outcomes.insert(name.clone(), outcome);
        }
        self.wait_until_announced(outcomes.keys(), client).await?;
        let report = |(name, outcome): (String, Outcome)| {
            let age_us = self.replaced_us(&name, copy).map(|it| began_us - it);
            (name, Report { outcome, age_us })
        };
        Ok(outcomes.into_iter().map(report).collect())
    }

    /// Returns the services that have reached or missed their goals, after at most one interval.
    pub(super) async fn reached(
        &mut self,
        names: &BTreeSet<String>,
        client: &Client,
        lines: Lines<'_>,
    ) -> Result<BTreeMap<String, Report>, Failure> {
        let mut outcomes = self.outcomes(names);
        if outcomes.is_empty() {
            if self.reminded.elapsed() >= REMINDER_INTERVAL {
                self.reminded = Instant::now();
                for name in names {
                    let restarts =
                        self.of(name).iter().map(|it| it.restart_count).max().filter(|it| *it > 0);
                    let restarts = restarts.map_or_default(|it| {
                        format!(", which has ended and was restarted {}", counted(it, "time"))
                    });
                    lines(format!("still waiting for {name}{restarts}"));
                }
            }
            sleep(POLL_INTERVAL).await;
            let ids = names.iter().flat_map(|it| self.of(it)).map(|it| &it.id);
            let found = containers::inspect(ids)?;
            let removed = names.iter().filter(|it| !found.contains_key(*it));
            let why = Outcome::Failed("its container was removed".into());
            outcomes.extend(removed.map(|it| (it.clone(), why.clone())));
            self.containers.extend(found);
            outcomes.extend(self.outcomes(names));
        }
        self.wait_until_announced(outcomes.keys(), client).await?;
        Ok(outcomes
            .into_iter()
            .map(|(name, outcome)| (name, Report { outcome, age_us: None }))
            .collect())
    }

    /// The number of running containers of a service that this command has started.
    pub(super) fn running_after_start(&self, service: &str) -> Option<usize> {
        let running = self.of(service).iter().filter(|it| it.is_running());
        self.handled.get(service)?.then(|| running.count())
    }

    fn outcomes(&self, names: &BTreeSet<String>) -> BTreeMap<String, Outcome> {
        let outcome = |name: &String| {
            let goal = self.request.services.get(name)?.goal;
            Some((name.clone(), containers::outcome(self.of(name), goal)?))
        };
        names.iter().filter_map(outcome).collect()
    }

    fn of(&self, service: &str) -> &[Container] {
        self.containers.get(service).map_or(&[], Vec::as_slice)
    }

    /// The time of the last start of each of a service's containers, by ID.
    fn starts(&self, service: &str) -> BTreeMap<String, String> {
        self.of(service).iter().map(|it| (it.id.clone(), it.state.started_at.clone())).collect()
    }

    fn record(&self, service: &str) -> Started {
        Started {
            containers: self.starts(service).into_keys().collect(),
            fingerprint: self.config.fingerprint(service, &self.containers),
            documents: self.config.documents(service),
        }
    }

    fn is_current(&self, service: &str, copy: &Checkout) -> bool {
        let is_current = |it: &Container| {
            it.is_running() && self.images.get(&it.config.image) == Some(&it.image)
        };
        self.request.options.is_empty()
            && !self.config.renews_image(service)
            && !self.of(service).is_empty()
            && self.of(service).iter().all(is_current)
            && copy.state.started.get(service) == Some(&self.record(service))
    }

    /// The last change of a mounted file. Compose ignores it, and a running container doesn't even see a replaced file.
    fn files_changed_us(&self, service: &str, copy: &Checkout) -> Option<i64> {
        let mounted = self.request.services.get(service).into_iter().flat_map(|it| &it.mounted);
        let records = mounted.flat_map(|root: &PathBuf| {
            copy.state.files.range(root.clone()..).take_while(move |it| it.0.starts_with(root))
        });
        records.map(|it| it.1.changed_us).max()
    }

    /// When a service was last created, restarted by a deployment, or given new files.
    fn replaced_us(&self, service: &str, copy: &Checkout) -> Option<i64> {
        let created_us = self.of(service).iter().filter_map(Container::created_us).max();
        let restarted_us = copy.state.restarted_us.get(service).copied();
        let all = [created_us, restarted_us, self.files_changed_us(service, copy)];
        // The clock may have been set back.
        all.into_iter().flatten().filter(|it| *it <= now_us()).max()
    }

    /// Lets Compose create, recreate and start the services that may need it.
    fn update<'a>(
        &mut self,
        mut names: Vec<&'a String>,
        copy: &Checkout,
        lines: Lines<'_>,
    ) -> Result<Failures<'a>, Failure> {
        names.retain(|it| !self.is_current(it, copy));
        if !names.is_empty() && self.has_stable_hash.is_none() {
            let version =
                version_of(&self.version.take().map_or_else(compose_version, Background::wait)?);
            self.has_stable_hash = Some(version.is_none_or(|it| it >= FIRST_WITH_STABLE_HASH));
        }
        let mut failed: Failures<'_> =
            names.iter().filter_map(|it| Some((*it, self.refusal(it)?))).collect();
        names.retain(|it| !failed.contains_key(it));
        let (forced, usual): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| {
            let (old, new) = (copy.state.started.get(*name), self.record(name));
            old.is_some_and(|it| it.containers == new.containers && it.documents != new.documents)
        });
        for (group, option) in [(usual, None), (forced, Some("--force-recreate"))] {
            let before: Vec<_> = group.iter().map(|it| self.starts(it)).collect();
            let Err(why) = self.up(&group, option, copy, lines)? else { continue };
            // Find the services at fault. A job that has started must not run twice.
            for (name, before) in group.iter().zip(before) {
                let has_started = |it: &Container| it.state.status != "created";
                if group.len() == 1 {
                    failed.insert(name, why.clone());
                } else if before == self.starts(name) || !self.of(name).iter().all(has_started) {
                    failed
                        .extend(self.up(&[name], option, copy, lines)?.err().map(|it| (*name, it)));
                }
            }
        }
        Ok(failed)
    }

    fn refusal(&self, service: &str) -> Option<String> {
        let writable = self.config.writable(service);
        let shares = |it: &Container| {
            it.is_running()
                && it.mounts.iter().filter_map(Mount::written).any(|it| writable.contains(&it))
        };
        let mut writers = self.orphans.iter().filter(|it| self.of(it).iter().any(shares));
        if let Some(old) =
            writers.next().filter(|_| !self.of(service).iter().any(Container::is_running))
        {
            return Some(format!(
                "the container of the former service {old} still writes to its data. To remove that container, add \
                 `--remove-orphans`"
            ));
        }
        // `create` would also replace the container of an optional dependency that must stay as it is.
        let needed = self.config.all_dependencies(service).into_iter();
        let mut left = needed
            .filter(|it| self.has_stable_hash == Some(false) && !self.handled.contains_key(*it));
        let (major, minor) = FIRST_WITH_STABLE_HASH;
        let left = left.next().map(|it| {
            format!("Compose before {major}.{minor} can't update it without service {it}")
        });
        left.or_else(|| self.config.moved_home(service, self.of(service)))
    }

    /// Runs Compose for these services alone. The inner error is Compose's.
    fn up(
        &mut self,
        names: &[&String],
        option: Option<&str>,
        copy: &Checkout,
        lines: Lines<'_>,
    ) -> Result<Result<(), String>, Failure> {
        if names.is_empty() {
            return Ok(Ok(()));
        }
        let starts = self.has_stable_hash == Some(true);
        let mut command = copy.compose();
        command.args(if starts { &["up", "--detach", "--no-deps"][..] } else { &["create"] });
        let mut done = output::step(
            command.args(&self.request.options).args(option).arg("--").args(names),
            lines,
        );
        self.refresh(names)?;
        // With `--pull` or `--build`, `create` may also have replaced the container of a dependency.
        let is_in = |name: &String, states: &[&str]| {
            self.of(name).iter().any(|it| states.contains(&&*it.state.status))
        };
        let earlier = self.handled.keys().filter(|it| is_in(it, &["created"]));
        let own =
            names.iter().copied().filter(|it| done.is_ok() && is_in(it, &["created", "exited"]));
        let stopped: Vec<_> =
            earlier.chain(own).flat_map(|it| self.of(it)).map(|it| it.id.clone()).collect();
        if !starts && !stopped.is_empty() {
            // Docker leaves a running replica alone.
            done = done
                .and(output::step(Command::new("docker").arg("start").args(&stopped), &mut drop));
            self.containers.extend(containers::inspect(stopped.iter())?);
        }
        Ok(done)
    }

    /// Reads the containers of these services again, and all new containers.
    fn refresh(&mut self, names: &[&String]) -> Result<(), Failure> {
        let mut ids = BTreeSet::from_iter(docker::container_ids(&self.request.project)?);
        for (name, known) in &mut self.containers {
            known.retain(|it| !names.contains(&name) && ids.remove(&it.id));
        }
        for (name, found) in containers::inspect(ids.iter())? {
            self.containers.entry(name).or_default().extend(found);
        }
        Ok(())
    }

    /// Waits until netnode has published the names of the services that have just started, for their remote clients.
    async fn wait_until_announced(
        &self,
        names: impl Iterator<Item = &String>,
        client: &Client,
    ) -> Result<(), Failure> {
        let is_needed = |name: &&String| {
            self.handled.get(*name) == Some(&true)
                && self.request.services.get(*name).is_some_and(|it| it.has_remote_client)
        };
        let running =
            names.filter(is_needed).flat_map(|it| self.of(it)).filter(|it| it.is_running());
        let awaited: Vec<_> =
            running.flat_map(|it| it.endpoints().map(move |id| (id, it))).collect();
        let deadline = Instant::now() + ANNOUNCE_TIMEOUT;
        while !awaited.is_empty() && Instant::now() < deadline {
            let is_late = client.endpoints().await?.iter().any(|endpoint| {
                let key = endpoint.key.as_deref().unwrap_or_default();
                awaited.iter().find(|it| key.ends_with(it.0)).is_some_and(|(_, container)| {
                    let backend = endpoint.backend.as_ref();
                    backend.is_none_or(|it| container.is_healthy() && it.health != "healthy")
                })
            });
            if !is_late {
                break;
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
        Ok(())
    }
}
