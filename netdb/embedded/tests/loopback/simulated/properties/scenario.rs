//! Draws writes and faults from a seed, applies them to a cluster, and then lets the cluster recover.
//!
//! Most of the cost of a seed is the gossip during simulated time, so waits are as short as the timers allow.

use std::{cell::RefMut, collections::BTreeSet, iter::repeat_n, time::Duration};

use futures_util::future::join_all;
use netdb::{Farewell, Lifetime, NetDb, Settings, testing::Cluster};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;
use tokio::{
    task::{LocalSet, spawn_local},
    time::{sleep, timeout},
};

use super::{
    history::{BusySync, History, Recorder, Snapshot},
    program::{Bug, Program, Request, WriteKind},
};

const STEPS: usize = 50;
const KEYS: u8 = 3;
const MAX_NODES: usize = 5;
/// Longer than `replace_after`, a row's TTL, and a replica's next contact with its peers.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// Longer than `restart_hold` and the short lifetimes.
const LONG_WAIT: Duration = Duration::from_secs(70);
/// The number of rows in the busy table, and of its rows that never change.
const BUSY_ROWS: usize = 200;
const STABLE_ROWS: usize = 20;
/// The delay after each replaced row, which results in 400 writes per second.
const CHURN_INTERVAL: Duration = Duration::from_millis(5);
/// No request for rows may get lost on a healthy network. A request has a timeout of five seconds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Lifetime),
    WriteAndKill,
    Kill,
    Stop,
    Restart,
    LoseDisk,
    AddNode,
    Pause,
    Partition,
    Cut,
    Heal,
    SetLoss,
    Converge,
    Wait,
}

/// Each step with its weight.
const MIX: [(Step, usize); 15] = [
    (Step::Write(Lifetime::Cluster), 26),
    (Step::Write(Lifetime::Owner), 20),
    (Step::WriteAndKill, 5),
    (Step::Kill, 3),
    (Step::Stop, 3),
    (Step::Restart, 3),
    (Step::LoseDisk, 2),
    (Step::AddNode, 1),
    (Step::Pause, 4),
    (Step::Partition, 4),
    (Step::Cut, 4),
    (Step::Heal, 6),
    (Step::SetLoss, 3),
    (Step::Converge, 2),
    (Step::Wait, 14),
];

pub(super) struct Scenario {
    seed: u64,
    rng: ChaCha8Rng,
    cluster: Cluster,
    /// The program on each node, unless the node is down.
    programs: Vec<Option<Program>>,
    paused: BTreeSet<usize>,
    recorder: Recorder,
    serial: u64,
    may_wait_long: bool,
    bug: Option<Bug>,
}

/// Whether tombstones, keys and the rows of failed nodes can expire during the scenario.
pub(super) fn has_short_lifetimes(seed: u64) -> bool {
    seed % 2 == 1
}

