//! UDP packets: received in batches into the owner's channel, sent without waiting.
//!
//! This module must never wait for the owner or for a full socket: packets that don't fit are dropped and
//! counted.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::{net::UdpSocket, sync::mpsc};

use crate::{
    bind::{canonical, map_to_local_family},
    limits::MAX_DATAGRAM,
    stats::Counters,
    stop::Stop,
};

/// Maximum number of packets received before yielding to other tasks.
const RECEIVE_BATCH: usize = 64;

/// Pause after a system error that may last (such as out of memory), to avoid a busy loop.
const ERROR_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A packet and its source address.
pub(crate) type Packet = (SocketAddr, Vec<u8>);

/// Forwards received packets to `channel` until the transport stops.
pub(crate) async fn receive(
    socket: Arc<UdpSocket>,
    channel: mpsc::Sender<Packet>,
    counters: Arc<Counters>,
    mut stop: Stop,
) {
    // One byte more than allowed, to detect larger packets.
    let mut buffer = vec![0; MAX_DATAGRAM + 1];
    loop {
        tokio::select! {
            () = stop.wait() => return,
            ready = socket.readable() => if ready.is_err() { return },
        }
        match drain(&socket, &mut buffer, &channel, &counters) {
            Ok(()) => tokio::task::yield_now().await,
            // Don't yield here, because the task is about to wait for the socket anyway. Yielding first would poll the
            // reactor and wake another thread.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => {
                counters.packet_errors.add(1);
                tokio::time::sleep(ERROR_RETRY_DELAY).await;
            }
        }
    }
}

/// Receives one batch. Fails with [`ErrorKind::WouldBlock`] if the socket is empty before the batch is full.
fn drain(
    socket: &UdpSocket,
    buffer: &mut [u8],
    channel: &mpsc::Sender<Packet>,
    counters: &Counters,
) -> io::Result<()> {
    for _ in 0..RECEIVE_BATCH {
        let (len, from) = socket.try_recv_from(buffer)?;
        if len > MAX_DATAGRAM {
            counters.packets_oversized.add(1);
            continue;
        }
        counters.packets_received.add(1);
        counters.packet_bytes_received.add(len as u64);
        let bytes = buffer.get(..len).unwrap_or_default().to_vec();
        if channel.try_send((canonical(from), bytes)).is_err() {
            counters.packets_not_taken.add(1);
        }
    }
    Ok(())
}

/// Sends one packet, or drops and counts it.
pub(crate) fn send(
    socket: &UdpSocket,
    local: SocketAddr,
    to: SocketAddr,
    bytes: &[u8],
    counters: &Counters,
) {
    // Bypasses tokio's `try_send_to`, which reports "would block" until its reactor has seen the socket
    // writable once: that would drop the first packets after every start.
    match SockRef::from(socket).send_to(bytes, &map_to_local_family(local, to).into()) {
        Ok(len) => {
            counters.packets_sent.add(1);
            counters.packet_bytes_sent.add(len as u64);
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => counters.packets_not_sent.add(1),
        Err(_) => counters.packet_errors.add(1),
    }
}
