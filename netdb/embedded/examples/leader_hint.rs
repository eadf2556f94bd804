//! A leader hint: each job is done by one of three workers, and when that worker stops, another takes over.
//! There is no election: every node computes the same result from the members that it sees.
//!
//! A hint is not a lock. While nodes see different members, two of them may do the same job, so jobs
//! must tolerate being done twice.
//!
//! Run it with `cargo run -p netdb-embedded --example leader_hint`.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use netdb::{Config, Farewell, Name, NetDb, Network, NodeId};
use tokio::time::{sleep, timeout};

const JOBS: [&str; 4] = ["rotate-logs", "send-report", "renew-certificates", "sweep-cache"];

/// Maps each job to the worker that is responsible for it.
type Plan = BTreeMap<&'static str, NodeId>;

struct Worker {
    db: NetDb,
    jobs: Network,
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let config = |name: &str| -> Result<Config> {
        Ok(Config::local(dir.path().join(name), Name::new(name)?))
    };
    let first = NetDb::open_or_init(config("worker-1")?).await?;
    let token = first.token().await?.context("it made the cluster")?.text;
    let peers = [first.local_addr()];
    let mut workers = vec![Worker::new(first).await?];
    for name in ["worker-2", "worker-3"] {
        let db = NetDb::open_or_join(config(name)?, &token, &peers).await?;
        workers.push(Worker::new(db).await?);
    }
    let plan = agreed(&workers).await?;
    show("three workers", &plan);

    // One worker leaves: the others take over its jobs, and no other job moves.
    let gone = workers.pop().context("there are three")?;
    let id = gone.db.id();
    gone.db.stop(Farewell::ShuttingDown).await?;
    let next = agreed(&workers).await?;
    show("two workers", &next);
    for (job, node) in &plan {
        let taken_over = next.get(job).context("every job has a node")?;
        assert_eq!(*node == id, taken_over != node, "{job}");
    }

    for worker in workers {
        worker.db.stop(Farewell::ShuttingDown).await?;
    }
    Ok(())
}

impl Worker {
    async fn new(db: NetDb) -> Result<Self> {
        let jobs = db.attach("jobs").await?;
        Ok(Self { db, jobs })
    }

    async fn plan(&self) -> Result<Plan> {
        let mut plan = Plan::new();
        for job in JOBS {
            let node = self.jobs.leader_hint(job).await?.context("nobody is attached")?;
            plan.insert(job, node);
        }
        Ok(plan)
    }
}

/// Waits until every worker sees all others, and so computes the same plan.
async fn agreed(workers: &[Worker]) -> Result<Plan> {
    let all_seen = async {
        let mut plans = Vec::new();
        for worker in workers {
            while worker.jobs.peers().await?.len() != workers.len() {
                sleep(Duration::from_millis(10)).await;
            }
            plans.push(worker.plan().await?);
        }
        plans.dedup();
        assert_eq!(plans.len(), 1, "who sees the same names the same");
        plans.pop().context("there are no workers")
    };
    timeout(Duration::from_secs(30), all_seen).await?
}

fn show(who: &str, plan: &Plan) {
    println!("{who}:");
    for (job, node) in plan {
        println!("  {job:<20} {node}");
    }
}
