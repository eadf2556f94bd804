//! A minimal DNS client: one query for IPv4 addresses over UDP, and the addresses in its response (RFC
//! 1035).

use std::{
    io,
    net::{Ipv4Addr, UdpSocket},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use tokio::task::spawn_blocking;

use crate::{namespaces::inside, wait::WAIT_TIMEOUT};

/// The address of the resolver in a sandbox.
const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// How long to wait for a response before the next query.
const RETRY_TIMEOUT: Duration = Duration::from_millis(100);
/// The pause between two queries, so that the resolver gets CPU time on a small machine.
const QUERY_INTERVAL: Duration = Duration::from_micros(100);
/// The largest response without EDNS (RFC 1035, section 2.3.4).
const MAX_MESSAGE: usize = 512;
const HEADER: usize = 12;
/// The size of a question's type and class.
const TYPE_AND_CLASS: usize = 4;
/// The header after the ID: one question, recursion desired.
const QUERY_HEADER: [u8; 10] = [1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
/// Type A, class IN.
const A_IN: [u8; TYPE_AND_CLASS] = [0, 1, 0, 1];
/// The first two bits of a compression pointer (section 4.1.4).
const POINTER: u8 = 0xc0;

/// A DNS client in a sandbox that repeats its query.
#[derive(Debug)]
pub struct Asker {
    socket: UdpSocket,
    id: u16,
}

impl Asker {
    /// Creates a client whose socket is in the sandbox. Any thread can then use the client.
    pub fn within(sandbox: &Path) -> Result<Self> {
        let socket = inside(sandbox, || -> io::Result<UdpSocket> {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_read_timeout(Some(RETRY_TIMEOUT))?;
            socket.connect(SERVER)?;
            Ok(socket)
        })?;
        Ok(Self { socket: socket.context("a socket in the sandbox")?, id: 0 })
    }

    /// Resolves a name to its sorted IPv4 addresses. The list is empty if the name doesn't exist.
    pub fn addresses(&mut self, name: &str) -> Result<Vec<Ipv4Addr>> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(addresses) = self.ask(name) {
                return Ok(addresses);
            }
        }
        Err(anyhow!("nobody answered what {name} is within {WAIT_TIMEOUT:?}"))
    }

    /// Repeats the query until the addresses satisfy `is`; returns the time of that response.
    pub fn wait(&mut self, name: &str, is: impl Fn(&[Ipv4Addr]) -> bool) -> Result<Instant> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut last = Vec::new();
        while Instant::now() < deadline {
            if let Some(addresses) = self.ask(name) {
                if is(&addresses) {
                    return Ok(Instant::now());
                }
                last = addresses;
            }
            thread::sleep(QUERY_INTERVAL);
        }
        Err(anyhow!("{name} was {last:?} last, after {WAIT_TIMEOUT:?}"))
    }

    /// Like [`Asker::wait`], while `work` runs. The first query is sent before `work` starts.
    pub async fn wait_during<T>(
        mut self,
        name: &str,
        is: impl Fn(&[Ipv4Addr]) -> bool + Send + 'static,
        work: impl Future<Output = T>,
    ) -> Result<(Self, Instant, T)> {
        // Get one DNS response first, so that `work` starts only once the resolver is answering.
        self.addresses(name)?;
        let name = name.to_owned();
        let waiting = spawn_blocking(move || (self.wait(&name, is), self));
        let done = work.await;
        let (seen, asker) = waiting.await.context("who asked was lost")?;
        Ok((asker, seen?, done))
    }

    /// Sends one query; returns `None` if no response arrives.
    fn ask(&mut self, name: &str) -> Option<Vec<Ipv4Addr>> {
        self.id = self.id.wrapping_add(1);
        // Sending fails if the resolver has not started yet or has stopped.
        self.socket.send(&question(self.id, name)).ok()?;
        let mut buffer = [0; MAX_MESSAGE];
        loop {
            let length = self.socket.recv(&mut buffer).ok()?;
            let message = buffer.get(..length)?;
            if message.get(..2) == Some(&self.id.to_be_bytes()) {
                return answers(message);
            }
        }
    }
}

/// A query for the IPv4 addresses of a name, with recursion desired.
pub fn question(id: u16, name: &str) -> Vec<u8> {
    let mut message = Vec::with_capacity(MAX_MESSAGE);
    message.extend(id.to_be_bytes());
    message.extend(QUERY_HEADER);
    for label in name.split('.') {
        message.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        message.extend(label.bytes());
    }
    message.push(0);
    message.extend(A_IN);
    message
}

/// The IPv4 addresses in a response, sorted.
fn answers(message: &[u8]) -> Option<Vec<Ipv4Addr>> {
    let count = u16::from_be_bytes(message.get(6..8)?.try_into().ok()?);
    let mut at = after_name(message, HEADER)? + TYPE_AND_CLASS;
    let mut addresses = Vec::new();
    for _ in 0..count {
        at = after_name(message, at)?;
        let is_address = message.get(at..at + TYPE_AND_CLASS)? == A_IN;
        // Skips the TTL.
        at += TYPE_AND_CLASS + 4;
        let length = usize::from(u16::from_be_bytes(message.get(at..at + 2)?.try_into().ok()?));
        at += 2;
        let data = message.get(at..at + length)?;
        if is_address {
            addresses.push(Ipv4Addr::from(<[u8; 4]>::try_from(data).ok()?));
        }
        at += length;
    }
    addresses.sort_unstable();
    Some(addresses)
}

/// The end of the name that begins at `at`.
fn after_name(message: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *message.get(at)? {
            0 => return Some(at + 1),
            POINTER.. => return Some(at + 2),
            length => at += 1 + usize::from(length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response to a query, with these records.
    fn answer(name: &str, records: &[&[u8]]) -> Vec<u8> {
        let mut message = question(7, name);
        message[7] = u8::try_from(records.len()).unwrap();
        message.extend(records.concat());
        message
    }

    #[test]
    fn a_records_are_parsed_and_sorted_and_other_records_skipped() {
        let alias: &[u8] = &[1, b'a', 0, 0, 5, 0, 1, 0, 0, 0, 9, 0, 2, 0xc0, 12];
        let second: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 10, 0, 0, 2];
        let first: &[u8] = &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 10, 0, 0, 1];
        let message = answer("tasks.web", &[alias, second, first]);
        let expected = [[10, 0, 0, 1], [10, 0, 0, 2]].map(Ipv4Addr::from);
        assert_eq!(answers(&message), Some(expected.to_vec()));
        assert_eq!(answers(&answer("web", &[])), Some(Vec::new()));
        for length in 0..message.len() {
            assert_eq!(answers(&message[..length]), None, "cut off after {length}");
        }
    }

    #[test]
    fn a_query_is_encoded_in_the_rfc_wire_format() {
        let expected = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 2, b'b', b'c', 0, 0, 1, 0, 1];
        assert_eq!(question(7, "a.bc"), expected);
    }
}
