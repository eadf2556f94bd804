//! The invariants, and the record of the users' steps from which they follow. They never make a decision.
//!
//! A host is bound by a promise only if it made the promise itself, or if all hosts have agreed since. Where the steps
//! promise nothing, the state on which all hosts next agree becomes the promise.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::compose::Projects;
use netnode_lifecycle::service_names::{Activity, Command, RECREATION_TIMEOUT_US};

use super::{
    docker::{Action, Content, Setup},
    lab::Lab,
};
use crate::broken::Outcome;

const SECOND_REFUSED: &str = "no container starts on a host that knows another holder";
const ADMITTED: &str = "only a second container is refused";
const NAMES_STAY: &str = "only a command or the deletion of the data moves the names";
const ONE_HOST: &str = "the names lead to one host";
const LATER_WINS: &str = "the later command wins";
const UPGRADE: &str = "the upgrade stops nothing";

/// Where the service may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promise {
    /// No host has the service.
    Free,
    /// This host was the first to start the service.
    Held(usize),
    /// `promote` on this host was the last command.
    Promoted(usize),
    /// `allow-copies` was the last command.
    Everywhere,
}

pub(super) struct History {
    setup: Setup,
    promise: Option<Promise>,
    /// The hosts that know the promise.
    informed: BTreeSet<usize>,
    /// The hosts that have started the service, run a command, or been restored since all hosts last agreed.
    actors: BTreeSet<usize>,
    restored: Option<usize>,
    /// Whether that host's backup has a row of the host.
    has_restored_row: bool,
    /// The networks that the service had when all hosts last agreed, or has used since.
    networks: BTreeSet<String>,
    /// The hosts that have a container that has run, or its data.
    with_data: BTreeSet<usize>,
    /// The hosts that have run a command, and have not started the service since.
    reserved: BTreeSet<usize>,
    /// The hosts whose present container was hidden when all hosts agreed, with no command since.
    copies: BTreeSet<usize>,
    /// The hosts on which the service had run at their upgrade, and those of them that still have its data.
    predating: BTreeSet<usize>,
    veterans: BTreeSet<usize>,
    has_promoted: bool,
    /// Whether an `allow-copies` may still apply.
    may_allow_copies: bool,
}

impl History {
    pub(super) fn new(setup: Setup) -> Self {
        Self {
            setup,
            promise: None,
            informed: BTreeSet::new(),
            actors: BTreeSet::new(),
            restored: None,
            has_restored_row: false,
            networks: BTreeSet::new(),
            with_data: BTreeSet::new(),
            reserved: BTreeSet::new(),
            copies: BTreeSet::new(),
            predating: BTreeSet::new(),
            veterans: BTreeSet::new(),
            has_promoted: false,
            may_allow_copies: false,
        }
    }

    pub(super) fn begin(&mut self, host: usize, action: Action) {
        let is_lasting = self.setup.content == Content::NamedVolume;
        if matches!(action, Action::Up | Action::Update | Action::Down | Action::DownWithVolumes) {
            self.copies.remove(&host);
        }
        let is_holder = self.holder() == Some(host);
        if action == Action::DownWithVolumes || (action == Action::Down && !is_lasting) {
            self.with_data.remove(&host);
            self.veterans.remove(&host);
            self.promise.take_if(|_| is_holder);
        } else if action == Action::Update && !is_lasting {
            // For a moment the host has no data, so a container that it doesn't know yet counts as a move.
            let is_contended = self.is_contended(host);
            self.veterans.retain(|it| *it != host || !is_contended);
            if is_holder {
                self.promise = (!is_contended).then_some(Promise::Held(host));
            }
        }
    }

    /// Records the upgrade of a host on which the service has run.
    pub(super) fn upgraded(&mut self, host: usize, network: usize) {
        self.predating.insert(host);
        self.veterans.insert(host);
        self.promise.take_if(|it| *it == Promise::Free);
        self.used(host, network);
    }

