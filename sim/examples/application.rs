//! An application on top of netdb in the simulator:
//! `cargo run --release -p netdb-sim --example application`.
//!
//! Jobs are rows that every host sees. Hosts take jobs in turn and write the results. A custom invariant
//! checks that no job is done twice, whatever faults the network has.

use std::{collections::BTreeMap, time::Duration};

use netdb_core::{
    entry::Entry,
    view::{Event, EventKind, Filter},
};
use netdb_sim::{
    broken::Outcome,
    check::{Check, Verdict},
    world::{Options, Table, World},
};

const HOSTS: usize = 9;

/// Fails the run if two hosts wrote a result for one job.
#[derive(Default)]
struct DoneOnce(BTreeMap<Vec<u8>, Vec<u8>>);

impl Check for DoneOnce {
    fn name(&self) -> &'static str {
        "a job is done once"
    }

    fn event(&mut self, _host: usize, event: &Event) -> Verdict {
        let EventKind::Created { new } = &event.kind else { return Ok(()) };
        let Some(result) = new.value.as_deref().filter(|_| is_of(new, "results")) else {
            return Ok(());
        };
        let first = self.0.entry(new.row.key.to_vec()).or_insert_with(|| result.to_vec());
        if *first == result { Ok(()) } else { Err("it has two results".into()) }
    }
}

fn is_of(entry: &Entry, table: &str) -> bool {
    entry.row.table_name().is_some_and(|name| name.as_str() == table)
}

/// How long it takes until all jobs are done, and how many results a host sees then.
pub(crate) fn run(seed: u64) -> Outcome<(Duration, usize)> {
    let mut world = World::new(Options::multi_zone(seed, HOSTS));
    let (jobs, results) = (Table::cluster("net", "jobs"), Table::cluster("net", "results"));
    world.add_check(Box::new(DoneOnce::default()));
    world.on_event(move |world, host, event| {
        let EventKind::Created { new } = &event.kind else { return Ok(()) };
        let key = String::from_utf8_lossy(&new.row.key);
        let turn = key.bytes().map(usize::from).sum::<usize>() % HOSTS;
        if is_of(new, "jobs") && turn == host {
            world.put(host, &results, &key, &format!("done by n{host}"))?;
        }
        Ok(())
    });
    world.start()?;
    world.attach_all("net")?;
    world.settle(Duration::from_secs(30))?;
    for job in 0..100 {
        world.put(job % HOSTS, &jobs, &format!("job-{job}"), "")?;
    }
    let took = world.await_converged(Duration::from_mins(1))?;
    let all = world.list(0, &Filter::default());
    Ok((took, all.iter().filter(|(_, row)| is_of(&row.entry, "results")).count()))
}

#[allow(clippy::print_stdout, reason = "that is what it is for")]
pub(crate) fn main() {
    for seed in 1..=10 {
        match run(seed) {
            Ok((took, done)) => println!("seed {seed}: {done} jobs are done after {took:?}"),
            Err(broken) => println!("seed {seed}: {broken}"),
        }
    }
}
