//! Sets the sizes of socket buffers. Callers must work with a smaller buffer than they requested.
//!
//! Exceeding the system's limit requires `CAP_NET_ADMIN` in the initial user namespace, which root in an unprivileged
//! container lacks. Such a process gets the largest size that the limit allows.

use std::os::fd::AsFd;

use nix::sys::socket::{setsockopt, sockopt};

/// Requests a receive buffer of this size, which `net.core.rmem_max` may limit.
pub fn request_receive_buffer(socket: &impl AsFd, bytes: usize) {
    let _ = setsockopt(socket, sockopt::RcvBufForce, &bytes)
        .or_else(|_| setsockopt(socket, sockopt::RcvBuf, &bytes));
}

/// Requests a send buffer of this size, which `net.core.wmem_max` may limit.
pub fn request_send_buffer(socket: &impl AsFd, bytes: usize) {
    let _ = setsockopt(socket, sockopt::SndBufForce, &bytes)
        .or_else(|_| setsockopt(socket, sockopt::SndBuf, &bytes));
}
