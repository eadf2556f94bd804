//! The functions that scenarios are written with: founding, joining, attaching, writing, scheduling.

use std::{sync::Arc, time::Duration};

use netdb_core::{
    entry::{Dot, Lifetime, RowKey},
    node::{
        Adopted, CLUSTER_NETWORK, DiskOp, Node, Operation, Receipt, Refusal, TokenAnswer, Write,
    },
    view::Filter,
};
use netdb_gossip_core::{
    authority::Authority,
    identity::{Name, PublicIdentity},
    time::{Now, Time},
    token::Token,
};
use netnode_plan::numbers::allocator::Role;

use super::{World, check::replay::View};
use crate::{broken::Outcome, ledger::Issued};

/// The invariant name that is reported when the scenario's own code fails, rather than a check.
pub const SCRIPT: &str = "script";
/// The disk key of the record that says since when a cluster signs its rows.
const SIGNING_RECORD: &[u8] = b"s";

/// A table of a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The network.
    pub network: String,
    /// The table.
    pub table: String,
    /// The lifetime.
    pub lifetime: Lifetime,
}

impl Table {
    /// A table with rows of lifetime `Owner`.
    pub fn owner(network: &str, table: &str) -> Self {
        Self { network: network.into(), table: table.into(), lifetime: Lifetime::Owner }
    }

    /// A table with rows of lifetime `Cluster`.
    pub fn cluster(network: &str, table: &str) -> Self {
        Self { network: network.into(), table: table.into(), lifetime: Lifetime::Cluster }
    }
}

impl World {
    /// Founds a cluster on host 0, lets all other hosts join, and waits until all nodes see each other.
    pub fn start(&mut self) -> Outcome {
        let hosts = self.hosts.len();
        self.start_some(hosts)
    }

    /// Like [`Self::start`], but with only the first `hosts` hosts.
    pub fn start_some(&mut self, hosts: usize) -> Outcome {
        self.begin_cluster(0)?;
        for host in 1..hosts {
            self.join(host, 0)?;
            self.run_for(Duration::from_millis(1))?;
        }
        self.settle(Duration::from_mins(2)).map(|_| ())
    }

    /// Founds a single-host cluster, and waits until its node is ready.
    pub fn begin_cluster(&mut self, host: usize) -> Outcome {
        self.found(host)?;
        self.await_ready(host).map(drop)
    }

    /// Founds a cluster of one host.
    pub fn found(&mut self, host: usize) -> Outcome {
        let wall = self.fabric.clocks(host).wall;
        let mut entropy = self.options.seed.stream("found", host as u64).into_rng();
        let authority = Authority::generate(&mut entropy);
        let cluster = authority.id().cluster();
        self.authority = Some(authority);
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let mut ops = Node::found(cluster, &mut entropy, &entry.public, &entry.name, wall);
        // The founder's rows are unsigned until its first start, so this leaves a disk from before signatures.
        ops.retain(|op| !self.options.is_upgraded || op.key != SIGNING_RECORD);
        entry.member = true;
        self.fabric.write_disk(host, ops);
        self.boot(host)
    }

    /// Joins a host to the cluster through `via`, and starts it.
    pub fn join(&mut self, host: usize, via: usize) -> Outcome {
        let joined = self.try_join(host, via)?;
        joined.map_err(|what| self.broken("join", format!("n{host} by n{via}: {what}")))
    }

    /// Like `join`, but if the cluster refuses the host, returns the reason as the inner `Err` instead of failing the
    /// run.
    pub fn try_join(&mut self, host: usize, via: usize) -> Outcome<Result<(), String>> {
        let adopted = match self.admit_host(host, via, Node::admit)? {
            Ok(adopted) => adopted,
            Err(what) => return Ok(Err(what)),
        };
        self.note(format_args!("join      n{host} by n{via}"));
        self.become_member(host, adopted.ops)?;
        Ok(Ok(()))
    }

