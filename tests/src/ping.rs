//! A minimal ping: sends echo requests and waits for the replies (RFC 792, RFC 4443).

use std::{
    collections::BTreeMap,
    io::{self, Read},
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU16, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{beside::beside, namespaces::inside, progress::Progress};

/// How long to wait for a reply before the next request: the first one may be lost on a link that is
/// coming up.
const RETRY_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of requests after which an address counts as unreachable.
const ATTEMPTS: u16 = 10;
/// How long to wait in total.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a continuous ping waits for outstanding replies at its end. It only waits that long if a request was lost.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two requests of a continuous ping.
const PING_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between two requests while measuring an outage.
const GAP_PING_INTERVAL: Duration = Duration::from_millis(1);
/// The payload in bytes where the size does not matter; the default of `ping`.
const PAYLOAD: usize = 56;
/// The size of type, code, checksum, identifier and sequence number.
const ECHO_HEADER: usize = 8;

/// The size of the IPv4 and ICMP headers.
pub const HEADERS_V4: usize = 28;
/// The size of the IPv6 and `ICMPv6` headers.
pub const HEADERS_V6: usize = 48;

/// Whether an address replies to requests with this payload, sent from a network namespace.
pub fn answers(from: &Path, to: IpAddr, payload: usize) -> Result<bool> {
    inside(from, || {
        let pinger = Pinger::new(to, payload)?;
        // Limit the number of attempts rather than the total time, so that a stall of this thread can't cause a false
        // timeout.
        for sequence in 0..ATTEMPTS {
            // Ignore send errors, because there may be no route yet. A late reply to an earlier request also counts as
            // success.
            let _ = pinger.send(sequence);
            if pinger.next_reply()?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    })?
}

/// The round-trip times of `count` requests, one after the other.
pub fn round_trips(from: &Path, to: IpAddr, count: u16) -> Result<Vec<Duration>> {
    inside(from, || {
        let pinger = Pinger::new(to, PAYLOAD)?;
        let timed = (0..count).map(|sequence| pinger.round_trip(sequence));
        Ok(timed.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
    })?
}

/// Sends a request every `pause` until a reply arrives; returns the time of arrival.
pub fn first_answer(from: &Path, to: IpAddr, pause: Duration) -> Result<Instant> {
    inside(from, || {
        let pinger = Pinger::new(to, PAYLOAD)?;
        pinger.socket.set_read_timeout(Some(pause))?;
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut sequences = (0..u16::MAX).cycle();
        while Instant::now() < deadline {
            // Ignore send errors, because there may be no route yet.
            let _ = pinger.send(sequences.next().unwrap_or_default());
            if pinger.receive(None, Instant::now() + pause)? {
                return Ok(Instant::now());
            }
        }
        Err(anyhow!("{to} did not answer within {REPLY_TIMEOUT:?}"))
    })?
}

/// The result of a continuous ping.
#[derive(Clone, Debug, Default)]
pub struct Loss {
    /// The number of requests, one every 20 ms.
    pub sent: usize,
    /// The number of requests without a reply. A late reply counts as a reply.
    pub lost: usize,
    /// When each lost request was sent, measured from the first request.
    pub lost_at: Vec<Duration>,
    /// The longest round-trip time.
    pub slowest: Duration,
}

/// Pings continuously during `work`, and then waits for the outstanding replies.
pub fn lost_during<T>(from: &Path, to: IpAddr, work: impl FnOnce() -> T) -> Result<(Loss, T)> {
    lost_during_paced(from, to, |_| work())
}

/// Like [`lost_during`], but passes `work` a counter of sent pings, so that it can wait for more pings. At least one
/// ping is sent before `work` starts, and one after it ends.
pub fn lost_during_paced<T>(
    from: &Path,
    to: IpAddr,
    work: impl FnOnce(&Progress) -> T,
) -> Result<(Loss, T)> {
    let pinger = inside(from, || Pinger::new(to, PAYLOAD))??;
    pinger.socket.set_read_timeout(Some(PING_INTERVAL))?;
    let requests = Progress::default();
    let paced = || {
        requests.wait_for(1)?;
        let done = work(&requests);
        // Wait for two more requests, because the first may have been sent before `work` ended.
        requests.wait_for(2).map(|()| done)
    };
    let (loss, done) = beside(|over| count_losses(&pinger, &requests, over), paced);
    Ok((loss?, done?))
}

fn count_losses(pinger: &Pinger, requests: &Progress, over: &AtomicBool) -> Result<Loss> {
    let (began, mut loss) = (Instant::now(), Loss::default());
    let mut outstanding = BTreeMap::<u16, Instant>::new();
    let mut last_sent = began;
    loop {
        let is_over = over.load(Ordering::Relaxed);
        // Check the deadline before reading the socket, so that a stall of this thread can't make it miss a reply that
        // arrived in time.
        let is_expired = is_over && last_sent.elapsed() > LATE_REPLY_TIMEOUT;
        if !is_over {
            let sequence = u16::try_from(loss.sent).context("too many pings to number")?;
            last_sent = Instant::now();
            outstanding.insert(sequence, last_sent);
            // A request that can't be sent stays outstanding, so it counts as lost.
            let _ = pinger.send(sequence);
            loss.sent += 1;
            requests.advance();
        }
        while !outstanding.is_empty() {
            let Some(sequence) = pinger.next_reply()? else { break };
            if let Some(sent) = outstanding.remove(&sequence) {
                loss.slowest = loss.slowest.max(sent.elapsed());
            }
        }
        if is_expired || (is_over && outstanding.is_empty()) {
            let lost_at = outstanding.values().map(|sent| sent.duration_since(began)).collect();
            return Ok(Loss { lost: outstanding.len(), lost_at, ..loss });
        }
        thread::sleep(PING_INTERVAL.saturating_sub(last_sent.elapsed()));
    }
}

/// The longest time without a reply during `work`, with a request every few milliseconds.
pub fn gap_during<T>(from: &Path, to: IpAddr, work: impl FnOnce() -> T) -> Result<(Duration, T)> {
    let ping = |over: &AtomicBool| {
        inside(from, || {
            let pinger = Pinger::new(to, PAYLOAD)?;
            pinger.socket.set_read_timeout(Some(GAP_PING_INTERVAL))?;
            let (mut last, mut gap) = (Instant::now(), Duration::ZERO);
            let mut sequences = (0..u16::MAX).cycle();
            while !over.load(Ordering::Relaxed) {
                // Ignore send errors, because the route may be missing briefly.
                let _ = pinger.send(sequences.next().unwrap_or_default());
                if pinger.receive(None, Instant::now() + GAP_PING_INTERVAL)? {
                    last = Instant::now();
                    thread::sleep(GAP_PING_INTERVAL);
                } else {
                    gap = gap.max(last.elapsed());
                }
            }
            Ok::<_, anyhow::Error>(gap.max(last.elapsed()))
        })?
    };
    let (gap, came) = beside(ping, work);
    Ok((gap?, came))
}

/// Builds an echo request for a raw socket.
pub fn echo_request(to: IpAddr, identifier: [u8; 2], sequence: u16, payload: &[u8]) -> Vec<u8> {
    let kind = if to.is_ipv4() { 8 } else { 128 };
    let mut packet = [&[kind, 0, 0, 0][..], &identifier, &sequence.to_be_bytes(), payload].concat();
    // This checksum is only correct for IPv4. For IPv6, the kernel overwrites it.
    let sum = checksum(&packet).to_be_bytes();
    packet.splice(2..4, sum);
    packet
}

struct Pinger {
    socket: Socket,
    to: SocketAddr,
    payload: usize,
    /// A raw socket receives all replies in its namespace, so each socket has its own identifier.
    identifier: [u8; 2],
}

impl Pinger {
    fn new(to: IpAddr, payload: usize) -> Result<Self> {
        static NEXT_IDENTIFIER: AtomicU16 = AtomicU16::new(1);
        let (domain, protocol) = match to {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        let socket = Socket::new(domain, Type::RAW, Some(protocol)).context("a raw socket")?;
        socket.set_read_timeout(Some(RETRY_TIMEOUT))?;
        let identifier = NEXT_IDENTIFIER.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        Ok(Self { socket, to: SocketAddr::new(to, 0), payload, identifier })
    }

    fn round_trip(&self, sequence: u16) -> io::Result<Option<Duration>> {
        let began = Instant::now();
        self.send(sequence)?;
        let came = self.receive(Some(sequence), began + RETRY_TIMEOUT).map_err(io::Error::other)?;
        Ok(came.then(|| began.elapsed()))
    }

    fn send(&self, sequence: u16) -> io::Result<()> {
        let packet =
            echo_request(self.to.ip(), self.identifier, sequence, &vec![0x5a; self.payload]);
        self.socket.send_to(&packet, &self.to.into()).map(drop)
    }

    /// Waits for the reply to `sequence`, or for any reply if `None`. Returns false on timeout.
    fn receive(&self, sequence: Option<u16>, until: Instant) -> Result<bool> {
        let mut buffer = vec![0; 70_000];
        while Instant::now() < until {
            let length = match (&self.socket).read(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            let replied = self.sequence_of_reply(buffer.get(..length).unwrap_or_default());
            if replied.is_some() && (sequence.is_none() || sequence == replied) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The sequence number of the next reply, or `None` when the socket's read timeout expires.
    fn next_reply(&self) -> io::Result<Option<u16>> {
        let mut buffer = vec![0; HEADERS_V6 + self.payload];
        // Use a fixed deadline. A raw socket also receives replies meant for other sockets, and each would restart the
        // read timeout.
        let deadline = Instant::now() + self.socket.read_timeout()?.unwrap_or(RETRY_TIMEOUT);
        loop {
            match (&self.socket).read(&mut buffer) {
                Ok(length) => {
                    let replied = self.sequence_of_reply(buffer.get(..length).unwrap_or_default());
                    if replied.is_some() || Instant::now() > deadline {
                        return Ok(replied);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// The sequence number of a packet, if the packet is a complete reply to this socket's requests.
    fn sequence_of_reply(&self, packet: &[u8]) -> Option<u16> {
        // Only IPv4 raw sockets return the IP header.
        let (header, reply) =
            if self.to.is_ipv4() { (usize::from(packet.first()? & 15) * 4, 0) } else { (0, 129) };
        let ([kind, _, _, _, identifier @ .., high, low], payload) =
            packet.get(header..)?.split_first_chunk::<ECHO_HEADER>()?;
        (*kind == reply && *identifier == self.identifier && payload.len() == self.payload)
            .then(|| u16::from_be_bytes([*high, *low]))
    }
}

/// The Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|pair| match pair {
        [high, low] => u32::from(*high) << 8 | u32::from(*low),
        [high] => u32::from(*high) << 8,
        _ => 0,
    });
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_that_includes_its_checksum_sums_to_zero() {
        let mut packet = vec![8, 0, 0, 0, 1, 2, 3, 4, 5];
        let sum = checksum(&packet).to_be_bytes();
        packet.splice(2..4, sum);
        assert_eq!(checksum(&packet), 0);
    }
}
