//! Measures the overlay's round-trip time and TCP throughput, compared with the underlay.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::mpsc::sync_channel,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use netdb_tests::{
    hosts::{Host, Hosts},
    namespaces::{by_hand, inside},
    ping::round_trips,
};

use super::super::lines::{Line, Unit};

/// The number of pings that one measurement sends over the underlay, and again over the overlay.
const PINGS: u16 = 100;
/// The number of measurement pairs, each with one underlay and one overlay measurement. The machine's speed varies from
/// second to second, and pairing makes that variation affect both alike.
const PAIRS: u32 = 45;
/// The size of a read or write, in bytes.
const CHUNK: usize = 128 << 10;
/// Reference results for Docker Swarm's overlay, measured on a similar machine in October 2026.
const SWARM: Medians =
    Medians { plain_trip: 54.0, trip: 97.0, plain_rate: 11.1, rate: 9.8, share: 0.88 };

/// A path from one network namespace to another.
pub(super) struct NetPath {
    /// The sender's network namespace.
    pub(super) from: PathBuf,
    /// The receiver's network namespace, which has `address`.
    pub(super) to: PathBuf,
    pub(super) address: IpAddr,
}

/// An overlay and its underlay.
pub(super) struct Layers {
    pub(super) plain: NetPath,
    pub(super) through: NetPath,
}

/// Round trips, and rates in gigabits per second.
#[derive(Default)]
struct Measured {
    plain_trips: Vec<Duration>,
    trips: Vec<Duration>,
    plain_rates: Vec<f64>,
    rates: Vec<f64>,
    /// The overlay's throughput divided by the underlay's, for each pair of consecutive measurements.
    shares: Vec<f64>,
}

/// The median round-trip times (in microseconds) and throughputs (in gigabits per second) of another overlay, used as a
/// baseline.
struct Medians {
    plain_trip: f64,
    trip: f64,
    plain_rate: f64,
    rate: f64,
    share: f64,
}

/// Measures netnode's overlay, routed veth pairs and, if given, Swarm's overlay, alternating between them. `time` is
/// the total streaming time for each.
pub(super) fn measure(
    ours: &Layers,
    unencrypted: &Layers,
    routed: &Layers,
    swarm: Option<&Layers>,
    time: Duration,
) -> Result<Vec<Line>> {
    let [mut measured, mut plain, mut limit, mut beside] = <[Measured; 4]>::default();
    let mut all = vec![(ours, &mut measured), (unencrypted, &mut plain), (routed, &mut limit)];
    all.extend(swarm.map(|theirs| (theirs, &mut beside)));
    for _ in 0..PAIRS {
        for (layers, measured) in &mut all {
            measured.pair(layers, time / PAIRS)?;
        }
    }
    let (theirs, whose) = match swarm {
        Some(_) => (beside.medians(), "swarm, here and now"),
        None => (SWARM, "swarm, on such a machine"),
    };
    let mut lines = measured.lines(&theirs, whose);
    lines.extend(plain.unencrypted_lines(&theirs, whose));
    let Medians { plain_trip, trip, rate, share, .. } = limit.medians();
    lines.extend([
        Line::new(
            "round trip, what routed veth pairs add",
            Unit::Microseconds,
            &[trip - plain_trip],
        ),
        Line::new("TCP through routed veth pairs", Unit::Gigabits, &[rate]),
        Line::new("TCP, routed veth pairs over underlay", Unit::Share, &[share]),
    ]);
    Ok(lines)
}

impl Layers {
    /// Adds two hosts that route between their containers without a tunnel, a bridge or a packet filter. No container
    /// network that uses veth pairs can be faster.
    pub(super) fn routed(hosts: &mut Hosts) -> Result<Self> {
        let (first, second) = (hosts.add()?, hosts.add()?);
        let container = |own: u8, host: &Host, (other, via): (u8, &Host)| -> Result<PathBuf> {
            let sandbox = hosts.namespaces.make(&format!("routed{own}"))?;
            for (namespace, command) in [
                (
                    &host.namespace,
                    format!(
                        "ip link add inner up type veth peer name eth0 netns {}",
                        sandbox.display()
                    ),
                ),
                (&host.namespace, format!("ip address add 10.99.{own}.1/24 dev inner")),
                (&host.namespace, format!("ip route add 10.99.{other}.0/24 via {}", via.address)),
                (&host.namespace, "sysctl -w net.ipv4.ip_forward=1".to_owned()),
                (&sandbox, format!("ip address add 10.99.{own}.2/24 dev eth0")),
                (&sandbox, "ip link set eth0 up".to_owned()),
                (&sandbox, format!("ip route add default via 10.99.{own}.1")),
            ] {
                by_hand(namespace, &command)?;
            }
            Ok(sandbox)
        };
        let (from, to) = (container(1, &first, (2, &second))?, container(2, &second, (1, &first))?);
        let through = NetPath { from, to, address: [10, 99, 2, 2].into() };
        Ok(Self { plain: NetPath::between_hosts(&first, &second), through })
    }
}

