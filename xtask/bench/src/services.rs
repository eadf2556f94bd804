//! `bench services`: the cost of load balancing. Measures the rules for many services in one sandbox,
//! connections through a virtual IP compared with direct connections, and the time until another host uses a
//! new backend.
//!
//! xtask re-executes itself in new namespaces, so the machine is not changed.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Command, ExitCode},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use netdb_tests::namespaces::inside;
use netnode_api::{endpoints::AttachEndpoint, services::CreateService};
use serde::Deserialize;
use tokio::runtime::Runtime;
use xtask::{
    netns,
    shell::{cargo, target_dir},
};

use super::{
    dataplane::{NETWORK, Testbed, wire},
    lines::{
        Line, Unit, {self},
    },
    programs::{Programs, build_shell},
};

pub(super) const ABOUT: &str = "load balancing: rules of many services, connections by a virtual address, how soon a backend is used";

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
/// The target time for adding or removing one backend, in microseconds. `FIRST_USE_TARGET_US` is the target time until
/// another host uses a new backend.
const CHANGE_TARGET_US: f64 = 1_000.0;
const FIRST_USE_TARGET_US: f64 = 10_000.0;
/// The target for loading many services: the maximum ratio of total CPU time to kernel CPU time.
const LOAD_TARGET_RATIO: f64 = 1.5;
/// The number of throughput comparisons. Each has one TCP stream directly to the backend and one through the virtual
/// IP.
const PAIRS: u32 = 15;
const SERVICE: &str = "served";
/// How long a new backend may take to be used.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Options {
    /// Number of backends to attach and detach
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
    /// Seconds of TCP streaming, both through the virtual IP and directly
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    #[command(flatten)]
    programs: Programs,
    /// Print the result as JSON; progress stays on standard error
    #[arg(long)]
    json: bool,
    /// Internal: this is the child process in the new namespaces
    #[arg(long, hide = true)]
    apart: bool,
}

/// The cost of loading and changing the load-balancing rules, measured for a given number of services.
#[derive(Deserialize)]
struct Rules {
    load_us: Vec<f64>,
    /// The user and system CPU time spent loading the rules, in clock ticks, summed over all repetitions.
    load_ticks: [u32; 2],
    change_us: Vec<f64>,
    memory_bytes: f64,
    direct_us: Vec<f64>,
    balanced_us: Vec<f64>,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    if options.apart {
        return apart(options);
    }
    if let Some(why) = netns::missing() {
        eprintln!("SKIPPED: {why}");
        return Ok(ExitCode::FAILURE);
    }
    options.programs.build()?;
    eprintln!("Building the example that loads rules (release).");
    let example = ["--package=netnode", "--example=balance"];
    build_shell().run(cargo(["build", "--release"]).args(example))?;
    netns::again(LIMIT)
}

fn apart(options: &Options) -> Result<ExitCode> {
    eprintln!("rules for many services");
    let mut lines = rules()?;
    let runtime = Runtime::new().context("starting a runtime")?;
    runtime.block_on(async {
        let testbed = Testbed::make(&options.programs).await?;
        let measured = on_hosts(&testbed, options).await;
        if measured.is_err() {
            eprintln!("{}", testbed.cluster.tails());
        }
        lines.extend(measured?);
        println!("{}", if options.json { lines::json(&lines)? } else { lines::table(&lines) });
        Ok(ExitCode::SUCCESS)
    })
}

fn rules() -> Result<Vec<Line>> {
    let done = Command::new(target_dir().join("release/examples/balance")).output()?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let mut all: BTreeMap<String, Rules> = serde_json::from_slice(&done.stdout)?;
    let mut take = |count: &str| all.remove(count).with_context(|| format!("no {count} services"));
    let (few, some, many) = (take("100")?, take("1000")?, take("10000")?);
    let line = |what, samples: &[f64]| Line::new(what, Unit::Microseconds, samples);
    let share: Vec<f64> =
        many.balanced_us.iter().zip(&many.direct_us).map(|(by, direct)| by / direct).collect();
    let [own, kernels] = many.load_ticks.map(f64::from);
    let over_kernel = (own + kernels) / kernels;
    Ok(vec![
        line("100 services × 10: all loaded and compared", &few.load_us),
        line("1,000 services × 10: all loaded and compared", &some.load_us),
        line("10,000 services × 10: all loaded and compared", &many.load_us),
        Line::new("the same: processor time over the kernel's", Unit::Share, &[over_kernel])
            .aim(LOAD_TARGET_RATIO),
        line("100 services: one backend more or less", &few.change_us).aim(CHANGE_TARGET_US),
        line("1,000 services: one backend more or less", &some.change_us).aim(CHANGE_TARGET_US),
        line("10,000 services: one backend more or less", &many.change_us).aim(CHANGE_TARGET_US),
        Line::new("10,000 services × 10: bytes in the kernel", Unit::Bytes, &[many.memory_bytes]),
        line("connection, direct", &many.direct_us),
        line("connection by one of 10,000 virtual addresses", &many.balanced_us),
        Line::new("connection, by virtual address over direct", Unit::Share, &share),
    ])
}

