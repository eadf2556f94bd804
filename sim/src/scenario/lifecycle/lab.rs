//! The hosts with their daemons and Docker, the writes to the store, and the faults that interrupt them.

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use netdb_core::{
    entry::{Entry, RowKey},
    node::Operation,
};
use netdb_gossip_core::identity::Name;
use netnode_lifecycle::stored::StoredNetworks;
use netnode_plan::records::NetworkId;

use super::{
    docker::Docker, endpoints::Published, laws::History, removal::Responses, replica::Replica,
    steps::Step,
};
use crate::{
    broken::{Broken, Outcome},
    world::{Disk, Stop, Table, World},
};

/// The gossip scope that stands for the cluster-wide scope.
pub(super) const SCOPE: &str = "net";
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
/// The longest time for which an idle host doesn't look at its state.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const MILLISECOND: Duration = Duration::from_millis(1);
/// The number of times that the hosts may react to each other before they must have finished.
const MAX_REACTIONS: usize = 12;

/// Why an operation ended early.
#[derive(Debug)]
pub(super) enum Halt {
    /// The operation failed in a way that its user would see.
    Refused(String),
    /// The daemon was killed.
    Killed,
    Broken(Broken),
}

impl From<Broken> for Halt {
    fn from(broken: Broken) -> Self {
        Self::Broken(broken)
    }
}

pub(super) type Done<T = ()> = Result<T, Halt>;

pub(super) fn refused<T>(why: &(impl ToString + ?Sized)) -> Done<T> {
    Err(Halt::Refused(why.to_string()))
}

/// Converts a refusal to `None`.
pub(super) fn unless_refused<T>(done: Done<T>) -> Done<Option<T>> {
    match done {
        Err(Halt::Refused(_)) => Ok(None),
        done => done.map(Some),
    }
}

/// A fault between two writes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Kill,
    Partition,
}

/// The state files beside the store.
#[derive(Clone, Debug, Default)]
pub(super) struct Files {
    pub(super) plugin: StoredNetworks,
    /// The network of the endpoint that the user has attached with `netdbctl`.
    pub(super) outside_docker: Option<NetworkId>,
    /// The number of times that the host has been switched off, which ends that endpoint.
    boots: u32,
    /// The names of the networks that have rules.
    pub(super) names: BTreeMap<NetworkId, Name>,
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) docker: Docker,
    pub(super) files: Files,
    /// Whether the setting `host_access` names the network of the project `blog`.
    pub(super) has_host_access: bool,
    pub(super) published: Published,
    /// A fault, and the number of writes that precede it.
    pub(super) fault: Option<(usize, Fault)>,
    /// The networks that the daemon has seen since it started.
    pub(super) seen: BTreeMap<NetworkId, Name>,
    /// The rows as the daemon's watches have reported them. A write that repeats a value causes no event.
    pub(super) watched: BTreeMap<RowKey, Arc<Entry>>,
    pub(super) replica: Option<Rc<Replica>>,
    /// The hash of the rows to which the background tasks have last reacted.
    reacted_to: Option<u64>,
    /// Whether the host is in the middle of an operation.
    is_busy: bool,
}

pub(super) struct Lab<'a> {
    pub(super) world: &'a mut World,
    pub(super) hosts: Vec<Machine>,
    pub(super) history: History,
    /// Whether the service's volume is named rather than anonymous.
    pub(super) has_named_volume: bool,
    pub(super) scope: Name,
    pub(super) responses: Responses,
    /// A step to take while the next removal waits for responses.
    pub(super) concurrent_step: Option<Step>,
    are_reactions_delayed: bool,
    /// The number of writes and state changes so far.
    changes: u64,
    last_number: u16,
}

impl<'a> Lab<'a> {
    pub(super) fn start(world: &'a mut World) -> Outcome<Self> {
        crate::scenario::start_attached(world)?;
        let hosts = world.hosts().iter().map(|_| Machine::default()).collect();
        let scope = world.name(SCOPE)?;
        let history = History::default();
        let mut lab = Self {
            world,
            hosts,
            history,
            has_named_volume: true,
            scope,
            responses: Responses::Prompt,
            concurrent_step: None,
            are_reactions_delayed: false,
            changes: 0,
            last_number: 0,
        };
        lab.converge()?;
        Ok(lab)
    }

    /// A number that no earlier call has returned.
    pub(super) fn next_number(&mut self) -> u16 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn now_us(&self, host: usize) -> u64 {
        self.world.fabric.clocks(host).wall.0
    }

