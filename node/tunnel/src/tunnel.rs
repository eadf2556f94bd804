//! The packet loop, which moves packets between the TUN device and the UDP sockets on one thread.
//!
//! It blocks only in `poll`, and each source has a budget per turn, so that no source starves another.

use std::{io, os::fd::AsFd, time::Duration};

use bytes::BytesMut;
use netnode_tunnel_control::{Request, Response, Start, State};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    time::ClockId,
};

use crate::{
    control::{Control, failure},
    device::Device,
    offload::{self, Joiner},
    peers::Peers,
    process,
    support::Limits,
    udp::Sockets,
};

/// The resolution of WireGuard's timers.
const TICK: Duration = Duration::from_millis(250);
/// The number of packets after which the loop turns to the next source.
const PACKETS_PER_TURN: usize = 128;
/// The size of the largest frame or batch of datagrams, with room to spare, in bytes.
const BUFFER_SIZE: usize = 66_000;

pub(crate) struct Tunnel {
    device: Device,
    sockets: Sockets,
    peers: Peers,
    joiner: Joiner,
    build: String,
    buffer: Vec<u8>,
    scratch: BytesMut,
}

/// The sources that have input.
#[derive(Default)]
struct Ready {
    device: bool,
    /// The IPv4 socket and the IPv6 socket.
    sockets: [bool; 2],
    control: bool,
}

impl Tunnel {
    pub(crate) fn open(start: Start) -> io::Result<Self> {
        process::require_net_admin()?;
        let limits = Limits::of_this_host();
        // Bind first. Opening the device notifies the daemon, which would immediately retry a port that is in use.
        let mut sockets = Sockets::bind(start.port, limits.sends_batches)?;
        let device = Device::open(&start.link, limits.device)?;
        let mut peers = Peers::new(start.private);
        for peer in &start.peers {
            peers.restore(peer, &mut sockets);
        }
        sockets.flush();
        let (joiner, build) = (Joiner::new(device.level(), limits.merging), start.build);
        let (buffer, scratch) = (vec![0; BUFFER_SIZE], BytesMut::new());
        Ok(Self { device, sockets, peers, joiner, build, buffer, scratch })
    }

    /// Runs until the link is deleted.
    pub(crate) fn run(&mut self, control: &mut Control) -> io::Result<()> {
        let mut next_tick = now()? + TICK;
        loop {
            let ready = self.wait(control, next_tick.saturating_sub(now()?))?;
            // Run the timers first, so that no session is used that has expired during a suspend.
            let time = now()?;
            if time >= next_tick {
                next_tick = time + TICK;
                self.peers.tick(&mut self.sockets);
                if let Some(local) = self.sockets.take_lost_source() {
                    self.peers.forget_source(local);
                }
            }
            for (is_ready, is_v4) in ready.sockets.into_iter().zip([true, false]) {
                if is_ready {
                    self.receive_datagrams(is_v4);
                }
            }
            // The kernel often answers a packet before the write returns.
            if (ready.device || ready.sockets.contains(&true)) && self.send_packets().is_err() {
                return Ok(());
            }
            if ready.control {
                control.serve(|request| self.handle(request))?;
            }
            self.sockets.flush();
        }
    }

    fn wait(&self, control: &Control, timeout: Duration) -> io::Result<Ready> {
        let sources = [self.device.as_fd()].into_iter().chain(self.sockets.descriptors());
        let mut all: Vec<_> = sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let count = all.len();
        all.extend(control.interests());
        // Round up, because a timeout of zero would spin until the tick.
        let timeout = PollTimeout::try_from(timeout.as_millis() + 1).unwrap_or(PollTimeout::MAX);
        match poll(&mut all, timeout) {
            Ok(_) => {}
            Err(Errno::EINTR | Errno::ENOMEM) => return Ok(Ready::default()),
            Err(error) => return Err(error.into()),
        }
        let mut events = all.iter().map(|source| source.any().unwrap_or(true));
        let mut packets = events.by_ref().take(count);
        let [device, v4, v6] = [(); 3].map(|()| packets.next().unwrap_or(false));
        Ok(Ready { device, sockets: [v4, v6], control: events.any(|is_ready| is_ready) })
    }

    fn receive_datagrams(&mut self, is_v4: bool) {
        let Self { device, sockets, peers, joiner, buffer, .. } = self;
        let mut write = |frame: &[u8]| device.write(frame);
        let mut count = 0;
        // Exceed the budget to complete a frame, because each write passes through the whole network stack.
        while count < PACKETS_PER_TURN * if joiner.is_pending() { 2 } else { 1 }
            && let Some(received) = sockets.receive(is_v4, buffer)
        {
            count += received.bytes.len().div_ceil(received.segment_len).max(1);
            for datagram in received.bytes.chunks(received.segment_len) {
                peers.receive((datagram, received.path), sockets, |packet, to| {
                    joiner.push(packet, to, &mut write);
                });
            }
        }
        joiner.flush(&mut write);
    }

    /// Fails if the link has been deleted.
    fn send_packets(&mut self) -> io::Result<()> {
        let Self { device, sockets, peers, buffer, scratch, .. } = self;
        let mut count = 0;
        while count < PACKETS_PER_TURN
            && let Some(frame) = device.read(buffer)?
        {
            let before = count;
            offload::split(device.level(), frame, scratch, |packet| {
                count += 1;
                peers.send(packet, sockets);
            });
            count = count.max(before + 1);
        }
        sockets.flush();
        Ok(())
    }

    fn handle(&mut self, request: Request) -> Response {
        match request {
            Request::Look => {
                let (public, port) = (self.peers.public(), self.sockets.port());
                let (build, peers) = (self.build.clone(), self.peers.states());
                return Response::State(State { public, port, build, peers });
            }
            Request::SetPort(port) => {
                if let Err(error) = self.sockets.set_port(port) {
                    return failure(&error);
                }
            }
            Request::SetPeer(change) => self.peers.set(&change, &mut self.sockets),
            Request::RemovePeer(key) => self.peers.remove(&key),
            Request::Start(_) | Request::Detach | Request::Authorise(_) => {
                return failure(&Errno::EINVAL.into());
            }
        }
        Response::Done
    }
}

/// The time since boot, which includes suspends.
fn now() -> io::Result<Duration> {
    Ok(ClockId::CLOCK_BOOTTIME.now()?.into())
}
