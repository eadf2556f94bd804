//! Finds loopback addresses with a port that is free for both UDP and TCP.

use std::{
    net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket},
    sync::atomic::{AtomicU8, Ordering},
};

use anyhow::{Context, Result};

/// The number of ports that are tried at one address.
const ATTEMPTS: usize = 32;

/// The number of loopback address ranges that this process has handed out to tests.
static RANGES: AtomicU8 = AtomicU8::new(0);

/// A range of loopback addresses; all of 127.0.0.0/8 is this machine.
#[derive(Debug)]
pub struct Addresses {
    network: [u8; 3],
    next: u8,
}

impl Addresses {
    /// Returns the range that starts at 127.0.0.11, whose addresses are easy to read in output.
    pub fn plain() -> Self {
        Self { network: [127, 0, 0], next: 11 }
    }

    /// A range that other tests, in any process, are unlikely to use. If two tests share a range, their ports
    /// still differ.
    pub fn apart() -> Self {
        let [.., process] = std::process::id().to_be_bytes();
        let range = RANGES.fetch_add(1, Ordering::Relaxed);
        Self { network: [127, process | 1, range], next: 1 }
    }

    /// The next address of the range, with a port that is free now.
    pub fn free(&mut self) -> Result<SocketAddr> {
        let [a, b, c] = self.network;
        let ip = Ipv4Addr::new(a, b, c, self.next);
        self.next = self.next.checked_add(1).context("the range of addresses is used up")?;
        (0..ATTEMPTS)
            .find_map(|_| free_port(ip))
            .with_context(|| format!("no port is free at {ip} for both UDP and TCP"))
    }
}

/// A loopback address that only this process uses, so that other tests cannot take a port that it has released.
pub fn own_loopback() -> Ipv4Addr {
    // Derive the address from the process ID, which has at most 22 bits. The second octet is even, so it never collides
    // with `Addresses::apart`.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, 2 * (high + 1), middle, low)
}

fn free_port(ip: Ipv4Addr) -> Option<SocketAddr> {
    let stream = TcpListener::bind(SocketAddrV4::new(ip, 0)).ok()?;
    let address = stream.local_addr().ok()?;
    UdpSocket::bind(address).ok()?;
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_addresses_are_unique_bindable_loopback_addresses() {
        let (mut one, mut other) = (Addresses::apart(), Addresses::apart());
        let found = [one.free().unwrap(), one.free().unwrap(), other.free().unwrap()];
        for (place, address) in found.iter().enumerate() {
            assert!(address.ip().is_loopback());
            assert!(TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok());
            assert!(!found[..place].contains(address));
        }
    }
}