    /// Calls `admit` on the node of `via` to admit `host` to the cluster, and returns the initial state for `host`. If
    /// the node refuses, the inner `Err` has the reason.
    pub(super) fn admit_host(
        &mut self,
        host: usize,
        via: usize,
        admit: impl Fn(&mut Node, Now, &PublicIdentity, &[u8]) -> Result<Vec<u8>, Refusal>,
    ) -> Outcome<Result<Adopted, String>> {
        let (wall, now) = (self.fabric.clocks(host).wall, self.fabric.clocks(via));
        let Some((name, addr, public)) =
            self.hosts.get(host).map(|host| (host.name.clone(), host.addr, host.public))
        else {
            return Ok(Err("there is no such host".into()));
        };
        let request = Node::join_request(&name, addr, wall);
        let token = self.node(via).and_then(Node::token).map(|info| info.text);
        let Some(token) = token.and_then(|text| text.parse::<Token>().ok()) else {
            return Ok(Err("it has no join token".into()));
        };
        let welcome = self.on(via, |node, _| match node.token_answer(token.id(), now.wall) {
            TokenAnswer::Psk(psk) if psk == *token.psk() => {
                admit(node, now, &public, &request).map_err(|refusal| refusal.to_string())
            }
            answer => Err(format!("the token was answered with {answer:?}")),
        })?;
        let adopt = |welcome: Vec<u8>| Node::adopt(&welcome, wall).map_err(|what| what.to_string());
        Ok(welcome.and_then(adopt))
    }