impl Scenario {
    pub(super) async fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut settings = Settings::lan();
        if has_short_lifetimes(seed) {
            settings.tombstone_life = Duration::from_secs(2);
            settings.purge_failed_after = Duration::from_secs(60);
            settings.key_rotation = Some(Duration::from_secs(60));
            settings.key_retire_after = Duration::from_secs(5);
        }
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let nodes = rng.random_range(2..MAX_NODES);
        Self {
            seed,
            cluster: Cluster::with_settings(nodes, seed, settings).await,
            programs: (0..nodes).map(|_| None).collect(),
            paused: BTreeSet::new(),
            recorder: Recorder::new(),
            serial: 0,
            may_wait_long: rng.random_ratio(1, 4),
            rng,
            bug,
        }
    }

    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.recorder.history()
    }

    pub(super) async fn run(&mut self) {
        let steps = async {
            for index in 0..self.programs.len() {
                self.start(index, self.cluster.node(index)).await;
            }
            for _ in 0..STEPS {
                let step = self.choose_step();
                let index = self.rng.random_range(0..self.programs.len());
                self.apply(step, index).await;
                sleep(Duration::from_millis(self.choose(&[0, 0, 3, 200]))).await;
            }
            self.recover().await;
        };
        // The watchers end with this set, so the events that they record match the final snapshots.
        LocalSet::new().run_until(Box::pin(steps)).await;
        if self.seed % 8 < 2 && matches!(self.bug, None | Some(Bug::SkippedWait)) {
            LocalSet::new().run_until(Box::pin(self.restart_under_churn())).await;
        }
    }

    async fn apply(&mut self, step: Step, index: usize) {
        let needs_program =
            matches!(step, Step::Write(_) | Step::WriteAndKill | Step::Stop | Step::Pause);
        if needs_program && self.paused.remove(&index) {
            self.recorder.log(&format!("Resume node-{index}"));
            return self.cluster.resume(index).await;
        }
        let step =
            if needs_program && self.programs[index].is_none() { Step::Restart } else { step };
        self.recorder.log(&format!("{step:?} node-{index}"));
        match step {
            Step::Write(lifetime) => self.write(index, lifetime).await,
            Step::WriteAndKill => {
                self.write(index, Lifetime::Cluster).await;
                self.kill(index).await;
            }
            Step::Kill => self.kill(index).await,
            Step::Stop => {
                let farewell = self.choose(&[Farewell::Restarting, Farewell::ShuttingDown]);
                self.recorder.log(&format!("{farewell:?}"));
                self.programs[index].as_ref().unwrap().db.stop(farewell).await.unwrap();
                self.end_run(index);
            }
            Step::Restart => self.restart(index).await,
            Step::LoseDisk => {
                self.history().lost.insert(self.cluster.node(index).id());
                let db = self.cluster.restart_without_disk(index).await;
                self.start(index, db).await;
            }
            Step::AddNode if self.programs.len() == MAX_NODES => {}
            Step::AddNode => {
                let index = self.cluster.add_node().await;
                self.programs.push(None);
                self.start(index, self.cluster.node(index)).await;
            }
            Step::Pause => {
                self.paused.insert(index);
                self.cluster.pause(index);
            }
            Step::Partition => self.cluster.partition(&[index]),
            Step::Cut => {
                let to =
                    (index + self.rng.random_range(1..self.programs.len())) % self.programs.len();
                self.recorder.log(&format!("to node-{to}"));
                self.cluster.cut(index, to);
            }
            Step::Heal => self.cluster.heal(),
            Step::SetLoss => {
                let loss = self.choose(&[0.0, 0.1, 0.3]);
                self.recorder.log(&format!("to {loss}"));
                self.cluster.set_loss(loss);
            }
            Step::Converge => self.converge().await,
            Step::Wait if self.may_wait_long && self.rng.random_ratio(1, 4) => {
                self.may_wait_long = false;
                sleep(LONG_WAIT).await;
            }
            Step::Wait => sleep(Duration::from_millis(self.rng.random_range(0..5000))).await,
        }
    }

    async fn write(&mut self, index: usize, lifetime: Lifetime) {
        use WriteKind::{Cancelled, Delete, Expiring, Large, Plain, Undecodable};
        let special = if lifetime == Lifetime::Owner { Expiring } else { Cancelled };
        let kind = self.choose(&[Plain, Plain, Plain, Delete, Delete, Large, Undecodable, special]);
        let key = format!("key-{}", self.rng.random_range(0..KEYS));
        self.serial += 1;
        let request = Request { lifetime, key, serial: self.serial, kind };
        self.programs[index].as_ref().unwrap().write(&request).await;
    }

    async fn kill(&mut self, index: usize) {
        self.cluster.kill(index).await;
        self.paused.remove(&index);
        self.end_run(index);
    }

    fn end_run(&mut self, index: usize) {
        if let Some(program) = self.programs[index].take() {
            self.history().ends.insert(program.run, self.recorder.now());
        }
    }

    async fn restart(&mut self, index: usize) {
        let db = self.cluster.restart(index).await;
        self.start(index, db).await;
    }

    async fn start(&mut self, index: usize, db: NetDb) {
        let program = Program::start(db, self.recorder.clone(), self.bug).await;
        spawn_local(program.watch(self.rng.random_ratio(1, 3)).await);
        if self.rng.random() {
            self.recorder.log("mark_complete");
            program.network.mark_complete().await.unwrap();
        }
        self.paused.remove(&index);
        self.end_run(index);
        self.programs[index] = Some(program);
    }

    /// Repairs the network, and waits for the nodes that run.
    async fn converge(&self) {
        self.cluster.heal();
        self.cluster.set_loss(0.0);
        self.cluster.converged().await;
        self.recorder.log("converged");
    }

    /// Ends all faults, and records the result.
    async fn recover(&mut self) {
        self.recorder.log("recovery");
        self.cluster.heal();
        for index in 0..self.programs.len() {
            self.cluster.resume(index).await;
            if self.programs[index].is_none() {
                self.restart(index).await;
            }
        }
        self.plant_bug().await;
        self.converge().await;
        let snapshots = self.snapshots().await;
        self.history().converged = snapshots;
        sleep(SETTLE_TIME).await;
        self.converge().await;
        let snapshots = self.snapshots().await;
        self.history().settled = snapshots;
    }

    async fn plant_bug(&mut self) {
        let overwritten = self
            .history()
            .durable_writes()
            .find_map(|write| Some((write.row.0.clone(), write.replaced?)));
        let (key, serial) = match (self.bug, overwritten) {
            (Some(Bug::ForgottenNode), _) => return self.kill(0).await,
            (Some(Bug::UnrecordedWrite), _) => ("key-0".to_owned(), self.serial + 1),
            (Some(Bug::RestoredValue), Some(overwritten)) => overwritten,
            _ => return,
        };
        self.programs[0].as_ref().unwrap().tables[0].upsert(key, serial.to_string()).await.unwrap();
    }

    async fn snapshots(&self) -> Vec<Snapshot> {
        join_all(self.programs.iter().flatten().map(Program::snapshot)).await
    }

    /// Restarts node 0 while node 1 keeps replacing rows, and records the result of `wait_synced`.
    async fn restart_under_churn(&mut self) {
        self.recorder.log("restart under churn");
        // If node 1 has lost its disk, this is its first `attach`, which needs a running peer.
        let network = self.cluster.node(1).ensure_attached("app").await.unwrap();
        self.kill(0).await;
        let table = network.table("busy", Lifetime::Owner).unwrap();
        for row in 0..BUSY_ROWS {
            table.upsert(format!("busy-{row}"), "").await.unwrap();
        }
        for row in 0..STABLE_ROWS {
            table.upsert(format!("stable-{row}"), "").await.unwrap();
        }
        // Any peer may serve the restarted node, so all peers must have the stable rows.
        self.cluster.converged().await;
        let churn = spawn_local(async move {
            for row in 0..=usize::MAX {
                table.delete(format!("busy-{row}")).await.unwrap();
                table.upsert(format!("busy-{}", row + BUSY_ROWS), "").await.unwrap();
                sleep(CHURN_INTERVAL).await;
            }
        });
        self.recorder.log("Restart node-0");
        let network = self.cluster.restart(0).await.attach_unsynced("app").await.unwrap();
        let has_returned = self.bug == Some(Bug::SkippedWait)
            || timeout(SYNC_TIMEOUT, network.wait_synced()).await.is_ok_and(|it| it.is_ok());
        let held = network.table("busy", Lifetime::Owner).unwrap().list("stable-").await.unwrap();
        self.history().busy_sync =
            Some(BusySync { has_returned, missing_rows: STABLE_ROWS - held.len() });
        self.recorder.log(&format!("end of churn: {:?}", network.info().await));
        churn.abort();
    }

    fn choose_step(&mut self) -> Step {
        let steps = MIX.iter().flat_map(|(step, weight)| repeat_n(*step, *weight));
        self.choose(&steps.collect::<Vec<_>>())
    }

    fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        *options.choose(&mut self.rng).unwrap()
    }
}
