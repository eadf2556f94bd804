//! A job table with leases, written with the README's calls alone, must not run a job twice when workers join or restart.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Result;
use netdb::{Config, Farewell, Lifetime, Mirror, NetDb, RowError, TypedTable};
use tokio::time::sleep;

use crate::cluster::{Cluster, until};

const JOBS: usize = 30;
/// The steps of a job, and the steps for which a lease lasts without a renewal.
const JOB_STEPS: u32 = 20;
const LEASE_STEPS: u32 = 6;

#[derive(Clone, Debug)]
struct Run {
    job: String,
    worker: String,
    is_complete: bool,
}

#[derive(Clone)]
struct Worker {
    name: String,
    step: Duration,
    jobs: TypedTable<u32>,
    leases: TypedTable<String>,
    workers: Mirror<()>,
    runs: Arc<Mutex<Vec<Run>>>,
}

/// Starts workers, and records their runs.
#[derive(Default)]
struct Team {
    step: Duration,
    runs: Arc<Mutex<Vec<Run>>>,
}

impl Team {
    async fn prepare(&self, db: &NetDb) -> Result<Worker> {
        let (network, name) = (db.attach("jobs").await?, db.name().to_string());
        let workers = network.table("workers", Lifetime::Owner)?.typed();
        workers.upsert(&name, &()).await?;
        Ok(Worker {
            name,
            step: self.step,
            jobs: network.table("jobs", Lifetime::Cluster)?.typed(),
            leases: network
                .table("leases", Lifetime::Owner)?
                .typed()
                .with_ttl(self.step * LEASE_STEPS)?,
            workers: workers.mirror().await?,
            runs: self.runs.clone(),
        })
    }

    async fn start(&self, db: &NetDb) -> Worker {
        let worker = self.prepare(db).await.unwrap();
        tokio::spawn(worker.clone().run());
        worker
    }

    fn runs(&self) -> Vec<Run> {
        self.runs.lock().unwrap().clone()
    }

    /// The jobs that were completed more than once. A job may start again only if a restart has interrupted it.
    fn repeated(&self, jobs: usize) -> usize {
        let complete: Vec<_> =
            self.runs().into_iter().filter(|it| it.is_complete).map(|it| it.job).collect();
        assert_eq!(std::collections::BTreeSet::from_iter(&complete).len(), jobs, "a job was lost");
        complete.len() - jobs
    }
}

impl Worker {
    async fn run(self) -> Result<()> {
        let jobs = self.jobs.mirror().await?;
        loop {
            for (job, steps) in jobs.to_map() {
                if self.workers.owner_of(&job).as_ref() == Some(&self.name) {
                    match self.leases.compare_and_set(&job, None, &self.name).await {
                        Err(RowError::Conflict) => continue,
                        claimed => claimed?,
                    };
                    tokio::spawn(self.clone().work(job, steps));
                }
            }
            sleep(self.step / 2).await;
        }
    }

    async fn work(self, job: String, steps: u32) -> Result<()> {
        let index = {
            let mut runs = self.runs.lock().unwrap();
            runs.push(Run { job: job.clone(), worker: self.name.clone(), is_complete: false });
            runs.len() - 1
        };
        for _ in 0..steps {
            sleep(self.step).await;
            self.leases.upsert(&job, &self.name).await?;
        }
        self.runs.lock().unwrap()[index].is_complete = true;
        Ok(self.jobs.delete_if_present(&job).await.map(drop)?)
    }

    async fn add_jobs(&self) {
        for number in 0..JOBS {
            self.jobs.upsert(format!("job-{number}"), &JOB_STEPS).await.unwrap();
        }
    }