    /// Runs an operation of a host, and returns whether it succeeded. A killed daemon starts again at once.
    pub(super) fn operate(
        &mut self,
        host: usize,
        run: impl FnOnce(&mut Self) -> Done,
    ) -> Outcome<Option<bool>> {
        self.hosts[host].is_busy = true;
        let done = run(self);
        let result = match done {
            Ok(()) => Some(true),
            Err(Halt::Refused(why)) => {
                self.world.note(format_args!("refused   n{host} {why}"));
                Some(false)
            }
            Err(Halt::Killed) => self.restart_daemon(host, Disk::Kept).map(|()| None)?,
            Err(Halt::Broken(broken)) => return Err(broken),
        };
        self.publish_endpoints(host)?;
        self.hosts[host].is_busy = false;
        Ok(result)
    }

    /// Takes the concurrent step while the background tasks of all hosts are too slow to react to it.
    pub(super) fn take_concurrent_step_unnoticed(&mut self) -> Outcome {
        let were_delayed = std::mem::replace(&mut self.are_reactions_delayed, true);
        self.take_concurrent_step()?;
        self.are_reactions_delayed = were_delayed;
        Ok(())
    }

    pub(super) fn take_concurrent_step(&mut self) -> Outcome {
        let is_free = |it: &Step| self.world.is_running(it.host) && !self.hosts[it.host].is_busy;
        let Some(step) = self.concurrent_step.take().filter(is_free) else { return Ok(()) };
        self.world.figures.count("steps while a removal waits");
        self.take(step).map(drop)
    }

    /// Writes or deletes a row, and waits until that is on disk. The other hosts work in the meantime.
    pub(super) fn write(
        &mut self,
        host: usize,
        table: &str,
        key: &str,
        value: Option<&str>,
    ) -> Done {
        self.before_write(host)?;
        let operation = if value.is_some() { Operation::Upsert } else { Operation::Delete };
        let table = Table::cluster(SCOPE, table);
        if let Err(why) =
            self.world.write(host, &table, operation, key, value.unwrap_or_default())?
            && value.is_some()
        {
            return refused(&why);
        }
        while self.world.fabric.disk_is_behind(host) {
            self.world.run_for(MILLISECOND)?;
        }
        if self.are_reactions_delayed { Ok(()) } else { Ok(self.react(false)?) }
    }

    /// Writes or deletes a row for a background task, which no operation waits for.
    pub(super) fn write_at_once(
        &mut self,
        host: usize,
        table: &Table,
        key: &str,
        value: Option<&str>,
    ) -> Outcome {
        self.changes += 1;
        match value {
            Some(value) => self.world.try_put(host, table, key, value),
            None => self.world.try_delete(host, table, key),
        }
    }

    /// Changes the plugin's state file.
    pub(super) fn save<T>(
        &mut self,
        host: usize,
        change: impl FnOnce(&mut StoredNetworks) -> T,
    ) -> Done<T> {
        let mut state = self.hosts[host].files.plugin.clone();
        let result = change(&mut state);
        if state != self.hosts[host].files.plugin {
            self.before_write(host)?;
            self.hosts[host].files.plugin = state;
        }
        Ok(result)
    }

    fn before_write(&mut self, host: usize) -> Done {
        self.changes += 1;
        match self.hosts[host].fault.take() {
            Some((0, Fault::Kill)) => return Err(Halt::Killed),
            Some((0, Fault::Partition)) => self.world.partition(&[vec![host]]),
            fault => self.hosts[host].fault = fault.map(|(writes, fault)| (writes - 1, fault)),
        }
        Ok(())
    }

    /// Lets time pass. Each host reacts to every change of its rows, and so sees the rows of others arrive one by one.
    pub(super) fn pass(&mut self, span: Duration) -> Outcome {
        let end = self.world.now() + span;
        self.react(true)?;
        while self.world.now() < end {
            let (scope, hosts) = (&self.scope, &self.hosts);
            let is_unchanged = |world: &World| {
                let mut all = hosts.iter().enumerate();
                all.all(|(host, it)| {
                    hash(world, host, scope).is_none_or(|now| Some(now) == it.reacted_to)
                })
            };
            let until = end.min(self.world.now() + POLL_INTERVAL);
            let has_changed = self.world.run_while(until, is_unchanged)?;
            self.react(!has_changed)?;
        }
        Ok(())
    }

