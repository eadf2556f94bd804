//! Background load during an upgrade: row writes, DNS lookups, and requests to the service through its
//! virtual address and every host's published port.

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use netdb_tests::{dns::Asker, rows::Table, wait::until, web};
use netnode_api::{client::Client, rows::Operation};
use tokio::{runtime::Builder, time::sleep};

use crate::{
    site::{HOSTS, SCOPE, SERVICE, Site},
    streams,
};

/// The interval between a client's writes, lookups or requests. With a shorter interval, five unoptimised daemons
/// saturate two cores.
pub(crate) const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout of one request. It must allow for a TCP retransmission after one second, because upgrading a host
/// recreates the tunnel that carries traffic to published ports, which drops packets for a few milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of keys that each writer cycles through. One write in `WRITES_PER_DELETE` is a delete.
const KEYS: u64 = 20;
const WRITES_PER_DELETE: u64 = 7;
/// How long a resolver waits for an answer before it asks again (resolv.conf(5)); most programs ask twice.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of failure messages that are kept for the report.
const EXAMPLES: usize = 3;

/// The running load generators.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<Written>>,
    lookups: Vec<JoinHandle<Count>>,
    inside: Vec<web::Load>,
    outside: Vec<web::Load>,
    lasting: Vec<JoinHandle<Count>>,
}

/// The expected final rows of one writer.
struct Written {
    owned: (String, String),
    shared: BTreeMap<String, Option<String>>,
}

/// The number of attempts of one operation, and its failures.
#[derive(Debug, Default)]
pub(crate) struct Count {
    tried: usize,
    failed: usize,
    longest: Duration,
    examples: Vec<String>,
}

/// The attempts and failures of each kind of load.
#[derive(Debug)]
pub(crate) struct Outcome {
    lookups: Count,
    inside: Count,
    outside: Count,
    lasting: Count,
}

impl Load {
    pub(crate) fn start(site: &Site) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let writers = site.cluster.nodes.iter().map(|node| {
            let (client, name) = (node.client().clone(), node.name().to_owned());
            let stop = Arc::clone(&stop);
            // Each writer has its own runtime, because a failing test drops its runtime while the writers still run.
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            thread::spawn(move || runtime.block_on(write(client, name, &stop)))
        });
        let lookups = site.clients.iter().map(|client| {
            let asker = Asker::within(client).unwrap();
            let (stop, vip, backends) = (Arc::clone(&stop), site.vip, site.backends.clone());
            thread::spawn(move || look_up(asker, vip, &backends, &stop))
        });
        let outside = &site.hosts.hosts[HOSTS].namespace;
        let ask = |from: &Path, to| web::Load::every(REQUEST_INTERVAL, REQUEST_TIMEOUT, from, to);
        let [by_vip, _] = site.by_vip();
        let talk = |(from, to): (PathBuf, SocketAddr)| {
            let stop = Arc::clone(&stop);
            thread::spawn(move || streams::talk(&from, to, &stop))
        };
        Self {
            writers: writers.collect(),
            lookups: lookups.collect(),
            inside: site.clients.iter().map(|client| ask(client, by_vip)).collect(),
            outside: (0..HOSTS).map(|place| ask(outside, site.by_host(place)[0])).collect(),
            lasting: site.lasting().into_iter().map(talk).collect(),
            stop,
        }
    }

    /// Stops the load, and checks that no acknowledged row is lost and no deleted row has reappeared.
    pub(crate) async fn end(self, site: &Site) -> Outcome {
        self.stop.store(true, Relaxed);
        let [lookups, lasting] = [self.lookups, self.lasting].map(|all| {
            let all = all.into_iter().map(|counting| counting.join().unwrap());
            all.fold(Count::default(), Count::and)
        });
        let inside = count_requests(self.inside);
        let outside = count_requests(self.outside);
        let (mut owned, mut shared) = (BTreeMap::new(), BTreeMap::new());
        for writer in self.writers {
            let written = writer.join().unwrap();
            owned.extend([written.owned]);
            shared
                .extend(written.shared.into_iter().filter_map(|(key, value)| Some((key, value?))));
        }
        for node in &site.cluster.nodes {
            let [private, common] = tables();
            private.wait_for(node.client(), &owned).await.unwrap();
            common.wait_for(node.client(), &shared).await.unwrap();
        }
        Outcome { lookups, inside, outside, lasting }
    }
}

