//! Functions that run the simulation until a condition holds or a deadline passes, instead of waiting for a fixed time.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use netdb_core::entry::RowKey;
use netdb_gossip_core::identity::Name;

use super::{Host, Probe, Table, Want, World, check::convergence::difference};
use crate::broken::Outcome;

/// How often to poll a condition whose change triggers no event.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The poll interval in large worlds, where checking is expensive.
const POLL_INTERVAL_LARGE: Duration = Duration::from_millis(100);
/// The minimum number of hosts in a large world.
pub(crate) const LARGE_WORLD_HOSTS: usize = 100;

impl World {
    /// Waits until `pending` returns `None`; returns how long that took.
    pub fn await_until(
        &mut self,
        invariant: &'static str,
        within: Duration,
        mut pending: impl FnMut(&Self) -> Option<String>,
    ) -> Outcome<Duration> {
        let since = self.now();
        let every =
            if self.hosts.len() >= LARGE_WORLD_HOSTS { POLL_INTERVAL_LARGE } else { POLL_INTERVAL };
        while let Some(what) = pending(self) {
            if self.now().since(since) >= within {
                return Err(self.broken(invariant, format!("after {within:?}: {what}")));
            }
            self.run_for(every)?;
        }
        Ok(self.now().since(since))
    }

    /// Waits until all live attached nodes hold and show the same rows.
    pub fn await_converged(&mut self, within: Duration) -> Outcome<Duration> {
        self.await_until("convergence", within, difference)
    }

    /// Waits until all live hosts attached to a network are in sync and hold the same rows. Checks
    /// after every event, so the returned time is exact.
    pub fn await_agreement(&mut self, network: &str, within: Duration) -> Outcome<Duration> {
        let name = self.name(network)?;
        let since = self.now();
        // Remember the last two hosts whose rows differed, and compare them first next time, because they usually still
        // differ.
        let last = Cell::new(None);
        let apart = |world: &Self| {
            if last.get().is_some_and(|pair| hosts_differ(world, &name, pair)) {
                return true;
            }
            let hosts = world.attached(&name);
            let Some((one, others)) = hosts.split_first() else { return false };
            let pairs = hosts.iter().map(|host| (*host, *host));
            let mut pairs = pairs.chain(others.iter().map(|other| (*one, *other)));
            let found = pairs.find(|pair| hosts_differ(world, &name, *pair));
            last.set(found);
            found.is_some()
        };
        if apart(self) && !self.run_while(since + within, apart)? {
            let what = difference(self).unwrap_or_default();
            return Err(self.broken("convergence", format!("after {within:?}: {what}")));
        }
        Ok(self.now().since(since))
    }

    /// Runs the simulation until no invariant check is waiting for convergence, then runs the checks that apply to a
    /// converged cluster. Returns the virtual time that this took.
    pub fn settle(&mut self, within: Duration) -> Outcome<Duration> {
        let since = self.now();
        let every = if self.hosts.len() >= LARGE_WORLD_HOSTS {
            POLL_INTERVAL_LARGE
        } else {
            POLL_INTERVAL * 4
        };
        let mut last = 0;
        while let Some((at, name, what)) = self.pending(last) {
            if self.now().since(since) >= within {
                return Err(self.broken(name, format!("after {within:?}: {what}")));
            }
            last = at;
            self.run_for(every)?;
        }
        let took = self.now().since(since);
        self.run_checks(|check, world| check.at_rest(world))?;
        Ok(took)
    }

    /// Finds an invariant check that is still waiting for convergence, and returns its index, its name and what it
    /// waits for. The search starts at `last`, the previous result, because checking a large cluster is expensive and
    /// that check is usually still waiting.
    fn pending(&self, last: usize) -> Option<(usize, &'static str, String)> {
        let all = self.checks.iter().enumerate();
        let mut all = all.clone().skip(last).chain(all.take(last));
        all.find_map(|(at, check)| Some((at, check.name(), check.pending(self)?)))
    }

