//! The invariants, and the record of the users' commands from which they follow.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::compose::{Instance, OnHost, Projects};
use netnode_lifecycle::ids::DockerId;
use netnode_plan::records::NetworkId;

use super::{
    docker::{Project, SERVICE},
    lab::Lab,
    safeguards::{CONNECTED, Removals},
    steps::{Action, RULES, Step},
};
use crate::broken::Outcome;

const ENFORCED: &str = "a known rule is enforced";
const REMOVED: &str = "a removed rule never returns";
const LATER_WINS: &str = "the later command wins";
const NAMES_STAY: &str = "names stay with their host";
const AGREEMENT: &str = "all hosts agree";
const NO_LEFTOVERS: &str = "no network is left behind";

type Rule = (Project, String);

/// Where the names of the service lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Names {
    /// `allow-copies` was the last command.
    Everywhere,
    /// `promote` on this host was the last command.
    Promoted(usize),
    /// The first host has the names, and the second knows that it has a copy.
    Copied(usize, usize),
    /// The host has the names, and keeps the service's data in a named volume.
    WithData(usize),
}

/// The effects of the users' commands. A missing entry means that nothing is promised, as after an interrupted command.
#[derive(Default)]
pub(super) struct History {
    /// Whether the last command added or removed each rule.
    rules: BTreeMap<Rule, bool>,
    /// The rules that a user has tried to remove, and those that a user has tried to add, since all hosts last agreed.
    removing: BTreeSet<Rule>,
    adding: BTreeSet<Rule>,
    /// The rules that each host has had, and those that it lacked when all hosts last agreed.
    known: BTreeSet<(usize, Rule)>,
    absent: BTreeSet<(usize, Rule)>,
    /// The rules that a host had when it created a network.
    inherited: BTreeSet<(usize, NetworkId, Rule)>,
    participation: BTreeMap<usize, bool>,
    names: Option<Names>,
    /// Whether a command or a restore may have moved the names since all hosts last agreed.
    may_have_moved: bool,
    /// The hosts that have started the service since all hosts last agreed.
    started: BTreeSet<usize>,
    pub(super) removals: Removals,
}

impl History {
    /// `keeps_names` tells whether the step's host keeps the service's names without a container.
    pub(super) fn begin(&mut self, Step { host, project, action }: Step, keeps_names: bool) {
        self.may_have_moved |= matches!(
            action,
            Action::Undo | Action::ForceUndo | Action::Promote | Action::AllowCopies
        );
        self.names = match (action, self.names) {
            (Action::Undo | Action::ForceUndo, Some(Names::WithData(first))) if first != host => {
                self.names
            }
            (Action::Undo | Action::ForceUndo, _) => None,
            (Action::Down, Some(Names::Promoted(of))) if project == Project::Shop && of == host => {
                self.names.filter(|_| keeps_names)
            }
            (Action::Down, Some(Names::Copied(_, of)))
                if project == Project::Shop && of == host =>
            {
                None
            }
            _ => self.names,
        };
    }

    /// `result` tells whether the step succeeded, unless it was interrupted. `namesakes` is the number of networks with
    /// the project's name that its host knew.
    pub(super) fn end(
        &mut self,
        Step { host, project, action }: Step,
        result: Option<bool>,
        namesakes: usize,
    ) {
        let is_done = result == Some(true);
        // A failed `up --force-recreate` removes a copy, as `down` does.
        if (action, project) == (Action::Up, Project::Shop) && !is_done {
            self.names.take_if(|it| matches!(*it, Names::Copied(_, copy) if copy == host));
        }
        match (action, result) {
            (_, Some(false)) => {}
            (Action::PolicyAdd(rule) | Action::PolicyRm(rule), _) => {
                let is_added = action == Action::PolicyAdd(rule);
                self.rules.remove(&(project, rule.into()));
                // A removal spares the other networks with the name.
                if is_done && (is_added || namesakes < 2) {
                    self.rules.insert((project, rule.into()), is_added);
                }
            }
            (Action::NetworkRm, _) => self.rules.retain(|rule, _| rule.0 != project),
            (Action::Promote, _) => self.names = is_done.then_some(Names::Promoted(host)),
            (Action::AllowCopies, _) => self.names = is_done.then_some(Names::Everywhere),
            _ => {}
        }
    }

