//! `netdbctl compose up`, which sends a project's definition to its hosts, and starts the services in order.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use netnode_api::{client::Client, compose::shell_word};
use serde_json::json;

use super::{
    super::{
        assignment::{check_names, words},
        move_guards,
        sources::Sources,
    },
    digest,
    hosts::{Cluster, Host, project_in},
    links::Links,
    messages::{Action, Goal, Outcome, Preparation, Reply, Report, Request, Task, Update},
    order::{Order, Phase},
    refuse,
    send::{self, Unreachable},
    stack::Stack,
    tell,
};
use crate::{
    Io,
    args::compose::{Compose, Up},
    commands::print_json,
    failure::Failure,
};

pub(in crate::commands::compose) fn run(
    (options, up): (&Compose, &Up),
    (client, cluster): (&Client, &Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut links = Links::new(client.socket());
    // SSH connects while Compose reads the files.
    let likely = options.files.project_name.as_deref();
    let likely =
        likely.or_else(|| project_in(&cluster.projects, options.files.directory().as_ref()));
    for host in likely.and_then(|it| cluster.hosts_of(it).ok()).unwrap_or_default() {
        links.dial(&host);
    }
    let stack = Stack::read(&options.files, &Sources::find(&options.files)?)?;
    check_names(&stack.project, &up.services)?;
    move_guards::check_deployment(&cluster.projects, &stack.project.name)?;
    let hosts = cluster.hosts_of(&stack.project.name)?;
    refuse(&Vec::from_iter(hosts.iter().filter_map(Host::check_file)))?;
    let enabled: BTreeSet<_> = stack.enabled().collect();
    let roots = if up.services.is_empty() {
        Vec::from_iter(enabled.clone())
    } else {
        up.services.iter().collect()
    };
    let hosts_of = |name: &str| {
        hosts.iter().filter(|it| it.services.contains(name)).map(|it| it.id.clone()).collect()
    };
    let order = Order::new(&stack.project, (roots, &enabled), hosts_of);
    let mut unreachable = Unreachable::new();
    let (updates, accepted) =
        send::check((&stack, cluster), &hosts, (&mut links, &mut unreachable), io)?;
    let mut deployment = Deployment { stack: &stack, hosts: &hosts, links, order, unreachable };
    if options.dry_run {
        deployment.check_hosts(&updates, io)?;
        deployment.rehearse(io);
    } else {
        deployment.prepare((updates, &accepted), up, io)?;
        deployment.start(io);
        deployment.finish(&enabled, io);
    }
    deployment.report(options, io)
}

struct Deployment<'a> {
    stack: &'a Stack,
    /// This host comes first.
    hosts: &'a [Host],
    links: Links,
    order: Order<'a>,
    unreachable: Unreachable,
}