impl NetPath {
    pub(super) fn between_hosts(from: &Host, to: &Host) -> Self {
        let address = IpAddr::V4(to.address);
        Self { from: from.namespace.clone(), to: to.namespace.clone(), address }
    }

    fn round_trips(&self) -> Result<Vec<Duration>> {
        round_trips(&self.from, self.address, PINGS)
    }

    fn stream(&self, time: Duration) -> Result<f64> {
        stream(&self.from, &self.to, self.address, self.address, time)
    }
}

impl Measured {
    fn pair(&mut self, layers: &Layers, time: Duration) -> Result<()> {
        self.plain_trips.extend(layers.plain.round_trips()?);
        self.trips.extend(layers.through.round_trips()?);
        let plain = layers.plain.stream(time)?;
        let through = layers.through.stream(time)?;
        self.plain_rates.push(plain);
        self.rates.push(through);
        self.shares.push(through / plain);
        Ok(())
    }

    fn table(&self) -> [Line; 5] {
        [
            Line::of("round trip, plain underlay", Unit::Microseconds, &self.plain_trips),
            Line::of("round trip through the overlay", Unit::Microseconds, &self.trips),
            Line::new("TCP, plain underlay", Unit::Gigabits, &self.plain_rates),
            Line::new("TCP through the overlay", Unit::Gigabits, &self.rates),
            Line::new("TCP, overlay over underlay", Unit::Share, &self.shares),
        ]
    }

    fn medians(&self) -> Medians {
        let [plain_trip, trip, plain_rate, rate, share] = self.table().map(|line| line.median);
        Medians { plain_trip, trip, plain_rate, rate, share }
    }

    fn lines(&self, swarm: &Medians, whose: &'static str) -> Vec<Line> {
        let [plain_trip, trip, plain_rate, rate, share] = self.table();
        let added = trip.median - plain_trip.median;
        let swarm_adds = swarm.trip - swarm.plain_trip;
        vec![
            plain_trip.beside(swarm.plain_trip, whose),
            trip.beside(swarm.trip, whose),
            Line::new("round trip, what the overlay adds", Unit::Microseconds, &[added])
                .beside(swarm_adds, whose),
            plain_rate.beside(swarm.plain_rate, whose),
            rate.beside(swarm.rate, whose),
            share.beside(swarm.share, whose),
        ]
    }

    /// Swarm doesn't encrypt by default, so only these lines aim at its figures.
    fn unencrypted_lines(&self, swarm: &Medians, whose: &'static str) -> Vec<Line> {
        let Medians { plain_trip, trip, .. } = self.medians();
        let swarm_adds = swarm.trip - swarm.plain_trip;
        vec![
            Line::new("unencrypted round trip, added", Unit::Microseconds, &[trip - plain_trip])
                .beside(swarm_adds, whose)
                .aim(swarm_adds),
            Line::new("unencrypted TCP", Unit::Gigabits, &self.rates).beside(swarm.rate, whose),
            Line::new("unencrypted TCP, overlay over underlay", Unit::Share, &self.shares)
                .beside(swarm.share, whose)
                .at_least(swarm.share),
        ]
    }
}

/// Sends one TCP stream to a server that listens on `address`. The client connects to `by`. Returns gigabits
/// per second.
pub(in super::super) fn stream(
    from: &Path,
    to: &Path,
    address: IpAddr,
    by: IpAddr,
    time: Duration,
) -> Result<f64> {
    let (tell, told) = sync_channel(1);
    thread::scope(|scope| {
        let server = scope.spawn(|| {
            inside(to, move || -> Result<f64> {
                let listener = TcpListener::bind((address, 0))?;
                tell.send(listener.local_addr()?)?;
                receive(&listener)
            })?
        });
        let server_at: SocketAddr = told.recv().context("nobody listens")?;
        inside(from, || send(SocketAddr::new(by, server_at.port()), time))??;
        server.join().map_err(|_| anyhow!("the server was lost"))?
    })
}

fn receive(listener: &TcpListener) -> Result<f64> {
    let (mut stream, _) = listener.accept()?;
    let mut buffer = vec![0; CHUNK];
    let (began, mut bytes) = (Instant::now(), 0.0);
    loop {
        match stream.read(&mut buffer)? {
            0 => break,
            #[expect(clippy::cast_precision_loss, reason = "at most CHUNK")]
            read => bytes += read as f64,
        }
    }
    Ok(bytes * 8.0 / 1e9 / began.elapsed().as_secs_f64())
}

fn send(to: SocketAddr, time: Duration) -> Result<()> {
    let mut stream = TcpStream::connect(to)?;
    let chunk = vec![0; CHUNK];
    let deadline = Instant::now() + time;
    while Instant::now() < deadline {
        stream.write_all(&chunk)?;
    }
    Ok(())
}
