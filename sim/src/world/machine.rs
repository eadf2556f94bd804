//! The simulated hardware and kernel of one host: power state, network interface, clocks, disk, and the inputs that
//! queue up while its process is paused. This module knows nothing about what the process does.

use std::{collections::VecDeque, net::SocketAddr, time::Duration};

use netdb_gossip_core::time::Time;

use super::{clock::Clock, disk::Disk, port::Port};
use crate::seed::{Draws, Seed};

/// The receive buffer for datagrams in the kernel, in bytes, with [`RECEIVE_OVERHEAD`] for each
/// datagram. Datagrams beyond it are lost.
pub const RECEIVE_BUFFER: usize = 4 << 20;
/// The kernel's bookkeeping for each datagram, in bytes.
pub const RECEIVE_OVERHEAD: usize = 768;

/// The power state of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    /// The process runs.
    Up,
    /// The process is gone; the kernel refuses connections.
    Dead,
    /// The host is off: nothing answers.
    Off,
}

/// An input to a simulated process.
#[derive(Debug)]
pub enum Delivery {
    /// A datagram.
    Datagram {
        /// The host that sent it.
        from: usize,
        /// The address that it came from.
        addr: SocketAddr,
        /// The payload.
        bytes: Vec<u8>,
    },
    /// A message on an authenticated stream.
    Stream {
        /// The host at the other end.
        from: usize,
        /// The message.
        message: Vec<u8>,
    },
    /// A stream to `to` broke, or could not be opened.
    StreamFailed {
        /// The host at the other end.
        to: usize,
    },
    /// Another host opens a stream and has proved its identity: answer with
    /// [`Fabric::answer`](super::fabric::Fabric::answer).
    Dialled {
        /// The host that opens it.
        from: usize,
        /// The ID of the connection.
        connection: u64,
    },
    /// The commits with these IDs have become durable.
    Committed(Vec<u64>),
    /// The process's timer has expired.
    Timer,
    /// A callback that the scenario has scheduled, identified by its number.
    Action(u64),
}

/// The traffic that a host has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of datagrams.
    pub datagrams: u64,
    /// The bytes in datagrams, including IP and UDP headers.
    pub datagram_bytes: u64,
    /// Messages on streams.
    pub messages: u64,
    /// The bytes on streams, including an estimate for TCP headers.
    pub stream_bytes: u64,
    /// Datagrams that were lost, for any reason.
    pub lost: u64,
}

impl Traffic {
    /// The total bytes sent in datagrams and on streams.
    pub fn bytes(&self) -> u64 {
        self.datagram_bytes + self.stream_bytes
    }
}

/// The simulated hardware and kernel state of one host.
pub(crate) struct Machine {
    pub(crate) addr: SocketAddr,
    pub(crate) power: Power,
    /// Incremented at every start and end of the process; events for an earlier process are dropped.
    pub(crate) process: u32,
    pub(crate) clock: Clock,
    pub(crate) disk: Disk,
    pub(crate) out: Port,
    pub(crate) into: Port,
    /// The random stream for the latency and loss of this host's outgoing traffic.
    pub(crate) draws: Draws,
    pub(crate) traffic: Traffic,
    pub(crate) timer: Timer,
    pub(crate) paused: Option<Paused>,
    pub(crate) slow: Option<Slow>,
}

/// The state of a process that the scenario has slowed down. It handles one input at a time, and each takes a fixed
/// time.
#[derive(Default)]
pub(crate) struct Slow {
    /// The time needed to handle one input.
    pub(crate) each: Duration,
    pub(crate) busy: bool,
    /// The inputs that wait to be handled. Datagrams are limited by the receive buffer, as for a paused process.
    pub(crate) waiting: Paused,
}

/// The deadline of a process.
#[derive(Default)]
pub(crate) struct Timer {
    /// The deadline that the process has requested, in true time.
    pub(crate) due: Option<Time>,
    /// The time of the earliest timer event in the queue, if any.
    pub(crate) queued: Option<Time>,
}

/// Deliveries that wait for a paused process.
#[derive(Default)]
pub(crate) struct Paused {
    /// The end of the pause; a longer pause replaces a shorter one.
    pub(crate) until: Time,
    pub(crate) backlog: VecDeque<Delivery>,
    pub(crate) backlog_bytes: usize,
    pub(crate) timer: bool,
}

impl Slow {
    /// The time needed to process the backlog.
    pub(crate) fn backlog_time(&self) -> Duration {
        self.each * u32::try_from(self.waiting.backlog.len()).unwrap_or(u32::MAX)
    }
}

impl Paused {
    /// Removes and returns the oldest queued input. An expired timer is returned only after all other inputs.
    pub(crate) fn take(&mut self) -> Option<Delivery> {
        let next = self.backlog.pop_front();
        if let Some(Delivery::Datagram { bytes, .. }) = &next {
            self.backlog_bytes -= bytes.len() + RECEIVE_OVERHEAD;
        }
        next.or_else(|| std::mem::take(&mut self.timer).then_some(Delivery::Timer))
    }

    /// Appends the deliveries of another queue.
    pub(crate) fn append(&mut self, mut later: Self) {
        self.backlog.append(&mut later.backlog);
        self.backlog_bytes += later.backlog_bytes;
        self.timer |= later.timer;
    }

    /// Queues a delivery; returns false if the receive buffer has no room for a datagram.
    pub(crate) fn enqueue(&mut self, delivery: Delivery) -> bool {
        if let Delivery::Datagram { bytes, .. } = &delivery {
            let size = bytes.len() + RECEIVE_OVERHEAD;
            if self.backlog_bytes + size > RECEIVE_BUFFER {
                return false;
            }
            self.backlog_bytes += size;
        }
        if matches!(delivery, Delivery::Timer) {
            self.timer = true;
        } else {
            self.backlog.push_back(delivery);
        }
        true
    }
}

impl Machine {
    pub(crate) fn new(seed: Seed, index: usize, addr: SocketAddr) -> Self {
        Self {
            addr,
            power: Power::Dead,
            process: 0,
            clock: Clock::default(),
            disk: Disk::new(seed.stream("disk", index as u64)),
            out: Port::default(),
            into: Port::default(),
            draws: seed.stream("network", index as u64),
            traffic: Traffic::default(),
            timer: Timer::default(),
            paused: None,
            slow: None,
        }
    }
}