impl Deployment<'_> {
    /// Prints the files to send, and checks the networks and the placement of each host that already has the files
    /// which Compose reads.
    fn check_hosts(
        &mut self,
        updates: &BTreeMap<String, Update>,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        for host in self.hosts {
            let Some(update) = updates.get(&host.id) else { continue };
            let mut read = update.changes.values().filter(|it| it.is_read_by_compose);
            let is_current = read.all(|it| it.action == Action::Keep);
            if let Some(files) = send::summary(update) {
                let then = if is_current { "" } else { ", and then check its networks" };
                tell(io, &format!("{}: would update {files}{then}", host.name));
            }
            if is_current && host.is_placed {
                let (project, words) = (self.stack.project.name.clone(), vec!["--dry-run".into()]);
                self.links.send(&host.id, &Request::Place { project, words });
            }
        }
        for (host, reply) in self.links.replies(io) {
            if !matches!(reply, Reply::Placed(_)) {
                self.unreachable.insert(host.clone(), self.links.failure(&host, reply));
            }
        }
        self.stop_if_refused_here()
    }

    fn stop_if_refused_here(&mut self) -> Result<(), Failure> {
        match self.hosts.first().and_then(|it| self.unreachable.remove(&it.id)) {
            Some(why) => Err(Failure::Failed(format!("{why}\nNo container was changed."))),
            None => Ok(()),
        }
    }

    /// Prints the steps of a deployment in which nothing fails.
    fn rehearse(&mut self, io: &mut Io<'_>) {
        self.unreachable.keys().for_each(|it| self.order.lose(it));
        for step in 1.. {
            let batches = self.hosts.iter().map(|it| (it, self.order.take_ready(&it.id)));
            let batches: Vec<_> = batches.filter(|it| !it.1.is_empty()).collect();
            if batches.is_empty() {
                return;
            }
            for (host, batch) in batches {
                tell(io, &format!("Step {step} on {}: {}", host.name, words(batch.keys())));
                for service in batch.keys() {
                    self.order.record(service, &host.id, &Outcome::Reached);
                }
            }
        }
    }

    /// Writes the files, and updates each host's networks and override file.
    fn prepare(
        &mut self,
        (mut updates, accepted): (BTreeMap<String, Update>, &str),
        up: &Up,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        let shape = digest(format!("{:?}", self.stack.project));
        for (host, update) in &mut updates {
            let wanted = self.order.on(host).map(|it| it.0.clone()).collect();
            update.held = self.stack.definition.mounted_by(&wanted);
        }
        let (own, others) = self.hosts.split_at(1);
        // Files that this host refuses are not sent. It won't refuse a shape that it has accepted before.
        for group in if shape == accepted { vec![self.hosts] } else { vec![own, others] } {
            let updates = group.iter().filter_map(|it| updates.remove_entry(&it.id));
            send::write(updates, (&mut self.links, &mut self.unreachable), io);
            for host in group.iter().filter(|it| it.is_placed) {
                let request = self.preparation(host, &shape, up);
                self.links.send(&host.id, &Request::Prepare(request));
            }
            self.unreachable.extend(self.links.failures(io));
            self.stop_if_refused_here()?;
        }
        Ok(())
    }

    fn preparation(&self, host: &Host, shape: &str, up: &Up) -> Preparation {
        let needed = self.order.needed_beyond(&host.id);
        let task = |name: &String| Task {
            goal: self.order.goal(name),
            has_remote_client: needed.contains(name),
            mounted: BTreeSet::new(),
        };
        let mut services: BTreeMap<_, _> =
            self.order.on(&host.id).map(|(name, _)| (name.clone(), task(name))).collect();
        for (path, item, _) in self.stack.definition.sent() {
            for user in &item.users {
                if let Some(task) = services.get_mut(user) {
                    task.mounted.insert(path.clone());
                }
            }
        }
        let flags = [
            (up.pull, "--pull=always"),
            (up.build, "--build"),
            (up.remove_orphans, "--remove-orphans"),
        ];
        Preparation {
            project: self.stack.project.name.clone(),
            shape: shape.to_owned(),
            services,
            options: flags.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect(),
        }
    }

    /// Gives every idle host its next step, until none has one.
    fn start(&mut self, io: &mut Io<'_>) {
        self.unreachable.keys().for_each(|it| self.order.lose(it));
        let (began, mut asked_us) = (Instant::now(), BTreeMap::new());
        let now_us = || i64::try_from(began.elapsed().as_micros()).unwrap_or(i64::MAX);
        loop {
            for Host { id, .. } in self.hosts {
                if !self.links.is_idle(id) {
                    continue;
                }
                let mut batch = self.order.take_ready(id);
                batch.values_mut().flatten().for_each(|it| *it = now_us() - *it);
                let awaited = self.order.on(id).filter(|it| *it.1 == Phase::Awaited);
                let awaited: BTreeSet<_> = awaited.map(|it| it.0.clone()).collect();
                if !batch.is_empty() {
                    asked_us.insert(id, now_us());
                    self.links.send(id, &Request::Start(batch));
                } else if !awaited.is_empty() {
                    self.links.send(id, &Request::Await(awaited));
                }
            }
            match self.links.next_reply(io) {
                None => return,
                Some((host, Reply::Outcomes(outcomes))) => {
                    for (service, Report { outcome, age_us }) in outcomes {
                        self.order.record_replacement(
                            &service,
                            asked_us.get(&host).zip(age_us).map(|(asked, age)| asked - age),
                        );
                        let state = progress(&outcome, self.order.goal(&service));
                        tell(io, &format!("{}: {service} {state}", self.links.name(&host)));
                        self.order.record(&service, &host, &outcome);
                    }
                }
                Some((host, reply)) => {
                    self.unreachable.insert(host.clone(), self.links.failure(&host, reply));
                    self.order.lose(&host);
                }
            }
        }
    }

    fn finish(&mut self, enabled: &BTreeSet<&String>, io: &mut Io<'_>) {
        for host in self.hosts.iter().filter(|it| it.is_placed) {
            let phases: BTreeMap<_, _> = self.order.on(&host.id).collect();
            let is_complete = phases.values().all(|it| **it == Phase::Done)
                && host.services.iter().all(|it| phases.contains_key(it) || !enabled.contains(it));
            self.links.send(&host.id, &Request::Finish(is_complete));
        }
        self.unreachable.extend(self.links.failures(io));
    }

    /// Prints the result. Fails unless every host was reached and every service has started.
    fn report(&self, options: &Compose, io: &mut Io<'_>) -> Result<(), Failure> {
        let compose = options.files.command();
        let mut problems: Vec<_> = self.unreachable.values().cloned().collect();
        let (mut left, mut rows) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for (service, phases) in self.order.phases() {
            let word = shell_word(service);
            if phases.is_empty() {
                rows.push(json!({ "service": service, "host": null, "result": "unplaced" }));
                problems.push(format!(
                    "service {service} is placed nowhere. Name it with a host's other services in `netdbctl {compose} \
                     place`, or give it a profile to leave it out"
                ));
            }
            for host in self.hosts {
                let (name, Some(phase)) = (&host.name, phases.get(&host.id)) else { continue };
                let (result, cause) = match phase {
                    Phase::Done => ("up", None),
                    Phase::Failed(why) => {
                        problems.push(format!("service {service} failed on host {name}: {why}"));
                        ("failed", None)
                    }
                    Phase::Missed(why) => {
                        problems.push(format!(
                            "service {service} failed on host {name}: {why}. See `netdbctl {compose} logs {word}`"
                        ));
                        ("failed", None)
                    }
                    Phase::Blocked(needed) => {
                        ("blocked", Some(format!("Left unchanged, because {needed} isn't ready")))
                    }
                    _ => (
                        "unreachable",
                        Some(format!("Not deployed, because host {name} can't be used")),
                    ),
                };
                if let Some(cause) = cause {
                    left.entry(cause).or_default().push(format!("{service} on {name}"));
                }
                rows.push(json!({ "service": service, "host": name, "result": result }));
            }
        }
        problems.extend(left.iter().map(|(cause, all)| format!("{cause}: {}", words(all))));
        if options.json {
            print_json(
                io,
                &json!({ "project": self.stack.project.name, "services": rows, "problems": problems }),
            )?;
        }
        if !problems.is_empty() {
            let problems = problems.join("\n");
            return Err(Failure::Failed(format!("{problems}\nTo finish, run this command again.")));
        }
        if !options.json && !options.dry_run {
            let used = self.hosts.iter().filter(|it| self.order.on(&it.id).next().is_some());
            let (project, used) = (&self.stack.project.name, words(used.map(|it| &it.name)));
            super::super::print(io, &format!("Project {project} is up on {used}."))?;
        }
        Ok(())
    }
}

fn progress(outcome: &Outcome, goal: Goal) -> String {
    let done = match (outcome, goal) {
        (Outcome::Failed(_), _) => return "failed".into(),
        (Outcome::Reached, Goal::Completed) => return "has finished".into(),
        (Outcome::Reached, _) => return "is healthy".into(),
        (Outcome::Unchanged, _) => "is up to date",
        (Outcome::Started, _) => "started",
        (Outcome::Recreated, _) => "was recreated",
        (Outcome::Restarted, _) => "was restarted",
    };
    match goal {
        Goal::Started => done.into(),
        Goal::Healthy => format!("{done}; waiting until it is healthy"),
        Goal::Completed => format!("{done}; waiting until it has finished"),
    }
}
