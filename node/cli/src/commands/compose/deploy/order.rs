//! Decides which services each host starts next. This module does no I/O.
//!
//! A service is left as it is until all that it depends on is ready, so a failure stops nothing that runs.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    super::model::{Dependency, Project},
    messages::{Goal, Outcome},
};

/// The state of a service on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Waiting,
    Starting,
    /// It has started, but has yet to reach its goal.
    Awaited,
    Done,
    /// It didn't start.
    Failed(String),
    /// It has started, and has missed its goal.
    Missed(String),
    /// It was left as it is, because this dependency isn't ready.
    Blocked(String),
    Unreachable,
}

pub(super) struct Order<'a> {
    project: &'a Project,
    /// The phase of each wanted service on each of its hosts.
    phases: BTreeMap<String, BTreeMap<String, Phase>>,
    goals: BTreeMap<&'a str, Goal>,
    /// When each service, or a dependency that restarts it, was last replaced. The clock is the caller's.
    replaced_us: BTreeMap<String, i64>,
}

fn goal_of(dependency: &Dependency) -> Goal {
    match dependency.condition.as_str() {
        _ if dependency.awaits_completion() => Goal::Completed,
        "service_healthy" => Goal::Healthy,
        _ => Goal::Started,
    }
}

impl<'a> Order<'a> {
    /// Starts `roots` and their dependencies, except for the optional ones that aren't `enabled`.
    pub(super) fn new(
        project: &'a Project,
        (roots, enabled): (Vec<&'a String>, &BTreeSet<&String>),
        hosts_of: impl Fn(&str) -> Vec<String>,
    ) -> Self {
        let (mut open, mut phases, mut goals) = (roots, BTreeMap::new(), BTreeMap::new());
        while let Some(name) = open.pop() {
            let Some(service) = project.services.get(name).filter(|_| !phases.contains_key(name))
            else {
                continue;
            };
            let hosts = hosts_of(name).into_iter().map(|it| (it, Phase::Waiting));
            phases.insert(name.clone(), hosts.collect());
            // A service loses its network when the container whose namespace it shares is replaced.
            let mode = format!("service:{name}");
            let sharing = project.services.iter().filter(|it| it.1.network_mode == mode);
            open.extend(sharing.map(|it| it.0).filter(|it| enabled.contains(it)));
            for (needed, dependency) in &service.depends_on {
                open.extend((dependency.required || enabled.contains(needed)).then_some(needed));
                let goal: &mut Goal = goals.entry(needed.as_str()).or_default();
                *goal = goal_of(dependency).max(*goal);
            }
        }
        let mut order = Self { project, phases, goals, replaced_us: BTreeMap::new() };
        order.block();
        order
    }

    /// Each service with the phase on each of its hosts. A service that is placed nowhere has none.
    pub(super) fn phases(&self) -> &BTreeMap<String, BTreeMap<String, Phase>> {
        &self.phases
    }

    pub(super) fn goal(&self, service: &str) -> Goal {
        self.goals.get(service).copied().unwrap_or_default()
    }

    /// The wanted services of a host, with their phases.
    pub(super) fn on(&self, host: &str) -> impl Iterator<Item = (&String, &Phase)> {
        self.phases.iter().filter_map(move |(name, hosts)| Some((name, hosts.get(host)?)))
    }

    /// The services that a service on another host than `host` depends on.
    pub(super) fn needed_beyond(&self, host: &str) -> BTreeSet<&'a String> {
        let remote = self.phases.iter().filter(|(_, hosts)| hosts.keys().any(|it| it != host));
        remote.flat_map(|(name, _)| self.dependencies(name)).map(|it| it.0).collect()
    }