    /// Records that a command is about to write.
    pub(super) fn changing_rule(&mut self, network: &str, rule: &str, is_added: bool) {
        let projects = Project::ALL.into_iter().filter(|it| it.network() == network);
        let rules = if is_added { &mut self.adding } else { &mut self.removing };
        rules.extend(projects.map(|it| (it, rule.into())));
    }

    pub(super) fn set_participation(&mut self, host: usize, takes_part: bool) {
        self.participation.insert(host, takes_part);
    }

    /// A crash can lose the rows that a host has just received.
    pub(super) fn restarted(&mut self, host: usize) {
        self.known.retain(|(of, rule)| *of != host || !self.adding.contains(rule));
    }

    /// Until it has met the others, a restored host acts on what it knew at the time of the backup.
    pub(super) fn restored(&mut self, host: usize) {
        self.known.retain(|it| it.0 != host);
        self.absent.clear();
        self.adding.extend(self.rules.keys().cloned());
        self.participation.remove(&host);
        (self.names, self.may_have_moved) = (None, true);
        self.removing.extend(self.rules.keys().cloned());
    }

    /// Whether `host` must keep the names because it has the service's data.
    pub(super) fn promises_data_of(&self, host: usize) -> bool {
        self.names == Some(Names::WithData(host))
    }

    pub(super) fn creating(&mut self, host: usize, network: NetworkId, name: &str) {
        let known = self.known.iter().filter(|(of, rule)| *of == host && rule.0.network() == name);
        self.inherited.extend(known.map(|(_, rule)| (host, network, rule.clone())));
    }

    /// Records that a host starts the service with data.
    pub(super) fn started(&mut self, host: usize) {
        self.started.insert(host);
    }
}