    /// Waits until a node that was just started accepts commands.
    pub fn await_ready(&mut self, host: usize) -> Outcome {
        let ready = |world: &Self| {
            let (node, entry) = world.node(host).zip(world.host(host))?;
            let sees_itself =
                node.members().iter().any(|info| info.member.id == entry.id && info.name.is_some());
            (!sees_itself).then(|| format!("n{host} is not ready"))
        };
        self.await_until("start", Duration::from_secs(5), ready).map(|_| ())
    }

    /// Starts measuring the time until every running host attached to the network sees `value` in the row.
    pub fn time_write(&mut self, table: &Table, row: &RowKey, value: &str) -> Outcome {
        let network = self.name(&table.network)?;
        self.start_probe(network, row.clone(), Want::Value(value.as_bytes().into()), |_| true);
        Ok(())
    }

    /// Starts measuring the time until the row has disappeared on every host whose watcher hides the rows of failed
    /// nodes.
    pub fn time_gone(&mut self, table: &Table, row: &RowKey) -> Outcome {
        let network = self.name(&table.network)?;
        self.start_probe(network, row.clone(), Want::Gone, |host| !host.sees_failed());
        Ok(())
    }

    /// Starts measuring the time until the row has disappeared on every host, including hosts whose watcher shows the
    /// rows of failed nodes.
    pub fn time_gone_everywhere(&mut self, table: &Table, row: &RowKey) -> Outcome {
        let network = self.name(&table.network)?;
        self.start_probe(network, row.clone(), Want::Gone, |_| true);
        Ok(())
    }

    /// Like `time_write`, but doesn't wait for the given hosts to see the value.
    pub fn time_write_but(
        &mut self,
        table: &Table,
        row: &RowKey,
        value: &str,
        except: &[usize],
    ) -> Outcome {
        let network = self.name(&table.network)?;
        self.start_probe(network, row.clone(), Want::Value(value.as_bytes().into()), |host| {
            !except.contains(&host.index)
        });
        Ok(())
    }

    fn start_probe(
        &mut self,
        network: Name,
        row: RowKey,
        want: Want,
        counts: impl Fn(&Host) -> bool,
    ) {
        let shared = std::sync::Arc::new(network.clone());
        let hosts = self.attached(&network).into_iter();
        let missing: BTreeSet<usize> = hosts
            .filter(|host| self.host(*host).is_some_and(&counts))
            .filter(|host| {
                self.view(*host).is_some_and(|view| !want.is_met(view.standing(&shared, &row)))
            })
            .collect();
        let since = self.now();
        let done = missing.is_empty().then_some(since);
        self.probes.push(Probe { network, row, want, since, missing, done });
    }

    /// Waits until all measurements started by `time_write` and similar functions have finished, and records each
    /// duration under the name `figure`.
    pub fn await_timed(&mut self, figure: &str, within: Duration) -> Outcome {
        let deadline = self.now() + within;
        let running = |world: &Self| world.probes.iter().any(|probe| !probe.missing.is_empty());
        if running(self) {
            self.run_while(deadline, running)?;
        }
        let now = self.now();
        for probe in std::mem::take(&mut self.probes) {
            if let Some(host) = probe.missing.first() {
                let key = super::check::replay::key_words(&probe.row.key);
                let (count, want) = (probe.missing.len(), &probe.want);
                let what = format!(
                    "after {within:?} {count} hosts don't see {key} as {want:?}, n{host} first"
                );
                return Err(self.broken("convergence", what));
            }
            self.figures.time(figure, probe.done.unwrap_or(now).since(probe.since));
        }
        Ok(())
    }

    /// Writes a row, and starts measuring the time until all running hosts attached to the network see it.
    pub fn timed_put(&mut self, host: usize, table: &Table, key: &str, value: &str) -> Outcome {
        let row = self.row_of(host, table, key)?;
        self.put(host, table, key, value)?;
        self.time_write(table, &row, value)
    }
}

/// Whether one of two hosts is not in sync in a network, or the two hold different rows.
fn hosts_differ(world: &World, network: &Name, (one, other): (usize, usize)) -> bool {
    let held = |host| {
        let info = world.network_info(host, network).filter(|info| info.synced);
        info.map(|info| info.hash)
    };
    let here = held(one);
    here.is_none() || (one != other && held(other) != here)
}
