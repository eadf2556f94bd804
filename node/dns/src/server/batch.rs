//! Receives and sends datagrams in batches, with `recvmmsg` and `sendmmsg`.
//!
//! The buffers are thread-local, so their memory doesn't grow with the number of sandboxes. This code must
//! never block, or carry state from one batch to the next.

use std::{
    array,
    cell::RefCell,
    io::{self, ErrorKind, IoSlice, IoSliceMut},
    net::SocketAddr,
    os::fd::AsRawFd,
};

use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, SockaddrIn6, SockaddrLike, recvmmsg};
use rustix::net::{MMsgHdr, SendAncillaryBuffer, SendFlags, SocketAddrAny, sendmmsg, sendto};
use tokio::net::UdpSocket;

use crate::{
    counters::Counters,
    limits::{BATCH, MAX_UDP_QUERY, UDP_SIZE},
    local::Scratch,
};

/// The receive buffer is one byte larger than the largest allowed query, so that oversized queries can be detected.
const QUERY_BUFFER_LEN: usize = MAX_UDP_QUERY + 1;

thread_local! {
    static BUFFERS: RefCell<Buffers> = RefCell::new(Buffers::new());
}

/// The buffers of a batch.
struct Buffers {
    queries: Box<[[u8; QUERY_BUFFER_LEN]]>,
    from: Vec<(SocketAddr, usize)>,
    answers: Vec<Vec<u8>>,
    to: Vec<SocketAddr>,
    scratch: Scratch,
    // Each address family has its own message headers, because their layout depends on the size of an address.
    headers_v4: MultiHeaders<SockaddrIn>,
    headers_v6: MultiHeaders<SockaddrIn6>,
}

impl Buffers {
    fn new() -> Self {
        let answer = || Vec::with_capacity(usize::from(UDP_SIZE));
        Self {
            queries: vec![[0; QUERY_BUFFER_LEN]; BATCH].into_boxed_slice(),
            from: Vec::with_capacity(BATCH),
            answers: (0..BATCH).map(|_| answer()).collect(),
            to: Vec::with_capacity(BATCH),
            scratch: Scratch::default(),
            headers_v4: MultiHeaders::preallocate(BATCH, None),
            headers_v6: MultiHeaders::preallocate(BATCH, None),
        }
    }
}

/// Receives a batch, has `each` answer every query, and sends the answers for which it returned true.
///
/// Returns whether the batch was full, so that more queries may be waiting.
pub(super) fn serve_batch(
    socket: &UdpSocket,
    is_ipv4: bool,
    counters: &Counters,
    mut each: impl FnMut(&[u8], SocketAddr, &mut Scratch, &mut Vec<u8>) -> bool,
) -> io::Result<bool> {
    BUFFERS.with(|buffers| {
        let mut buffers = buffers.try_borrow_mut().map_err(io::Error::other)?;
        let Buffers { queries, from, answers, to, scratch, headers_v4, headers_v6 } = &mut *buffers;
        from.clear();
        to.clear();
        if is_ipv4 {
            receive(socket, headers_v4, queries, from, |address| (*address).into())?;
        } else {
            receive(socket, headers_v6, queries, from, |address| (*address).into())?;
        }
        counters.udp_queries.add(from.len());
        for (query, (from, length)) in queries.iter().zip(from.iter()) {
            let Some(query) = query.get(..*length).filter(|query| query.len() < QUERY_BUFFER_LEN)
            else {
                counters.dropped_queries.add(1);
                continue;
            };
            // There is an answer buffer for every query.
            let Some(answer) = answers.get_mut(to.len()) else { break };
            if each(query, *from, scratch, answer) {
                to.push(*from);
            }
        }
        let sent = send(socket, answers, to);
        counters.dropped_answers.add(to.len() - sent);
        Ok(from.len() == BATCH)
    })
}

fn receive<S: SockaddrLike + Copy>(
    socket: &UdpSocket,
    headers: &mut MultiHeaders<S>,
    queries: &mut [[u8; QUERY_BUFFER_LEN]],
    from: &mut Vec<(SocketAddr, usize)>,
    address: impl Fn(&S) -> SocketAddr,
) -> io::Result<()> {
    let mut queries = queries.iter_mut();
    let mut slices: [_; BATCH] =
        array::from_fn(|_| [IoSliceMut::new(queries.next().map_or(&mut [], |room| &mut room[..]))]);
    let flags = MsgFlags::MSG_DONTWAIT;
    let received = recvmmsg(socket.as_raw_fd(), headers, slices.iter_mut(), flags, None)?;
    for message in received {
        // Ignore messages without a usable address.
        let Some(sender) = message.address.as_ref().map(&address) else { continue };
        from.push((sender, message.bytes));
    }
    Ok(())
}

/// Sends an answer to each address, and returns how many were sent.
fn send(socket: &UdpSocket, answers: &[Vec<u8>], to: &[SocketAddr]) -> usize {
    // A single answer, the usual case, is cheaper with `sendto`.
    if let ([answer, ..], [to]) = (answers, to) {
        return usize::from(sendto(socket, answer, SendFlags::DONTWAIT, to).is_ok());
    }
    let slices: Vec<[IoSlice<'_>; 1]> =
        answers.iter().zip(to).map(|(answer, _)| [IoSlice::new(answer)]).collect();
    let addresses: Vec<SocketAddrAny> = to.iter().map(|to| (*to).into()).collect();
    let mut controls: [SendAncillaryBuffer<'_, '_, '_>; BATCH] =
        array::from_fn(|_| SendAncillaryBuffer::default());
    let parts = slices.iter().zip(&addresses).zip(&mut controls);
    let mut messages: Vec<MMsgHdr<'_>> = parts
        .map(|((slice, address), control)| MMsgHdr::new_with_addr(address, slice, control))
        .collect();
    let (mut sent, mut passed) = (0, 0);
    while let Some(rest) = messages.get_mut(passed..).filter(|rest| !rest.is_empty()) {
        match sendmmsg(socket, rest, SendFlags::DONTWAIT).map_err(io::Error::from) {
            Ok(0) => break,
            Ok(count) => {
                sent += count;
                passed += count;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            // Skip this datagram, which a firewall rule may have rejected, and try the rest.
            Err(_) => passed += 1,
        }
    }
    sent
}