impl Outcome {
    /// Lookups and requests that failed.
    pub(crate) fn failed(&self) -> usize {
        [&self.lookups, &self.inside, &self.outside, &self.lasting]
            .map(|count| count.failed)
            .iter()
            .sum()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { lookups, inside, outside, lasting } = self;
        write!(
            f,
            "lookups {lookups}; requests by virtual address {inside}; by the mesh {outside}; "
        )?;
        write!(f, "by connections that last {lasting}")
    }
}

impl Count {
    pub(crate) fn took(&mut self, result: Result<(), String>, took: Duration) {
        self.tried += 1;
        self.longest = self.longest.max(took);
        if let Err(why) = result {
            self.failed += 1;
            self.examples.push(why);
            self.examples.truncate(EXAMPLES);
        }
    }

    fn and(mut self, other: Self) -> Self {
        self.tried += other.tried;
        self.failed += other.failed;
        self.longest = self.longest.max(other.longest);
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES);
        self
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tried, failed, longest, examples } = self;
        write!(f, "{tried}, failed {failed}")?;
        if !longest.is_zero() {
            write!(f, ", the longest {} ms", longest.as_millis())?;
        }
        if examples.is_empty() { Ok(()) } else { write!(f, " ({})", examples.join("; ")) }
    }
}

/// Stops the clients and counts their requests.
fn count_requests(clients: Vec<web::Load>) -> Count {
    let mut count = Count::default();
    for asked in clients.into_iter().flat_map(|client| client.end().unwrap()) {
        count.took(asked.answer.map(drop), Duration::ZERO);
    }
    count
}

fn tables() -> [Table<'static>; 2] {
    [Table::owner(SCOPE, "own"), Table::cluster(SCOPE, "ours")]
}

/// Writes keys that only this node uses, retrying each write until it is acknowledged.
async fn write(client: Client, name: String, stop: &AtomicBool) -> Written {
    let [own, ours] = tables();
    let mut written = Written { owned: (name.clone(), String::new()), shared: BTreeMap::new() };
    for n in 0_u64.. {
        let (key, value) = (format!("{name}-{}", n % KEYS), n.to_string());
        let there = written.shared.get(&key).is_some_and(Option::is_some);
        let value = (!n.is_multiple_of(WRITES_PER_DELETE) || !there).then_some(value);
        let operation = if value.is_some() { Operation::Upsert } else { Operation::Delete };
        until(&format!("{name} takes a write"), async || {
            let done = ours.write(&client, operation, &key, value.as_deref()).await;
            // A delete counts as done if the row is gone: an earlier attempt may have succeeded although its response
            // was lost.
            if done.is_err() && value.is_none() && !ours.read(&client).await?.contains_key(&key) {
                return Ok(());
            }
            done.map(drop)
        })
        .await
        .unwrap();
        written.shared.insert(key, value);
        let last = n.to_string();
        until(&format!("{name} takes a write"), async || own.put(&client, &name, &last).await)
            .await
            .unwrap();
        written.owned.1 = last;
        if stop.load(Relaxed) {
            break;
        }
        sleep(REQUEST_INTERVAL).await;
    }
    written
}

/// Resolves names in a container. Each must resolve to a live backend or to the virtual address.
fn look_up(mut asker: Asker, vip: Ipv4Addr, backends: &[Ipv4Addr], stop: &AtomicBool) -> Count {
    let mut count = Count::default();
    let tasks = format!("tasks.{SERVICE}");
    while !stop.load(Relaxed) {
        for name in [SERVICE, &tasks] {
            let began = Instant::now();
            let found = asker.addresses(name).map_err(|error| format!("{error:#}"));
            let found = found.and_then(|found| {
                let live = if name == SERVICE { &[vip][..] } else { backends };
                let right = !found.is_empty() && found.iter().all(|address| live.contains(address));
                let in_time = began.elapsed() < DNS_TIMEOUT;
                if right && in_time { Ok(()) } else { Err(format!("{name} was {found:?}")) }
            });
            count.took(found, began.elapsed());
            thread::sleep(REQUEST_INTERVAL);
        }
    }
    count
}
