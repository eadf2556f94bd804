//! `bench policies`: the cost of network policies, compared with an equal network without rules.
//!
//! Clients run on the first host. The second host has the servers with rules, and the third host has the servers
//! without rules. Samples alternate between the two networks, so that noise affects both alike.

mod egress;

use std::{
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use netdb_tests::{
    endpoints::{addresses, create_overlay},
    namespaces::inside,
    wait::WAIT_TIMEOUT,
};
use netnode_api::{
    endpoints::AttachEndpoint,
    policies::{EndpointPolicy, Learn},
};
use tokio::{runtime::Runtime, time::sleep};
use xtask::{netns, process::scheduled};

use super::{
    dataplane::{Testbed, connections},
    lines::{
        Line, Unit, {self},
    },
    programs::Programs,
};

pub(super) const ABOUT: &str =
    "network policies: the cost of a connection, of rule updates and of records";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
/// The maximum cost of a connection with policy rules, relative to one without. `UPDATE_TARGET_US` is the maximum
/// additional CPU time of a rule update.
const CONNECTION_TARGET_RATIO: f64 = 1.1;
const UPDATE_TARGET_US: f64 = 500.0;
/// The number of rules of each server.
const SERVER_RULES: usize = 50;
/// The number of containers on each network. `SERVERS` of them are servers, which all run on one host, so that host has
/// all 1,000 rules.
const CONTAINERS: usize = 200;
const SERVERS: usize = 20;
/// The time that a host gets to receive and apply one change.
const UPDATE_TIME: Duration = Duration::from_millis(50);
/// How long to measure the CPU cost of recording denied connections. The daemon's periodic reconciliation runs twice in
/// that time.
const RECORDS_TIME: Duration = Duration::from_secs(20);
/// The name of the service that all client containers belong to. It sorts after the other service names, so the rule
/// that allows it is evaluated last.
const CLIENTS: &str = "web";
const PORT: u16 = 80;

#[derive(Args)]
pub(crate) struct Options {
    /// Number of samples of each figure
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u16).range(1..=40))]
    rounds: u16,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process in the new namespaces
    #[arg(long, hide = true)]
    apart: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        return Runtime::new().context("starting a runtime")?.block_on(apart(options));
    }
    if let Some(why) = netns::missing() {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    options.programs.build()?;
    netns::again(LIMIT)
}

async fn apart(options: &Options) -> Result<ExitCode> {
    let mut testbed = Testbed::make(&options.programs).await?;
    let outside = testbed.hosts.add()?;
    let measured = async {
        let egress = egress::measure(&testbed, &outside, options.rounds).await?;
        anyhow::Ok([measure(&testbed, options.rounds).await?, egress].concat())
    };
    let lines = measured.await.inspect_err(|_| eprintln!("{}", testbed.cluster.tails()))?;
    println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
    Ok(ExitCode::SUCCESS)
}

async fn measure(testbed: &Testbed, rounds: u16) -> Result<Vec<Line>> {
    let networks = [
        Network { testbed, name: "plain", server_host: 2, has_rules: false },
        Network { testbed, name: "restricted", server_host: 1, has_rules: true },
    ];
    let pairs = [networks[0].create().await?, networks[1].create().await?];
    let [mut connections, mut starts, mut stops] = <[[Vec<f64>; 2]; 3]>::default();
    eprintln!("connections to a server with {SERVER_RULES} rules");
    for _ in 0..rounds {
        for ((client, server), samples) in pairs.iter().zip(&mut connections) {
            samples.push(time_connection(client, server)?);
        }
    }
    let mut learning = Vec::new();
    for _ in 0..rounds {
        let ((client, server), mut times) = (&pairs[0], Vec::new());
        for duration_s in [LIMIT.as_secs(), 0] {
            networks[0].learn(duration_s).await?;
            times.push(time_connection(client, server)?);
        }
        learning.extend(times.first().zip(times.last()).map(|(with, without)| with / without));
    }
    eprintln!("containers start and stop next to {CONTAINERS} others");
    for network in &networks {
        for number in 1..SERVERS {
            network.start_server(number).await?;
        }
        for number in SERVERS + 1..CONTAINERS {
            network.start(0, &format!("peer{number}"), &format!("service{number}"), None).await?;
        }
    }
    for round in 0..rounds {
        let samples = starts.iter_mut().zip(&mut stops);
        for ((network, (_, server)), (starts, stops)) in networks.iter().zip(&pairs).zip(samples) {
            let (start, stop) = network.time_updates(&format!("client{round}"), server).await?;
            starts.push(start);
            stops.push(stop);
        }
    }
    eprintln!("records of denied and learned connections");
    let records = measure_records(&networks, &pairs[1], &learning).await?;
    let time = |what, samples: &[f64]| Line::new(what, Unit::Microseconds, samples);
    let compare = |[plain, restricted]: &[Vec<f64>; 2], by: fn((&f64, &f64)) -> f64| {
        restricted.iter().zip(plain).map(by).collect::<Vec<_>>()
    };
    let added = |samples| compare(samples, |(with, without)| (with - without).max(0.0));
    let ratios = compare(&connections, |(with, without)| with / without);
    let rules = vec![
        time("connection, no rules", &connections[0]),
        time("connection, 50 rules", &connections[1]),
        Line::new("connection, 50 rules / no rules", Unit::Share, &ratios)
            .aim(CONNECTION_TARGET_RATIO),
        time("remote container starts: CPU, no rules", &starts[0]),
        time("remote container starts: added by 1,000 rules", &added(&starts))
            .aim(UPDATE_TARGET_US),
        time("remote container stops: CPU, no rules", &stops[0]),
        time("remote container stops: added by 1,000 rules", &added(&stops)).aim(UPDATE_TARGET_US),
    ];
    Ok(rules.into_iter().chain(records).collect())
}