    async fn is_idle(&self) -> bool {
        self.jobs.list("").await.unwrap().is_empty()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn real_workers_run_no_job_twice_through_a_join_and_a_restart() {
    let mut cluster = Cluster::start(2).await;
    let team = Team { step: Duration::from_millis(500), ..Team::default() };
    let first = [team.start(&cluster.nodes[0]).await, team.start(&cluster.nodes[1]).await];
    until("both workers", async || first.iter().all(|it| it.workers.len() == 2)).await;
    first[0].add_jobs().await;
    until("all leases", async || first[0].leases.list("").await.unwrap().len() == JOBS).await;
    cluster.add().await;
    let third = team.start(&cluster.nodes[2]).await;
    until("three workers", async || [&first[0], &third].iter().all(|it| it.workers.len() == 3))
        .await;
    cluster.restart(1, Farewell::Restarting).await;
    team.start(&cluster.nodes[1]).await;
    until("the last job", async || first[0].is_idle().await).await;
    assert_eq!(team.repeated(JOBS), 0, "{:#?}", team.runs());
    assert!(team.runs().iter().all(|it| it.is_complete || it.worker == "node-1"));
    cluster.stop().await;
}

#[tokio::test]
async fn the_first_replica_attaches_only_if_it_is_told_to_start_alone() {
    let config = Config::local(Config::IN_MEMORY, "first".parse().unwrap());
    let db = NetDb::open_replica(
        config,
        &"secret".repeat(6),
        &[crate::replicas::addresses::<1>()[0].to_string()],
    )
    .await
    .unwrap();
    db.attach_unsynced("jobs").await.unwrap().wait_synced().await.unwrap();
    let mut attach = Box::pin(db.attach("jobs"));
    tokio::select! {
        biased;
        _ = &mut attach => panic!("the replica has not met its peer"),
        () = until("the failed contact", async || !db.unreached_peers().await.unwrap().is_empty()) => {}
    }
    db.start_alone().await.unwrap();
    attach.await.unwrap();
    db.stop(Farewell::ShuttingDown).await.unwrap();
}

#[cfg(feature = "testing")]
mod simulated {
    use std::{env, ops::Range};

    use netdb::{
        AttachError,
        testing::{Cluster, for_each_seed},
    };
    use tokio::time::{Instant, timeout, timeout_at};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn seeds() -> Range<u64> {
        if env::var_os("NETDB_LONG").is_some() { 0..1000 } else { 0..3 }
    }

    async fn start_two(seed: u64) -> (Cluster, Team, Worker) {
        let (cluster, team) =
            (Cluster::new(2, seed).await, Team { step: SECOND, ..Team::default() });
        let first = team.start(&cluster.node(0)).await;
        team.start(&cluster.node(1)).await;
        cluster.converged().await;
        (cluster, team, first)
    }

    #[test]
    fn no_job_runs_twice_through_a_join_and_a_restart() {
        for_each_seed(seeds(), async |seed| {
            let (mut cluster, team, first) = start_two(seed).await;
            first.add_jobs().await;
            sleep(SECOND * 3).await;
            let third = cluster.add_node().await;
            team.start(&cluster.node(third)).await;
            sleep(Duration::from_millis(1000 + seed * 37 % 5000)).await;
            team.start(&cluster.restart(1).await).await;
            while !first.is_idle().await {
                sleep(SECOND).await;
            }
            sleep(SECOND * JOB_STEPS).await;
            assert_eq!(team.repeated(JOBS), 0, "{:#?}", team.runs());
            assert!(team.runs().iter().all(|it| it.is_complete || it.worker == "node-1"));
        });
    }

    /// Prints the window that the crate's guarantees state.
    #[test]
    fn a_lease_excludes_other_nodes_as_soon_as_it_has_reached_them() {
        let mut longest = Duration::ZERO;
        for_each_seed(seeds(), async |seed| {
            let (cluster, mut leases) = (Cluster::new(3, seed).await, Vec::new());
            for index in 0..3 {
                let network = cluster.node(index).attach("jobs").await.unwrap();
                leases.push(network.table("leases", Lifetime::Owner).unwrap());
            }
            cluster.converged().await;
            for table in &leases {
                table.create("contested", "").await.unwrap();
            }
            let start = Instant::now();
            leases[0].create("job", "").await.unwrap();
            for table in &leases[1..] {
                while table.get_one("job").await.unwrap().is_none() {
                    sleep(Duration::from_millis(1)).await;
                }
                assert_eq!(table.create("job", "").await, Err(RowError::Exists));
            }
            longest = longest.max(start.elapsed());
            cluster.converged().await;
            let mut winners = Vec::new();
            for table in &leases {
                assert_eq!(table.get("contested").await.unwrap().len(), 3);
                winners.push(table.get_one("contested").await.unwrap().unwrap().owner());
            }
            assert!(winners.iter().all(|it| *it == winners[0]));
        });
        println!("the longest window was {longest:?}");
    }

    #[test]
    fn a_lease_that_is_taken_while_a_node_attaches_reaches_it_without_a_comparison() {
        take_leases_while_a_node_attaches(1, Duration::from_millis(50));
    }

    #[test]
    fn a_burst_of_leases_that_are_taken_while_a_node_attaches_reaches_it_without_a_comparison() {
        take_leases_while_a_node_attaches(100, Duration::from_millis(500));
    }

    /// Prints the window that the crate's guarantees state.
    fn take_leases_while_a_node_attaches(count: usize, limit: Duration) {
        let mut longest = Duration::ZERO;
        // About one seed in twenty has the writer's push arrive while the new node fetches the rows.
        for_each_seed(0..seeds().end.max(30), async |seed| {
            let cluster = Cluster::new(3, seed).await;
            let attach = async |index| {
                cluster.node(index).attach("jobs").await.unwrap().table("leases", Lifetime::Owner)
            };
            let (holder, _) = (attach(0).await.unwrap(), attach(1).await);
            cluster.converged().await;
            for job in 0..count {
                holder.create(job.to_string(), "").await.unwrap();
            }
            let late = attach(2).await.unwrap();
            let start = Instant::now();
            let arrival = async {
                while late.get_one("0").await.unwrap().is_none() {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            timeout_at(start + limit, arrival).await.unwrap();
            longest = longest.max(start.elapsed());
        });
        println!("the longest window was {longest:?}");
    }

    #[test]
    fn only_a_replica_that_has_never_met_a_peer_fails_to_attach() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = Cluster::new(2, seed).await;
            let settings = async |db: NetDb| {
                Ok::<_, AttachError>(db.attach("app").await?.table("t", Lifetime::Cluster)?)
            };
            settings(cluster.node(0)).await.unwrap().create("limit", "chosen").await.unwrap();
            cluster.partition(&[1]);
            let new = cluster.restart_without_disk(1).await;
            let error = settings(new.clone()).await.unwrap_err();
            assert!(
                error.to_string().contains("start_alone")
                    && error.to_string().contains("failed to connect"),
                "{error}"
            );
            // Neither an attachment nor a restart makes the replica one that has met a peer.
            new.attach_unsynced("app").await.unwrap();
            let new = cluster.restart(1).await;
            assert!(matches!(new.network("app").await, Err(AttachError::NoPeer(_))));
            cluster.heal();
            assert_eq!(
                settings(new).await.unwrap().create("limit", "default").await,
                Err(RowError::Exists)
            );

            cluster.converged().await;
            cluster.kill(0).await;
            let known =
                timeout(SECOND * 15, settings(cluster.restart(1).await)).await.unwrap().unwrap();
            assert_eq!(known.get_one("limit").await.unwrap().unwrap().value(), b"chosen");

            // The first replica needs no second declaration after a restart.
            let first = cluster.restart_without_disk(1).await;
            first.start_alone().await.unwrap();
            settings(first).await.unwrap();
            settings(cluster.restart(1).await).await.unwrap();
        });
    }

    /// Three nodes that each have a `Cluster` row and an `Owner` row.
    async fn three_with_rows(seed: u64) -> Cluster {
        let cluster = Cluster::new(3, seed).await;
        for db in (0..3).map(|index| cluster.node(index)) {
            let network = db.attach("shop").await.unwrap();
            for lifetime in [Lifetime::Cluster, Lifetime::Owner] {
                let table = network.table("t", lifetime).unwrap();
                table.upsert(format!("k{}", db.name()), "real").await.unwrap();
            }
        }
        cluster.converged().await;
        sleep(Duration::from_millis(seed * 131 % 3000)).await;
        cluster
    }

    async fn count_rows(db: &NetDb, lifetime: Lifetime) -> Result<usize, AttachError> {
        Ok(db.attach("shop").await?.table("t", lifetime)?.list("").await?.len())
    }

    /// In these seeds, the report of a match with the killed run is in flight during the restart.
    #[test]
    fn a_restarted_node_does_not_count_a_match_of_its_earlier_run() {
        for_each_seed([295, 556, 615, 730, 815].into_iter().chain(seeds()), async |seed| {
            let mut cluster = three_with_rows(seed).await;
            assert_eq!(count_rows(&cluster.restart(2).await, Lifetime::Owner).await, Ok(2));
        });
    }

    #[test]
    fn all_nodes_show_the_same_rows_of_a_restarted_node_after_they_have_converged() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = three_with_rows(seed).await;
            cluster.restart(2).await;
            cluster.converged().await;
            for index in 0..3 {
                assert_eq!(count_rows(&cluster.node(index), Lifetime::Owner).await, Ok(2));
            }
        });
    }

    #[test]
    fn a_replica_that_missed_its_first_join_follows_the_clusters_protocol_version_at_once() {
        for_each_seed(0..12, async |seed| {
            let mut cluster = three_with_rows(seed).await;
            cluster.partition(&[2]);
            let db = cluster.restart_without_disk(2).await;
            cluster.heal();
            assert_eq!(timeout(SECOND * 20, count_rows(&db, Lifetime::Cluster)).await, Ok(Ok(3)));
        });
    }

    #[test]
    fn an_admitted_node_does_not_attach_before_it_has_heard_from_a_peer() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = three_with_rows(seed).await;
            let new = cluster.add_node().await;
            cluster.partition(&[new]);
            for _ in 0..2 {
                let rows = count_rows(&cluster.node(new), Lifetime::Cluster).await;
                assert!(matches!(rows, Err(AttachError::NoPeer(_))), "{rows:?}");
                cluster.restart(new).await;
            }
            cluster.heal();
            assert_eq!(count_rows(&cluster.node(new), Lifetime::Cluster).await, Ok(3));
        });
    }

    #[test]
    fn a_new_node_attaches_through_the_only_node_that_is_back_after_a_power_cut() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = three_with_rows(seed).await;
            for index in 0..3 {
                cluster.kill(index).await;
            }
            cluster.restart(0).await;
            let new = cluster.add_node().await;
            assert_eq!(count_rows(&cluster.node(new), Lifetime::Cluster).await, Ok(3));
        });
    }

    #[test]
    fn a_new_node_does_not_attach_while_the_only_node_with_the_rows_is_off() {
        for_each_seed(0..3, async |seed| {
            // With seed 1, a node without the network stays up.
            let mut cluster = Cluster::new(1 + usize::from(seed == 1), seed).await;
            let table = cluster.node(0).attach("shop").await.unwrap().table("t", Lifetime::Cluster);
            table.unwrap().upsert("k", "real").await.unwrap();
            let new = cluster.add_node().await;
            cluster.converged().await;
            cluster.kill(0).await;
            let rows = count_rows(&cluster.node(new), Lifetime::Cluster).await;
            assert!(matches!(rows, Err(AttachError::NoPeer(_))), "{rows:?}");
            cluster.restart(0).await;
            assert_eq!(count_rows(&cluster.node(new), Lifetime::Cluster).await, Ok(1));
        });
    }

    #[test]
    fn two_new_nodes_do_not_take_each_others_empty_tables_for_the_clusters() {
        for_each_seed(0..4, async |seed| {
            let mut cluster = Cluster::new(1, seed).await;
            let table = cluster.node(0).attach("shop").await.unwrap().table("t", Lifetime::Cluster);
            table.unwrap().upsert("k", "real").await.unwrap();
            // With odd seeds, the new nodes know the first node only from their peer lists.
            if seed % 2 == 1 {
                cluster.kill(0).await;
            }
            let new = [cluster.add_node().await, cluster.add_node().await];
            cluster.converged().await;
            cluster.kill(0).await;
            let [a, b] = new.map(|index| cluster.node(index));
            let count = async || {
                tokio::join!(count_rows(&a, Lifetime::Cluster), count_rows(&b, Lifetime::Cluster))
            };
            let rows = count().await;
            assert!(
                matches!(rows, (Err(AttachError::NoPeer(_)), Err(AttachError::NoPeer(_)))),
                "{rows:?}"
            );
            let (rows, _) = tokio::join!(count(), cluster.restart(0));
            assert_eq!(rows, (Ok(1), Ok(1)));
        });
    }

    #[test]
    fn a_new_node_attaches_to_an_empty_network_of_an_established_peer_while_another_is_off() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = Cluster::new(2, seed).await;
            cluster.node(0).attach("shop").await.unwrap();
            cluster.kill(1).await;
            let new = cluster.add_node().await;
            assert_eq!(count_rows(&cluster.node(new), Lifetime::Cluster).await, Ok(0));
        });
    }

    #[test]
    fn new_nodes_start_with_empty_tables_once_none_of_them_is_missing() {
        for_each_seed(0..3, async |seed| {
            let mut cluster = three_with_rows(seed).await;
            for index in 0..3 {
                cluster.kill(index).await;
            }
            let a = cluster.restart_without_disk(0).await;
            cluster.restart_without_disk(1).await;
            assert!(matches!(a.attach("shop").await, Err(AttachError::NoPeer(_))));
            let last = cluster.restart_without_disk(2).await;
            for db in [last, a] {
                assert_eq!(
                    timeout(SECOND * 15, count_rows(&db, Lifetime::Cluster)).await,
                    Ok(Ok(0))
                );
            }
        });
    }

    #[test]
    fn attaching_fails_if_the_only_peer_with_the_rows_runs_but_is_out_of_reach() {
        for_each_seed(0..3, async |seed| {
            let cluster = Cluster::new(3, seed).await;
            let table = cluster.node(0).attach("shop").await.unwrap().table("t", Lifetime::Cluster);
            table.unwrap().upsert("k", "real").await.unwrap();
            cluster.converged().await;
            cluster.cut(0, 2);
            cluster.cut(2, 0);
            let rows = count_rows(&cluster.node(2), Lifetime::Cluster).await;
            assert!(matches!(rows, Err(AttachError::NotSynced(_))), "{rows:?}");
            cluster.heal();
            assert_eq!(count_rows(&cluster.node(2), Lifetime::Cluster).await, Ok(1));
        });
    }
}