async fn on_hosts(testbed: &Testbed, options: &Options) -> Result<Vec<Line>> {
    let wanted = CreateService {
        name: SERVICE.to_owned(),
        network: NETWORK.to_owned(),
        ..CreateService::default()
    };
    let service = testbed.node(0)?.client().create_service(&wanted).await?;
    let vip: IpAddr = service.vips.first().context("it has an address")?.parse()?;
    eprintln!("{} backends come and go", options.rounds);
    let mut used = Vec::new();
    for round in 0..=options.rounds {
        let took = time_new_backend(testbed, vip, &format!("b{round}")).await?;
        // Discard the first round, because it runs with cold caches.
        used.extend((round > 0).then_some(took));
    }
    eprintln!("TCP streams by the virtual address, beside direct ones");
    let client = &testbed.sandbox(0)?.0;
    let sandbox = testbed.hosts.namespaces.make("stays")?;
    let backend = attach(testbed, "stays", &sandbox).await?;
    first_answer(client, SocketAddr::new(vip, backend.port()), &sandbox, backend)?;
    let (mut direct, mut balanced, mut share) = (Vec::new(), Vec::new(), Vec::new());
    let time = Duration::from_secs(options.seconds) / PAIRS;
    for _ in 0..PAIRS {
        let plain = wire::stream(client, &sandbox, backend.ip(), backend.ip(), time)?;
        let through = wire::stream(client, &sandbox, backend.ip(), vip, time)?;
        direct.push(plain);
        balanced.push(through);
        share.push(through / plain);
    }
    Ok(vec![
        Line::of("attach has returned → used from another host", Unit::Microseconds, &used)
            .aim(FIRST_USE_TARGET_US),
        Line::new("TCP, direct", Unit::Gigabits, &direct),
        Line::new("TCP by the virtual address", Unit::Gigabits, &balanced),
        Line::new("TCP, by virtual address over direct", Unit::Share, &share),
    ])
}

/// Attaches a backend on the second host; returns the address to serve at.
async fn attach(testbed: &Testbed, name: &str, sandbox: &Path) -> Result<SocketAddr> {
    let wanted = AttachEndpoint {
        network: NETWORK.to_owned(),
        name: name.to_owned(),
        netns: sandbox.display().to_string(),
        service: Some(SERVICE.to_owned()),
        ..AttachEndpoint::default()
    };
    let endpoint = testbed.node(1)?.client().attach_endpoint(&wanted).await?;
    let address = *netdb_tests::endpoints::addresses(&endpoint)?.first().context("an address")?;
    Ok(SocketAddr::new(address, PORT))
}

const PORT: u16 = 80;

/// The time from the end of a backend's attach until it gets a connection from another host.
async fn time_new_backend(testbed: &Testbed, vip: IpAddr, name: &str) -> Result<Duration> {
    let sandbox = testbed.hosts.namespaces.make(name)?;
    let client = testbed.sandbox(0)?.0.clone();
    let listener = inside(&sandbox, || TcpListener::bind(("0.0.0.0", PORT)))??;
    let dial = thread::spawn(move || connected(&client, SocketAddr::new(vip, PORT)));
    attach(testbed, name, &sandbox).await?;
    let returned = Instant::now();
    let met = tokio::task::spawn_blocking(move || dial.join()).await?;
    let met = met.map_err(|_| anyhow!("who connects was lost"))??;
    drop(listener);
    testbed.node(1)?.client().detach_endpoint(NETWORK, name).await?;
    testbed.hosts.namespaces.remove(&sandbox)?;
    Ok(met.saturating_duration_since(returned))
}

/// Retries until a connection succeeds; returns the time of success.
fn connected(from: &Path, to: SocketAddr) -> Result<Instant> {
    inside(from, || {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        loop {
            match TcpStream::connect_timeout(&to, CONNECT_TIMEOUT) {
                Ok(_) => return Ok(Instant::now()),
                Err(error) if Instant::now() > deadline => return Err(error.into()),
                Err(_) => thread::sleep(Duration::from_micros(200)),
            }
        }
    })?
}

/// Listens on `backend`, and waits until a connection from `client` to the virtual IP succeeds. Returns the time of
/// that connection.
fn first_answer(client: &Path, vip: SocketAddr, at: &Path, backend: SocketAddr) -> Result<Instant> {
    let _listener = inside(at, || TcpListener::bind(backend))??;
    connected(client, vip)
}
