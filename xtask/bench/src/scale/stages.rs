//! The measurements in a network of one size. After each, the daemon's kernel state and DNS answers are checked.

use std::{
    ops::Range,
    path::PathBuf,
    slice,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use netdb_core::node::{Operation, Write};
use netdb_tests::{
    binaries::Binaries,
    cluster::Cluster,
    dns::Asker,
    endpoints::plug,
    hosts::Host,
    namespaces::Namespaces,
    node::{LAN_PROFILE, Node},
    wait::until_in,
};
use netnode_api::networks::CreateNetwork;
use tokio::{sync::Mutex, time::sleep};
use xtask::{
    figures::{Unit, percentile},
    process,
};

use super::{
    CHANGE_CPU, JOIN, JOIN_MEMORY, TENTH_LOST,
    hosts::{Generator, address, now},
    model::{ENDPOINTS_PER_HOST, Model, NETWORK, SUBNET},
};
use crate::testbed::progress;

const BURST: usize = 1_000;
const RESTARTED_ENDPOINTS: u32 = 15;
/// The interval at which the daemon's CPU time is read.
const WINDOW: Duration = Duration::from_millis(100);
/// After a fault, the daemon's work comes in bursts, so it counts as idle only after this longer window.
const LONG_WINDOW: Duration = Duration::from_secs(2);
/// A daemon finishes its start 20 seconds after it has reached a peer, by removing kernel entries that have no row.
const STARTUP_TIME: Duration = Duration::from_secs(25);
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The daemon tests its path to each new host, one after the other at this interval.
const PATH_TEST_SPACING: Duration = Duration::from_millis(50);

/// The name, unit and samples of a figure.
pub(super) type Figure = (String, Unit, Vec<f64>);

pub(super) struct Run {
    pub(super) cluster: Cluster,
    pub(super) figures: Vec<Figure>,
    generator: Arc<Mutex<Generator>>,
    model: Model,
    sandboxes: Vec<PathBuf>,
}

impl Run {
    /// Starts a daemon that is in the cluster, but not yet on the network.
    pub(super) async fn start(binaries: Binaries, host: &Host, endpoints: u32) -> Result<Self> {
        let mut cluster = Cluster::on_hosts(binaries, slice::from_ref(host), LAN_PROFILE).await?;
        let token = cluster.token().to_owned();
        let node = cluster.nodes.first_mut().context("the cluster is empty")?;
        // The generated hosts don't speak WireGuard.
        node.netdbctl(&["wireguard", "off"]).await?.succeeded()?;
        let request = CreateNetwork {
            name: NETWORK.to_owned(),
            driver: "overlay".to_owned(),
            subnets: vec![SUBNET.to_owned()],
            ip_ranges: vec![SUBNET.replace("/16", "/18")],
            ..CreateNetwork::default()
        };
        let model = Model::new(&node.client().create_network(&request).await?.id, endpoints)?;
        let generator = Generator::join(node.address(), &token).await?;
        generator.lock().await.hub().attach(now(), &model.scope)?;
        until("the hub is in sync", async || {
            ensure!(generator.lock().await.hub().networks().iter().all(|network| network.synced));
            Ok(())
        })
        .await?;
        // The hub doesn't respond while the rows are generated.
        node.terminate().await?;
        populate(&mut *generator.lock().await, &model)?;
        progress("the rows are generated");
        // The packaged service sets this variable too.
        node.set("MALLOC_ARENA_MAX", "2");
        node.start().await?;
        Ok(Self { cluster, figures: Vec::new(), generator, model, sandboxes: Vec::new() })
    }

    pub(super) async fn measure(&mut self, namespaces: &Namespaces) -> Result<()> {
        let hosts = self.model.hosts;
        let members = usize::try_from(hosts)? + 2;
        until("the daemon knows all hosts", async || self.node()?.wait_alive(members).await)
            .await?;
        progress("the daemon knows all hosts");
        let last = format!("s{}", self.model.services - 1);
        until("the services have arrived", async || {
            Ok(self.node()?.client().service(&last).await?)
        })
        .await?;
        self.wait_quiet(WINDOW).await?;
        self.join(namespaces).await?;
        sleep(PATH_TEST_SPACING * hosts + Duration::from_secs(2)).await;
        self.idle().await?;
        // Each distinct number of backends has a rule. All services have ten backends, so these changes alter the rules.
        self.single_changes("remote start or stop that alters rules, CPU").await?;
        // While another service has nine backends, the same changes alter only set elements.
        let other = hosts * ENDPOINTS_PER_HOST - 1;
        self.change_and_check(other, Operation::Delete).await?;
        self.single_changes(CHANGE_CPU).await?;
        self.change_and_check(other, Operation::Upsert).await?;
        self.restart().await?;
        self.lose("one host lost", 0..1).await?;
        let first_survivor = 1 + hosts.div_ceil(10);
        self.lose(TENTH_LOST, 1..first_survivor).await?;
        self.burst(first_survivor).await
    }

    async fn join(&mut self, namespaces: &Namespaces) -> Result<()> {
        let mut times = Vec::new();
        for index in 0..ENDPOINTS_PER_HOST {
            let name = format!("local{index}-{}", self.model.hosts);
            let sandbox = namespaces.make(&name)?;
            let (began, cpu) = (Instant::now(), self.cpu()?);
            plug(self.node()?, NETWORK, &name, &sandbox).await?;
            self.sandboxes.push(sandbox);
            if index > 0 {
                times.push(micros(began.elapsed()));
                continue;
            }
            self.wait_names(self.model.running.last().copied().as_slice()).await?;
            let cpu = self.cpu()?.saturating_sub(cpu);
            let complete = self.check().await?;
            self.record_times(JOIN, complete - began, cpu);
            self.record_memory(JOIN_MEMORY)?;
        }
        self.record("local attach", Unit::Microseconds, times);
        self.record_memory("memory with 20 containers")?;
        self.check().await.map(drop)
    }

    async fn idle(&mut self) -> Result<()> {
        let before = self.cpu()?;
        sleep(IDLE_TIME).await;
        let share = self.cpu()?.saturating_sub(before).div_duration_f64(IDLE_TIME);
        self.record("idle, CPU", Unit::Millionths, vec![share * 1e6]);
        Ok(())
    }

    /// Each sample includes the idle CPU time of at least one [`WINDOW`].
    async fn single_changes(&mut self, what: &str) -> Result<()> {
        let (mut samples, mut asker) = (Vec::new(), self.asker()?);
        for endpoint in 0..RESTARTED_ENDPOINTS {
            for operation in [Operation::Delete, Operation::Upsert] {
                let push = self.change(endpoint, operation).await?;
                let before = self.precise_cpu()?;
                self.send(endpoint, push).await;
                self.wait_quiet(WINDOW).await?;
                let used = self.precise_cpu()?.saturating_sub(before);
                samples.push(micros(used));
                until("DNS has the change", async || self.model.check_name(&mut asker, endpoint))
                    .await?;
            }
        }
        self.record(what, Unit::Microseconds, samples);
        self.check().await.map(drop)
    }

    async fn change_and_check(&mut self, endpoint: u32, operation: Operation) -> Result<()> {
        let push = self.change(endpoint, operation).await?;
        self.send(endpoint, push).await;
        self.check().await.map(drop)
    }

    async fn restart(&mut self) -> Result<()> {
        let node = self.cluster.nodes.first_mut().context("the cluster is empty")?;
        node.terminate().await?;
        let began = Instant::now();
        node.start().await?;
        let one_per_host: Vec<_> = (0..self.model.hosts).collect();
        self.wait_names(&one_per_host).await?;
        let took = began.elapsed();
        sleep(STARTUP_TIME).await;
        self.finish("restart", took, Duration::ZERO).await
    }

    async fn lose(&mut self, what: &str, hosts: Range<u32>) -> Result<()> {
        let (began, hosts_began, cpu) = (Instant::now(), now().mono, self.cpu()?);
        let mut generator = self.generator.lock().await;
        hosts.clone().for_each(|host| generator.remove_host(host));
        drop(generator);
        let model = &mut self.model;
        let (mut lost, running) =
            model.running.iter().partition(|it| hosts.contains(&model.host_of(**it)));
        model.running = running;
        model.lost.append(&mut lost);
        // A host's first endpoint has the number of the host.
        self.wait_names(&hosts.collect::<Vec<_>>()).await?;
        let (took, by_hosts) = (began.elapsed(), now().mono.since(hosts_began));
        self.record(
            &format!("{what}, by the hosts' clock"),
            Unit::Microseconds,
            vec![micros(by_hosts)],
        );
        self.finish(what, took, cpu).await
    }

    async fn burst(&mut self, first_host: u32) -> Result<()> {
        let unused = self.model.hosts * ENDPOINTS_PER_HOST..;
        let endpoints: Vec<_> =
            unused.filter(|it| self.model.host_of(*it) >= first_host).take(BURST).collect();
        let (began, cpu) = (Instant::now(), self.cpu()?);
        for endpoint in &endpoints {
            let push = self.change(*endpoint, Operation::Upsert).await?;
            self.send(*endpoint, push).await;
        }
        self.wait_names(&endpoints).await?;
        self.finish("1,000 remote starts", began.elapsed(), cpu).await
    }

    /// Records how long a step `took` until DNS was right, and the CPU time from the reading `cpu` until the daemon is idle.
    async fn finish(&mut self, what: &str, took: Duration, cpu: Duration) -> Result<()> {
        self.wait_quiet(LONG_WINDOW).await?;
        self.record_times(what, took, self.cpu()?.saturating_sub(cpu));
        self.check().await.map(drop)
    }

    async fn change(&mut self, endpoint: u32, operation: Operation) -> Result<Vec<u8>> {
        let Model { running, stopped, .. } = &mut self.model;
        let (from, to) =
            if operation == Operation::Delete { (running, stopped) } else { (stopped, running) };
        from.remove(&endpoint);
        to.insert(endpoint);
        let write = Write { operation, ..self.model.endpoint_row(endpoint)? };
        self.generator.lock().await.write(self.model.host_of(endpoint), &write)
    }

    async fn send(&self, endpoint: u32, push: Vec<u8>) {
        self.generator.lock().await.send_to_daemon(address(self.model.host_of(endpoint)), push);
    }

    async fn wait_names(&self, endpoints: &[u32]) -> Result<()> {
        let mut asker = self.asker()?;
        for endpoint in endpoints {
            until("DNS has the change", async || self.model.check_name(&mut asker, *endpoint))
                .await?;
        }
        Ok(())
    }

    /// Waits until the daemon has used less than a tenth of a core during one `window`.
    async fn wait_quiet(&self, window: Duration) -> Result<()> {
        until("the daemon is idle", async || {
            let before = self.precise_cpu()?;
            sleep(window).await;
            let used = self.precise_cpu()?.saturating_sub(before);
            ensure!(used < window / 10, "it ran for {used:?} of {window:?}");
            Ok(())
        })
        .await
    }

    /// Checks the tunnel and the newest container until they are right. Returns when the successful check began.
    async fn check(&self) -> Result<Instant> {
        let overlay = self.node()?.state_dir().join("namespaces").join(self.model.scope.as_str());
        until("the kernel and DNS match the rows", async || {
            let began = Instant::now();
            self.model.check_backends(self.sandbox()?)?;
            self.model.check_tunnel(&overlay)?;
            self.model.check_names(&mut self.asker()?)?;
            Ok(began)
        })
        .await
    }

    fn record_times(&mut self, what: &str, took: Duration, cpu: Duration) {
        self.record(what, Unit::Microseconds, vec![micros(took)]);
        self.record(&format!("{what}, CPU"), Unit::Microseconds, vec![micros(cpu)]);
    }

    fn record_memory(&mut self, what: &str) -> Result<()> {
        let bytes = u32::try_from(process::resident(self.pid()?)?)?;
        self.record(what, Unit::BinaryBytes, vec![bytes.into()]);
        Ok(())
    }

    fn record(&mut self, what: &str, unit: Unit, samples: Vec<f64>) {
        progress(&format!("{what}: {}", unit.show(percentile(&samples, 50).unwrap_or_default())));
        self.figures.push((what.to_owned(), unit, samples));
    }

    fn node(&self) -> Result<&Node> {
        self.cluster.nodes.first().context("the cluster is empty")
    }

    fn pid(&self) -> Result<u32> {
        self.node()?.pid().context("the daemon is not running")
    }

    fn cpu(&self) -> Result<Duration> {
        process::cpu(self.pid()?)
    }

    /// The CPU time for short intervals. It omits threads that have ended.
    fn precise_cpu(&self) -> Result<Duration> {
        Ok(process::scheduled(self.pid()?)?.ran)
    }

    fn sandbox(&self) -> Result<&PathBuf> {
        self.sandboxes.last().context("no container is attached")
    }

    fn asker(&self) -> Result<Asker> {
        Asker::within(self.sandbox()?)
    }
}

fn populate(generator: &mut Generator, model: &Model) -> Result<()> {
    for service in 0..model.services {
        generator.hub().write(now(), &model.service_row(service)?)?;
    }
    generator.add_hosts(model.hosts, &model.scope)?;
    for host in 0..model.hosts {
        generator.write(host, &model.peer_row(host)?)?;
    }
    for endpoint in &model.running {
        generator.write(model.host_of(*endpoint), &model.endpoint_row(*endpoint)?)?;
    }
    Ok(())
}

async fn until<T>(what: &str, probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    until_in(Duration::from_mins(2), what, probe).await
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
