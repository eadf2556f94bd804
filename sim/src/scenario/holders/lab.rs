//! The hosts, their rows in the store, and the faults.

use std::{collections::BTreeSet, time::Duration};

use netdb_gossip_core::identity::Name;
use netnode_api::compose::{Decision, HostRow, Instance, Participation, Projects};
use netnode_lifecycle::service_names::{Activity, Write};

use super::{
    docker::{Machine, Setup},
    laws::History,
};
use crate::{
    broken::Outcome,
    scenario::lifecycle::on_host,
    world::{Disk, Stop, Table, World},
};

/// The gossip scope that stands for the cluster-wide scope.
const SCOPE: &str = "net";
const SETTLE_TIMEOUT: Duration = Duration::from_mins(3);
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A restored node tells its runs apart by the second in which they began.
const RESTART_TIME: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
/// The number of writes after which the hosts must have finished reacting to each other.
const MAX_REACTIONS: u64 = 50;

/// A copy of a state directory, which doesn't include Docker.
#[derive(Clone, Copy)]
pub(super) struct Backup {
    pub(super) host: usize,
    predates_rule: bool,
    has_row: bool,
}

pub(super) struct Lab<'a> {
    pub(super) world: &'a mut World,
    pub(super) setup: Setup,
    pub(super) hosts: Vec<Machine>,
    /// The cluster networks with the project's name, oldest first, each with the hosts that know of it.
    pub(super) networks: Vec<(usize, BTreeSet<usize>)>,
    pub(super) created_networks: usize,
    pub(super) backup: Option<Backup>,
    pub(super) history: History,
    scope: Name,
    /// The hash of the rows that each host has last reviewed.
    reviewed: Vec<Option<u64>>,
    /// The number of writes since the last step.
    reactions: u64,
}

impl<'a> Lab<'a> {
    pub(super) fn start(world: &'a mut World, setup: Setup) -> Outcome<Self> {
        crate::scenario::start_attached(world)?;
        world.note(format_args!("setup     {setup:?}"));
        let (count, scope) = (world.hosts().len(), world.name(SCOPE)?);
        let mut lab = Self {
            world,
            setup,
            hosts: vec![Machine::default(); count],
            networks: Vec::new(),
            created_networks: 0,
            backup: None,
            history: History::new(setup),
            scope,
            reviewed: vec![None; count],
            reactions: 0,
        };
        lab.prepare_network()?;
        lab.pass(RESTART_TIME)?;
        Ok(lab)
    }

    pub(super) fn now_us(&self, host: usize) -> i64 {
        self.world.fabric.clocks(host).wall.0.cast_signed()
    }

    /// A host's view of the rows.
    pub(super) fn projects(&self, host: usize) -> Projects {
        let (mut all, own) = (Projects::default(), host.to_string());
        let mut decisions = Vec::new();
        for entry in self.world.rows_of(host, &self.scope).values() {
            let key = String::from_utf8_lossy(&entry.row.key);
            let value = entry.value.as_deref().unwrap_or_default();
            match &*entry.row.table {
                Participation::TABLE => all.participants.extend(on_host(&key, value, &own)),
                Instance::TABLE => all.instances.extend(on_host(&key, value, &own)),
                Instance::LABEL_TABLE => all.label_uses.extend(on_host(&key, value, &own)),
                Decision::TABLE => decisions.extend(on_host(&key, value, &own)),
                _ => {}
            }
        }
        all.restore_decisions(&decisions);
        all.restore_originals();
        all
    }

    /// Applies a host's writes, and waits until they are on disk.
    pub(super) fn write(&mut self, host: usize, writes: Vec<Write>) -> Outcome {
        for write in writes {
            if self.world.is_torn() && !matches!(write, Write::Participation(..)) {
                self.history.wrote_apart(host, matches!(write, Write::EraseInstance(..)));
            }
            match write {
                Write::Participation(_, row) => self.set_row(host, &row, true)?,
                Write::Instance(_, row) => self.set_row(host, &row, true)?,
                Write::Decision(_, row) => self.set_row(host, &row, true)?,
                Write::EraseDecision(_, row) => self.set_row(host, &row, false)?,
                Write::EraseInstance(_, row) => {
                    self.hosts[host].predates_rule = false;
                    self.set_row(host, &row, false)?;
                }
            }
            self.reactions += 1;
        }
        while self.world.fabric.disk_is_behind(host) {
            self.world.run_for(MILLISECOND)?;
        }
        let is_finite = self.reactions < MAX_REACTIONS;
        self.ensure("all hosts stop writing", is_finite, || format!("n{host} still writes"))
    }

    fn set_row(&mut self, host: usize, row: &impl HostRow, exists: bool) -> Outcome {
        let value = serde_json::to_string(row).ok().filter(|_| exists);
        self.world.note(format_args!("row       n{host} {}", value.as_deref().unwrap_or("erased")));
        let (table, key) =
            (Table::cluster(SCOPE, row.table()), format!("{}/{host}", row.subject()));
        match value {
            Some(value) => self.world.put(host, &table, &key, &value).map(drop),
            None => self.world.try_delete(host, &table, &key),
        }
    }

    pub(super) fn begin_step(&mut self, host: usize, step: &impl std::fmt::Debug) {
        self.world.note(format_args!("step      n{host} {step:?}"));
        self.reactions = 0;
    }