    /// Starts a host for the first time, with these records on its disk.
    pub(super) fn become_member(&mut self, host: usize, disk: Vec<DiskOp>) -> Outcome {
        self.fabric.write_disk(host, disk);
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.member = true;
        }
        self.boot(host)
    }

    /// Starts a host's node from its disk.
    pub fn boot(&mut self, host: usize) -> Outcome {
        let now = self.fabric.clocks(host);
        let disk = self.fabric.disk(host);
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let started = entry.start(&self.options, &disk, now);
        started.map_err(|what| self.broken("start", format!("n{host}: {what}")))?;
        self.fabric.start(host);
        for check in &mut self.checks {
            check.started(host);
        }
        if let Some(view) = self.views.get_mut(host) {
            *view = None;
        }
        self.mark_disturbed(host, self.now());
        self.note(format_args!("boot      n{host}"));
        // Take the attached networks from the node, because a restored older disk may list other networks than the
        // scenario attached.
        let names = self.node(host).map_or_default(Node::networks).into_iter();
        let names = names.map(|info| info.name).filter(|name| name.as_str() != CLUSTER_NETWORK);
        let names = names.collect();
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.attached = names;
        }
        if host < self.options.watched {
            self.watch(host)?;
        }
        self.start_ipam(host, Role::Member)?;
        self.drain(host)
    }

    fn watch(&mut self, host: usize) -> Outcome {
        let now = self.fabric.clocks(host);
        if let Some(view) = self.views.get_mut(host) {
            *view = Some(View::default());
        }
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        let filter = Filter { include_failed: entry.sees_failed(), ..Filter::default() };
        entry.watch = entry.node.as_mut().map(|node| node.watch(now, filter));
        self.poll_watch(host)
    }

    /// Runs `call` on the node of `host`, which must be running, and then executes the outputs that the node has
    /// produced.
    pub fn on<T>(&mut self, host: usize, call: impl FnOnce(&mut Node, Now) -> T) -> Outcome<T> {
        let now = self.fabric.clocks(host);
        let node = self.hosts.get_mut(host).and_then(|host| host.node.as_mut());
        let Some(node) = node else {
            return Err(self.broken(SCRIPT, format!("n{host} does not run")));
        };
        let result = call(node, now);
        self.drain(host)?;
        Ok(result)
    }

    /// Parses and validates a name.
    pub fn name(&self, text: &str) -> Outcome<Name> {
        Name::new(text).map_err(|what| self.broken(SCRIPT, format!("{text:?}: {what}")))
    }

    /// Attaches a host to a network.
    pub fn attach(&mut self, host: usize, network: &str) -> Outcome {
        let name = self.name(network)?;
        let done = self.on(host, |node, now| node.attach(now, &name))?;
        done.map_err(|what| self.broken(SCRIPT, format!("n{host}: {what}")))?;
        self.record_attach(host, name);
        Ok(())
    }

    /// Attaches every running host to a network.
    pub fn attach_all(&mut self, network: &str) -> Outcome {
        self.running().into_iter().try_for_each(|host| self.attach(host, network))
    }

    /// Detaches a host from a network.
    pub fn detach(&mut self, host: usize, network: &str) -> Outcome {
        let name = self.name(network)?;
        let done = self.on(host, |node, now| node.detach(now, &name))?;
        done.map_err(|what| self.broken(SCRIPT, format!("n{host}: {what}")))?;
        self.record_detach(host, &name);
        Ok(())
    }

    /// Announces that `host` has finished publishing its rows in `network`, as a node must after each start.
    pub fn mark_complete(&mut self, host: usize, network: &str) -> Outcome {
        let name = self.name(network)?;
        let done = self.on(host, |node, now| node.mark_complete(now, &name))?;
        done.map_err(|what| self.broken(SCRIPT, format!("n{host}: {what}")))
    }

    /// Creates or updates a row.
    pub fn put(&mut self, host: usize, table: &Table, key: &str, value: &str) -> Outcome<Receipt> {
        self.must_write(host, table, Operation::Upsert, key, value)
    }

    /// Deletes a row that the host sees.
    pub fn delete(&mut self, host: usize, table: &Table, key: &str) -> Outcome<Receipt> {
        self.must_write(host, table, Operation::Delete, key, "")
    }

    fn must_write(
        &mut self,
        host: usize,
        table: &Table,
        operation: Operation,
        key: &str,
        value: &str,
    ) -> Outcome<Receipt> {
        let written = self.write(host, table, operation, key, value)?;
        written.map_err(|what| {
            self.broken(SCRIPT, format!("n{host}: {operation:?} of {}/{key}: {what}", table.table))
        })
    }

    /// Writes a row through the node of `host`. If the node refuses the write, the inner `Err` has the reason.
    pub fn write(
        &mut self,
        host: usize,
        table: &Table,
        operation: Operation,
        key: &str,
        value: &str,
    ) -> Outcome<Result<Receipt, String>> {
        let write = Write {
            network: self.name(&table.network)?,
            table: self.name(&table.table)?,
            lifetime: table.lifetime,
            key: key.as_bytes().to_vec(),
            operation,
            value: Arc::from(value.as_bytes()),
        };
        let row = self.row_of(host, table, key)?;
        let over = self.dot_of(host, &write.network, &row);
        // Call the node directly, and process its outputs only after the write is recorded in `self.ledger`. The checks
        // compare the outputs with the recorded writes, and would otherwise see an unknown write.
        let now = self.fabric.clocks(host);
        let node = self.hosts.get_mut(host).and_then(|host| host.node.as_mut());
        let Some(node) = node else { return Ok(Err("the node does not run".into())) };
        let receipt = match node.write(now, &write) {
            Ok(receipt) => receipt,
            Err(refusal) => return Ok(Err(refusal.to_string())),
        };
        let value = (operation != Operation::Delete).then(|| Arc::clone(&write.value));
        let issued =
            Issued { dot: receipt.version(), at: receipt.at, value, over, acknowledged: false };
        self.ledger.issued(host, write.network, row, issued, receipt.commit);
        self.note(format_args!(
            "write     n{host} {operation:?} {}/{}/{key} {:?}",
            table.network,
            table.table,
            receipt.version()
        ));
        self.drain(host)?;
        Ok(Ok(receipt))
    }

    /// Returns the ID (`Dot`) of the write that `host` currently holds for `row`; `None` unless the row has the
    /// lifetime `Cluster`.
    fn dot_of(&self, host: usize, network: &Name, row: &RowKey) -> Option<Dot> {
        if row.lifetime != Lifetime::Cluster {
            return None;
        }
        let filter = Filter {
            network: Some(network.clone()),
            table: row.table_name(),
            lifetime: Some(Lifetime::Cluster),
            prefix: row.key.to_vec(),
            ..Filter::default()
        };
        let rows = self.list(host, &filter).into_iter();
        rows.map(|(_, listed)| listed.entry).find(|entry| entry.row == *row).map(|entry| entry.dot)
    }

    /// The full key of a row that `host` writes.
    pub fn row_of(&self, host: usize, table: &Table, key: &str) -> Outcome<RowKey> {
        let name = self.name(&table.table)?;
        let node = self.hosts.get(host).map_or_default(|host| host.id);
        Ok(RowKey::of(&name, table.lifetime, key.as_bytes(), node))
    }

    /// Tries to create or update a row. It is not an error if the node refuses because it is starting or is not
    /// attached to the network.
    pub fn try_put(&mut self, host: usize, table: &Table, key: &str, value: &str) -> Outcome {
        self.write(host, table, Operation::Upsert, key, value).map(drop)
    }

    /// Tries to delete a row. It is not an error if the node refuses.
    pub fn try_delete(&mut self, host: usize, table: &Table, key: &str) -> Outcome {
        self.write(host, table, Operation::Delete, key, "").map(drop)
    }

    /// Tries to attach a host to a network. It is not an error if the node refuses.
    pub fn try_attach(&mut self, host: usize, network: &str) -> Outcome {
        let name = self.name(network)?;
        if self.on(host, |node, now| node.attach(now, &name).is_ok())? {
            self.record_attach(host, name);
        }
        Ok(())
    }

    /// Tries to detach a host from a network. It is not an error if the node refuses.
    pub fn try_detach(&mut self, host: usize, network: &str) -> Outcome {
        let name = self.name(network)?;
        if self.on(host, |node, now| node.detach(now, &name).is_ok())? {
            self.record_detach(host, &name);
        }
        Ok(())
    }

    fn record_attach(&mut self, host: usize, name: Name) {
        self.note(format_args!("attach    n{host} {name}"));
        for check in &mut self.checks {
            check.attached(host, &name);
        }
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.attached.insert(name);
        }
    }

    fn record_detach(&mut self, host: usize, name: &Name) {
        self.note(format_args!("detach    n{host} {name}"));
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.attached.remove(name);
            self.ledger.detached(host, name, entry.id);
        }
        // The detached host may have held the only copy of a `Cluster` row, so stop requiring such writes to survive.
        self.excuse(name);
    }

    /// Divides the hosts into two random halves.
    pub fn halves(&mut self) -> [Vec<usize>; 2] {
        let mut hosts: Vec<usize> = (0..self.hosts.len()).collect();
        self.draws.shuffle(&mut hosts);
        let other = hosts.split_off(hosts.len() / 2);
        [hosts, other]
    }

    /// Fails the run unless the row's visibility on a host equals `shown`.
    pub fn expect_row(&self, host: usize, table: &Table, key: &str, shown: bool) -> Outcome {
        let (name, row) = (self.name(&table.network)?, self.row_of(host, table, key)?);
        let standing = self.rows_of(host, &name).remove(&row);
        match (standing, shown) {
            (Some(_), true) | (None, false) => Ok(()),
            (Some(entry), false) => Err(self.broken(
                "nothing deleted returns",
                format!("n{host} shows {}", super::check::replay::show(&entry)),
            )),
            (None, true) => {
                Err(self
                    .broken("no acknowledged write lost", format!("n{host} does not show {key}")))
            }
        }
    }

    /// Schedules an action.
    pub fn at(
        &mut self,
        at: Time,
        action: impl FnOnce(&mut Self) -> Outcome + Send + Sync + 'static,
    ) {
        self.next_action += 1;
        self.actions.insert(self.next_action, Box::new(action));
        self.fabric.plan(at, self.next_action);
    }

    /// Adds a line to the trace.
    pub fn note(&mut self, text: std::fmt::Arguments<'_>) {
        let now = self.fabric.now();
        self.fabric.trace.note(now, text);
    }
}
