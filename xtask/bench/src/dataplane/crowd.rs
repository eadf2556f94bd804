//! Compares a host full of endpoints with an empty host: single attaches, bursts of a hundred, restart time
//! and memory.
//!
//! All measurements use the first host. The "empty" host has one endpoint, which keeps the network set up.

use std::{
    net::{IpAddr, SocketAddr, TcpListener},
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use netdb_tests::{dns::Asker, namespaces::inside, wait::WAIT_TIMEOUT};
use netnode_api::{
    endpoints::{AttachEndpoint, EndpointState},
    services::CreateService,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::sleep;
use xtask::{figures::percentile, process};

use super::{
    super::lines::{Line, Unit},
    NETWORK, Testbed,
    connections::{TARGET_PORT, connect},
};

/// The number of endpoints that are attached or detached concurrently.
const BURST: usize = 100;
/// The number of bursts that are timed.
const BURSTS: usize = 3;
const MAX_BACKEND_ROUNDS: u16 = 9;
/// The pause that lets netnode and the kernel finish background work after a burst.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The pause between two requests for the state of an endpoint that is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Compares the first host when it is empty and when it has `count` endpoints. In each state, times `rounds` single
/// attaches.
pub(super) async fn measure(testbed: &mut Testbed, count: usize, rounds: u16) -> Result<Vec<Line>> {
    let make = |nth| testbed.hosts.namespaces.make(&name(nth));
    let sandboxes = (0..count).map(make).collect::<Result<_>>()?;
    let mut crowd = Crowd { testbed, sandboxes };
    eprintln!("endpoints come and go on an empty host");
    let empty = crowd.single_attaches(rounds).await?;
    let backend_empty = crowd.backend_attaches(rounds).await?;
    let (attached_empty, detached_empty) = crowd.bursts(0..BURST).await?;
    eprintln!("{count} endpoints come to it");
    for nth in 0..count - BURST {
        crowd.attach(nth..nth + 1).await?;
    }
    let (attached_full, detached_full) = crowd.bursts(count - BURST..count).await?;
    crowd.attach(count - BURST..count).await?;
    let full = crowd.single_attaches(rounds).await?;
    let memory_full = crowd.resident().await?;
    let backend_full = crowd.backend_attaches(rounds).await?;
    eprintln!("all of them go");
    let all = || (0..count).step_by(BURST).map(|first| first..count.min(first + BURST));
    for burst in all() {
        crowd.detach(burst).await?;
    }
    let memory_after = crowd.resident().await?;
    eprintln!("they come back, and netnode restarts");
    for burst in all() {
        crowd.attach(burst).await?;
    }
    let (stopped, answered) = crowd.restart().await?;
    let memory_fresh = crowd.resident().await?;
    let time = |what, samples: &[Duration]| Line::of(what, Unit::Microseconds, samples);
    let (median, tail) = ratios(&full, &empty).context("there are samples")?;
    Ok(vec![
        time("attach on an empty host", &empty),
        time("attach on a full host", &full),
        Line::new("attach, full / empty: medians", Unit::Share, &[median]).aim(1.5),
        Line::new("attach, full / empty: 99th percentiles", Unit::Share, &[tail]).aim(2.0),
        time("backend attach → in use, empty host", &backend_empty),
        time("backend attach → in use, full host", &backend_full),
        time("100 attached at once, empty host", &attached_empty).aim(500_000.0),
        time("100 detached at once, empty host", &detached_empty).aim(500_000.0),
        time("100 attached at once, full host", &attached_full).aim(1_000_000.0),
        time("100 detached at once, full host", &detached_full).aim(500_000.0),
        time("restart: SIGTERM → netnode has ended", &[stopped]),
        time("restart: start → DNS answers in all containers", &[answered]).aim(2_500_000.0),
        Line::new("resident memory, full host", Unit::Bytes, &[memory_full]),
        Line::new("resident memory, after all are gone", Unit::Bytes, &[memory_after]),
        Line::new("resident memory, full host after a restart", Unit::Bytes, &[memory_fresh]),
    ])
}

/// The sandboxes of the first host. Endpoint N is attached to sandbox N.
struct Crowd<'a> {
    testbed: &'a mut Testbed,
    sandboxes: Vec<PathBuf>,
}

impl Crowd<'_> {
    /// Times attaching one additional endpoint, `rounds` times. The endpoint is detached after each round, because a
    /// bridge has at most 1,023 ports.
    async fn single_attaches(&self, rounds: u16) -> Result<Vec<Duration>> {
        let (node, namespaces) = (self.testbed.node(0)?, &self.testbed.hosts.namespaces);
        let mut samples = Vec::new();
        for round in 0..rounds {
            let name = format!("single{round}");
            let sandbox = namespaces.make(&name)?;
            let began = Instant::now();
            self.attach_ready(name.clone(), &sandbox, None).await?;
            samples.push(began.elapsed());
            node.client().detach_endpoint(NETWORK, &name).await?;
            namespaces.remove(&sandbox)?;
        }
        Ok(samples)
    }

    /// Measures the time from attaching a service's only backend until a container can connect to it, using the
    /// container that netnode updates last. A second service keeps its backend throughout, as in a Compose project.
    async fn backend_attaches(&self, rounds: u16) -> Result<Vec<Duration>> {
        let (client, namespaces) = (self.testbed.node(0)?.client(), &self.testbed.hosts.namespaces);
        let create = async |name: &str| {
            let service =
                CreateService { name: name.into(), network: NETWORK.into(), ..Default::default() };
            let vip: IpAddr = client
                .create_service(&service)
                .await?
                .vips
                .first()
                .context("it has no address")?
                .parse()?;
            anyhow::Ok((namespaces.make(name)?, SocketAddr::new(vip, TARGET_PORT)))
        };
        let ((other, _), (backend, vip)) = (create("other").await?, create("timed").await?);
        self.attach_ready("other-1".into(), &other, Some("other")).await?;
        let server = inside(&backend, || TcpListener::bind(("0.0.0.0", TARGET_PORT)))??;
        // Use the sandbox that netnode updates last. netnode updates sandboxes in path order, and this path sorts after
        // the paths of all the other sandboxes on the host.
        let last = &self.testbed.sandbox(0)?.0;
        let mut samples = Vec::new();
        for _ in 0..rounds.min(MAX_BACKEND_ROUNDS) {
            sleep(SETTLE_TIME).await;
            let began = Instant::now();
            self.attach_ready("timed-1".into(), &backend, Some("timed")).await?;
            while let Err(error) = inside(last, || connect(vip, &server, POLL_INTERVAL))? {
                ensure!(began.elapsed() < WAIT_TIMEOUT, "the backend is not used: {error}");
                sleep(Duration::from_millis(1)).await;
            }
            samples.push(began.elapsed());
            client.detach_endpoint(NETWORK, "timed-1").await?;
        }
        client.detach_endpoint(NETWORK, "other-1").await?;
        for (service, sandbox) in [("other", other), ("timed", backend)] {
            client.remove_service(service).await?;
            namespaces.remove(&sandbox)?;
        }
        Ok(samples)
    }

    /// Times attaching a range of endpoints concurrently, then detaching them concurrently.
    async fn bursts(&self, burst: Range<usize>) -> Result<(Vec<Duration>, Vec<Duration>)> {
        let (mut attached, mut detached) = (Vec::new(), Vec::new());
        for _ in 0..BURSTS {
            sleep(SETTLE_TIME).await;
            attached.push(self.attach(burst.clone()).await?);
            sleep(SETTLE_TIME).await;
            detached.push(self.detach(burst.clone()).await?);
        }
        Ok((attached, detached))
    }

    async fn attach(&self, burst: Range<usize>) -> Result<Duration> {
        let began = Instant::now();
        try_join_all(burst.map(|nth| self.attach_one(nth))).await?;
        Ok(began.elapsed())
    }

    async fn attach_one(&self, nth: usize) -> Result<()> {
        let sandbox = self.sandboxes.get(nth).context("there is this sandbox")?;
        self.attach_ready(name(nth), sandbox, None).await
    }

    /// Attaches an endpoint and polls until it is ready: on a slow machine the request returns before that.
    async fn attach_ready(
        &self,
        name: String,
        sandbox: &Path,
        service: Option<&str>,
    ) -> Result<()> {
        let client = self.testbed.node(0)?.client();
        let (network, netns) = (NETWORK.to_owned(), sandbox.display().to_string());
        let service = service.map(str::to_owned);
        let wanted = AttachEndpoint { network, name, netns, service, ..AttachEndpoint::default() };
        let (mut endpoint, began) = (client.attach_endpoint(&wanted).await?, Instant::now());
        while endpoint.state != EndpointState::Ready {
            ensure!(began.elapsed() < WAIT_TIMEOUT, "{} is {:?}", wanted.name, endpoint.state);
            sleep(POLL_INTERVAL).await;
            endpoint = client.endpoint(&endpoint.id).await?;
        }
        Ok(())
    }

    async fn detach(&self, burst: Range<usize>) -> Result<Duration> {
        let (client, began) = (self.testbed.node(0)?.client(), Instant::now());
        let one = |nth| async move { client.detach_endpoint(NETWORK, &name(nth)).await };
        try_join_all(burst.map(one)).await?;
        Ok(began.elapsed())
    }

    /// Restarts netnode. Returns the time that it takes to stop, and the time from its start until every sandbox has
    /// resolved a name.
    async fn restart(&mut self) -> Result<(Duration, Duration)> {
        // Raise the limit on open files, because one socket per sandbox would exceed the usual limit of 1,024.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
        let askers = self.sandboxes.iter().map(|sandbox| Asker::within(sandbox));
        let askers: Vec<Asker> = askers.collect::<Result<_>>()?;
        let node = self.testbed.cluster.nodes.first_mut().context("there is a node")?;
        sleep(SETTLE_TIME).await;
        let stopping = Instant::now();
        node.terminate().await?;
        let started = Instant::now();
        node.spawn()?;
        for (nth, mut asker) in askers.into_iter().enumerate() {
            asker.wait(&name(nth), |addresses| !addresses.is_empty())?;
        }
        Ok((started - stopping, started.elapsed()))
    }

    /// The resident memory of netnode, in bytes.
    #[allow(clippy::cast_precision_loss, reason = "far less than 2^52 bytes")]
    async fn resident(&self) -> Result<f64> {
        sleep(SETTLE_TIME * 3).await;
        Ok(process::resident(self.testbed.node(0)?.pid().context("netnode runs")?)? as f64)
    }
}

fn name(nth: usize) -> String {
    format!("crowd{nth}")
}

/// Divides the times on the loaded host by those on the empty host. Returns the ratio of the medians and the ratio of
/// the 99th percentiles.
fn ratios(full: &[Duration], empty: &[Duration]) -> Option<(f64, f64)> {
    let ratio =
        |percent| Some(percentile(full, percent)?.div_duration_f64(percentile(empty, percent)?));
    ratio(50).zip(ratio(99))
}