/// Measures netnode's CPU time per second while it records a flood of denied packets, and on the clients' host while it
/// learns connections.
async fn measure_records(
    [plain, restricted]: &[Network<'_>; 2],
    (client, server): &(PathBuf, TcpListener),
    learning: &[f64],
) -> Result<Vec<Line>> {
    let cpu_us_per_s = async |host: usize, load: &dyn Fn() -> Result<()>| {
        let pid = plain.testbed.node(host)?.pid().context("netnode has stopped")?;
        let (before, began) = (scheduled(pid)?.ran, Instant::now());
        while began.elapsed() < RECORDS_TIME {
            load()?;
        }
        let used = scheduled(pid)?.ran.saturating_sub(before);
        anyhow::Ok([used.as_secs_f64() * 1e6 / began.elapsed().as_secs_f64()])
    };
    let (socket, to) = (inside(client, || UdpSocket::bind("0.0.0.0:0"))??, server.local_addr()?);
    let flood = || Ok(socket.send_to(b"?", to).map(drop)?);
    let idle = || {
        std::thread::sleep(RECORDS_TIME);
        Ok(())
    };
    let time = |what, samples: [f64; 1]| Line::new(what, Unit::Microseconds, &samples);
    let mut lines = vec![
        Line::new("connection, learning / not learning", Unit::Share, learning),
        time("CPU per second, idle", cpu_us_per_s(restricted.server_host, &idle).await?),
        time(
            "CPU per second, flood of denied packets",
            cpu_us_per_s(restricted.server_host, &flood).await?,
        ),
        time("CPU per second, 180 containers not learning", cpu_us_per_s(0, &idle).await?),
    ];
    plain.learn(LIMIT.as_secs()).await?;
    lines.push(time("CPU per second, 180 containers learning", cpu_us_per_s(0, &idle).await?));
    Ok(lines)
}

struct Network<'a> {
    testbed: &'a Testbed,
    name: &'static str,
    server_host: usize,
    has_rules: bool,
}

impl Network<'_> {
    /// Creates the network with a client and a server, and checks that its rules are in effect.
    async fn create(&self) -> Result<(PathBuf, TcpListener)> {
        create_overlay(&self.testbed.cluster.nodes, self.name).await?;
        let (sandbox, address) = self.start_server(0).await?;
        let server = inside(&sandbox, || TcpListener::bind(address))??;
        let (client, _) = self.start(0, "client", CLIENTS, None).await?;
        inside(&client, || connect(&server))??;
        let closed = SocketAddr::new(address.ip(), PORT + 1);
        let probe = inside(&client, || TcpStream::connect_timeout(&closed, UPDATE_TIME * 4))?;
        let is_dropped = probe.is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut);
        ensure!(is_dropped || !self.has_rules, "these programs do not enforce network policies");
        Ok((client, server))
    }

    async fn learn(&self, duration_s: u64) -> Result<()> {
        self.testbed.node(0)?.client().learn(self.name, &Learn { duration_s }).await?;
        Ok(())
    }

    /// Starts a server container. All its policy rules use the same port, so that every rule has to look up the
    /// client's address.
    async fn start_server(&self, number: usize) -> Result<(PathBuf, SocketAddr)> {
        let others = (1..SERVER_RULES)
            .map(|nth| format!("service{}", (number * SERVER_RULES + nth) % CONTAINERS));
        let rules = others.chain([CLIENTS.into()]).map(|peer| format!("{peer}:{PORT}"));
        let allow = self.has_rules.then(|| rules.collect::<Vec<_>>().join(","));
        let (name, service) = (format!("server{number}"), format!("service{number}"));
        self.start(self.server_host, &name, &service, allow).await
    }

    async fn start(
        &self,
        host: usize,
        name: &str,
        service: &str,
        allow: Option<String>,
    ) -> Result<(PathBuf, SocketAddr)> {
        let sandbox = self.testbed.hosts.namespaces.make(&format!("{}-{name}", self.name))?;
        let request = AttachEndpoint {
            network: self.name.into(),
            name: name.into(),
            netns: sandbox.display().to_string(),
            policy: EndpointPolicy { services: vec![service.into()], allow, ..Default::default() },
            ..AttachEndpoint::default()
        };
        let endpoint = self.testbed.node(host)?.client().attach_endpoint(&request).await?;
        let address = *addresses(&endpoint)?.first().context("the endpoint has no address")?;
        Ok((sandbox, SocketAddr::new(address, PORT)))
    }

    /// The CPU time of netnode on the servers' host while a client starts and while it stops, in microseconds.
    async fn time_updates(&self, name: &str, server: &TcpListener) -> Result<(f64, f64)> {
        let pid = self.testbed.node(self.server_host)?.pid().context("netnode has stopped")?;
        let cpu_us = || scheduled(pid).map(|times| times.ran.as_secs_f64() * 1e6);
        let before = cpu_us()?;
        let (client, _) = self.start(0, name, CLIENTS, None).await?;
        sleep(UPDATE_TIME).await;
        inside(&client, || connect(server))??;
        let started = cpu_us()?;
        self.testbed.node(0)?.client().detach_endpoint(self.name, name).await?;
        sleep(UPDATE_TIME).await;
        Ok((started - before, cpu_us()? - started))
    }
}

fn time_connection(client: &Path, server: &TcpListener) -> Result<f64> {
    connections::time_connection(client, server.local_addr()?, server)
}

fn connect(server: &TcpListener) -> Result<()> {
    connections::connect(server.local_addr()?, server, WAIT_TIMEOUT)
}