impl Lab<'_> {
    pub(super) fn ensure(
        &self,
        law: &'static str,
        holds: bool,
        what: impl FnOnce() -> String,
    ) -> Outcome {
        if holds { Ok(()) } else { Err(self.world.broken(law, what())) }
    }

    /// The rules that a host enforces on the networks with a project's name, or keeps if it has no such network.
    pub(super) fn rules_of(&mut self, host: usize) -> Outcome<BTreeSet<Rule>> {
        let (mut all, replica) = (BTreeSet::new(), self.replica(host));
        for project in Project::ALL {
            let name = self.world.name(&project.network())?;
            let networks: Vec<_> =
                replica.tables.catalog().called_like(&name).map(|it| it.0).collect();
            let mut rules =
                if networks.is_empty() { self.kept_rules(host, &name) } else { BTreeSet::new() };
            rules.extend(networks.into_iter().flat_map(|id| self.enforced_rules(host, id)));
            all.extend(rules.into_iter().map(|rule| (project, rule)));
        }
        Ok(all)
    }

    /// Checks what must hold whenever a host's rows change, and whenever a container starts.
    pub(super) fn check_host(&mut self, host: usize) -> Outcome {
        let (replica, rules) = (self.replica(host), self.rules_of(host)?);
        let history = &self.history;
        let known = history.known.iter().filter(|it| it.0 == host);
        for (_, rule) in known.filter(|it| !history.removing.contains(&it.1)) {
            self.ensure(ENFORCED, rules.contains(rule), || format!("n{host} lacks {rule:?}"))?;
        }
        for rule in rules.iter().filter(|it| !history.adding.contains(it)) {
            let was_absent = history.absent.contains(&(host, rule.clone()));
            self.ensure(REMOVED, !was_absent, || format!("n{host} has {rule:?}"))?;
        }
        for network in self.used_networks(host) {
            let exists = replica.tables.catalog().get(network).is_some();
            self.ensure(CONNECTED, exists || history.removals.is_excused(network), || {
                format!("n{host} lost {network}")
            })?;
        }
        for (_, network, rule) in
            self.history.inherited.clone().into_iter().filter(|it| it.0 == host)
        {
            let is_due = self.hosts[host].docker.has_endpoint_on(network)
                && replica.tables.catalog().get(network).is_some();
            let holds = !is_due
                || self.history.removing.contains(&rule)
                || self.enforced_rules(host, network).contains(&rule.1);
            self.ensure(ENFORCED, holds, || {
                format!("n{host} has recreated {network} without {rule:?}")
            })?;
        }
        self.check_holder(host)?;
        self.history.known.extend(rules.into_iter().map(|rule| (host, rule)));
        Ok(())
    }

    /// Checks that a host keeps the names with its data, and that a host which knows that it runs a copy doesn't get them.
    fn check_holder(&mut self, host: usize) -> Outcome {
        let replica = self.replica(host);
        let (projects, history) = (replica.projects(), &mut self.history);
        // A third host may have started the service even earlier, behind a partition.
        let is_known =
            |of: &usize| projects.instances.iter().any(|it| it.host_id == of.to_string());
        if history.names.is_none()
            && !history.may_have_moved
            && history.started.iter().all(is_known)
            && self.hosts[host].docker.runs_db()
        {
            history.names = copied(projects, |it| it.is_self && it.record.original.is_some());
        }
        let must_hold = match history.names.filter(|_| !history.may_have_moved) {
            Some(Names::Copied(_, copy)) if copy == host => false,
            Some(Names::WithData(first)) if first == host => true,
            _ => return Ok(()),
        };
        let holds = self.holders(host).contains(&host);
        self.ensure(NAMES_STAY, holds == must_hold, || format!("n{host} has the names: {holds}"))
    }

    /// Checks that the plugin may remove a Docker network. A stopped container would never start again.
    pub(super) fn check_removable(&self, host: usize, id: &DockerId) -> Outcome {
        let is_unused = self.hosts[host].docker.containers.values().all(|it| it.network != *id);
        self.ensure(CONNECTED, is_unused, || {
            format!("n{host} removes {id}, which a container needs")
        })
    }

    /// The hosts that have the names of the service, according to `host`.
    pub(super) fn holders(&mut self, host: usize) -> Vec<usize> {
        let replica = self.replica(host);
        let projects = replica.projects();
        let holders =
            projects.instances.iter().filter(|it| projects.copies().all(|(copy, _)| copy != *it));
        holders
            .filter_map(|it| it.host_id.parse().ok())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// Checks what must hold once all hosts have met and have nothing left to do.
    pub(super) fn check_converged(&mut self) -> Outcome {
        let (first, rules, holders) = (self.replica(0), self.rules_of(0)?, self.holders(0));
        for host in 0..self.hosts.len() {
            self.check_host(host)?;
            let (replica, own) = (self.replica(host), (self.rules_of(host)?, self.holders(host)));
            let agrees = replica.cluster.networks == first.cluster.networks
                && (&own.0, &own.1) == (&rules, &holders);
            self.ensure(AGREEMENT, agrees, || {
                format!("n0 has {rules:?} {holders:?}, and n{host} has {own:?}")
            })?;
            let takes_part = replica.projects().own(Project::Shop.name()).is_some();
            let is_as_asked =
                self.history.participation.get(&host).is_none_or(|it| *it == takes_part);
            self.ensure(LATER_WINS, is_as_asked, || format!("n{host} takes part: {takes_part}"))?;
            self.check_mirrored(host)?;
        }
        for (rule, is_added) in &self.history.rules {
            let law = if *is_added { ENFORCED } else { REMOVED };
            self.ensure(law, rules.contains(rule) == *is_added, || {
                format!("after convergence: {rule:?}")
            })?;
        }
        self.check_names(&holders)?;
        self.history.start_anew(&rules, self.hosts.len());
        self.record_agreed_uses();
        Ok(())
    }

    /// A host has a kept network, and the network of a project in which it takes part, even after a prune.
    fn check_mirrored(&mut self, host: usize) -> Outcome {
        let replica = self.replica(host);
        let kept = replica
            .find(&Project::Blog.network())
            .filter(|it| replica.cluster.kept.contains(&*it.id));
        let is_present = self.hosts[host].docker.network_of(Project::Blog).is_some();
        self.ensure(CONNECTED, kept.is_none() || is_present, || {
            format!("n{host} lacks the kept network")
        })?;
        let network = replica
            .find(&Project::Shop.network())
            .filter(|it| replica.projects().takes_part(&it.id));
        let is_present = self.hosts[host].docker.network_of(Project::Shop).is_some();
        self.ensure(CONNECTED, network.is_none() || is_present, || {
            format!("n{host} lacks the project's network")
        })
    }

    fn check_names(&mut self, holders: &[usize]) -> Outcome {
        let replica = self.replica(self.hosts.len() - 1);
        let projects = replica.projects();
        let allows_copies = allows_copies(projects);
        let (law, holds) = match self.history.names {
            None => (NAMES_STAY, true),
            Some(Names::Everywhere) => {
                (LATER_WINS, allows_copies && holders.len() == projects.instances.len())
            }
            Some(Names::Promoted(host)) => (LATER_WINS, holders.contains(&host) && !allows_copies),
            Some(Names::Copied(first, copy)) => {
                (NAMES_STAY, holders.contains(&first) && !holders.contains(&copy))
            }
            Some(Names::WithData(host)) => {
                let mut others = holders.iter().filter(|it| **it != host);
                let is_alone = !others.any(|it| share_network(projects, [host, *it]));
                (NAMES_STAY, holders.contains(&host) && is_alone)
            }
        };
        self.ensure(law, holds, || {
            format!("expected {:?}, but {holders:?} have the names", self.history.names)
        })?;
        let with_data = match holders {
            [host] if self.has_named_volume && takes_part(projects, &projects.instances[0]) => {
                Some(Names::WithData(*host))
            }
            _ => None,
        };
        self.history.names = copied(projects, |_| true)
            .or(allows_copies.then_some(Names::Everywhere))
            .or(with_data.filter(|_| projects.instances.len() == 1));
        Ok(())
    }

    pub(super) fn check_nothing_remains(&mut self) -> Outcome {
        let replica = self.replica(0);
        let (networks, claims) = (&replica.cluster.networks, &replica.cluster.claims);
        let is_clean = networks.is_empty() && claims.is_empty();
        self.ensure(NO_LEFTOVERS, is_clean, || format!("{networks:?} {claims:?}"))
    }
}