    /// Until it has met the others, a restored host acts on what it knew at the time of the backup.
    pub(super) fn restored(&mut self, host: usize, has_row: bool) {
        self.informed.remove(&host);
        self.copies.remove(&host);
        self.actors.insert(host);
        (self.restored, self.has_restored_row) = (Some(host), has_row);
    }

    /// A restored host that can't reach the others replaces its later row. It can thereby revive a rank that it has
    /// given up, or delete the row that a command applies to. A holder that wasn't promoted keeps the names only if a
    /// copy remembers its rank.
    pub(super) fn wrote_apart(&mut self, host: usize, is_erased: bool) {
        if self.restored != Some(host) {
            return;
        }
        let is_forgotten = match self.promise {
            Some(Promise::Promoted(it)) if it == host => is_erased,
            Some(Promise::Held(it)) if it == host => is_erased || self.copies.is_empty(),
            Some(Promise::Held(_) | Promise::Free) | None => self.has_restored_row || is_erased,
            Some(Promise::Promoted(_)) => false,
            Some(Promise::Everywhere) => true,
        };
        if is_forgotten {
            self.promise = None;
            self.copies.clear();
        }
    }

    fn used(&mut self, host: usize, network: usize) {
        self.with_data.insert(host);
        self.reserved.remove(&host);
        self.actors.insert(host);
        self.networks.insert(network.to_string());
        self.excuse_separate_networks();
    }

    /// Hosts that are apart can each create the network. The service then has a holder on each, and a holder that
    /// moves to the other network is a second container there.
    fn excuse_separate_networks(&mut self) {
        if self.networks.len() > 1 && self.holder().is_some_and(|it| self.is_contended(it)) {
            self.promise = None;
        }
    }

    /// Whether a host may be unaware of what has happened to the service.
    fn is_contended(&self, host: usize) -> bool {
        self.restored == Some(host) || self.actors.iter().any(|it| *it != host)
    }

    fn holder(&self) -> Option<usize> {
        match self.promise? {
            Promise::Held(host) | Promise::Promoted(host) => Some(host),
            Promise::Free | Promise::Everywhere => None,
        }
    }