    /// Runs the background tasks of the hosts whose rows have changed, or of all hosts.
    fn react(&mut self, is_periodic: bool) -> Outcome {
        for host in self.world.running() {
            let now = hash(self.world, host, &self.scope);
            if self.hosts[host].is_busy || (!is_periodic && self.hosts[host].reacted_to == now) {
                continue;
            }
            self.hosts[host].reacted_to = now;
            self.check_host(host)?;
            self.advertise_uses(host)?;
            self.operate(host, |lab| {
                lab.request_ranges(host)?;
                lab.repair_rules(host)?;
                lab.reconcile_networks(host)?;
                lab.record_instances(host)
            })?;
        }
        Ok(())
    }

    /// Reconnects and starts all hosts, waits until none of them has anything left to do, and checks the result.
    pub(super) fn converge(&mut self) -> Outcome {
        self.hosts.iter_mut().for_each(|it| it.fault = None);
        (self.responses, self.concurrent_step) = (Responses::Prompt, None);
        self.world.heal();
        (0..self.hosts.len()).try_for_each(|host| self.switch_on(host))?;
        let deadline = self.world.now() + SETTLE_TIMEOUT;
        while self.world.now() < deadline && !self.are_all_in_contact() {
            self.pass(Duration::from_secs(1))?;
        }
        for _ in 0..MAX_REACTIONS {
            self.world.await_converged(SETTLE_TIMEOUT)?;
            if self.is_quiet()? {
                return self.check_converged();
            }
        }
        Err(self.world.broken("lifecycle", "the hosts never stop writing"))
    }

    /// Lets all tasks and their timers run, and returns whether they changed nothing.
    pub(super) fn is_quiet(&mut self) -> Outcome<bool> {
        let before = self.changes;
        self.pass(POLL_INTERVAL)?;
        Ok(self.changes == before)
    }

    fn are_all_in_contact(&self) -> bool {
        let hosts = 0..self.hosts.len();
        let is_in_contact = |host| hosts.clone().all(|other| self.seems_alive(host, other));
        hosts.clone().all(|host| is_in_contact(host) && self.is_synced(host))
    }

    pub(super) fn switch_off(&mut self, host: usize, how: Stop) -> Outcome {
        if self.world.is_running(host) {
            self.world.stop(host, how)?;
            let Machine { docker, files, .. } = &mut self.hosts[host];
            docker.power_off();
            (files.outside_docker, files.boots) = (None, files.boots + 1);
        }
        Ok(())
    }

    pub(super) fn switch_on(&mut self, host: usize) -> Outcome {
        if self.world.is_running(host) {
            return Ok(());
        }
        self.restart_daemon(host, Disk::Kept)?;
        self.restart_containers(host)
    }

    pub(super) fn restart_daemon(&mut self, host: usize, disk: Disk) -> Outcome {
        self.world.restart(host, disk)?;
        self.history.restarted(host);
        let machine = &mut self.hosts[host];
        (machine.replica, machine.reacted_to) = (None, None);
        machine.watched.clear();
        machine.seen.clone_from(&machine.files.names);
        self.world.await_ready(host)?;
        self.restore_endpoints(host)?;
        self.world.mark_complete(host, SCOPE)
    }

    /// Copies a state directory, which doesn't include Docker.
    pub(super) fn back_up(&mut self, host: usize) -> Files {
        self.world.copy_disk(host);
        self.hosts[host].files.clone()
    }

    /// Stops Docker and the daemon, restores the last backup, and starts both again.
    pub(super) fn restore(&mut self, host: usize, backup: Files) -> Outcome {
        let machine = &mut self.hosts[host];
        let boots = machine.files.boots;
        let outside_docker = backup.outside_docker.filter(|_| backup.boots == boots);
        machine.files = Files { outside_docker, boots, ..backup };
        machine.docker.power_off();
        self.history.restored(host);
        self.history.removals.restored(host);
        if let Some(network) = outside_docker {
            self.history.removals.attached(host, network, self.world.now());
        }
        self.restart_daemon(host, Disk::Older)?;
        self.restart_containers(host)
    }

    /// Whether two running hosts can exchange packets.
    pub(super) fn is_in_reach(&self, host: usize, other: usize) -> bool {
        let cuts = &self.world.fabric.cuts;
        self.world.is_running(other) && cuts.passes(host, other) && cuts.passes(other, host)
    }
}

pub(super) fn hash(world: &World, host: usize, scope: &Name) -> Option<u64> {
    Some(world.network_info(host, scope)?.hash)
}