impl History {
    /// Takes the state on which all hosts agree as the basis for further promises.
    fn start_anew(&mut self, rules: &BTreeSet<Rule>, hosts: usize) {
        let all = Project::ALL.into_iter().flat_map(|it| RULES.map(|rule| (it, rule.to_owned())));
        self.rules = all.map(|rule| (rule.clone(), rules.contains(&rule))).collect();
        let of_hosts =
            (0..hosts).flat_map(|host| self.rules.keys().map(move |rule| (host, rule.clone())));
        (self.known, self.absent) = of_hosts.partition(|(_, rule)| rules.contains(rule));
        self.may_have_moved = false;
        self.started.clear();
        self.inherited.clear();
        self.removing.clear();
        self.adding.clear();
    }
}

/// Whether the last known command for the database is `allow-copies`.
pub(super) fn allows_copies(projects: &Projects) -> bool {
    let database = Instance {
        project: Project::Shop.name().into(),
        service: SERVICE.into(),
        network_names: [Project::Shop.network()].into(),
        ..Instance::default()
    };
    projects.choice(&database).allows_copies
}

/// Finds a copy and its original, on a network that both their hosts still use for the project.
fn copied(projects: &Projects, selects: impl Fn(&OnHost<Instance>) -> bool) -> Option<Names> {
    let (copy, first) = projects.copies().find(|(copy, first)| {
        selects(copy) && takes_part(projects, copy) && takes_part(projects, first)
    })?;
    Some(Names::Copied(first.host_id.parse().ok()?, copy.host_id.parse().ok()?))
}

/// Whether two hosts have the service on the same network.
fn share_network(projects: &Projects, hosts: [usize; 2]) -> bool {
    let [one, other] =
        hosts.map(|host| projects.instances.iter().find(|it| it.host_id == host.to_string()));
    one.zip(other).is_some_and(|(one, it)| !one.record.networks.is_disjoint(&it.record.networks))
}

/// Whether an instance's host still uses its network for the project.
fn takes_part(projects: &Projects, of: &OnHost<Instance>) -> bool {
    let mut users = of.record.networks.iter().flat_map(|id| projects.users_of(id));
    users.any(|it| it.host_id == of.host_id)
}