    /// The law by which a host's container must start and have the names.
    fn entitlement(&self, host: usize) -> Option<&'static str> {
        if self.veterans.contains(&host) && !self.has_promoted {
            return Some(UPGRADE);
        }
        match self.promise.filter(|_| self.informed.contains(&host))? {
            Promise::Free => Some(ADMITTED),
            Promise::Held(holder) => (holder == host).then_some(NAMES_STAY),
            Promise::Promoted(holder) => (holder == host).then_some(LATER_WINS),
            Promise::Everywhere => Some(LATER_WINS),
        }
    }

    /// The law by which a host's container must neither start nor have the names.
    fn exclusion(&self, host: usize) -> Option<&'static str> {
        match self.promise.filter(|_| self.informed.contains(&host))? {
            Promise::Held(holder) if holder != host && !self.predating.contains(&host) => {
                Some(NAMES_STAY)
            }
            Promise::Promoted(holder) if holder != host => Some(LATER_WINS),
            _ => None,
        }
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

    fn forbid(&self, law: Option<&'static str>, host: usize, what: &str) -> Outcome {
        let promise = self.history.promise;
        law.map_or(Ok(()), |law| {
            self.ensure(law, false, || format!("n{host} {what}, with {promise:?}"))
        })
    }

    pub(super) fn judge_start(&mut self, host: usize, is_admitted: bool) -> Outcome {
        self.world.note(format_args!("admitted  n{host} {is_admitted}"));
        if !is_admitted {
            self.world.figures.count("refused containers");
            return self.forbid(self.history.entitlement(host), host, "is refused");
        }
        self.forbid(self.history.exclusion(host).map(|_| SECOND_REFUSED), host, "starts")?;
        let history = &mut self.history;
        if history.promise == Some(Promise::Free) {
            history.promise = history.informed.contains(&host).then_some(Promise::Held(host));
            history.informed = [host].into();
        }
        self.hosts[host].network.into_iter().for_each(|network| history.used(host, network));
        Ok(())
    }

    pub(super) fn judge_command(
        &mut self,
        host: usize,
        command: Command,
        is_done: bool,
    ) -> Outcome {
        let has_run = self.hosts[host].container.is_some_and(|it| it != Activity::New);
        let (projects, history) = (self.projects(host), &mut self.history);
        history.networks.extend(networks_of(&projects));
        if !is_done {
            let knows_holder = history.holder().is_some() && history.informed.contains(&host);
            return self.forbid(knows_holder.then_some(LATER_WINS), host, "can't run the command");
        }
        history.promise = Some(match command {
            Command::Promote => Promise::Promoted(host),
            Command::AllowCopies => Promise::Everywhere,
        });
        history.has_promoted |= command == Command::Promote;
        history.may_allow_copies |= command == Command::AllowCopies;
        history.informed = [host].into();
        history.actors.insert(host);
        history.reserved.extend((!has_run).then_some(host));
        history.copies.clear();
        history.excuse_separate_networks();
        Ok(())
    }

    /// Judges a running container whenever its host's rows change, and after each step and reboot.
    pub(super) fn judge_names(&self, host: usize, has_names: bool) -> Outcome {
        let history = &self.history;
        if !has_names {
            return self.forbid(history.entitlement(host), host, "is hidden");
        }
        let law = history.exclusion(host).or(history.copies.contains(&host).then_some(NAMES_STAY));
        self.forbid(law, host, "has the names")
    }

    /// Checks what must hold once all hosts have met and have nothing left to do.
    pub(super) fn check_converged(&mut self) -> Outcome {
        let (hosts, history) = (0..self.hosts.len(), &mut self.history);
        history.informed = hosts.clone().collect();
        history.may_allow_copies &= !matches!(history.promise, Some(Promise::Promoted(_)));
        let mut networks = BTreeSet::new();
        for host in hosts {
            let Some(has_names) = self.has_names(host, &self.projects(host)) else { continue };
            self.judge_names(host, has_names)?;
            let history = &mut self.history;
            if !has_names {
                history.copies.insert(host);
                self.world.figures.count("hidden copies");
            } else if !history.may_allow_copies && !history.predating.contains(&host) {
                let is_first = networks.insert(self.hosts[host].network);
                self.forbid((!is_first).then_some(ONE_HOST), host, "shares the names")?;
            }
        }
        self.start_anew();
        Ok(())
    }

    /// Waits for the rows that outlast the data in case of an update. Then any host may start the service.
    pub(super) fn expect_release(&mut self) -> Outcome {
        let history = &self.history;
        if history.promise.is_some() || history.may_allow_copies || !history.reserved.is_empty() {
            return Ok(());
        }
        self.pass(Duration::from_micros(RECREATION_TIMEOUT_US.unsigned_abs()))?;
        (0..self.hosts.len()).try_for_each(|host| self.review(host))?;
        self.converge()?;
        self.history.promise = Some(Promise::Free);
        Ok(())
    }

    /// Takes the state on which all hosts agree as the basis for further promises.
    fn start_anew(&mut self) {
        let (projects, history) = (self.projects(0), &mut self.history);
        history.actors.clear();
        history.restored = None;
        history.networks = networks_of(&projects);
        if history.promise.is_some() || history.may_allow_copies {
            return;
        }
        let present = &history.with_data | &history.reserved;
        let holders = projects.all_instances().filter(|it| projects.holder_over(it).is_none());
        let holders: Vec<usize> = holders.filter_map(|it| it.host_id.parse().ok()).collect();
        history.promise = match holders[..] {
            _ if present.is_empty() && history.predating.is_empty() => Some(Promise::Free),
            [] => Some(Promise::Free),
            [host] if present.contains(&host) => Some(Promise::Held(host)),
            _ => None,
        };
    }
}

fn networks_of(projects: &Projects) -> BTreeSet<String> {
    projects.all_instances().flat_map(|it| it.record.networks.clone()).collect()
}