    /// Takes the services that can start on a host now, each with the time since which it must have been restarted.
    pub(super) fn take_ready(&mut self, host: &str) -> BTreeMap<String, Option<i64>> {
        let waiting = self.on(host).filter(|it| *it.1 == Phase::Waiting).map(|it| it.0);
        let ready = waiting.filter(|name| {
            self.dependencies(name).all(|(needed, it)| self.is_ready(needed, it) == Some(true))
        });
        let with_restart = ready.map(|name| {
            let restarting = self.dependencies(name).filter(|it| it.1.restart);
            (name.clone(), restarting.filter_map(|it| self.replaced_us.get(it.0)).max().copied())
        });
        let ready: BTreeMap<_, _> = with_restart.collect();
        for (name, replaced_us) in &ready {
            self.set(name, host, Phase::Starting);
            self.record_replacement(name, *replaced_us);
        }
        ready
    }

    pub(super) fn record_replacement(&mut self, service: &str, at_us: Option<i64>) {
        let latest = at_us.max(self.replaced_us.get(service).copied());
        self.replaced_us.extend(latest.map(|it| (service.to_owned(), it)));
    }

    pub(super) fn record(&mut self, service: &str, host: &str, outcome: &Outcome) {
        let has_started =
            self.phases.get(service).and_then(|it| it.get(host)) == Some(&Phase::Awaited);
        let phase = match outcome {
            Outcome::Failed(why) if has_started => Phase::Missed(why.clone()),
            Outcome::Failed(why) => Phase::Failed(why.clone()),
            _ if *outcome == Outcome::Reached || self.goal(service) == Goal::Started => Phase::Done,
            _ => Phase::Awaited,
        };
        self.set(service, host, phase);
        if matches!(outcome, Outcome::Failed(_)) {
            self.block();
        }
    }

    /// Gives up the services that a host hasn't finished.
    pub(super) fn lose(&mut self, host: &str) {
        for phase in self.phases.values_mut().filter_map(|it| it.get_mut(host)) {
            if matches!(phase, Phase::Waiting | Phase::Starting | Phase::Awaited) {
                *phase = Phase::Unreachable;
            }
        }
        self.block();
    }

    fn set(&mut self, service: &str, host: &str, phase: Phase) {
        if let Some(known) = self.phases.get_mut(service).and_then(|it| it.get_mut(host)) {
            *known = phase;
        }
    }

    fn dependencies(
        &self,
        service: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Dependency)> + use<'a> {
        self.project.services.get(service).into_iter().flat_map(|it| &it.depends_on)
    }

    /// Whether a dependency is met, or `None` while that is open. One of its hosts suffices if the others are off.
    fn is_ready(&self, service: &str, dependency: &Dependency) -> Option<bool> {
        let Some(hosts) = self.phases.get(service) else { return Some(true) };
        let (mut is_met, mut is_open) = (false, false);
        for phase in hosts.values() {
            match phase {
                Phase::Done => is_met = true,
                Phase::Awaited if goal_of(dependency) == Goal::Started => is_met = true,
                Phase::Waiting | Phase::Starting | Phase::Awaited => is_open = true,
                Phase::Failed(_) | Phase::Missed(_) | Phase::Blocked(_) => {
                    return Some(!dependency.required);
                }
                Phase::Unreachable => {}
            }
        }
        (!is_open).then_some(is_met || !dependency.required)
    }

    /// Marks the waiting services whose dependencies can no longer be met.
    fn block(&mut self) {
        loop {
            let waiting =
                self.phases.iter().filter(|(_, it)| it.values().any(|it| *it == Phase::Waiting));
            let blocked = waiting.filter_map(|(name, _)| {
                let mut all = self.dependencies(name);
                let cause = all.find(|(needed, it)| self.is_ready(needed, it) == Some(false))?;
                Some((name.clone(), cause.0))
            });
            let blocked: Vec<_> = blocked.collect();
            if blocked.is_empty() {
                return;
            }
            for (name, cause) in blocked {
                let phases = self.phases.get_mut(&name).into_iter().flat_map(BTreeMap::values_mut);
                for phase in phases.filter(|it| **it == Phase::Waiting) {
                    *phase = Phase::Blocked(cause.clone());
                }
            }
        }
    }
}
