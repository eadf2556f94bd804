//! Collects the rows that the service has written, on a third host that no fault affects.
//!
//! A row consists of the ID of a run of the service, and a number. The ledger therefore sees every writer, even one
//! that ran only briefly, or on data that was discarded later.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    net::{Ipv4Addr, TcpListener},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use anyhow::Context;
use netdb_tests::{hosts::Hosts, namespaces::inside, wait::until};

pub(super) const PORT: u16 = 9000;
/// A writer may lose power between its connection and its row.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Ledger {
    pub(super) address: Ipv4Addr,
    rows: Arc<Mutex<Vec<String>>>,
}

impl Ledger {
    pub(super) fn start(hosts: &mut Hosts) -> Self {
        let host = hosts.add().unwrap();
        let listener = inside(&host.namespace, || TcpListener::bind((host.address, PORT)));
        let (listener, rows) = (listener.unwrap().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let received = Arc::clone(&rows);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
                let row = BufReader::new(&stream).lines().next().and_then(Result::ok);
                received.lock().unwrap().extend(row);
            }
        });
        Self { address: host.address, rows }
    }

    pub(super) fn rows(&self) -> Vec<String> {
        self.rows.lock().unwrap().clone()
    }

    /// Waits for another row, and returns the ID of its run.
    pub(super) async fn next_run_id(&self) -> String {
        let count = self.rows().len();
        let next = async || self.rows.lock().unwrap().get(count).cloned().context("no new row");
        run_id(&until("the service writes", next).await.unwrap()).to_owned()
    }

    /// Returns the number of runs so far, and checks that no two of them have overlapped.
    pub(super) fn count_runs(&self) -> usize {
        let rows = self.rows();
        let mut runs: Vec<_> = rows.iter().map(|it| run_id(it)).collect();
        runs.dedup();
        assert_eq!(runs.iter().collect::<BTreeSet<_>>().len(), runs.len(), "two writers: {runs:?}");
        runs.len()
    }
}

fn run_id(row: &str) -> &str {
    row.split_once(' ').unwrap().0
}