    /// Lets time pass. Each host reviews every change of its rows, and so sees the rows of others arrive one by one.
    pub(super) fn pass(&mut self, span: Duration) -> Outcome {
        let end = self.world.now() + span;
        loop {
            while let Some(host) = unreviewed(self.world, &self.scope, &self.reviewed) {
                self.reviewed[host] = hash(self.world, host, &self.scope);
                self.review(host)?;
            }
            for host in 0..self.hosts.len() {
                if self.hosts[host].catches_up_until.is_some() && self.may_write(host) {
                    self.review(host)?;
                }
            }
            if self.world.now() >= end {
                return Ok(());
            }
            let (scope, reviewed) = (&self.scope, &self.reviewed);
            self.world.run_while(end, |world| unreviewed(world, scope, reviewed).is_none())?;
        }
    }

    /// Waits until a host is in sync, or until the timeout.
    pub(super) fn await_sync(&mut self, host: usize) -> Outcome {
        let end = self.world.now() + SYNC_TIMEOUT;
        while self.world.now() < end && !self.is_synced(host) {
            self.pass(SYNC_POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Whether a daemon has had its first sync, or has waited for it in vain. An earlier write could be based on a
    /// restored backup, and would replace the host's later row.
    pub(super) fn may_write(&mut self, host: usize) -> bool {
        let (is_synced, now) = (self.is_synced(host), self.world.now());
        self.hosts[host].catches_up_until.take_if(|until| is_synced || *until <= now);
        self.world.is_running(host) && self.hosts[host].catches_up_until.is_none()
    }

    /// Waits until a host may write, and has reviewed its rows.
    pub(super) fn catch_up(&mut self, host: usize) -> Outcome {
        while self.hosts[host].catches_up_until.is_some() {
            self.pass(SYNC_POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn is_synced(&self, host: usize) -> bool {
        self.world.node(host).is_some_and(|node| node.is_synced(&self.scope))
    }

    /// Reconnects and starts all hosts, waits until none of them has anything left to do, and checks the result.
    pub(super) fn converge(&mut self) -> Outcome {
        if self.world.is_torn() {
            self.world.heal();
        }
        let hosts = 0..self.hosts.len();
        hosts.clone().try_for_each(|host| self.switch_on(host))?;
        let deadline = self.world.now() + SETTLE_TIMEOUT;
        loop {
            self.pass(SYNC_POLL_INTERVAL)?;
            let first = hash(self.world, 0, &self.scope);
            let agrees =
                |host| self.is_synced(host) && hash(self.world, host, &self.scope) == first;
            if hosts.clone().all(agrees)
                && !hosts.clone().any(|it| self.world.fabric.disk_is_behind(it))
            {
                break;
            }
            self.ensure("convergence", self.world.now() < deadline, || "the rows differ".into())?;
        }
        self.world.note(format_args!("agreed"));
        self.spread_networks();
        self.check_converged()
    }

    pub(super) fn switch_off(&mut self, host: usize, how: Stop) -> Outcome {
        if self.world.is_running(host) {
            self.world.stop(host, how)?;
        }
        Ok(())
    }

    /// Docker restarts a container that was running, which the plugin doesn't check.
    pub(super) fn switch_on(&mut self, host: usize) -> Outcome {
        if self.world.is_running(host) { Ok(()) } else { self.restart_daemon(host, Disk::Kept) }
    }

    /// Starts the new release, which records whether the service has run. The old release writes no instances.
    pub(super) fn upgrade(&mut self, host: usize) -> Outcome {
        self.begin_step(host, &format_args!("Upgrade"));
        let machine = &mut self.hosts[host];
        machine.is_upgraded = true;
        machine.predates_rule = machine.container.is_some_and(|it| it != Activity::New);
        if let Some(network) = machine.network.filter(|_| machine.predates_rule) {
            self.history.upgraded(host, network);
        }
        self.restart_daemon(host, Disk::Kept)
    }

    pub(super) fn back_up(&mut self, host: usize) {
        if self.hosts[host].is_upgraded {
            self.world.copy_disk(host);
            let has_row = self.projects(host).all_instances().any(|it| it.is_self);
            self.backup =
                Some(Backup { host, predates_rule: self.hosts[host].predates_rule, has_row });
        }
    }

    pub(super) fn restore(&mut self, Backup { host, predates_rule, has_row }: Backup) -> Outcome {
        self.begin_step(host, &format_args!("Restore"));
        self.world.figures.count("restored backups");
        self.hosts[host].predates_rule = predates_rule;
        self.switch_off(host, Stop::Kill)?;
        self.history.restored(host, has_row);
        self.restart_daemon(host, Disk::Older)
    }

    fn restart_daemon(&mut self, host: usize, disk: Disk) -> Outcome {
        self.switch_off(host, Stop::Kill)?;
        self.pass(RESTART_TIME)?;
        self.world.restart(host, disk)?;
        self.hosts[host].catches_up_until = Some(self.world.now() + SYNC_TIMEOUT);
        self.world.await_ready(host)?;
        self.world.mark_complete(host, SCOPE)?;
        self.reviewed[host] = None;
        self.pass(MILLISECOND)
    }

    /// Whether a host can exchange packets with another host, or is that host.
    pub(super) fn is_in_reach(&self, host: usize, other: usize) -> bool {
        self.world.is_running(other) && self.world.fabric.cuts.passes(host, other)
    }
}

/// A running host whose rows have changed since its last review.
fn unreviewed(world: &World, scope: &Name, reviewed: &[Option<u64>]) -> Option<usize> {
    (0..reviewed.len())
        .find(|it| hash(world, *it, scope).is_some_and(|now| Some(now) != reviewed[*it]))
}

fn hash(world: &World, host: usize, scope: &Name) -> Option<u64> {
    Some(world.network_info(host, scope)?.hash)
}
