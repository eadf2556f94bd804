//! The test harness for one host: a temporary directory, a netnode process that uses it, and helpers that run
//! `netdbctl`.

use std::{
    ffi::OsString,
    io::{self, BufRead, Write},
    ops::{Deref, DerefMut},
    path::Path,
    process::Command,
    time::Duration,
};

use netdb_tests::{
    address::own_loopback,
    binaries::Binaries,
    blocking::{BlockingNode, within},
};
use netnode_cli::{Io, terminal::Terminal};
use nix::sys::signal::Signal;

/// The outcome of a command line.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) code: u8,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// A test host. Dropping it kills its netnode process.
pub(crate) struct Host(BlockingNode);

impl Deref for Host {
    type Target = BlockingNode;

    fn deref(&self) -> &BlockingNode {
        &self.0
    }
}

impl DerefMut for Host {
    fn deref_mut(&mut self) -> &mut BlockingNode {
        &mut self.0
    }
}

impl Host {
    /// Creates a test host that is not in any cluster. It listens on a different port each time it starts.
    pub(crate) fn bare(name: &str) -> Self {
        let binaries = Binaries::beside(env!("CARGO_BIN_EXE_netnode"));
        Self(BlockingNode::new(binaries, name, (own_loopback(), 0).into(), None))
    }

    /// A host that runs the only node of a new cluster.
    pub(crate) fn running(name: &str) -> Self {
        let mut host = Self::bare(name);
        host.init();
        host.start(&[]);
        host
    }

    /// A running host that has joined the cluster of `member`.
    pub(crate) fn joined(name: &str, member: &Self) -> Self {
        let mut host = Self::bare(name);
        let line = member.ok("join");
        let words: Vec<&str> = line.split_whitespace().skip(1).collect();
        host.once(&words);
        host.start(&[]);
        host
    }

    /// A running host that is attached to network `blue`.
    pub(crate) fn attached(name: &str) -> Self {
        let host = Self::running(name);
        host.ok("scope attach blue --wait");
        host
    }

    /// Makes a cluster; returns its token.
    pub(crate) fn init(&self) -> String {
        self.once(&["init"])
    }

    /// Starts netnode with these flags and waits until it answers.
    pub(crate) fn start(&mut self, flags: &[&str]) {
        self.spawn(self.command(flags));
        self.wait_started();
    }

    /// Clears the log and starts netnode with this command, without waiting for it to become ready.
    pub(crate) fn spawn(&mut self, command: Command) {
        self.clear_log().unwrap();
        self.spawn_logged(command).unwrap();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.0.signal(signal).unwrap();
    }

    /// Runs a netdbctl command line, words separated by blanks.
    pub(crate) fn ctl(&self, line: &str) -> Done {
        self.ctl_with(line, &mut io::empty(), None)
    }

    /// Like `ctl`, but supplies standard input, and optionally closes standard output after a number of bytes.
    pub(crate) fn ctl_with(
        &self,
        line: &str,
        input: &mut dyn BufRead,
        closes_after: Option<usize>,
    ) -> Done {
        let mut out = Pipe { bytes: Vec::new(), room: closes_after };
        let mut err = Vec::new();
        let code = {
            let terminal = Terminal::default();
            let mut io = Io { out: &mut out, err: &mut err, input, terminal };
            run_ctl(&self.socket(), line, &mut io)
        };
        Done { code, out: text(&out.bytes), err: text(&err) }
    }

    /// Runs a netdbctl command line that must succeed; returns what it printed.
    pub(crate) fn ok(&self, line: &str) -> String {
        let done = self.ctl(line);
        assert_eq!(done.code, 0, "{line}: {done:?}");
        done.out
    }
}

/// Runs a netdbctl command line on these streams.
pub(crate) fn run_ctl(socket: &Path, line: &str, io: &mut Io<'_>) -> u8 {
    let mut words = vec![OsString::from("netdbctl"), "--socket".into(), socket.into()];
    words.extend(line.split(' ').map(OsString::from));
    // Give the runtime a worker thread, as the `netdbctl` binary does, because the connection to the daemon needs its
    // own thread.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.unwrap().block_on(netnode_cli::run(words, io))
}

/// A fake standard output that can simulate a reader closing the pipe after a number of bytes.
struct Pipe {
    bytes: Vec<u8>,
    room: Option<usize>,
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.room.is_some_and(|room| self.bytes.len() >= room) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Waits until `reached` returns true. The timeout is longer than usual, because these tests wait for slow takeovers
/// and key rotations.
#[track_caller]
pub(crate) fn until(what: &str, reached: impl FnMut() -> bool) {
    within(Duration::from_mins(1), Duration::from_millis(20), what, reached);
}

/// The lines of a JSON-lines output.
pub(crate) fn json_lines(text: &str) -> Vec<serde_json::Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Concatenates `count` generated lines.
pub(crate) fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect::<Vec<_>>().concat()
}
