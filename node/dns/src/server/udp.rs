//! Receives and answers UDP queries in batches. Each forwarded query gets its own task.
//!
//! Must never wait for a full socket: an answer that can't be sent is dropped and counted, and the
//! client asks again.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
};

use tokio::{io::Interest, net::UdpSocket, task::JoinSet, time::sleep};

use super::{Client, ERROR_PAUSE, QueryAction, batch};
use crate::{limits::TURNS, local::Scratch, wire::Via};

/// Serves the socket until the future is dropped.
pub(super) async fn run(client: &Client, socket: UdpSocket) -> io::Result<()> {
    let is_ipv4 = socket.local_addr()?.is_ipv4();
    let socket = Arc::new(socket);
    // The tasks that resolve forwarded queries. The sandbox's quota of pending queries limits their number.
    let mut waiting = JoinSet::new();
    loop {
        socket.readable().await?;
        let turns = || serve_batches(client, &socket, is_ipv4, &mut waiting);
        match socket.try_io(Interest::READABLE, turns) {
            // More queries are pending, so yield explicitly to let other tasks run.
            Ok(()) => tokio::task::yield_now().await,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => sleep(ERROR_PAUSE).await,
        }
        while waiting.try_join_next().is_some() {}
    }
}

/// Handles a few batches of queries. Returns `WouldBlock` as soon as a batch shows that the socket is drained, which
/// saves another system call.
fn serve_batches(
    client: &Client,
    socket: &Arc<UdpSocket>,
    is_ipv4: bool,
    waiting: &mut JoinSet<()>,
) -> io::Result<()> {
    let counters = client.forwarder.counters();
    let mut each = |query: &[u8], from, scratch: &mut Scratch, out: &mut Vec<u8>| match client
        .handle_query(query, Via::Udp, scratch, out)
    {
        QueryAction::Answered => true,
        QueryAction::Dropped => false,
        QueryAction::Wait(query) => {
            let (client, socket) = (client.clone(), Arc::clone(socket));
            waiting.spawn(async move {
                let answer = client.resolve_deferred(query).await;
                reply(&client, &socket, from, &answer);
            });
            false
        }
    };
    for _ in 0..TURNS {
        if !batch::serve_batch(socket, is_ipv4, counters, &mut each)? {
            return Err(ErrorKind::WouldBlock.into());
        }
    }
    Ok(())
}

fn reply(client: &Client, socket: &UdpSocket, to: SocketAddr, answer: &[u8]) {
    // Call `sendto` directly, because tokio's `try_send_to` reports "would block" until its reactor has seen the socket
    // writable.
    let sent = rustix::net::sendto(socket, answer, rustix::net::SendFlags::DONTWAIT, &to);
    if sent.is_err() {
        client.forwarder.counters().dropped_answers.add(1);
    }
}
