//! The time until a new endpoint is reachable from another host, and until a removed one has left the
//! forwarding tables.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::{
    endpoints::{addresses, plug},
    namespaces::inside,
    ping::first_answer,
};

use super::{
    super::lines::{Line, Unit},
    NETWORK, Testbed,
};

/// The pause between two requests to an endpoint that may not exist yet.
const PING_INTERVAL: Duration = Duration::from_micros(500);
/// The maximum number of queued output lines. Additional lines wait in the pipe.
const MAX_LINES: usize = 1 << 12;
/// How long to wait for the kernel to report that a forwarding database entry was removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Attaches and detaches an endpoint on the first host `rounds` times, observed from the second host.
pub(super) async fn measure(testbed: &Testbed, rounds: u16) -> Result<Vec<Line>> {
    let (from, _) = testbed.sandbox(1)?;
    let folder = testbed.node(1)?.state_dir().join("namespaces");
    let network = folder.join(&testbed.sandbox(1)?.1.network);
    let monitor = Monitor::start(&network)?;
    let (mut attached, mut reached, mut removed) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..=rounds {
        let name = format!("r{round}");
        let sandbox = testbed.hosts.namespaces.make(&name)?;
        let began = Instant::now();
        let endpoint = plug(testbed.node(0)?, NETWORK, &name, &sandbox).await?;
        let returned = Instant::now();
        let addresses = addresses(&endpoint)?;
        let answered =
            first_answer(from, *addresses.first().context("it has one")?, PING_INTERVAL)?;
        let ended = Instant::now();
        testbed.node(0)?.client().detach_endpoint(NETWORK, &name).await?;
        let gone = monitor.removal_of(&endpoint.mac)?;
        testbed.hosts.namespaces.remove(&sandbox)?;
        // Discard the first round, because it runs with cold caches.
        if round > 0 {
            attached.push(returned - began);
            reached.push(answered - returned);
            removed.push(gone.saturating_duration_since(ended));
        }
    }
    Ok(vec![
        Line::of("endpoint attach, until it returns", Unit::Microseconds, &attached),
        Line::of("attach has returned → pinged from another host", Unit::Microseconds, &reached)
            .beside(43_000.0, "swarm: name known → pingable, best of 43–358 ms")
            .aim(10_000.0),
        Line::of("detach is asked → entry gone on another host", Unit::Microseconds, &removed)
            .beside(113_000.0, "swarm: container stopped → name gone elsewhere")
            .aim(10_000.0),
    ])
}

/// Reads the kernel's events about the forwarding database of a network's bridge and tunnel.
struct Monitor {
    child: Child,
    said: Receiver<(Instant, String)>,
}

impl Monitor {
    fn start(network: &Path) -> Result<Self> {
        let mut command = Command::new("bridge");
        command.args(["monitor", "fdb"]).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = inside(network, || command.spawn())?.context("starting `bridge`")?;
        let output = child.stdout.take().context("its output is a pipe")?;
        let (say, said) = sync_channel(MAX_LINES);
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if say.send((Instant::now(), line)).is_err() {
                    return;
                }
            }
        });
        Ok(Self { child, said })
    }

    /// Waits until the tunnel's forwarding entry for `mac` is removed, and returns the time of the removal.
    fn removal_of(&self, mac: &str) -> Result<Instant> {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (when, line) = self.said.recv_timeout(left).context("the entry did not go")?;
            if line.starts_with("Deleted") && line.contains(mac) && line.contains(" dst ") {
                return Ok(when);
            }
        }
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        // An error only means that it has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
