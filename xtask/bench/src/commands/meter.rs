//! Reads the CPU time of netnode and its tunnel, on the host that runs a command and on its peers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use netdb_tests::{engines::Machine, node::Node, tunnels};
use nix::{time::ClockId, unistd::Pid};
use tokio::time::sleep;

/// Daemons are quiet if they use no more than twice their idle rate, plus this share of a core.
const QUIET_SHARE: f64 = 0.02;
/// The longest wait for quiet daemons. Later work is not counted.
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);

/// CPU seconds, or CPU seconds per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cpu {
    pub(super) host: f64,
    /// The mean of the peers.
    pub(super) peer: f64,
}

/// The processes to measure. A restart needs a new meter.
pub(super) struct Meter {
    host: Vec<Pid>,
    peers: Vec<Pid>,
    peer_count: f64,
}

/// The CPU time of each process since its start.
pub(super) struct Reading {
    at: Instant,
    used: BTreeMap<Pid, Duration>,
}

impl Meter {
    pub(super) fn new<'a>(
        host: (&Node, &Machine),
        peers: impl IntoIterator<Item = (&'a Node, &'a Machine)>,
    ) -> Self {
        let mut meter = Self { host: processes(host), peers: Vec::new(), peer_count: 0.0 };
        for peer in peers {
            meter.peers.extend(processes(peer));
            meter.peer_count += 1.0;
        }
        meter
    }

    pub(super) fn read(&self) -> Reading {
        // A process's CPU clock counts nanoseconds and includes threads that have ended, unlike the files in `/proc`.
        let used = |pid: &Pid| {
            Some((*pid, ClockId::pid_cpu_clock_id(*pid).and_then(ClockId::now).ok()?.into()))
        };
        let used = self.host.iter().chain(&self.peers).filter_map(used).collect();
        Reading { at: Instant::now(), used }
    }

    /// The CPU use during the next `window`.
    pub(super) async fn rate(&self, window: Duration) -> Cpu {
        let before = self.read();
        sleep(window).await;
        let (used, seconds) = (self.since(&before, Cpu::default()), before.at.elapsed());
        Cpu { host: used.host / seconds.as_secs_f64(), peer: used.peer / seconds.as_secs_f64() }
    }

    /// Waits until the daemons have been quiet for one `window`.
    pub(super) async fn wait_until_quiet(&self, idle: Cpu, window: Duration) {
        let began = Instant::now();
        while began.elapsed() < QUIET_TIMEOUT {
            let Cpu { host, peer } = self.rate(window).await;
            if host <= 2.0 * idle.host + QUIET_SHARE && peer <= 2.0 * idle.peer + QUIET_SHARE {
                return;
            }
        }
    }

    /// The CPU time since a reading, less the `idle` rate. A process that has started since counts in full.
    pub(super) fn since(&self, before: &Reading, idle: Cpu) -> Cpu {
        let now = self.read();
        let used = |pid: &Pid| {
            let earlier = before.used.get(pid).copied().unwrap_or_default();
            Some(now.used.get(pid)?.saturating_sub(earlier))
        };
        let sum = |all: &[Pid]| all.iter().filter_map(used).sum::<Duration>().as_secs_f64();
        let seconds = (now.at - before.at).as_secs_f64();
        Cpu {
            host: (sum(&self.host) - idle.host * seconds).max(0.0),
            peer: (sum(&self.peers) / self.peer_count - idle.peer * seconds).max(0.0),
        }
    }
}

fn processes((node, machine): (&Node, &Machine)) -> Vec<Pid> {
    let daemon = node.pid().map(|pid| Pid::from_raw(pid.cast_signed()));
    daemon.into_iter().chain(tunnels::of_host(&machine.host.namespace)).collect()
}
