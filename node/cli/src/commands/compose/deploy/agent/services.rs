//! Starts this host's services with Compose, so that a plain `docker compose up` finds nothing to recreate.
//!
//! Compose is skipped only for a running service whose configuration, image and containers are the same as when Compose
//! last handled it.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use netnode_api::{
    client::Client,
    compose::{Placement, Projects},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    super::{
        super::{assignment::version_of, docker, model::unescape, sources},
        digest,
        messages::{Outcome, Preparation},
        variables::stdout_of,
    },
    checkout::Checkout,
    containers::{self, Container, Containers},
    output::{self, Lines},
};
use crate::failure::Failure;

/// Before this release, `up --no-deps` gives a service another hash than a plain `up` does. From it on, `docker start`
/// would skip hooks and inline configs.
const FIRST_WITH_STABLE_HASH: (u32, u32) = (2, 30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a service's clients wait for netnode to announce it. A copy of a service is never announced.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(10);
/// The keys with which a container refers to another container's ID.
const SHARING_KEYS: [&str; 5] = ["ipc", "links", "network_mode", "pid", "volumes_from"];

pub(super) struct Services {
    request: Preparation,
    /// The output of `docker compose config` on this host.
    config: Value,
    containers: Containers,
    /// The IDs that the names of the containers' images had at the start.
    images: BTreeMap<String, String>,
    has_stable_hash: Option<bool>,
    /// The services that this command has started or restarted.
    changed: BTreeSet<String>,
}

impl Services {
    pub(super) async fn prepare(
        request: Preparation,
        copy: &mut Checkout,
        client: &Client,
        lines: Lines<'_>,
    ) -> Result<Self, Failure> {
        let projects = client.projects().await?;
        let own = projects.own_placement(&request.project);
        let is_prepared = copy.state.prepared == prepared(&request, copy, &projects)
            && !projects
                .remote_holders(&request.project)
                .any(|it| request.services.contains_key(&it.record.service));
        let read_config = |copy: &Checkout| {
            let mut command = copy.compose();
            command.args(["config", "--format", "json", "--"]).args(request.services.keys());
            sources::parse::<Value>(&stdout_of("docker compose config", command.output())?)
        };
        let (config, containers) = thread::scope(|scope| {
            let config = (is_prepared && !request.services.is_empty())
                .then(|| scope.spawn(|| read_config(copy)));
            let containers = containers::inspect(copy.container_ids.iter()).and_then(|all| {
                let images = all.values().flatten().map(|it| &it.config.image).collect();
                Ok((containers::images(&images)?, all))
            });
            (config.and_then(|it| it.join().ok()), containers)
        });
        let (images, containers) = containers?;
        // `docker system prune` removes the networks that no container runs on.
        let runs =
            |name| containers.get(name).is_some_and(|it| it.iter().any(Container::is_running));
        let has_networks = request.services.keys().all(runs) || {
            let present = docker::networks()?;
            own.is_some_and(|it| it.networks.iter().all(|it| present.contains_key(it)))
        };
        let mut config = config.filter(|_| has_networks);
        if !is_prepared || !has_networks {
            copy.netdbctl(&[], lines)?;
            copy.state.prepared = prepared(&request, copy, &client.projects().await?);
            config = (!request.services.is_empty()).then(|| read_config(copy));
        }
        let config = config.transpose()?.unwrap_or_default();
        let (has_stable_hash, changed) = Default::default();
        let services = Self { request, config, containers, images, has_stable_hash, changed };
        services.check_name(copy)?;
        Ok(services)
    }

    fn check_name(&self, copy: &Checkout) -> Result<(), Failure> {
        let project = &self.request.project;
        match self.config.get("name").and_then(Value::as_str).filter(|it| it != project) {
            Some(other) => Err(Failure::Failed(format!(
                "Compose names the project in {} {other} instead of {project}. Add `COMPOSE_PROJECT_NAME={project}` to \
                 the project's .env file",
                copy.directory().display()
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn start(
        &mut self,
        batch: &BTreeMap<String, bool>,
        copy: &mut Checkout,
        client: &Client,
        lines: Lines<'_>,
    ) -> Result<BTreeMap<String, Outcome>, Failure> {
        let before: BTreeMap<_, _> = batch.keys().map(|it| (it, self.starts(it))).collect();
        let mut failed: BTreeMap<_, _> =
            batch.keys().filter_map(|it| Some((it, self.moved_home(it)?))).collect();
        let wanted = batch.keys().filter(|it| !failed.contains_key(it));
        let outdated: Vec<_> = wanted.filter(|it| !self.is_current(it, copy)).collect();
        if let Err(why) = self.up(&outdated, copy, lines)? {
            // Find the services at fault. A job that has started must not run twice.
            for name in &outdated {
                let has_started = |it: &Container| it.state.status != "created";
                let is_done = before.get(name) != Some(&self.starts(name))
                    && self.of(name).iter().all(has_started);
                if outdated.len() == 1 {
                    failed.insert(name, why.clone());
                } else if !is_done {
                    failed.extend(self.up(&[name], copy, lines)?.err().map(|it| (*name, it)));
                }
            }
        }
        let is_untouched = |name: &String| before.get(name) == Some(&self.starts(name));
        let stale = batch.iter().filter(|(name, is_told)| {
            !failed.contains_key(name)
                && !self.of(name).is_empty()
                && (self.has_newer_files(name, copy) || (**is_told && is_untouched(name)))
        });
        let stale: Vec<_> = stale.map(|it| it.0).collect();
        if !stale.is_empty() {
            let mut restart = copy.compose();
            let done =
                output::step(restart.args(["restart", "--no-deps", "--"]).args(&stale), lines);
            failed.extend(
                done.err().iter().flat_map(|why| stale.iter().map(|it| (*it, why.clone()))),
            );
            self.refresh()?;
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
                copy.state.started.insert(name.clone(), self.fingerprint(name));
                self.changed.extend((after != before).then(|| name.clone()));
            }
            outcomes.insert(name.clone(), outcome);
        }
        self.wait_until_announced(outcomes.keys(), client).await?;
        Ok(outcomes)
    }

    /// Returns the services that have reached or missed their goals, after at most one interval.
    pub(super) async fn reached(
        &mut self,
        names: &BTreeSet<String>,
        client: &Client,
    ) -> Result<BTreeMap<String, Outcome>, Failure> {
        let mut outcomes = self.outcomes(names);
        if outcomes.is_empty() {
            sleep(POLL_INTERVAL).await;
            let mut found =
                containers::inspect(names.iter().flat_map(|it| self.of(it)).map(|it| &it.id))?;
            for name in names {
                match found.remove(name) {
                    Some(all) => drop(self.containers.insert(name.clone(), all)),
                    None => {
                        drop(outcomes.insert(
                            name.clone(),
                            Outcome::Failed("its container was removed".into()),
                        ))
                    }
                }
            }
            outcomes.extend(self.outcomes(names));
        }
        self.wait_until_announced(outcomes.keys(), client).await?;
        Ok(outcomes)
    }

    fn outcomes(&self, names: &BTreeSet<String>) -> BTreeMap<String, Outcome> {
        let outcome = |name: &String| {
            let goal = self.request.services.get(name)?.goal;
            Some((name.clone(), containers::outcome(self.of(name), goal)?))
        };
        names.iter().filter_map(outcome).collect()
    }

    /// Saves the records, and tells the cluster which revision runs here.
    pub(super) async fn finish(
        &self,
        is_complete: bool,
        copy: &mut Checkout,
        (client, host_id): (&Client, &str),
    ) -> Result<(), Failure> {
        let projects = client.projects().await?;
        let Some(before) = projects.own_placement(&self.request.project) else { return Ok(()) };
        copy.state.started.retain(|name, _| before.services.contains(name));
        copy.save()?;
        let mut row = Placement { is_ordered: true, ..before.clone() };
        // The override file is right for the files that were sent, even if it didn't have to be written again.
        let sent = copy.state.files.iter().filter(|it| it.1.is_read_by_compose);
        let sent: BTreeSet<_> =
            sent.filter_map(|it| copy.directory().join(it.0).canonicalize().ok()).collect();
        for (path, modified_us) in &mut row.inputs {
            if fs::canonicalize(path).is_ok_and(|it| sent.contains(&it)) {
                *modified_us = Placement::modified_us(path.as_ref()).unwrap_or(*modified_us);
            }
        }
        if is_complete {
            row.revision.clone_from(&copy.state.revision);
        }
        if row != *before {
            client.store(host_id, &row).await?;
        }
        Ok(())
    }

    fn of(&self, service: &str) -> &[Container] {
        self.containers.get(service).map_or(&[], Vec::as_slice)
    }

    fn definition(&self, service: &str) -> &Value {
        self.config.get("services").and_then(|it| it.get(service)).unwrap_or(&Value::Null)
    }

    /// The time of the last start of each of a service's containers, by ID.
    fn starts(&self, service: &str) -> BTreeMap<String, String> {
        self.of(service).iter().map(|it| (it.id.clone(), it.state.started_at.clone())).collect()
    }

    /// A digest of everything by which Compose decides whether to recreate a service, apart from its image.
    fn fingerprint(&self, service: &str) -> String {
        let definition = self.definition(service);
        let ids = |name: &str| Vec::from_iter(self.of(name).iter().map(|it| &it.id));
        let shares = SHARING_KEYS.iter().any(|it| definition.get(it).is_some());
        let needed = definition.get("depends_on").and_then(Value::as_object).filter(|_| shares);
        let needed: Vec<_> = needed.into_iter().flatten().map(|it| ids(it.0)).collect();
        // The service refers to these resources by key, or as the `source` of an entry.
        let resources = ["networks", "volumes", "configs", "secrets"].map(|kind| {
            let keys: Vec<_> = match definition.get(kind) {
                Some(Value::Object(all)) => all.keys().map(String::as_str).collect(),
                Some(Value::Array(all)) => {
                    all.iter().filter_map(|it| it.get("source")?.as_str()).collect()
                }
                _ => Vec::new(),
            };
            Vec::from_iter(keys.into_iter().map(|key| self.config.get(kind)?.get(key)))
        });
        digest(json!([definition, resources, ids(service), needed]).to_string())
    }

    fn is_current(&self, service: &str, copy: &Checkout) -> bool {
        let policy = self.definition(service).get("pull_policy").and_then(Value::as_str);
        let is_current = |it: &Container| {
            it.is_running() && self.images.get(&it.config.image) == Some(&it.image)
        };
        self.request.options.is_empty()
            && matches!(policy, None | Some("missing" | "if_not_present" | "never"))
            && !self.of(service).is_empty()
            && self.of(service).iter().all(is_current)
            && copy.state.started.get(service) == Some(&self.fingerprint(service))
    }

    /// Compose ignores mounted files, and a running container doesn't even see a file that was replaced.
    fn has_newer_files(&self, service: &str, copy: &Checkout) -> bool {
        let mounted = self.request.services.get(service).into_iter().flat_map(|it| &it.mounted);
        let records = mounted.flat_map(|root: &PathBuf| {
            copy.state.files.range(root.clone()..).take_while(move |it| it.0.starts_with(root))
        });
        let changed_us = records.map(|it| it.1.changed_us).max();
        let running = self.of(service).iter().filter(|it| it.is_running());
        running.filter_map(Container::started_us).any(|it| Some(it) < changed_us)
    }

    /// Refuses to move a service to an empty directory, because `~` means another home under `sudo` or in this login.
    fn moved_home(&self, service: &str) -> Option<String> {
        let home = env::home_dir().filter(|it| it.parent().is_some())?;
        let mounts = self.definition(service).get("volumes")?.as_array()?;
        mounts.iter().find_map(|mount| {
            let path = |key| Some(PathBuf::from(unescape(mount.get(key)?.as_str()?)));
            let (source, target) = (path("source")?, path("target")?);
            let rest = source.strip_prefix(&home).ok()?;
            let mut all = self.of(service).iter().flat_map(|it| &it.mounts);
            let is_in_home = |it: &Path| it.starts_with("/home") || it.starts_with("/root");
            let old = &all.find(|it| it.destination == target)?.source;
            (*old != source && old.ends_with(rest) && is_in_home(old)).then(|| {
                format!(
                    "it has {}, but would get {} from this user's home. Write the absolute path into the Compose file, \
                     or run `docker compose up -d` there as the right user",
                    old.display(),
                    source.display()
                )
            })
        })
    }

    /// Runs Compose for these services alone. The inner error is Compose's.
    fn up(
        &mut self,
        names: &[&String],
        copy: &Checkout,
        lines: Lines<'_>,
    ) -> Result<Result<(), String>, Failure> {
        if names.is_empty() {
            return Ok(Ok(()));
        }
        let has_stable_hash = match self.has_stable_hash {
            Some(known) => known,
            None => version_of(&docker::run(&["compose", "version", "--short"])?)
                .is_none_or(|it| it >= FIRST_WITH_STABLE_HASH),
        };
        self.has_stable_hash = Some(has_stable_hash);
        let mut command = copy.compose();
        command.args(if has_stable_hash {
            &["up", "--detach", "--no-deps"][..]
        } else {
            &["create"]
        });
        let mut done =
            output::step(command.args(&self.request.options).arg("--").args(names), lines);
        self.refresh()?;
        let all = names.iter().flat_map(|it| self.of(it));
        let stopped = all.filter(|it| matches!(&*it.state.status, "created" | "exited"));
        let stopped: Vec<_> = stopped.map(|it| &it.id).collect();
        if !has_stable_hash && done.is_ok() && !stopped.is_empty() {
            done = output::step(Command::new("docker").arg("start").args(stopped), &mut drop);
            self.refresh()?;
        }
        Ok(done)
    }

    fn refresh(&mut self) -> Result<(), Failure> {
        self.containers = containers::inspect(containers::list(&self.request.project)?.keys())?;
        Ok(())
    }

    /// Waits until netnode has published the names of the services that have just started, for their remote clients.
    async fn wait_until_announced(
        &self,
        names: impl Iterator<Item = &String>,
        client: &Client,
    ) -> Result<(), Failure> {
        let is_needed = |name: &&String| {
            self.changed.contains(*name)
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

/// A digest of what `netdbctl compose` reads and writes.
fn prepared(request: &Preparation, copy: &Checkout, projects: &Projects) -> String {
    let own = projects.own_placement(&request.project).cloned().unwrap_or_default();
    let file = fs::read(&own.file).ok().map(digest);
    let row = Placement { inputs: BTreeMap::new(), revision: None, is_ordered: true, ..own };
    digest(json!([request.shape, copy.options(), row, file]).to_string())
}
